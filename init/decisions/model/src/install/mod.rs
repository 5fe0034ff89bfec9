//! Decides what the installer does with a machine's disks (`docs/bare-metal.md`).

pub mod boot_options;
mod disks;
mod error;
pub mod payload;
#[cfg(test)]
mod tests;

pub use disks::{DiskContents, DiskPartition, InstallDisk, judge_probe, parse_block_devices, render_disk_table};
pub use error::ChoiceError;

use configuration::settings::install::{Condition, DiskRule, InstallSettings};

use crate::disk::MIN_DISK_BYTES;
use crate::install::disks::NODE_DATA;

/// How many values of `install.reinstall` a disk remembers.
const MAX_TAGS: usize = 50;

/// Where the image is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstallTarget<'a> {
    pub disk: &'a InstallDisk,
    /// Whether only the partitions of the OS image are replaced. Otherwise the whole disk is erased.
    pub keeps_var: bool,
}

/// What the installer does while nobody is at a console.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallerAction<'a> {
    /// The settings name no disk.
    Ask,
    /// Reboots into the system on this disk.
    Start(&'a InstallDisk),
    Install(InstallTarget<'a>),
}

/// Chooses the action. An installed system on any disk comes first, because names such as `/dev/sda` change between
/// boots: the rule may fit another disk now than at the installation.
///
/// # Errors
/// The settings name no single disk that may be written.
pub fn choose_action<'a>(
    disks: &'a [InstallDisk],
    settings: &InstallSettings,
) -> Result<InstallerAction<'a>, ChoiceError> {
    let is_current = |disk: &&InstallDisk| match &disk.contents {
        DiskContents::Installed { tags } => settings.reinstall.as_ref().is_none_or(|wanted| tags.contains(wanted)),
        _ => false,
    };
    let installed: Vec<&InstallDisk> = disks.iter().filter(is_current).collect();
    let chosen = settings.disk.as_deref().map(|rule| select_disk(disks, rule));
    let disk = match (&installed[..], chosen) {
        ([disk], _) => return Ok(InstallerAction::Start(disk)),
        (_, Some(Ok(disk))) if installed.contains(&disk) => return Ok(InstallerAction::Start(disk)),
        ([], Some(chosen)) => chosen?,
        ([], None) => return Ok(InstallerAction::Ask),
        (several, _) => return Err(ChoiceError::SeveralInstalled(list_paths(several))),
    };
    // Another disk that can't be read may have the installed system.
    let is_kubeboot = |disk: &InstallDisk| {
        matches!(disk.contents, DiskContents::Installed { .. } | DiskContents::Unfinished | DiskContents::Unreadable(_))
    };
    let keeps_var = match &disk.contents {
        // `install.erase` may still be there from the installation, and the rule fit another disk since a failure.
        DiskContents::Foreign(found) if found == NODE_DATA || disks.iter().any(is_kubeboot) => {
            return Err(ChoiceError::OfNode { disk: disk.path.clone(), found: found.clone() });
        }
        // The rule may have fitted the node's disk at the installation.
        DiskContents::Empty if disks.iter().any(is_kubeboot) && !names_one_disk_for_good(settings) => {
            return Err(ChoiceError::BesideNode(disk.path.clone()));
        }
        DiskContents::Foreign(found) if settings.erase != Some(true) => {
            return Err(ChoiceError::HasData { disk: disk.path.clone(), found: found.clone() });
        }
        DiskContents::Unreadable(reason) => {
            return Err(ChoiceError::Unreadable { disk: disk.path.clone(), reason: reason.clone() });
        }
        DiskContents::Installed { .. } => settings.keep_var != Some(false),
        // This may also be a node whose ESP is damaged, so no setting erases it.
        DiskContents::Unfinished => true,
        DiskContents::Empty | DiskContents::Foreign(_) | DiskContents::Reserved(_) => false,
    };
    Ok(InstallerAction::Install(InstallTarget { disk, keeps_var }))
}

/// Whether the rule fits the same disk at every boot.
fn names_one_disk_for_good(settings: &InstallSettings) -> bool {
    let is_lasting = |condition: &Condition| match condition {
        Condition::Serial(_) => true,
        Condition::Path(path) => path.starts_with("/dev/disk/by-id/"),
        Condition::Any | Condition::Model(_) | Condition::Size(_) => false,
    };
    let rule = settings.disk.as_deref().and_then(|text| text.parse::<DiskRule>().ok());
    rule.is_some_and(|rule| rule.0.iter().any(is_lasting))
}

/// Returns the values of `install.reinstall` that the disk has had after this installation.
pub fn list_tags<'a>(disk: &'a InstallDisk, settings: &'a InstallSettings) -> Vec<&'a str> {
    let old = if let DiskContents::Installed { tags } = &disk.contents { &tags[..] } else { &[] };
    settings.reinstall.iter().chain(old).take(MAX_TAGS).map(String::as_str).collect()
}

fn select_disk<'a>(disks: &'a [InstallDisk], text: &str) -> Result<&'a InstallDisk, ChoiceError> {
    let rule: DiskRule = text.parse().map_err(|()| ChoiceError::NoDisk(text.to_owned()))?;
    let (usable, unusable): (Vec<_>, Vec<_>) =
        disks.iter().filter(|disk| disk.fits(&rule)).partition(|disk| check_usable(disk).is_ok());
    match (&usable[..], &unusable[..]) {
        ([disk], _) => Ok(disk),
        ([], [disk]) => check_usable(disk).map(|()| *disk),
        ([], _) => Err(ChoiceError::NoDisk(text.to_owned())),
        (several, _) => Err(ChoiceError::SeveralDisks { rule: text.to_owned(), disks: list_paths(several) }),
    }
}

/// Checks that a node could run from the disk.
///
/// # Errors
/// It is too small, or must not be written.
pub fn check_usable(disk: &InstallDisk) -> Result<(), ChoiceError> {
    let reason = match disk.contents {
        DiskContents::Reserved(reason) => format!("it is {reason}"),
        _ if disk.bytes < MIN_DISK_BYTES => {
            format!("it has {} MiB, and a node needs {} MiB", disk.bytes >> 20, MIN_DISK_BYTES >> 20)
        }
        _ => return Ok(()),
    };
    Err(ChoiceError::Unusable { disk: disk.path.clone(), reason })
}

fn list_paths(disks: &[&InstallDisk]) -> Vec<String> {
    disks.iter().map(|disk| disk.path.clone()).collect()
}
