//! The published folder. It only grows, and a reader finds every file that its index names.
//!
//! New files are made in [`STAGING`]. They get their names first, then come the checksums and the install script, and
//! the index last. So a run that is cut off has published nothing, and the next one replaces what it has left.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use base::architecture::Architecture;
use base::hex::encode_hex;
use base::release::channel::{
    ChannelDownload, ChannelEntry, ChannelIndex, ChannelIndexError, INDEX_FILE, INDEX_SIGNATURE_FILE, MAX_INDEX_LENGTH,
};
use base::release::manifest::Digest;
use base::release::signature::KeyId;
use base::release::timestamp::Timestamp;
use base::release::{ReleaseKeys, ReleaseVersion, read_release};
use nix::fcntl::{Flock, FlockArg};
use sha2::{Digest as _, Sha256};

use crate::cache::{hash_file, remove_directory};
use crate::release::read_clock;
use crate::signing_keys::{SigningKeyName, SigningKeyStore};

/// The folder of the channel. It has the files of arm64 too, because clusters and commands know it by this name.
pub const CHANNEL_FOLDER: &str = "x86_64";
/// An old index can hide newer releases for this long.
const INDEX_LIFETIME_DAYS: u32 = 90;
const MACOS_FORMAT: &str = "command-macos-arm64";
/// The magic number and the processor's type in `mach_header_64`.
const MACH_O_ARM64: [u8; 8] = [0xcf, 0xfa, 0xed, 0xfe, 0x0c, 0, 0, 1];
const STAGING: &str = ".incoming";
/// In [`STAGING`]: the names that a run has begun to give to its files, one on each line.
const MOVING: &str = ".moving";
const CHECKSUMS: &str = "SHA256SUMS";
const CHECKSUMS_SIGNATURE: &str = "SHA256SUMS.minisig";
const INSTALL_SCRIPT: &str = "install.sh";
const PUBLIC_KEYS: &str = "release.pub";

/// What a new file belongs to.
#[derive(Debug, Clone)]
pub(super) struct Subject {
    pub(super) release: ReleaseVersion,
    /// The version and the platform of an OS image.
    pub(super) image: Option<(u32, String)>,
}

pub(super) struct ChannelFolder {
    path: PathBuf,
    store: SigningKeyStore,
    /// What is published, and what this run adds.
    pub(super) index: ChannelIndex,
    added: Vec<String>,
    /// Unlocks when it is dropped. A plain file would stay locked while a child process that is starting has a copy.
    _lock: Flock<File>,
}

/// Returns the format that the index has for the command of an architecture.
pub(super) fn name_command_format(architecture: Architecture) -> &'static str {
    match architecture {
        Architecture::Amd64 => "command",
        Architecture::Arm64 => "command-arm64",
    }
}

/// What a publisher says about keys that were stolen.
#[derive(Debug, Clone, Default)]
pub struct Revocations {
    pub keys: Vec<KeyId>,
    /// The SHA-256 of an index that such a key has signed, and that the publisher knows to be its own.
    pub own_index: Option<Digest>,
}

/// Others may be able to write to the folder, and a link would let them choose what is read.
fn read_plain_file(path: &Path) -> Result<String> {
    let read = || -> Result<String> {
        let file = File::options().read(true).custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK).open(path)?;
        ensure!(file.metadata()?.is_file(), "it is no regular file");
        Ok(std::io::read_to_string(file.take(MAX_INDEX_LENGTH))?)
    };
    read().with_context(|| format!("Cannot read {}, which must be no link", path.display()))
}

