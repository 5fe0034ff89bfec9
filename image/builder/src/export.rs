//! Writes a disk image in the formats that hypervisors and clouds import.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};

use crate::cache::{Cache, hash_file};
use crate::command::run_command;
use crate::tools_tree::ToolsTree;

/// The name of the raw disk in the working directory. Google Cloud demands this name in its archive.
const RAW_DISK: &str = "disk.raw";
/// The name of the result in the working directory.
const RESULT: &str = "kubeboot";
/// Without the last two options, the disk would claim an IDE controller and a version that ESXi no longer runs.
const VMDK_OPTIONS: &str = "-O vmdk -o subformat=streamOptimized,adapter_type=lsilogic,compat6=on";

/// A format of a disk image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum DiskFormat {
    /// For bare metal and AWS
    Raw,
    /// For Proxmox, libvirt, OpenStack and Oracle Cloud
    Qcow2,
    /// Raw, compressed with zstd
    Zst,
    /// Stream-optimized, for vSphere and AWS
    Vmdk,
    /// The same with a description of the machine, for vSphere
    Ova,
    /// For Hyper-V
    Vhdx,
    /// For VirtualBox
    Vdi,
    /// A fixed VHD, for Azure
    Vhd,
    /// A dynamic VHD, for XCP-ng
    VhdDynamic,
    /// disk.raw in a tar.gz, for Google Cloud
    Gce,
}

impl DiskFormat {
    /// The size of the disk unless the user names one. Raw images keep their own size, because they are written to
    /// disks of any size. A qcow2 is just large enough to start, because platforms enlarge it, and refuse to shrink it.
    #[must_use]
    pub fn default_size(self) -> Option<DiskSize> {
        match self {
            Self::Raw | Self::Zst => None,
            Self::Qcow2 => Some(DiskSize::MIN),
            Self::Vmdk | Self::Ova | Self::Vhdx | Self::Vdi | Self::Vhd | Self::VhdDynamic | Self::Gce => {
                Some(DiskSize::USABLE)
            }
        }
    }
}

/// The size of a disk in whole GiB. Google Cloud demands these, and Azure whole MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSize(pub u16);

impl DiskSize {
    /// Room for the system, two releases and the images of some pods.
    pub const USABLE: Self = Self(20);
    /// The first boot needs 6722 MiB.
    pub const MIN: Self = Self(7);
    /// The limit of VHD.
    const MAX: Self = Self(2040);

    /// The size in bytes.
    #[must_use]
    pub fn bytes(self) -> u64 {
        u64::from(self.0) << 30
    }
}

impl FromStr for DiskSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (Self(min), Self(max)) = (Self::MIN, Self::MAX);
        let number = ["GiB", "G", "g"].iter().find_map(|unit| text.strip_suffix(unit)).unwrap_or(text);
        let size = number.parse().ok().filter(|size| (min..=max).contains(size));
        size.map(Self).ok_or_else(|| format!("expected whole GiB from {min}G to {max}G, such as 40G"))
    }
}

