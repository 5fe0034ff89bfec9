//! A signed image on OVMF with Secure Boot, and an encrypted `/var` with swtpm.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use image_builder::cache::Cache;
use image_builder::command::run_command;
use image_builder::hardware::{Chipset, DiskBus};
use image_builder::image::{ImageOptions, OsImage, build_image_with_release};
use image_builder::installer::{InstallerFormat, write_installer};
use image_builder::os_upgrade::pack_os_image;
use image_builder::progress::Progress;
use image_builder::release::ReleaseInputs;
use image_builder::secure_boot::SecureBootKey;
use image_builder::tools_tree::ToolsTree;
use model::upgrade::status::ReleaseStatus;

use super::server::{RunningServer, STEP_TIMEOUT, Server, describe_image, pack_installer};
use crate::command::BackgroundProcess;
use crate::disk::{self, MountedVar, run_on_esp};
use crate::machine::Machine as _;
use crate::machine::dhcp::DhcpServer;
use crate::scenario::{TestEnvironment, check_contains};
use crate::scenarios::admin::{AdminClient, create_ssh_key, read_public_key};
use crate::scenarios::join::ClusterTokens;
use crate::wait::{PollOutcome, await_condition, wait_until};

/// An emulated machine needs ten minutes to receive and write an image, and with its slow clock more to become healthy.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const SIGNED_ISO: &str = "signed.iso";

/// Starts a TPM whose state is in the folder `name`, and returns it and the server with it. It ends with the machine.
fn attach_tpm(env: &TestEnvironment, name: &str, server: &Server) -> Result<(BackgroundProcess, Server)> {
    let (state, socket) = (env.folder.join(name), env.folder.join("tpm"));
    fs::create_dir_all(&state)?;
    let _ = fs::remove_file(&socket);
    let mut swtpm = ToolsTree::ensure(&Cache::open()?)?.command("swtpm");
    swtpm.args(["socket", "--tpm2", "--terminate", "--tpmstate"]).arg(format!("dir={}", state.display()));
    // A socket's path can have only 108 bytes.
    swtpm.current_dir(&env.folder).args(["--ctrl", "type=unixio,path=tpm"]).stdin(Stdio::null());
    let tpm = BackgroundProcess(swtpm.spawn()?);
    await_condition("swtpm's socket", || PollOutcome::from_result(fs::metadata(&socket)))?;
    let chardev = format!("socket,id=tpm,path=/proc/{}/cwd/tpm", tpm.0.id());
    let mut server = server.clone();
    server.devices.extend(
        ["-chardev", &chardev, "-tpmdev", "emulator,id=tpm,chardev=tpm", "-device", "tpm-tis,tpmdev=tpm"]
            .map(str::to_owned),
    );
    Ok((tpm, server))
}

/// A founder with Secure Boot and an encrypted `/var`, and what its admin has.
struct SignedMachine {
    server: Server,
    options: ImageOptions,
    client: AdminClient,
    ssh_key: PathBuf,
}

pub(in crate::scenarios) fn create_signing_key(env: &TestEnvironment) -> Result<SecureBootKey> {
    let request = "req -x509 -newkey rsa:2048 -noenc -days 7300 -subj /CN=kubeboot -keyout db.key -out db.crt";
    let mut openssl = ToolsTree::ensure(&Cache::open()?)?.command("openssl");
    run_command(openssl.current_dir(&env.folder).args(request.split(' ')), "create a key")?;
    SecureBootKey::open(&env.folder.join("db.key"), &env.folder.join("db.crt"))
}

fn build_image(env: &TestEnvironment, options: &ImageOptions) -> Result<(OsImage, ReleaseInputs)> {
    let (cache, release) = (Cache::open()?, ReleaseInputs { profile: env.lab.profile, ..ReleaseInputs::default() });
    let tools = ToolsTree::ensure(&cache)?;
    Ok((build_image_with_release(&cache, &tools, &release, options, &mut Progress::start())?, release))
}

impl SignedMachine {
    /// Creates a key, installs an image that it has signed, and lets the firmware take the certificate.
    fn install(env: &mut TestEnvironment) -> Result<Self> {
        let (cache, iso) = (Cache::open()?, env.folder.join(SIGNED_ISO));
        let tools = ToolsTree::ensure(&cache)?;
        let options = ImageOptions { secure_boot: Some(create_signing_key(env)?), ..describe_image() };
        write_installer(&cache, &tools, &build_image(env, &options)?.0, &options, InstallerFormat::Iso, &iso)?;

        let (ssh_key, tokens) = (create_ssh_key(env, "ann")?, ClusterTokens::new(env));
        let mut server = Server::new(env, 0, DiskBus::Nvme)?;
        server.hardware.chipset = Chipset::Q35SecureBoot;
        let settings = format!(
            "role = 'init'\ntoken = '{}'\nadmin = '{}'\naddons = 'coredns'\ninstall = {{ disk = 'auto', encrypt = true }}\n",
            tokens.seed(),
            read_public_key(&ssh_key)?
        );
        let credentials = vec![("kubeboot.config".to_owned(), settings.into_bytes())];
        let (_tpm, own) = attach_tpm(env, "own", &server)?;
        Server { credentials, ..own.with_stick(&iso) }.install(env)?;
        ensure!(MountedVar::mount_read_only(&server.disk).is_err(), "the host can mount /var");
        let machine = SignedMachine { server, options, client: AdminClient::on_network(env, &tokens)?, ssh_key };
        // systemd-boot enrols the certificate, and resets the machine.
        let (_tpm, mut enrolling) = machine.start(env, "own")?;
        enrolling.machine.wait_until_stopped(STEP_TIMEOUT).map(|()| machine)
    }

