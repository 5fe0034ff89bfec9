//! The packages of the image for bare metal that activate only what is marked as kubeboot's.
//!
//! Whoever adds one by `--package` gets Debian's configuration for it, which activates all that it finds. So they
//! don't count as added unless they were requested, and a machine that has requested one refuses to lose it.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

const UDEV_RULES: &str = "usr/lib/udev/rules.d/61-kubeboot-pod-volumes.rules";

pub struct RestrictedPackage {
    pub name: &'static str,
    config: &'static str,
    /// A pattern for udev's `ID_FS_TYPE`.
    member_type: &'static str,
}

pub const RESTRICTED_PACKAGES: [RestrictedPackage; 2] = [
    RestrictedPackage { name: "lvm2", config: "etc/lvm/lvmlocal.conf", member_type: "LVM2_member" },
    RestrictedPackage { name: "mdadm", config: "etc/mdadm/mdadm.conf", member_type: "*_raid_member" },
];

impl RestrictedPackage {
    /// Changes a copy of the profile's files. The other package stays restricted.
    pub fn lift_restrictions(&self, files: &Path) -> Result<()> {
        let (path, exemption) =
            (files.join(UDEV_RULES), format!("ENV{{ID_FS_TYPE}}==\"{}\", GOTO=\"kubeboot_end\"\n", self.member_type));
        fs::remove_file(files.join(self.config))
            .and_then(|()| fs::read_to_string(&path))
            .and_then(|rules| fs::write(&path, exemption + &rules))
            .with_context(|| format!("Cannot give {} Debian's configuration", self.name))
    }
}

#[cfg(test)]
mod tests {
    use crate::restricted_packages::*;

    #[test]
    fn added_package_lifts_only_its_own_restrictions() {
        let profile = crate::find_repository_root().join("image/mkosi/mkosi.profiles/metal/mkosi.extra");
        let (copy, [lvm, mdadm]) = (tempfile::tempdir().unwrap(), RESTRICTED_PACKAGES);
        for file in [lvm.config, mdadm.config, UDEV_RULES] {
            fs::create_dir_all(copy.path().join(file).parent().unwrap()).unwrap();
            fs::copy(profile.join(file), copy.path().join(file)).unwrap();
        }
        lvm.lift_restrictions(copy.path()).unwrap();
        assert!(!copy.path().join(lvm.config).exists() && copy.path().join(mdadm.config).exists());
        let rules = fs::read_to_string(copy.path().join(UDEV_RULES)).unwrap();
        assert!(rules.starts_with("ENV{ID_FS_TYPE}==\"LVM2_member\", GOTO=\"kubeboot_end\"\n"), "{rules}");
        assert!(rules.contains("foreign_") && rules.contains("LABEL=\"kubeboot_end\""), "{rules}");
    }
}
