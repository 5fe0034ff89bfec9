//! Checks that an image has the drivers of each platform. mkosi ignores a name that fits no module, and QEMU can't
//! emulate the devices of Hyper-V, Xen and most clouds.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::command::capture_output;
use crate::image::{ImageOptions, Platform};
use crate::tools_tree::ToolsTree;

/// A platform, the modules that lead to its disk and so belong in the initrd, and its other modules.
type Drivers<'a> = (&'a str, &'a [&'a str], &'a [&'a str]);

const DRIVERS: &[Drivers<'static>] = &[
    (
        "Proxmox, libvirt, OpenStack, Hetzner and Oracle",
        &["virtio_pci", "virtio_blk", "virtio_scsi", "sym53c8xx", "ahci", "ata_piix", "sd_mod", "sr_mod"],
        &["virtio_net", "e1000", "e1000e", "8139cp", "virtio_console", "isofs", "usb_storage", "usbhid"],
    ),
    ("vSphere", &["vmw_pvscsi", "mptspi", "mptsas", "nvme"], &["vmxnet3", "e1000e", "vmw_vsock_vmci_transport"]),
    ("VirtualBox", &["ahci", "ata_piix"], &["e1000", "pcnet32"]),
    ("Hyper-V", &["hv_vmbus", "hv_storvsc"], &["hv_netvsc", "hv_utils", "hyperv_keyboard"]),
    ("XCP-ng", &["xen_blkfront"], &["xen_netfront"]),
    ("watchdogs", &[], &["softdog", "i6300esb", "iTCO_wdt", "sp5100_tco", "wdat_wdt"]),
    ("AWS", &["nvme"], &["ena", "ixgbevf"]),
    ("Google Cloud", &["virtio_scsi", "nvme"], &["gve", "idpf"]),
    ("Azure", &["hv_storvsc", "pci_hyperv", "nvme"], &["mana", "mlx4_en", "mlx5_core", "udf"]),
];

const METAL_DRIVERS: &[Drivers<'static>] = &[
    (
        "RAID controllers",
        &["megaraid_sas", "mpt3sas", "mpi3mr", "smartpqi", "hpsa", "aacraid", "arcmsr", "mvsas", "vmd"],
        &[],
    ),
    ("mini PCs", &["mmc_block", "sdhci_pci", "sdhci_acpi", "ufshcd_pci"], &["r8169", "igc", "e1000e", "r8152"]),
    ("servers", &[], &["tg3", "bnx2", "bnx2x", "bnxt_en", "igb", "ixgbe", "i40e", "ice", "qede", "cxgb4"]),
    ("bonds, VLANs and bridges", &[], &["bonding", "8021q", "bridge"]),
    ("the installer", &["isofs", "usb_storage", "uas", "xhci_pci", "ehci_pci", "usbhid", "hid_generic", "loop"], &[]),
    ("keyboards", &["hid_apple", "hid_cherry", "hid_lenovo", "hid_logitech_dj", "hid_microsoft"], &[]),
    ("an encrypted /var", &["dm_crypt", "xts", "aesni_intel", "tpm_tis", "tpm_crb"], &[]),
];

