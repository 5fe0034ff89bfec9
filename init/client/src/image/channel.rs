//! Fetches the files of a channel into the user's cache. The signed index has the length and the digest of each.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base::exit::{CommandError, Exit};
use base::release::ReleaseKeys;
use base::release::channel::{ChannelDownload, ChannelIndex, ChannelIndexError, INDEX_FILE, INDEX_SIGNATURE_FILE};
use base::release::distributor::{Distributor, MAX_APPENDIX_LENGTH};
use base::release::manifest::Digest;
use base::release::signature::{KeyId, SignatureError};
use base::release::timestamp::Timestamp;
use common::release::download::{RANGE_TIMEOUT, ReleaseDownload};
use common::release::reader::RangeReader as _;
use common::sys::error::{Context, HostError};
use common::sys::user_folders::{UserFolder, create_and_lock};
use common::sys::{clock, files};
use configuration::settings::mask_url_credentials;
use digest_io::IoWrapper;
use indicatif::{ProgressBar, ProgressStyle};
use model::preflight::format_size;
use sha2::{Digest as _, Sha256};

const CHUNK_LENGTH: u64 = if cfg!(test) { 4096 } else { 256 << 10 };
const REVOKED_KEYS: &str = "revoked-keys";
/// The cache keeps this many of the files that were used last.
const KEPT_FILES: usize = 6;
/// How long a command waits for another one's download.
const TURN_TIMEOUT: Duration = Duration::from_secs(3600);

