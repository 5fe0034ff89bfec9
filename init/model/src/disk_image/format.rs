//! The formats and sizes in which the OS image is handed out.

use std::str::FromStr;

use crate::architecture::Architecture;
use crate::release::target::PlatformName;

/// The kind of machine that the image is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Platform {
    /// Virtual machines: with a guest agent, and without drivers for graphics cards.
    Vm,
    /// Bare metal: with microcode and firmware; it also boots from RAID controllers, USB and eMMC.
    Metal,
}

impl Platform {
    /// Returns the name that an image and a channel's index have for it.
    pub fn format_name(self, architecture: Architecture, variant: Option<&str>) -> String {
        PlatformName { kind: &format_value(self), architecture, variant }.to_string()
    }
}

/// How a machine gets the installer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum InstallerFormat {
    /// An installer for a USB stick or a virtual CD; needs --platform metal
    Iso,
    /// A folder with an installer for UEFI HTTP boot, PXE and iPXE; needs --platform metal
    Netboot,
}

/// Returns a platform or a format as flags and a channel's index name it.
pub fn format_value(value: impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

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
    pub const MAX: Self = Self(2040);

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