/// Reads the index in a folder, also an expired one. Returns `None` if the folder has none.
pub(crate) fn read_index(folder: &Path, keys: &ReleaseKeys, revocations: &Revocations) -> Result<Option<ChannelIndex>> {
    let verify = |index: &Path| {
        let (text, signature) = (read_plain_file(index)?, read_plain_file(&folder.join(INDEX_SIGNATURE_FILE))?);
        let is_own = revocations.own_index == Some(Digest(Sha256::digest(&text).into()));
        let revoked = revocations.keys.iter().copied().filter(|_| !is_own).collect();
        Ok(ChannelIndex::verify(text.as_bytes(), &signature, keys, &revoked, 0)?)
    };
    let (index, staged) = (folder.join(INDEX_FILE), folder.join(STAGING).join(INDEX_FILE));
    ensure!(!folder.join(STAGING).is_symlink(), "{} is a link. Fix: delete it", folder.join(STAGING).display());
    // A run was cut off between the signature and the index.
    if verify(&staged).is_ok() {
        fs::rename(&staged, &index).with_context(|| format!("Cannot write {}", index.display()))?;
    }
    (index.exists() || index.is_symlink()).then(|| verify(&index)).transpose().map_err(|error: anyhow::Error| {
        let fix = match error.downcast_ref() {
            Some(ChannelIndexError::RevokedKey(_)) => {
                "its thief may have written it. Give the sha256sum of your own copy in --index-sha256, or publish into a new folder"
            }
            _ => "publish with the keys that have signed it, or into a new folder",
        };
        anyhow!("Cannot extend {}: {error:#}. Fix: {fix}", index.display())
    })
}

