/*
 * Lets a process read the clock without entering the guest's kernel. More than half of a Go program's system calls in
 * user-mode Linux are clock_gettime, and each costs a signal and two context switches on the host.
 *
 * The kernel publishes how it derives its clocks from the host's CLOCK_MONOTONIC, at the end of the vDSO's page. The
 * vDSO reads the host's clock and does the same arithmetic. A guest can therefore still set and slew its own time.
 */

/* The seccomp filter passes a clock_gettime with this third argument to the host. */
#define HOST_CLOCK_MARK 0x686f7374

#ifndef HOST_CLOCK_MARK_ONLY
#include <asm/unistd.h>
#include <linux/time-internal.h>
#include <linux/timekeeper_internal.h>

struct vdso_clock {
	/* Odd while the kernel changes the other fields. */
	u64 sequence;
	u64 cycle_last, mult, shift, shifted_nanoseconds;
	u64 monotonic_base, realtime_offset, boottime_offset;
};

static inline volatile struct vdso_clock *find_vdso_clock(void *address_in_page)
{
	return (struct vdso_clock *)(((unsigned long)address_in_page & PAGE_MASK) + PAGE_SIZE) - 1;
}

/* Runs in the kernel, after each change of its timekeeper. */
static inline void publish_vdso_clock(volatile struct vdso_clock *to, const struct timekeeper *from)
{
	to->sequence++;
	to->cycle_last = from->tkr_mono.cycle_last;
	to->mult = from->tkr_mono.mult;
	to->shift = from->tkr_mono.shift;
	to->shifted_nanoseconds = from->tkr_mono.xtime_nsec;
	to->monotonic_base = from->tkr_mono.base;
	to->realtime_offset = from->offs_real;
	to->boottime_offset = from->offs_boot;
	to->sequence++;
}

/* Fails if the host has not mapped the stack's page for writing. */
static inline bool read_host_cycles(u64 *cycles)
{
	struct __kernel_timespec now = {};
	long result = __NR_clock_gettime;

	/* The mark must not stay in its register, where a later system call could find it. */
	asm volatile("mov %[mark], %%edx; syscall; xor %%edx, %%edx"
		     : "+a"(result)
		     : "D"(CLOCK_MONOTONIC), "S"(&now), [mark] "i"(HOST_CLOCK_MARK)
		     : "rcx", "rdx", "r11", "cc", "memory");
	*cycles = ((u64)now.tv_sec * NSEC_PER_SEC + now.tv_nsec) / TIMER_MULTIPLIER;
	return result == 0;
}

/* Runs in a process. If it returns false, the vDSO asks the guest's kernel. */
static inline bool read_vdso_clock(const volatile struct vdso_clock *from, clockid_t id, struct __kernel_timespec *to)
{
	u64 sequence = from->sequence, cycles, time;

	if (id != CLOCK_MONOTONIC && id != CLOCK_REALTIME && id != CLOCK_BOOTTIME)
		return false;
	if (sequence % 2 || !read_host_cycles(&cycles))
		return false;
	time = ((cycles - from->cycle_last) * from->mult + from->shifted_nanoseconds) >> from->shift;
	time += from->monotonic_base;
	time += id == CLOCK_REALTIME ? from->realtime_offset : id == CLOCK_BOOTTIME ? from->boottime_offset : 0;
	if (from->sequence != sequence)
		return false;
	to->tv_sec = time / NSEC_PER_SEC;
	to->tv_nsec = time % NSEC_PER_SEC;
	return true;
}
#endif
