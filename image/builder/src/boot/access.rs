//! What a shell needs to use the cluster of `image/boot`: keys, programs, and a file with variables.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::admin_key::AdminKeyPair;
use crate::command::run_command;
use crate::host;
use crate::qemu::create_secret_file;

const SSH_KEY_FILE: &str = "id_ed25519";

/// The programs of the image's release that an admin uses.
#[derive(Debug)]
pub struct AdminPrograms {
    /// A program that acts as kubectl when it is called by that name.
    pub kubectl: PathBuf,
    /// The kubeboot program.
    pub kubeboot: PathBuf,
}

/// An admin's files in the cluster's directory.
pub(super) struct AdminAccess {
    folder: PathBuf,
    /// The key of the kubeconfig.
    pub(super) key_pair: AdminKeyPair,
    /// The key of `kubeboot --node`.
    ssh_public_key: String,
}

impl AdminAccess {
    pub(super) fn create(folder: &Path, programs: &AdminPrograms) -> Result<Self> {
        let key_pair = AdminKeyPair::generate()?;
        create_secret_file(&folder.join("admin.pem"), &key_pair.private_key_pem())?;
        host::ensure_packages(&["openssh-client"])?;
        let (mut keygen, key) = (Command::new("ssh-keygen"), folder.join(SSH_KEY_FILE));
        keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", "image-boot", "-f"]).arg(&key);
        run_command(&mut keygen, "create the admin's ssh key")?;
        let public = fs::read_to_string(key.with_extension("pub")).context("Cannot read the admin's ssh key")?;
        install_programs(folder, programs).with_context(|| format!("Cannot put programs into {}", folder.display()))?;
        Ok(Self { folder: folder.to_owned(), key_pair, ssh_public_key: public.trim().to_owned() })
    }

    /// Returns the kernel parameters that make both keys admins.
    pub(super) fn list_parameters(&self) -> [String; 2] {
        [&self.key_pair.ssh_public_key(), &self.ssh_public_key].map(|key| format!("kubeboot.admin=\"{key}\""))
    }

    pub(super) fn write_kubeconfig(&self, server: &str, certificate: &str, ca: &str) -> Result<PathBuf> {
        let path = self.folder.join("kubeconfig");
        let _ = fs::remove_file(&path);
        create_secret_file(&path, &self.key_pair.build_kubeconfig(server, ca, certificate))?;
        Ok(path)
    }

    /// Renders the file for a POSIX shell. `nodes` has the addresses of the admin ports, the founder's first.
    pub(super) fn render_environment(&self, nodes: &[String], fingerprint: Option<&str>) -> String {
        let mut lines = vec![
            format!("PATH={}:\"$PATH\"", quote_path(&self.folder)),
            format!("KUBECONFIG={}", quote_path(&self.folder.join("kubeconfig"))),
            format!("KUBEBOOT_IDENTITY={}", quote_path(&self.folder.join(SSH_KEY_FILE))),
        ];
        lines.extend(fingerprint.map(|fingerprint| format!("KUBEBOOT_FINGERPRINT={fingerprint}")));
        lines.extend(nodes.iter().enumerate().map(|(index, address)| match index {
            0 => format!("KUBEBOOT_NODE={address}"),
            _ => format!("WORKER_{index}={address}"),
        }));
        lines.iter().map(|line| format!("export {line}\n")).collect()
    }
}

fn install_programs(folder: &Path, programs: &AdminPrograms) -> std::io::Result<()> {
    symlink(&programs.kubectl, folder.join("kubectl"))?;
    // A later cluster may get the same port, so this one stays out of the user's own file of known clusters.
    let script = format!(
        "#!/bin/sh\nXDG_CONFIG_HOME={} exec {} \"$@\"\n",
        quote_path(&folder.join("config")),
        quote_path(&programs.kubeboot)
    );
    fs::write(folder.join("kubeboot"), script)?;
    fs::set_permissions(folder.join("kubeboot"), fs::Permissions::from_mode(0o755))
}

/// Quotes a path for a POSIX shell, if it needs that.
pub(super) fn quote_path(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_plain { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::capture_output;

    #[test]
    fn shell_finds_programs_key_and_nodes_in_a_folder_with_any_name() {
        let folder = tempfile::Builder::new().prefix("it's a $cache").tempdir().unwrap();
        let programs = AdminPrograms { kubectl: "/bin/sh".into(), kubeboot: "/usr/bin/printenv".into() };
        let access = AdminAccess::create(folder.path(), &programs).unwrap();
        let script = access.render_environment(&["127.0.0.1:1".into(), "127.0.0.1:2".into()], Some("0f3a"))
            + "command -v kubectl; kubeboot XDG_CONFIG_HOME KUBEBOOT_NODE WORKER_1 KUBEBOOT_FINGERPRINT\n\
               ssh-keygen -y -f \"$KUBEBOOT_IDENTITY\"";
        let output = capture_output(Command::new("sh").args(["-euc", &script]), "use the variables").unwrap();
        let (folder, key) = (folder.path().display(), access.ssh_public_key);
        assert_eq!(output, format!("{folder}/kubectl\n{folder}/config\n127.0.0.1:1\n127.0.0.1:2\n0f3a\n{key}\n"));
    }
}