    fn start(&self, env: &mut TestEnvironment, tpm: &str) -> Result<(BackgroundProcess, RunningServer)> {
        let (tpm, server) = attach_tpm(env, tpm, &self.server)?;
        Ok((tpm, server.start(env)?))
    }

    /// Repeats an admin's command until it succeeds with this text in its output.
    fn await_answer(&self, arguments: &[&str], expected: &str) -> Result<String> {
        wait_until(&format!("{expected:?} from {}", arguments[0]), UPGRADE_TIMEOUT, Duration::from_secs(3), || {
            let answer = self.client.run_ok(&self.ssh_key, arguments);
            PollOutcome::from_result(answer.and_then(|text| check_contains(&text, &[expected]).map(|()| text)))
        })
    }
}

pub(super) fn check_upgrade(env: &mut TestEnvironment) -> Result<()> {
    let _dhcp = DhcpServer::start(&env.network, 0, &env.folder)?;
    let mut machine = SignedMachine::install(env)?;
    // On one emulated processor, a control plane can take half an hour to become Ready, and it must do so twice.
    (machine.server.cpus, machine.server.has_slow_clock) = (2, true);
    let (_tpm, mut running) = machine.start(env, "own")?;
    let (cache, file) = (Cache::open()?, env.folder.join("os.release"));
    let options = ImageOptions { version: 2, ..machine.options.clone() };
    let (image, release) = build_image(env, &options)?;
    pack_os_image(&cache, &ToolsTree::ensure(&cache)?, &image, &release, &options, &file)?;
    running.await_configured()?;
    let key = machine.await_answer(&["recovery-key"], "-")?;

    // The command is refused until the node is healthy.
    machine.await_answer(&["upgrade", &file.to_string_lossy(), "--hold=5", "--timeout=600"], "os-2")?;
    running.machine.wait_until_stopped(UPGRADE_TIMEOUT)?;
    let (_tpm, mut running) = machine.start(env, "own")?;
    running.machine.console().wait_for_text("os-2 committed", UPGRADE_TIMEOUT)?;
    machine.client.run_ok(&machine.ssh_key, &["rollback"])?;
    running.machine.wait_until_stopped(STEP_TIMEOUT)?;
    let (_tpm, _running) = machine.start(env, "own")?;
    let status: ReleaseStatus =
        serde_json::from_str(&machine.await_answer(&["release", "list", "--output=json"], "{")?)?;
    ensure!(status.os_image.info.version == 1 && status.os_image.needs_same_signer, "{status:?}");
    // The key is kept on /var.
    ensure!(machine.await_answer(&["recovery-key"], "-")? == key, "the machine has another /var");
    Ok(())
}

pub(super) fn check_signed_machine(env: &mut TestEnvironment) -> Result<()> {
    let _dhcp = DhcpServer::start(&env.network, 0, &env.folder)?;
    let machine = SignedMachine::install(env)?;
    let (_tpm, running) = machine.start(env, "own")?;
    running.await_configured()?;
    let key = machine.await_answer(&["recovery-key"], "-")?;
    drop(running);

    check_changed_kernel(env, &machine.server)?;
    check_reinstallation(env, &machine)?;
    let (_tpm, mut running) = machine.start(env, "other")?;
    running.answer("Recovery key, which is not shown: ", key.trim())?;
    running.expect("this machine's TPM opens it from now on")?;
    let console = running.machine.console().text();
    ensure!(console.contains("(/var) is locked") && !console.contains(key.trim()), "{console}");
    drop(running);
    let (_tpm, running) = machine.start(env, "other")?;
    running.expect("[done] read the settings")
}

/// Only an installer of the same signer keeps `/var`. Secure Boot is off here, so both start and read their parameters.
fn check_reinstallation(env: &mut TestEnvironment, signed: &SignedMachine) -> Result<()> {
    let server = Server { index: 0, ..Server::new(env, 1, DiskBus::Nvme)? };
    disk::copy_disk(&signed.server.disk, &server.disk)?;
    let installer = server.with_parameters("kubeboot.install.disk=auto kubeboot.install.reinstall=2");
    let refusing = installer.with_stick(&pack_installer(env, InstallerFormat::Iso, "unsigned.iso")?).start(env)?;
    refusing.machine.console().wait_for_text("is encrypted, and this image is not signed", STEP_TIMEOUT)?;
    drop(refusing);
    installer.with_stick(&env.folder.join(SIGNED_ISO)).install(env)?;
    let (_tpm, server) = attach_tpm(env, "own", &server)?;
    let running = server.start(env)?;
    running.await_configured()?;
    let console = running.machine.console().text();
    ensure!(!console.contains("certificate authority"), "the node has new keys:\n{console}");
    Ok(())
}

/// Changes one letter of the kernel's command line, on a copy of the disk.
fn check_changed_kernel(env: &mut TestEnvironment, server: &Server) -> Result<()> {
    let changed = Server { disk: env.folder.join("changed.raw"), ..server.clone() };
    disk::copy_disk(&server.disk, &changed.disk)?;
    let (file, on_esp) = (env.folder.join("kernel.efi").display().to_string(), "::EFI/Linux/kubeboot_1.efi");
    run_on_esp(&changed.disk, "mcopy", &[on_esp, &file])?;
    let mut kernel = fs::read(&file)?;
    let position = kernel.windows(8).position(|bytes| bytes == b"panic=30");
    kernel[position.ok_or_else(|| anyhow::anyhow!("the kernel image has no panic=30"))? + 7] = b'1';
    fs::write(&file, kernel)?;
    run_on_esp(&changed.disk, "mcopy", &["-o", &file, on_esp])?;
    let running = changed.start(env)?;
    running.expect("kubeboot_1.efi: ")?;
    running.expect("denied")
}