const ARM64_DRIVERS: &[Drivers<'static>] = &[
    ("AWS Graviton", &["nvme"], &["ena", "8250_pci"]),
    ("Azure on arm64", &["hv_vmbus", "hv_storvsc", "pci_hyperv"], &["hv_netvsc", "hyperv_drm", "amba_pl011"]),
    ("Google Cloud on arm64", &["nvme"], &["gve"]),
    ("Hetzner and Oracle on arm64", &["virtio_scsi", "virtio_gpu"], &["virtio_net", "xhci_pci", "usbhid"]),
    ("Apple's hypervisor", &["virtio_blk", "virtio_console", "virtio_gpu"], &["virtio_input", "virtio_rng"]),
    ("the watchdog of arm64", &[], &["sbsa_gwdt"]),
];
const ARM64_METAL_DRIVERS: &[Drivers<'static>] = &[("servers of arm64", &["aes_ce_blk", "xhci_plat_hcd"], &["ast"])];

/// The modules and the firmware that Debian has only for amd64.
const ONLY_AMD64: [&str; 10] = [
    "aesni_intel",
    "amd-ucode/",
    "arcmsr",
    "iTCO_wdt",
    "intel-ucode/",
    "sp5100_tco",
    "tpm_tis",
    "vmd",
    "vmw_pvscsi",
    "vmw_vsock_vmci_transport",
];

/// The starts of paths below `/usr/lib/firmware` that the image for bare metal must have.
const METAL_FIRMWARE: [&str; 9] =
    ["intel-ucode/", "amd-ucode/", "bnx2/", "bnx2x/", "qed/", "rtl_nic/", "tigon/", "cxgb4/", "intel/ice/ddp/ice.pkg"];

/// Checks the results in mkosi's output folder. `image/mkosi/mkosi.finalize` has written the lists there.
pub(crate) fn check_drivers(tools: &ToolsTree, output: &Path, options: &ImageOptions) -> Result<()> {
    let (is_metal, is_arm64) = (options.platform == Platform::Metal, !options.architecture.is_amd64());
    let is_expected =
        |name: &str| !is_arm64 || !ONLY_AMD64.contains(&name) || options.drivers.iter().any(|it| it == name);
    let read = |name| fs::read_to_string(output.join(name)).with_context(|| format!("mkosi wrote no {name}"));
    let mut list = tools.command("sh");
    list.args(["-c", "zstdcat --force \"$0\" | cpio --list --quiet"])
        .arg(output.join("kubeboot.kernel-modules-initrd"));
    let initrd = capture_output(&mut list, "list the initrd's modules")?;
    let requested: Vec<&str> = options.drivers.iter().map(String::as_str).collect();
    let tables = [
        (DRIVERS, true),
        (METAL_DRIVERS, is_metal),
        (ARM64_DRIVERS, is_arm64),
        (ARM64_METAL_DRIVERS, is_arm64 && is_metal),
    ];
    let mut wanted: Vec<Drivers<'_>> =
        tables.iter().filter(|(_, applies)| *applies).flat_map(|(it, _)| it.to_vec()).collect();
    wanted.push(("--driver", &requested, &[]));
    let mut missing =
        list_missing_drivers(&wanted, is_expected, &read("modules.builtin")?, &initrd, &read("modules.installed")?);
    let firmware = read("firmware.installed")?;
    let lacking = METAL_FIRMWARE
        .iter()
        .filter(|path| is_metal && is_expected(path) && !firmware.contains(&format!("/firmware/{path}")));
    missing.extend(lacking.map(|path| format!("the firmware {path}")));
    ensure!(
        missing.is_empty(),
        "The image lacks drivers: {}. Fix: correct the name, or KernelInitrdModules= or RemoveFiles= in image/mkosi",
        missing.join("; ")
    );
    Ok(())
}

/// Each text has the path of a module on each line.
fn list_missing_drivers(
    wanted: &[Drivers<'_>],
    is_expected: impl Fn(&str) -> bool,
    built_in: &str,
    initrd: &str,
    root: &str,
) -> Vec<String> {
    let [initrd, root] = [initrd, root].map(|paths| -> BTreeSet<String> {
        let files = built_in.lines().chain(paths.lines()).filter_map(|path| path.rsplit('/').next());
        files.filter_map(|file| Some(file.split_once(".ko")?.0.replace('-', "_"))).collect()
    });
    let mut missing = Vec::new();
    for (platform, early, later) in wanted {
        for (names, present, place) in [(early, &initrd, "initrd"), (later, &root, "root file system")] {
            let names = names.iter().filter(|name| is_expected(name) && !present.contains(&name.replace('-', "_")));
            missing.extend(names.map(|name| format!("{name} in the {place}, for {platform}")));
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_driver_must_be_in_the_initrd_or_built_in() {
        let names = DRIVERS.iter().flat_map(|(_, early, later)| early.iter().chain(*later));
        let all: String = names.map(|name| format!("kernel/{}.ko.xz\n", name.replace('_', "-"))).collect();
        let initrd = all.replace("xen-blkfront", "other");
        assert_eq!(
            list_missing_drivers(DRIVERS, |_| true, "", &initrd, &all),
            ["xen_blkfront in the initrd, for XCP-ng"]
        );
        assert!(list_missing_drivers(DRIVERS, |_| true, "kernel/xen-blkfront.ko\n", &initrd, &all).is_empty());
    }
}
