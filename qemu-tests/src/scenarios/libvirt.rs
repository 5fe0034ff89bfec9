//! Runs the manual's recipe for libvirt with Debian's own virt-install, and takes that machine through its first month.
//!
//! libvirt runs in a tree of Debian, in the test's network, which has no uplink. It gets no KVM, so that the result is
//! the same on every host.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use image_builder::cache::Cache;
use image_builder::find_repository_root;
use image_builder::tools_tree::ToolsTree;
use model::local_cluster::qemu::EMULATION_KERNEL_PARAMETER;

use super::https_page::{build_https_images, follow_https_page};
use super::hypervisors::EMULATED;
use super::upgrade::{QUICK_TRIAL, build_os_image};
use super::workload::run_on_only_node;
use crate::kubectl::Kubectl;
use crate::oci::build_busybox_archive;
use crate::page::{Shell, Step, parse_steps, read_page};
use crate::scenario::{READY_TIMEOUT, Requirements, Scenario, TestEnvironment, check_contains};
use crate::volumes::create_image_volume;
use crate::wait::{PollOutcome, await_condition, wait_until};

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[Scenario {
    name: "The recipe for libvirt gives a node that serves HTTPS, takes an OS image and returns freed space",
    requirements: Requirements { memory_mib: 4096, timeout: Duration::from_secs(120 * 60), ..EMULATED },
    run: check_recipe,
}];

const PACKAGES: &str = "curl dnsmasq-base iproute2 libvirt-clients libvirt-daemon-system nftables openssh-client openssl \
    ovmf qemu-system-modules-spice qemu-system-x86 qemu-utils swtpm-tools virt-install xorriso";
/// Starts libvirt as on a host without systemd, cgroups or AppArmor. Its default network gets no NAT, which would need
/// more of the host's kernel, and has nowhere to lead. Its QEMU gives the kernel `$PARAMETERS`.
const DAEMON_SCRIPT: &str = r#"mount -t sysfs sysfs /sys; [ ! -e /dev/kvm ] || mount --bind /etc/hostname /dev/kvm
    mount --bind images /var/lib/libvirt/images; mount --bind logs /var/log/libvirt
    printf '%s\n' 'security_driver = "none"' 'cgroup_controllers = []' 'namespaces = []' 'user = "root"' \
        'group = "root"' 'swtpm_user = "root"' 'swtpm_group = "root"' 'max_core = 0' >>/etc/libvirt/qemu.conf
    printf '%s\n' 'auth_unix_rw = "none"' 'auth_unix_ro = "none"' >>/etc/libvirt/libvirtd.conf
    sed -i "s|<forward.*/>|<forward mode='open'/>|" /etc/libvirt/qemu/networks/default.xml
    qemu=/usr/bin/qemu-system-x86_64; mv $qemu $qemu.real
    printf '%s\n' '#!/bin/sh' "[ \"\$1\" != -name ] ||
        set -- \"\$@\" -smbios 'type=11,value=io.systemd.stub.kernel-cmdline-extra=$PARAMETERS'" \
        "exec $qemu.real \"\$@\"" >$qemu; chmod +x $qemu
    virtlogd --daemon; libvirtd --daemon; echo libvirt runs; sleep infinity"#;
const GIB: u64 = 1 << 30;

/// The hypervisor's host, with the admin's home folder.
struct Host {
    daemons: Shell,
    home: PathBuf,
    shells: usize,
}

impl Host {
    fn start(env: &TestEnvironment, home: PathBuf) -> Result<Self> {
        let mut launcher = ToolsTree::ensure_plain(&Cache::open()?, "libvirt", PACKAGES)?.command("unshare");
        // All that libvirt starts ends with this process.
        launcher.args(["--pid", "--fork", "--kill-child", "--mount-proc"]).current_dir(&home);
        let log = env.folder.join("libvirt.log");
        let script = DAEMON_SCRIPT.replace("$PARAMETERS", EMULATION_KERNEL_PARAMETER);
        let mut daemons = env.network.run_inside(|| Shell::start(launcher, &script, &log))??;
        await_condition("libvirt", || match (daemons.process.try_wait(), daemons.read_output()) {
            (Ok(None), output) if output.contains("libvirt runs") => PollOutcome::Met(()),
            (Ok(None), output) => PollOutcome::Pending(output),
            (_, output) => PollOutcome::Impossible(output),
        })?;
        Ok(Host { daemons, home, shells: 0 })
    }

    /// Returns a command that runs its further arguments on the host, in the home folder.
    fn enter(&self) -> Command {
        let (mut enter, pid, home) = (Command::new("nsenter"), self.daemons.pid(), self.home.display());
        enter.args(["--mount", "--net", &format!("--pid=/proc/{pid}/ns/pid_for_children"), &format!("--target={pid}")]);
        enter.args(["env", "-i", &format!("--chdir={home}"), "LANG=C.UTF-8"]);
        enter.args([format!("HOME={home}"), format!("PATH={home}/bin:/usr/bin:/usr/sbin")]);
        enter
    }

    fn run(&mut self, commands: &str) -> Result<String> {
        self.shells += 1;
        let log = self.home.with_file_name(format!("step-{}.log", self.shells));
        Shell::start(self.enter(), commands, &log)?.finish().with_context(|| commands.to_owned())
    }

    fn follow(&mut self, step: &Step<'_>) -> Result<String> {
        let (started, output) = (Instant::now(), self.run(step.commands)?);
        step.check_output(&output, started).map(|()| output)
    }

    fn retry(&mut self, commands: &str) -> Result<String> {
        wait_until(commands, READY_TIMEOUT, Duration::from_secs(10), || PollOutcome::from_result(self.run(commands)))
    }

