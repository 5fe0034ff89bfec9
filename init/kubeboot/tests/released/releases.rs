//! Files that a release's builder has signed.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use kubeboot::release::staging::IncomingRelease;
use model::release::channel::{ChannelIndex, INDEX_FILE, INDEX_SIGNATURE_FILE};
use model::release::trailer::TRAILER_LENGTH;
use model::release::{ReleaseKeys, ReleaseManifest, Trailer};
use serde_json::json;

use crate::machines::NOW;
use crate::{assert_keeps, read, read_json, read_text, unpack};

pub fn channel_leads_to_a_genuine_release_and_os_image(sample: &Path) {
    let (_folder, channel) = unpack(sample);
    let keys = ReleaseKeys::parse(&read_text(&channel.path("release-keys"))).unwrap();
    let (bytes, signature) = (read(&channel.path(INDEX_FILE)), read_text(&channel.path(INDEX_SIGNATURE_FILE)));
    let index = ChannelIndex::verify(&bytes, &signature, &keys, &BTreeSet::new(), NOW).unwrap();
    assert_keeps(&json!(index), &read_json(&channel.path(INDEX_FILE)), &[], INDEX_FILE);
    for (wanted, version) in [("1.37", "1.37.2-4"), ("os", "os-2")] {
        let entry = index.find_newest(wanted, "vm").unwrap();
        let mut file = File::open(channel.path(&entry.name)).unwrap();
        let release = IncomingRelease::open(&mut file, &keys).unwrap().verify_blocks().unwrap();
        assert_eq!((release.digest, release.manifest.target_version().to_string()), (entry.digest, version.to_owned()));
        assert_old_machines_read(&release.manifest, &read(&channel.path(&entry.name)));
    }
}

/// Checks the manifest and the trailer that this release's builder would write for the same file.
fn assert_old_machines_read(manifest: &ReleaseManifest, file: &[u8]) {
    let old_trailer = &file[file.len() - TRAILER_LENGTH..];
    let trailer = Trailer::parse(old_trailer, file.len() as u64).unwrap();
    assert_eq!(trailer.to_bytes(), old_trailer);
    let old = &file[trailer.manifest.offset as usize..][..trailer.manifest.length as usize];
    let [new, old] = [&manifest.to_bytes().unwrap(), old].map(|bytes| serde_json::from_slice(bytes).unwrap());
    assert_keeps(&new, &old, &[], "the manifest");
    assert_eq!(old["format"], model::release::manifest::FORMAT);
}