/// Writes the raw `disk` to `target` in a format, enlarged to `size`. The first boot extends the partition table.
///
/// # Errors
/// The cache or the target cannot be written.
pub fn export_disk(
    cache: &Cache,
    tools: &ToolsTree,
    disk: &Path,
    format: DiskFormat,
    size: Option<DiskSize>,
    target: &Path,
) -> Result<()> {
    // Programs of the tools tree can't write to the target: they have a `/var/lib` of their own.
    let folder = tempfile::tempdir_in(cache.root()).context("Cannot create a folder in the cache")?;
    let work = folder.path();
    copy_disk(disk, &work.join(RAW_DISK), size)?;
    let run = |program: &str, arguments: String| {
        run_command(tools.command(program).current_dir(work).args(arguments.split(' ')), "convert the disk image")
    };
    let convert = |options: &str| run("qemu-img", format!("convert -f raw {options} {RAW_DISK} {RESULT}"));
    let pack = |arguments: &str| run("tar", format!("--create --file={RESULT} {arguments}"));
    match format {
        DiskFormat::Raw => convert("-O raw"),
        DiskFormat::Qcow2 => convert("-O qcow2 -c"),
        DiskFormat::Zst => run("zstd", format!("--quiet --threads=0 --long {RAW_DISK} -o {RESULT}")),
        DiskFormat::Vmdk => convert(VMDK_OPTIONS),
        DiskFormat::Ova => {
            convert(VMDK_OPTIONS)?;
            let files = describe_appliance(work).context("Cannot describe the machine of the OVA")?;
            pack(&format!("--format=ustar {}", files.join(" ")))
        }
        // ext4 spreads its data, so the file would grow much faster with larger blocks.
        DiskFormat::Vhdx => convert("-O vhdx -o subformat=dynamic,block_size=1M"),
        DiskFormat::Vdi => convert("-O vdi"),
        // Without `force_size`, the size is rounded to cylinders.
        DiskFormat::Vhd => convert("-O vpc -o subformat=fixed,force_size=on"),
        DiskFormat::VhdDynamic => convert("-O vpc -o subformat=dynamic,force_size=on"),
        DiskFormat::Gce => pack(&format!("--format=oldgnu --sparse --gzip {RAW_DISK}")),
    }?;
    copy_disk(&work.join(RESULT), target, None)
}

/// Turns the VMDK in the working directory into the files of an OVA. Returns their names in the order of the archive.
fn describe_appliance(work: &Path) -> Result<[&'static str; 3]> {
    let names @ [descriptor, manifest, disk] = ["kubeboot.ovf", "kubeboot.mf", "kubeboot.vmdk"];
    fs::rename(work.join(RESULT), work.join(disk))?;
    let read_length = |name| fs::metadata(work.join(name)).map(|file| file.len().to_string());
    let text = include_str!("export/kubeboot.ovf")
        .replace("{file-bytes}", &read_length(disk)?)
        .replace("{disk-bytes}", &read_length(RAW_DISK)?);
    fs::write(work.join(descriptor), text)?;
    let format_digest = |name| hash_file(&work.join(name)).map(|digest| format!("SHA256({name})= {digest}\n"));
    fs::write(work.join(manifest), format_digest(descriptor)? + &format_digest(disk)?)?;
    Ok(names)
}

/// Copies a sparse disk image to a file or a device, and enlarges the copy to `size`.
pub(crate) fn copy_disk(from: &Path, to: &Path, size: Option<DiskSize>) -> Result<()> {
    let mut copy = Command::new("cp");
    copy.args(["--sparse=always", "--reflink=auto", "--no-target-directory", "--"]).arg(from).arg(to);
    run_command(&mut copy, "copy the disk image")?;
    let Some(size) = size else { return Ok(()) };
    let disk = File::options().write(true).open(to).with_context(|| format!("Cannot open {}", to.display()))?;
    ensure!(disk.metadata()?.len() <= size.bytes(), "The image has more than {} GiB. Fix: raise --size", size.0);
    disk.set_len(size.bytes()).with_context(|| format!("Cannot enlarge {}", to.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_is_whole_gibibytes_on_which_a_node_starts() {
        for text in ["40", "40G", "40GiB"] {
            assert_eq!(text.parse().map(DiskSize::bytes), Ok(40 << 30));
        }
        for text in ["", "G", "6G", "2041G", "20.5G", "2000M", "-20"] {
            assert!(text.parse::<DiskSize>().unwrap_err().contains("from 7G"), "{text}");
        }
    }

    #[test]
    fn only_raw_images_are_too_small_to_start() {
        let formats = <DiskFormat as clap::ValueEnum>::value_variants().iter().copied();
        let small: Vec<_> = formats.filter(|format| format.default_size().is_none_or(|size| size.0 < 7)).collect();
        assert_eq!(small, [DiskFormat::Raw, DiskFormat::Zst]);
    }
}
