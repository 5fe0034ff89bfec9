//! Why the installer has chosen no disk.

use base::console_text::ErrorReport;
use configuration::settings::quote_input;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChoiceError {
    /// No usable disk fits this rule.
    NoDisk(String),
    SeveralDisks {
        rule: String,
        disks: Vec<String>,
    },
    Unusable {
        disk: String,
        reason: String,
    },
    HasData {
        disk: String,
        found: String,
    },
    Unreadable {
        disk: String,
        reason: String,
    },
    /// The disk has data, and the machine is or was a node.
    OfNode {
        disk: String,
        found: String,
    },
    /// This disk is empty, but another one has kubeboot or can't be read.
    BesideNode(String),
    /// These disks have an installed system, and the settings choose none of them.
    SeveralInstalled(Vec<String>),
}

impl ChoiceError {
    pub fn to_report(&self) -> ErrorReport {
        let by_serial = "name one disk of the list, such as install.disk=serial:NUMBER,";
        let (reason, fix) = match self {
            ChoiceError::NoDisk(rule) => (format!("no usable disk fits install.disk {}", quote_input(rule)), by_serial),
            ChoiceError::SeveralDisks { rule, disks } => {
                (format!("install.disk {} fits {}", quote_input(rule), disks.join(" and ")), by_serial)
            }
            ChoiceError::Unusable { disk, reason } => (format!("{disk} can't be used: {reason}"), by_serial),
            ChoiceError::HasData { disk, found } => {
                (format!("{disk} has data: {found}"), "to destroy that data, add install.erase=true,")
            }
            ChoiceError::Unreadable { disk, reason } => (
                format!("{disk} can't be read, so no setting erases it: {reason}"),
                "check the disk and its cable, and restart the machine,",
            ),
            ChoiceError::OfNode { disk, found } => {
                (format!("{disk} has data, which no setting erases on a machine that was a node: {found}"), by_serial)
            }
            ChoiceError::BesideNode(disk) => (
                format!("{disk} is empty, but another disk has kubeboot or can't be read, and may be meant"),
                by_serial,
            ),
            ChoiceError::SeveralInstalled(disks) => {
                (format!("kubeboot is installed on {}", disks.join(" and ")), by_serial)
            }
        };
        ErrorReport {
            summary: "The installer has chosen no disk".to_owned(),
            reasons: vec![reason],
            state: "Nothing was changed on any disk.".to_owned(),
            fix: vec![fix.to_owned(), "or type install on this console.".to_owned()],
        }
    }
}
