//! Looks versions up in a channel: a folder on a web server with a signed index.

use model::release::channel::{ChannelIndex, INDEX_FILE, INDEX_SIGNATURE_FILE};
use model::release::manifest::Digest;
use model::release::{ReleaseVersion, TargetVersion};
use model::settings::Settings;

use crate::release::download::{RANGE_TIMEOUT, ReleaseDownload};
use crate::release::{releases, slot_table};
use crate::sys::clock;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;

pub struct ReleaseChannel {
    url: String,
    index: ChannelIndex,
    /// The platform of this machine's OS image.
    platform: String,
}

impl ReleaseChannel {
    pub fn fetch(root: &SystemRoot, settings: &Settings, url: &str) -> Result<Self, HostError> {
        let fetch_file = |name: &str| {
            let mut download = ReleaseDownload::new(root, settings, &format!("{url}/{name}"), RANGE_TIMEOUT)?;
            download.fetch_document().context(format!("can't read {url}/{name}"))
        };
        let (bytes, signature) = (fetch_file(INDEX_FILE)?, fetch_file(INDEX_SIGNATURE_FILE)?);
        let (keys, revoked) = (releases::load_release_keys(root)?, slot_table::read_slots(root)?.revoked_keys);
        let index =
            ChannelIndex::verify(&bytes, &String::from_utf8_lossy(&signature), &keys, &revoked, clock::unix_seconds());
        let index = index.map_err(HostError::unexpected).context(format!("the channel {url}"))?;
        Ok(ReleaseChannel {
            url: url.to_owned(),
            index,
            platform: releases::read_running_os_image(root)?.info.platform,
        })
    }

    /// Lists the newest release of this minor version and of the next one, and the newest OS image.
    pub fn list_newest(&self, running: ReleaseVersion) -> Vec<TargetVersion> {
        let next = ReleaseVersion { minor: running.minor + 1, ..running };
        let wanted = [running.format_minor(), next.format_minor(), "os".to_owned()];
        wanted.iter().filter_map(|wanted| Some(self.index.find_newest(wanted, &self.platform)?.version)).collect()
    }

    /// Returns the URL of a version, and the digest that the file there must have.
    pub fn locate_version(&self, wanted: &str) -> Result<(String, Digest), HostError> {
        let entry = self.index.find_newest(wanted, &self.platform).ok_or_else(|| {
            let newest: Vec<_> =
                self.index.files.iter().rev().take(10).map(|entry| entry.version.to_string()).collect();
            HostError::unexpected(format!("the channel {} has no {wanted:?}. It has: {}", self.url, newest.join(", ")))
        })?;
        Ok((format!("{}/{}", self.url, entry.name), entry.digest))
    }
}