impl ChannelFolder {
    /// Opens or creates the channel's folder in `root`.
    pub(super) fn open(root: &Path, store: SigningKeyStore, revocations: &Revocations) -> Result<Self> {
        let path = root.join(CHANNEL_FOLDER);
        ensure!(!path.is_symlink(), "{} is a link. Fix: put the folder itself there", path.display());
        if !path.exists() {
            let created =
                fs::create_dir_all(&path).and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o755)));
            created.with_context(|| format!("Cannot create {}", path.display()))?;
        }
        let lock = File::open(&path).with_context(|| format!("Cannot open {}", path.display()))?;
        let lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock)
            .map_err(|(_, errno)| errno)
            .with_context(|| format!("Cannot lock {}. Fix: wait for the other publisher", path.display()))?;
        let revocations =
            Revocations { keys: [store.list_revoked_keys(), revocations.keys.clone()].concat(), ..*revocations };
        let index = read_index(&path, &ReleaseKeys::parse(&store.public_keys()?)?, &revocations)?;
        let mut index = index.unwrap_or(ChannelIndex::new(Timestamp::from_unix(0)?));
        index.revoked_keys.extend(revocations.keys);
        let folder = Self { path, store, index, added: Vec::new(), _lock: lock };
        folder.clear_staging().with_context(|| format!("Cannot clean {}", folder.path.join(STAGING).display()))?;
        Ok(folder)
    }

    /// Also removes the files that a run has named but not published.
    fn clear_staging(&self) -> Result<()> {
        let staging = self.path.join(STAGING);
        for name in read_plain_file(&staging.join(MOVING)).unwrap_or_default().lines() {
            if !name.contains('/') && !self.is_listed(name) && self.path.join(name).is_file() {
                fs::remove_file(self.path.join(name))?;
            }
        }
        remove_directory(&staging)
    }

    fn is_listed(&self, name: &str) -> bool {
        self.index.downloads.iter().any(|it| it.name == name) || self.index.list_all_files().any(|it| it.name == name)
    }

    /// Returns where to write the file `name`.
    ///
    /// # Errors
    /// The folder has such a file.
    pub(super) fn stage(&self, name: &str) -> Result<PathBuf> {
        ensure!(
            !self.is_listed(name) && !self.path.join(name).exists(),
            "{} exists, and is never replaced. Fix: raise --build or --os-version. If the folder has lost its \
             {INDEX_FILE}, put that back",
            self.path.join(name).display()
        );
        fs::create_dir_all(self.path.join(STAGING))
            .with_context(|| format!("Cannot write to {}", self.path.display()))?;
        Ok(self.path.join(STAGING).join(name))
    }

    /// Lists a file that was written to its place of [`stage`](Self::stage).
    pub(super) fn add_file(&mut self, name: &str, format: &str, subject: &Subject) -> Result<()> {
        let (path, (os, platform)) = (self.stage(name)?, subject.image.clone().unzip());
        if name.ends_with(".release") {
            let release = read_release(&mut File::open(&path)?, &ReleaseKeys::parse(&self.store.public_keys()?)?)?;
            let (version, digest) = (release.manifest.target_version(), release.digest);
            let entry = ChannelEntry { version, digest, name: name.to_owned(), platform: platform.clone() };
            self.index.add_file(release.manifest.architecture, entry);
        }
        self.index.downloads.push(ChannelDownload {
            name: name.to_owned(),
            format: format.to_owned(),
            release: subject.release,
            os,
            platform,
            length: fs::metadata(&path)?.len(),
            sha256: hash_file(&path)?.parse()?,
        });
        self.added.push(name.to_owned());
        Ok(())
    }

    /// Adds the command for macOS, unless this release has one.
    pub(super) fn add_macos_command(&mut self, path: &Path, release: ReleaseVersion) -> Result<()> {
        let name = format!("kubeboot-{release}-macos-arm64");
        let program = fs::read(path).with_context(|| format!("Cannot read {}", path.display()))?;
        ensure!(program.starts_with(&MACH_O_ARM64), "{} is no program for macOS on arm64", path.display());
        if self.is_listed(&name) {
            return Ok(());
        }
        fs::write(self.stage(&name)?, program).with_context(|| format!("Cannot write {name}"))?;
        self.add_file(&name, MACOS_FORMAT, &Subject { release, image: None })
    }

    /// Publishes the added files, and signs the index anew. `channel` is the folder's URL, which the index then keeps
    /// for the install script. Returns the names of the added files.
    pub(super) fn commit(mut self, key: SigningKeyName, channel: Option<&str>) -> Result<(Vec<String>, Timestamp)> {
        let has_files = self.index.list_all_files().next().is_some();
        ensure!(has_files, "{} has no index to renew. Fix: publish with --url", self.path.display());
        let revoked = Vec::from_iter(self.index.revoked_keys.iter().copied());
        self.store.check_signer(key, &revoked)?;
        self.index.url = channel.map(str::to_owned).or(self.index.url.take());
        self.index.expires = Timestamp::from_unix(read_clock())?.plus_days(INDEX_LIFETIME_DAYS);
        let index = serde_json::to_string_pretty(&self.index)?;
        ensure!(index.len() as u64 <= MAX_INDEX_LENGTH, "The index is too long for nodes. Fix: begin a new folder");
        let mut texts = vec![(PUBLIC_KEYS, self.store.list_unrevoked_keys(&revoked)?)];
        texts.extend(self.render_install_script()?.map(|script| (INSTALL_SCRIPT, script)));
        let checksums = self.render_checksums(&texts);
        let signature = self.store.sign(key, checksums.as_bytes(), "kubeboot checksums")?;
        texts.extend([(CHECKSUMS, checksums), (CHECKSUMS_SIGNATURE, signature)]);
        texts.extend([
            (INDEX_SIGNATURE_FILE, self.store.sign(key, index.as_bytes(), "kubeboot channel")?),
            (INDEX_FILE, index),
        ]);
        self.move_files(&texts).with_context(|| format!("Cannot write to {}", self.path.display()))?;
        self.store.note_revoked_keys(&revoked);
        Ok((self.added, self.index.expires))
    }

    /// An index of 0.2.0 has no URL. Its script stays only if the checksums that a valid key has signed still name it.
    fn read_signed_script(&self) -> Result<String> {
        let [script, checksums, signature] =
            [INSTALL_SCRIPT, CHECKSUMS, CHECKSUMS_SIGNATURE].map(|name| read_plain_file(&self.path.join(name)));
        let (script, checksums) = (script?, checksums?);
        let signer = ReleaseKeys::parse(&self.store.public_keys()?)?.verify(checksums.as_bytes(), &signature?)?;
        let line = format!("{}  {INSTALL_SCRIPT}", encode_hex(&Sha256::digest(&script)));
        ensure!(!self.index.revoked_keys.contains(&signer) && checksums.lines().any(|it| it == line), "it was changed");
        Ok(script)
    }

    fn render_install_script(&self) -> Result<Option<String>> {
        let Some(channel) = &self.index.url else {
            let path = self.path.join(INSTALL_SCRIPT);
            let script = (path.exists() || path.is_symlink()).then(|| self.read_signed_script()).transpose();
            return script.map_err(|error| anyhow!("Cannot sign {} again: {error:#}. Fix: add --url", path.display()));
        };
        let mut script = include_str!("install.sh").to_owned();
        let systems = Architecture::ALL.map(|it| (it.name(), name_command_format(it)));
        for (system, format) in systems.into_iter().chain([("macos", MACOS_FORMAT)]) {
            let commands = self.index.downloads.iter().filter(|it| it.format == format);
            let command = commands.max_by_key(|download| download.release);
            let (url, sha256) =
                command.map(|it| (format!("{channel}/{}", it.name), it.sha256.to_string())).unwrap_or_default();
            script = script.replace(&format!("{{{system}-url}}"), &url);
            script = script.replace(&format!("{{{system}-sha256}}"), &sha256);
        }
        Ok(Some(script))
    }

    fn render_checksums(&self, texts: &[(&str, String)]) -> String {
        let files = self.index.downloads.iter().map(|download| format!("{}  {}\n", download.sha256, download.name));
        files
            .chain(texts.iter().map(|(name, text)| format!("{}  {name}\n", encode_hex(&Sha256::digest(text)))))
            .collect()
    }

    fn move_files(&self, texts: &[(&str, String)]) -> Result<()> {
        let (staging, moving) = (self.path.join(STAGING), self.added.join("\n"));
        fs::create_dir_all(&staging)?;
        for (name, text) in texts.iter().map(|(name, text)| (*name, text)).chain([(MOVING, &moving)]) {
            File::create_new(staging.join(name))?.write_all(text.as_bytes())?;
        }
        let names: Vec<&str> =
            self.added.iter().map(String::as_str).chain(texts.iter().map(|(name, _)| *name)).collect();
        for name in names.iter().chain(&[MOVING]) {
            fs::set_permissions(staging.join(name), fs::Permissions::from_mode(0o644))?;
            File::open(staging.join(name))?.sync_all()?;
        }
        File::open(&staging)?.sync_all()?;
        for name in names {
            fs::rename(staging.join(name), self.path.join(name))?;
            File::open(&self.path)?.sync_all()?;
        }
        remove_directory(&staging)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use base::release::sample;

    use super::*;
    use crate::command::capture_output;

    struct Publisher {
        root: tempfile::TempDir,
        store: SigningKeyStore,
    }

    impl Publisher {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            Self { store: SigningKeyStore::open_folder(&root.path().join("keys")).unwrap(), root }
        }

        fn locate(&self, name: &str) -> PathBuf {
            self.root.path().join(CHANNEL_FOLDER).join(name)
        }

        fn stage_build(&self, build: u32) -> Result<ChannelFolder> {
            let mut folder = ChannelFolder::open(self.root.path(), self.store.clone(), &Revocations::default())?;
            let version = ReleaseVersion { build, ..sample::manifest().version };
            let manifest = base::release::ReleaseManifest { build, version, ..sample::manifest() }.to_bytes()?;
            let release = sample::build_file(&manifest, &self.store.sign(SigningKeyName::A, &manifest, "")?);
            let command = format!("#!/bin/sh\necho kubeboot {build}\n").into_bytes();
            for (name, format, bytes) in [
                (format!("{build}.release"), "release", release),
                (format!("k-{build}"), name_command_format(Architecture::HOST), command),
            ] {
                fs::write(folder.stage(&name)?, bytes)?;
                folder.add_file(&name, format, &Subject { release: version, image: None })?;
            }
            Ok(folder)
        }

        fn publish(&self, build: u32) -> Result<()> {
            let url = format!("file://{}", self.locate("").display());
            self.stage_build(build)?.commit(SigningKeyName::A, Some(&url)).map(drop)
        }

        fn renew(&self, key: SigningKeyName, revocations: &Revocations) -> Result<()> {
            ChannelFolder::open(self.root.path(), self.store.clone(), revocations)?.commit(key, None).map(drop)
        }

        fn list_releases(&self) -> Vec<String> {
            let index = read_index(
                &self.locate(""),
                &ReleaseKeys::parse(&self.store.public_keys().unwrap()).unwrap(),
                &Revocations::default(),
            );
            index.unwrap().unwrap().files.into_iter().map(|entry| entry.name).collect()
        }

        fn run_shell(&self, script: &str) -> Result<String> {
            capture_output(Command::new("sh").args(["-ec", script]).current_dir(self.locate("")), script)
        }
    }

    #[test]
    fn folder_is_extended_without_its_old_files_and_no_version_is_replaced() {
        let publisher = Publisher::new();
        publisher.publish(5).unwrap();
        publisher.run_shell("sha256sum --check --strict SHA256SUMS; rm 5.release k-5").unwrap();
        publisher.publish(6).unwrap();
        assert_eq!(publisher.list_releases(), ["5.release", "6.release"]);
        assert!(publisher.publish(5).unwrap_err().to_string().contains("never replaced"));
        fs::remove_file(publisher.locate(INDEX_FILE)).unwrap();
        assert!(publisher.publish(6).unwrap_err().to_string().contains("never replaced"));
    }

    #[test]
    fn renewal_signs_no_changed_script_and_follows_no_link() {
        let publisher = Publisher::new();
        let renew = || publisher.renew(SigningKeyName::A, &Revocations::default());
        publisher.publish(5).unwrap();
        for change in ["echo harm >>install.sh", "ln -sf ../keys/release-a.key install.sh"] {
            publisher.run_shell(&format!("cp install.sh ../own; {change}")).unwrap();
            renew().unwrap();
            publisher.run_shell("cmp install.sh ../own; sha256sum --check --strict SHA256SUMS").unwrap();
        }
        let forget_url = || -> Result<()> {
            let mut folder =
                ChannelFolder::open(publisher.root.path(), publisher.store.clone(), &Revocations::default())?;
            folder.index.url = None;
            folder.commit(SigningKeyName::A, None).map(drop)
        };
        forget_url().unwrap();
        publisher.run_shell("echo harm >>install.sh").unwrap();
        assert!(renew().unwrap_err().to_string().ends_with("it was changed. Fix: add --url"));
        publisher.run_shell("mv index.json ..; ln -s ../index.json").unwrap();
        assert!(renew().unwrap_err().to_string().contains("must be no link"));
    }

    #[test]
    fn revoked_key_is_not_published_and_its_index_is_signed_again_only_by_its_digest() {
        let publisher = Publisher::new();
        publisher.publish(5).unwrap();
        publisher.run_shell("mkdir ../stolen; cp index.json* ../stolen").unwrap();
        let stolen = publisher.store.derive_public_key(SigningKeyName::A).unwrap();
        let keys = vec![base::release::signature::PublicSigningKey::try_from(stolen.clone()).unwrap().id()];
        let mut revocations = Revocations { keys, own_index: None };
        assert!(publisher.renew(SigningKeyName::B, &revocations).unwrap_err().to_string().contains("--index-sha256"));
        revocations.own_index = Some(hash_file(&publisher.locate(INDEX_FILE)).unwrap().parse().unwrap());
        publisher.renew(SigningKeyName::B, &revocations).unwrap();
        assert!(!publisher.run_shell("cat release.pub").unwrap().contains(&stolen));
        publisher.run_shell(&format!("grep {} index.json", revocations.keys[0])).unwrap();
        assert!(publisher.renew(SigningKeyName::A, &Revocations::default()).is_err());
        publisher.run_shell("cp ../stolen/* .").unwrap();
        assert!(publisher.renew(SigningKeyName::B, &Revocations::default()).is_err());
    }

    #[test]
    fn index_of_other_keys_is_not_extended() {
        let (publisher, stranger) = (Publisher::new(), Publisher::new());
        publisher.publish(5).unwrap();
        let error = ChannelFolder::open(publisher.root.path(), stranger.store, &Revocations::default()).err().unwrap();
        assert!(error.to_string().contains("keys that have signed it"), "{error}");
    }

    #[test]
    fn second_publisher_is_refused_only_until_the_first_has_ended() {
        let publisher = Publisher::new();
        let first = publisher.stage_build(5).unwrap();
        // A child process has such a copy between its fork and its exec.
        let _copy = nix::unistd::dup(&*first._lock).unwrap();
        assert!(publisher.publish(6).unwrap_err().to_string().contains("wait for the other publisher"));
        drop(first);
        publisher.publish(6).unwrap();
    }

    #[test]
    fn run_that_was_cut_off_has_published_nothing_or_all() {
        let publisher = Publisher::new();
        publisher.publish(5).unwrap();
        // A folder in its place lets the run fail at this file.
        publisher.run_shell("rm SHA256SUMS; mkdir SHA256SUMS").unwrap();
        assert!(publisher.publish(6).is_err() && publisher.locate("6.release").exists());
        assert_eq!(publisher.list_releases(), ["5.release"]);
        publisher.run_shell("rmdir SHA256SUMS; cp index.json old").unwrap();
        publisher.publish(6).unwrap();
        publisher.run_shell("mkdir .incoming; mv index.json .incoming; mv old index.json").unwrap();
        publisher.publish(7).unwrap();
        assert_eq!(publisher.list_releases(), ["5.release", "6.release", "7.release"]);
    }

    #[test]
    #[ignore = "needs curl"]
    fn script_installs_the_newest_command_and_no_changed_one() {
        let publisher = Publisher::new();
        [6, 5].into_iter().try_for_each(|build| publisher.publish(build)).unwrap();
        let install = "KUBEBOOT_INSTALL_DIR=\"$PWD/a b\" sh install.sh";
        assert!(publisher.run_shell(install).unwrap().starts_with("kubeboot 6 is installed"));
        let error = publisher.run_shell(&format!("echo >>k-6; {install}")).unwrap_err().to_string();
        assert!(error.contains("not the file that was published"), "{error}");
        assert_eq!(publisher.run_shell("ls -A 'a b'; 'a b/kubeboot'").unwrap(), "kubeboot\nkubeboot 6\n");
    }

    #[test]
    #[ignore = "needs curl"]
    fn mac_gets_its_own_command() {
        let publisher = Publisher::new();
        let (mut folder, program) = (publisher.stage_build(5).unwrap(), publisher.root.path().join("mac"));
        let release = ReleaseVersion { build: 5, ..sample::manifest().version };
        fs::write(&program, b"\x7fELF").unwrap();
        assert!(folder.add_macos_command(&program, release).is_err());
        fs::write(&program, MACH_O_ARM64).unwrap();
        folder.add_macos_command(&program, release).unwrap();
        folder.commit(SigningKeyName::A, Some(&format!("file://{}", publisher.locate("").display()))).unwrap();
        let on_mac = "uname() { echo Darwin arm64; }; KUBEBOOT_INSTALL_DIR=$PWD/mac; . ./install.sh; cmp mac/kubeboot *-macos-arm64";
        publisher.run_shell(on_mac).unwrap();
    }
}
