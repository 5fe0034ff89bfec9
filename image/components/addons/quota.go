package main

import (
	"fmt"
	"os"
	"path/filepath"
	"unsafe"

	"golang.org/x/sys/unix"
)

// From linux/fs.h and linux/quota.h, which x/sys/unix does not cover.
const (
	getAttributes  = 0x801c581f // FS_IOC_FSGETXATTR
	setAttributes  = 0x401c5820 // FS_IOC_FSSETXATTR
	inheritProject = 0x200      // FS_XFLAG_PROJINHERIT
	getQuota       = 0x80000702 // QCMD(Q_GETQUOTA, PRJQUOTA)
	setQuota       = 0x80000802 // QCMD(Q_SETQUOTA, PRJQUOTA)
	bothLimits     = 5          // QIF_LIMITS
	quotaBlock     = 1024       // QIF_DQBLKSIZE
)

// attributes is struct fsxattr.
type attributes struct {
	flags   uint32
	_       [2]uint32
	project uint32
	_       [3]uint32
}

// quota is struct if_dqblk.
type quota struct {
	blockLimit uint64
	_          [2]uint64
	inodeLimit uint64
	_          uint64
	usedInodes uint64
	_          [2]uint64
	valid      uint32
}

func callOnDirectory(path, action string, call func(descriptor uintptr) unix.Errno) error {
	directory, err := os.Open(path)
	if err != nil {
		return err
	}
	defer directory.Close()
	if errno := call(directory.Fd()); errno != 0 {
		return fmt.Errorf("cannot %s of %s: %w", action, path, errno)
	}
	return nil
}

func controlAttributes(path string, request uintptr, value *attributes) error {
	return callOnDirectory(path, "use the project", func(descriptor uintptr) unix.Errno {
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, descriptor, request, uintptr(unsafe.Pointer(value)))
		return errno
	})
}

func controlQuota(path string, command uintptr, project uint32, value *quota) error {
	return callOnDirectory(path, "use the project quotas", func(descriptor uintptr) unix.Errno {
		_, _, errno := unix.Syscall6(unix.SYS_QUOTACTL_FD, descriptor, command, uintptr(project), uintptr(unsafe.Pointer(value)), 0, 0)
		return errno
	})
}

func readProject(directory string) (uint32, error) {
	var found attributes
	err := controlAttributes(directory, getAttributes, &found)
	return found.project, err
}

// setProject counts the directory, and all that is made in it, for the project.
func setProject(directory string, project uint32) error {
	var found attributes
	if err := controlAttributes(directory, getAttributes, &found); err != nil {
		return err
	}
	found.project, found.flags = project, found.flags|inheritProject
	return controlAttributes(directory, setAttributes, &found)
}

// readQuota reads a project's quota on the file system that has path.
func readQuota(path string, project uint32) (quota, error) {
	var found quota
	err := controlQuota(path, getQuota, project, &found)
	return found, err
}

func writeQuota(path string, project uint32, bytes int64, inodes uint64) error {
	blocks := uint64(bytes+quotaBlock-1) / quotaBlock
	if err := controlQuota(path, setQuota, project, &quota{blockLimit: blocks, inodeLimit: inodes, valid: bothLimits}); err != nil {
		return err
	}
	return callOnDirectory(path, "flush the quotas", func(descriptor uintptr) unix.Errno {
		_, _, errno := unix.Syscall(unix.SYS_SYNCFS, descriptor, 0, 0)
		return errno
	})
}

// flushParent makes a new or renamed directory entry survive a power cut.
func flushParent(path string) error {
	return callOnDirectory(filepath.Dir(path), "flush the entries", func(descriptor uintptr) unix.Errno {
		_, _, errno := unix.Syscall(unix.SYS_FSYNC, descriptor, 0, 0)
		return errno
	})
}