/// Why a file was not fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("the index of {url} can't be read: {error}")]
    Unreachable { url: String, error: HostError },
    #[error("the index of {url} is not signed by a trusted key. Trusted: {trusted}")]
    Untrusted { url: String, trusted: String },
    #[error("{url} has no signature for its index: {INDEX_SIGNATURE_FILE} is {found}")]
    Unsigned { url: String, found: &'static str },
    #[error("the index of {url} has a signature in minisign's legacy form, which is not prehashed")]
    LegacySignature { url: String },
    #[error("the index of {url} is signed with the key {key}, which an earlier index has revoked")]
    Revoked { url: String, key: KeyId },
    #[error("the index of {url} does not match its signature")]
    IndexChanged { url: String },
    #[error("the index of {url} can't be used: {error}")]
    IndexUnusable { url: String, error: ChannelIndexError },
    #[error("the index of {url} expired at {expired}, so it may hide newer images")]
    Expired { url: String, expired: Timestamp },
    #[error("{url} has no {wanted}. Its images: {offered}")]
    NotOffered { url: String, wanted: String, offered: String },
    #[error("the download of {name} ended after {done} of {length} bytes: {error}")]
    Cut { name: String, done: u64, length: u64, error: HostError },
    #[error("the server's {name} has {found} bytes, and the signed index says {expected}")]
    Length { name: String, found: u64, expected: u64 },
    #[error("{name} has the SHA-256 {found}, and the signed index says {expected}")]
    Changed { name: String, found: Digest, expected: Digest },
    #[error("the cache can't be used: {0}")]
    Cache(#[from] HostError),
}

impl FetchError {
    /// `summary` says what the command has not done.
    pub fn into_command_error(self, summary: &str) -> CommandError {
        let (exit, fix) = match &self {
            FetchError::Unreachable { .. } => {
                (Exit::Failure, "check the network and the proxy. --channel names the folder that has index.json.")
            }
            FetchError::Untrusted { .. } => (Exit::Rejected, "give the distributor's public keys with --keys."),
            FetchError::Revoked { .. } => (
                Exit::Rejected,
                "take nothing from this server, and ask the distributor. If the revocation came from a thief of their \
                 other key, install this command again, and delete the key's file in ~/.config/kubeboot/revoked-keys.",
            ),
            FetchError::Unsigned { .. } => (
                Exit::Rejected,
                "check the URL, and whether a proxy or the network's login page answers in the server's place.",
            ),
            FetchError::LegacySignature { .. } => {
                (Exit::Rejected, "ask the distributor to sign the index with: minisign -S -H")
            }
            FetchError::IndexChanged { .. } | FetchError::Length { .. } | FetchError::Changed { .. } => {
                (Exit::Rejected, "try again. If that fails too, tell the distributor: the server has a damaged file.")
            }
            FetchError::IndexUnusable { .. } => (Exit::Rejected, "install the channel's newest kubeboot."),
            FetchError::Expired { .. } => {
                (Exit::Rejected, "check this computer's clock. If it is right, ask the distributor to renew the index.")
            }
            FetchError::NotOffered { .. } => {
                (Exit::BadInput, "choose one of them, with --os-version, --platform, --arch or --variant.")
            }
            FetchError::Cut { .. } => (Exit::Failure, "run the command again. It continues the download."),
            FetchError::Cache(_) => (Exit::Failure, "make room there, or name another folder in XDG_CACHE_HOME."),
        };
        CommandError::new(exit, summary, self, fix)
    }
}

/// Returns what `image/publish` has appended to this program, if anything. A program for macOS is signed as a whole, so
/// it gets the same from two variables when it is compiled.
pub fn read_distributor() -> Option<Distributor> {
    if let (Some(channel), Some(keys)) =
        (option_env!("KUBEBOOT_BUILT_IN_CHANNEL"), option_env!("KUBEBOOT_BUILT_IN_KEYS"))
    {
        return Some(Distributor { channel: channel.to_owned(), keys: keys.to_owned() });
    }
    let mut program = File::open(std::env::current_exe().ok()?).ok()?;
    let mut end = Vec::new();
    program.seek(SeekFrom::Start(program.metadata().ok()?.len().saturating_sub(MAX_APPENDIX_LENGTH))).ok()?;
    program.read_to_end(&mut end).ok()?;
    Distributor::from_program_end(&end)
}

/// A channel whose index is verified.
pub struct ImageChannel {
    pub url: String,
    pub index: ChannelIndex,
    cache: PathBuf,
    pub(super) range_timeout: Duration,
}

impl ImageChannel {
    /// Fetches the index. If the server does not answer, the copy of an earlier command serves until it expires.
    pub fn open(url: &str, keys: &ReleaseKeys) -> Result<Self, FetchError> {
        let (cache, config) = (UserFolder::Cache.locate()?.join("downloads"), UserFolder::Config.locate()?);
        Self::open_with_cache(url, keys, (cache, &config), clock::unix_seconds())
    }

    /// `config` keeps the revoked keys, because a cache may be emptied.
    pub(super) fn open_with_cache(
        url: &str,
        keys: &ReleaseKeys,
        (cache, config): (PathBuf, &Path),
        now: u64,
    ) -> Result<Self, FetchError> {
        let revoked = read_revoked_keys(config);
        let shown = mask_url_credentials(url);
        let copy = cache.with_file_name("channels").join(format!("{}.json", Digest(Sha256::digest(url).into())));
        let fetch = |name: &str| {
            let bytes = ReleaseDownload::for_user(&format!("{url}/{name}"), RANGE_TIMEOUT)?.fetch_document()?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let verify =
            |[index, signature]: &[String; 2]| ChannelIndex::verify(index.as_bytes(), signature, keys, &revoked, now);
        let index = match fetch(INDEX_FILE).and_then(|index| Ok([index, fetch(INDEX_SIGNATURE_FILE)?])) {
            Ok(texts) => {
                let index = verify(&texts).map_err(|error| explain_index_error(shown, error, &texts[1]))?;
                // A channel has no say about the keys of other distributors.
                remember_revoked_keys(config, keys.ids().into_iter().filter(|id| index.revoked_keys.contains(id)))?;
                let _turn = create_and_lock(&cache.with_file_name("channels"), TURN_TIMEOUT)?;
                files::write_atomic(&copy, serde_json::json!(texts).to_string().as_bytes(), 0o600)
                    .context(copy.display())?;
                index
            }
            Err(error) => {
                let Some(index) = files::try_read_json(&copy).and_then(|texts| verify(&texts).ok()) else {
                    return Err(FetchError::Unreachable { url: shown, error });
                };
                eprintln!("[warn] {shown} does not answer, so the cache's copy of its index is used: {error}");
                index
            }
        };
        Ok(ImageChannel { url: url.to_owned(), index, cache, range_timeout: RANGE_TIMEOUT })
    }

    /// Returns the entry of the newest image in this format, or of the one with the version `os`.
    pub fn find_image(&self, format: &str, platform: &str, os: Option<u32>) -> Result<&ChannelDownload, FetchError> {
        self.index.find_image(format, platform, os).ok_or_else(|| {
            let disks = self.index.downloads.iter().rev().filter(|download| download.format == "zst").take(10);
            let offered: Vec<_> =
                disks.filter_map(|it| Some(format!("os-{} for {}", it.os?, it.platform.as_ref()?))).collect();
            FetchError::NotOffered {
                url: mask_url_credentials(&self.url),
                wanted: format!(
                    "{} for {platform} as {format}",
                    os.map_or("image".to_owned(), |os| format!("os-{os}"))
                ),
                offered: if offered.is_empty() { "none".to_owned() } else { offered.join(", ") },
            }
        })
    }

    /// Returns the verified file, open. It is downloaded unless the cache has it. Only a download that was cut leaves a
    /// part in the cache, which the next one continues.
    pub fn fetch_file(&self, download: &ChannelDownload) -> Result<File, FetchError> {
        let _turn = create_and_lock(&self.cache, TURN_TIMEOUT)?;
        let path = self.cache.join(download.sha256.to_string());
        let in_cache = |error: io::Error| HostError::from(error).context(path.display());
        if let Ok(file) = File::open(&path) {
            if hash_file(&file).map_err(in_cache)? == download.sha256 {
                // If this fails, the file only looks older than it is.
                let _ = file.set_modified(clock::now());
                return Ok(file);
            }
            eprintln!("[warn] the cache's copy of {} is damaged, so it is downloaded again", download.name);
            fs::remove_file(&path).map_err(in_cache)?;
        }
        let partial = path.with_extension("partial");
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(&partial).map_err(in_cache)?;
        let result = self.fill_file(&file, download).and_then(|()| match hash_file(&file).map_err(in_cache)? {
            found if found == download.sha256 => Ok(()),
            found => Err(FetchError::Changed { name: download.name.clone(), found, expected: download.sha256 }),
        });
        match result {
            // Each use verifies the file, so it needs no flush.
            Ok(()) => fs::rename(&partial, &path).map_err(in_cache)?,
            Err(error @ FetchError::Cut { done: 1.., .. }) => return Err(error),
            Err(error) => return fs::remove_file(&partial).map_err(|it| in_cache(it).into()).and(Err(error)),
        }
        prune_cache(&self.cache);
        Ok(file)
    }

    fn fill_file(&self, file: &File, download: &ChannelDownload) -> Result<(), FetchError> {
        let (name, length) = (&download.name, download.length);
        let in_cache = |error: io::Error| HostError::from(error).context(self.cache.display());
        let mut done = file.metadata().map_err(in_cache)?.len().min(length);
        let cut = |done, error: HostError| FetchError::Cut { name: name.clone(), done, length, error };
        let url = format!("{}/{name}", self.url);
        let mut source = ReleaseDownload::for_user(&url, self.range_timeout).map_err(|error| cut(done, error))?;
        let found = source.length().map_err(|error| cut(done, error.into()))?;
        if found != length {
            return Err(FetchError::Length { name: name.clone(), found, expected: length });
        }
        let resumed = if done > 0 { format!(", from {} on", format_size(done)) } else { String::new() };
        eprintln!("[ .. ] downloading {name} ({}{resumed})", format_size(length));
        let style =
            ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes}, {eta} left").expect("a valid template");
        let (bar, mut buffer) =
            (ProgressBar::new(length).with_style(style).with_position(done), vec![0; CHUNK_LENGTH as usize]);
        source.expect_reads_until(length);
        while done < length {
            let chunk = &mut buffer[..CHUNK_LENGTH.min(length - done) as usize];
            source.read_range(done, chunk).map_err(|error| cut(done, error.into()))?;
            file.write_all_at(chunk, done).map_err(in_cache)?;
            done += chunk.len() as u64;
            bar.set_position(done);
        }
        bar.finish_and_clear();
        eprintln!("[done] downloaded {name}");
        Ok(file.set_len(length).map_err(in_cache)?)
    }
}

/// Each revoked key is an empty file with its id for a name.
fn read_revoked_keys(config: &Path) -> BTreeSet<KeyId> {
    let paths = files::list_directory(&config.join(REVOKED_KEYS)).unwrap_or_default();
    paths.iter().filter_map(|path| path.file_name()?.to_str()?.parse().ok()).collect()
}

fn remember_revoked_keys(config: &Path, ids: impl Iterator<Item = KeyId>) -> Result<(), HostError> {
    let folder = config.join(REVOKED_KEYS);
    for path in ids.map(|id| folder.join(id.to_string())).filter(|path| !files::exists(path)) {
        let _turn = create_and_lock(&folder, TURN_TIMEOUT)?;
        files::write_atomic(&path, b"", 0o600).context(path.display())?;
    }
    Ok(())
}

fn explain_index_error(url: String, error: ChannelIndexError, signature: &str) -> FetchError {
    match error {
        ChannelIndexError::Signature(SignatureError::UnknownKey { trusted }) => FetchError::Untrusted {
            url,
            trusted: trusted.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        },
        ChannelIndexError::Signature(SignatureError::Malformed) => {
            let is_page = signature.trim_start().starts_with('<');
            FetchError::Unsigned { url, found: if is_page { "an HTML page" } else { "not in minisign's format" } }
        }
        ChannelIndexError::Signature(SignatureError::Legacy) => FetchError::LegacySignature { url },
        ChannelIndexError::Signature(_) => FetchError::IndexChanged { url },
        ChannelIndexError::RevokedKey(key) => FetchError::Revoked { url, key },
        ChannelIndexError::Expired(expired) => FetchError::Expired { url, expired },
        error => FetchError::IndexUnusable { url, error },
    }
}

/// Reads the whole file, and leaves it at its beginning.
pub(super) fn hash_file(mut file: &File) -> io::Result<Digest> {
    let mut hasher = IoWrapper(Sha256::new());
    file.rewind()?;
    io::copy(&mut io::BufReader::with_capacity(1 << 20, file), &mut hasher)?;
    file.rewind().map(|()| Digest(hasher.0.finalize().into()))
}

/// A file that can't be removed only takes space.
fn prune_cache(folder: &Path) {
    let mut paths = files::list_directory(folder).unwrap_or_default();
    paths.sort_by_key(|path| path.metadata().and_then(|it| it.modified()).unwrap_or(SystemTime::UNIX_EPOCH));
    paths.iter().rev().skip(KEPT_FILES).for_each(|path| drop(fs::remove_file(path)));
}