    /// Waits until the node is healthy in another boot than this one, and returns the new boot's ID.
    fn await_next_boot(&mut self, boot: &str) -> Result<String> {
        let read = "kubectl get nodes --request-timeout=20s -o 'jsonpath={.items[0].status.nodeInfo.bootID}'";
        self.retry(&format!("id=$({read}); test \"$id\" != '{boot}'; kubeboot status >/dev/null; printf %s \"$id\""))
    }

    /// Returns the bytes that the machine's disk takes on its host.
    fn measure_disk(&self) -> Result<u64> {
        Ok(fs::metadata(self.home.join("images/kubeboot.qcow2"))?.blocks() * 512)
    }
}

fn check_recipe(env: &mut TestEnvironment) -> Result<()> {
    let home = env.folder.join("home");
    ["bin", "images", "logs", ".ssh"].iter().try_for_each(|folder| fs::create_dir_all(home.join(folder)))?;
    symlink(&env.lab.kubeboot, home.join("bin/kubeboot"))?;
    symlink(&env.lab.kubectl, home.join("bin/kubectl"))?;
    let page = read_page("hypervisors.md")?;
    let steps: Vec<_> = parse_steps(&page).into_iter().filter(|step| step.heading == "libvirt").collect();
    let [build, install] = &steps[..] else { anyhow::bail!("expected two blocks in the recipe, found {steps:?}") };
    // All that needs a network comes first. Only the build's output has another folder than on the page.
    let os_image = build_os_image(env, &[])?;
    let mut checkout = Command::new("env");
    checkout.current_dir(find_repository_root()).env("FOLDER", &home);
    let commands = format!("unset no_proxy; {}", build.commands.replace("--output ", "--output \"$FOLDER\"/"));
    Shell::start(checkout, &commands, &env.folder.join("build.log"))?.finish()?;
    let archives = [build_https_images()?, vec![build_busybox_archive()?]].concat();
    let images = create_image_volume(&env.folder, &archives)?;

    let host = &mut Host::start(env, home.clone())?;
    let created = host.run(
        "ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; kubeboot token generate --out lab --admin .ssh/id_ed25519.pub
         cd lab/cp-1; xorriso -as mkisofs -V cidata -r -J -o ../../cidata.iso user-data",
    )?;
    let fingerprint = created.split_whitespace().skip_while(|word| *word != "--fingerprint").nth(1);
    let listed = host.follow(install)?;
    let address =
        listed.split_whitespace().find_map(|word| word.strip_suffix("/24")).context("no address is listed")?;
    let fingerprint = fingerprint.context("no fingerprint was printed")?;
    host.retry(&format!("kubeboot context add lab --node {address} --fingerprint {fingerprint}"))?;
    host.retry("kubeboot kubeconfig --merge")?;
    let (boot, process) = (host.await_next_boot("")?, host.run("virsh domid cp-1")?);
    let kubectl = Kubectl {
        program: env.lab.kubectl.clone(),
        kubeconfig: home.join(".kube/config"),
        network_namespace: Some(env.network.namespace().to_owned()),
        server_url: None,
    };

    // A node imports archives when it boots.
    host.run(&format!("virsh attach-disk cp-1 {} vdb --mode readonly --persistent", images.display()))?;
    host.run("virsh reboot cp-1")?;
    let boot = host.await_next_boot(&boot)?;
    println!("       the machine has rebooted for its host");
    follow_https_page(&home, &kubectl.kubeconfig, address, false, &|| host.enter())?;
    check_trim(host, &kubectl)?;
    let watchdog = run_on_only_node(&kubectl, &["sh", "-c", "cd /sys/class/watchdog/watchdog0 && cat identity state"])?;
    check_contains(&watchdog, &["iTCO_wdt\nactive"])?;

    host.run(&format!("kubeboot upgrade {os_image} --cluster --wait {}", QUICK_TRIAL.join(" ")))?;
    host.await_next_boot(&boot)?;
    check_contains(&host.run("kubeboot upgrade status")?, &["The upgrade to os-2 has ended"])?;
    println!("       the machine has taken os-2");

    // Without `panic=`, only the watchdog ends this.
    let hang = "echo 0 >/proc/sys/kernel/panic; sync; systemd-run --on-active=2 sh -c 'echo c >/proc/sysrq-trigger'";
    let count_boots = "kubeboot status | grep -o ', boot [0-9]*$'";
    let boots = host.run(count_boots)?;
    await_condition("the kernel to hang", || {
        PollOutcome::from_result(run_on_only_node(&kubectl, &["sh", "-ec", hang]))
    })?;
    host.retry(&format!("{count_boots} | grep -vx '{}'", boots.trim_end()))?;
    println!("       the watchdog has ended a hang");
    ensure!(host.run("virsh domid cp-1")? == process, "libvirt has powered the machine off in between");
    host.run("virsh shutdown cp-1 --mode agent")?;
    host.retry("virsh domstate cp-1 | grep 'shut off'").map(drop)
}

/// Starts the service of the weekly timer, in place of waiting a week.
fn check_trim(host: &Host, kubectl: &Kubectl) -> Result<()> {
    let run = |script: &str| run_on_only_node(kubectl, &["sh", "-ec", script]);
    run("systemctl start fstrim.service")?;
    let before = host.measure_disk()?;
    run("systemctl is-active fstrim.timer; yes | head -c 1G >/mnt/large; sync")?;
    let full = host.measure_disk()?;
    run("rm /mnt/large; sync; systemctl start fstrim.service")?;
    let (taken, returned) = (full.saturating_sub(before), full.saturating_sub(host.measure_disk()?));
    println!("       1 GiB took {} MiB on the host, and its deletion gave {} MiB back", taken >> 20, returned >> 20);
    ensure!(returned >= GIB / 10 * 9, "expected at least 0.9 GiB back");
    Ok(())
}
