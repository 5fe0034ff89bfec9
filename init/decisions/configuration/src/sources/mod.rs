//! Reads settings from every source: bytes → fragments → merged inputs.
//!
//! `node::sources` reads the bytes, up to a limit. This module has no side effects.

mod carried;
pub mod cloud;
mod cloud_config;
mod command_line;
pub mod correction;
mod credentials;
mod gzip;
mod ignition;
mod jinja;
pub mod manual;
mod metadata;
mod mime;
pub mod network;
pub mod reset;
pub mod returning;
pub mod schema;
mod source_files;
mod unpack_error;
mod user_data;
mod volume;

use std::collections::BTreeMap;

pub use carried::carry_sources;
pub use ignition::ContentsError;
pub use source_files::{ImageFormat, REJECTED_STATE, SourceFiles, check_sources, detect_volume_image, quote_parameter};
pub use user_data::{decode_text_file, decode_utf16};
pub use volume::{UserDataVolume, VolumeLayout};
use zeroize::Zeroizing;

use crate::settings::{Fragment, Inputs, Origin, SettingError, SettingWarning, Source, tree};

/// Longest source that is read, in bytes. Compressed data may not become longer than this either.
pub const MAX_SOURCE_BYTES: usize = 1 << 20;

/// Bytes that may contain a secret.
pub type SecretBytes = Zeroizing<Vec<u8>>;

/// The contents of all sources, before parsing.
#[derive(Default)]
pub struct RawSources {
    /// The settings given to `kubeboot init` or at the console prompt (`paths::MANUAL_SETTINGS`).
    pub manual: Option<SecretBytes>,
    /// systemd credentials whose names begin with `kubeboot.`, by name.
    pub credentials: Vec<(String, SecretBytes)>,
    /// `/proc/cmdline`
    pub command_line: SecretBytes,
    /// Volumes with user-data. The first one takes precedence.
    pub volumes: Vec<UserDataVolume>,
    /// The sources that the installer has read (`paths::CARRIED_SOURCES`).
    pub carried: Option<SecretBytes>,
    /// `/usr/lib/kubeboot/kubeboot.toml`
    pub baked: Option<SecretBytes>,
    /// The bodies of the remote files that were downloaded, by [`crate::settings::RemoteFile::request_id`].
    pub downloads: BTreeMap<Vec<u8>, SecretBytes>,
    /// Errors from reading the sources.
    pub problems: Vec<SettingError>,
}

/// Parses and merges all sources. Never fails: the returned inputs contain the errors.
pub fn parse_sources(sources: &RawSources) -> Inputs {
    merge_sources(sources, command_line::parse_own_command_line(&sources.command_line))
}

/// Parses the sources of a machine that may be one to install. `install.disk` tells.
fn parse_given_sources(sources: &RawSources) -> Inputs {
    let mut inputs = parse_sources(sources);
    if !command_line::has_unread_network(&sources.command_line) {
        return inputs;
    }
    if inputs.values.contains_key("install.disk") {
        return merge_sources(sources, command_line::parse_installer_command_line(&sources.command_line));
    }
    let text = "the network in ip= is left to systemd and was not checked; for an installer, add install.disk";
    inputs.warnings.push(SettingWarning { origin: Origin::from_source(Source::KernelCommandLine), text: text.into() });
    inputs
}

fn merge_sources(sources: &RawSources, line: Fragment) -> Inputs {
    let mut fragments = parse_fragments(sources, line, &sources.downloads);
    fragments.extend(sources.carried.as_ref().map(|json| carried::parse_carried_sources(json, &sources.downloads)));
    let mut inputs = Inputs::merge(fragments);
    inputs.problems.splice(0..0, sources.problems.iter().cloned());
    volume::explain_missing_user_data(&sources.volumes, &mut inputs);
    inputs
}

fn parse_fragments(
    sources: &RawSources,
    command_line: Fragment,
    downloads: &BTreeMap<Vec<u8>, SecretBytes>,
) -> Vec<Fragment> {
    let mut fragments = Vec::new();
    fragments.extend(sources.manual.as_ref().map(|bytes| manual::parse_manual_settings(bytes)));
    fragments.extend(credentials::parse_credentials(&sources.credentials));
    fragments.push(command_line);
    fragments.extend(volume::parse_volumes(carried::select_new_volumes(sources)));
    fragments.extend(sources.baked.as_ref().map(|bytes| parse_toml(Source::Baked, bytes)));
    fragments.iter_mut().for_each(|fragment| ignition::read_downloads(fragment, downloads));
    fragments
}

/// Parses a source that is TOML as a whole.
fn parse_toml(source: Source, bytes: &[u8]) -> Fragment {
    let mut fragment = Fragment::empty(source);
    read_toml(&mut fragment, bytes);
    fragment
}

fn read_toml(fragment: &mut Fragment, bytes: &[u8]) {
    let converted = user_data::decode_utf16(bytes);
    if let Some(text) = decode_text(fragment, converted.as_deref().map_or(bytes, Vec::as_slice)) {
        match tree::parse_toml(text) {
            Ok(node) => schema::read_settings(fragment, &node),
            Err(error) => add_syntax_error(fragment, error, "TOML"),
        }
    }
}

/// Reads settings in TOML or YAML. TOML is tried first. If neither can be parsed, the first line decides which
/// language's error is reported.
fn read_toml_or_yaml(fragment: &mut Fragment, bytes: &[u8]) {
    let converted = user_data::decode_utf16(bytes);
    let Some(text) = decode_text(fragment, converted.as_deref().map_or(bytes, Vec::as_slice)) else { return };
    let (error, language) = match (tree::parse_toml(text), tree::parse_yaml(text)) {
        (Ok(node), _) => return schema::read_settings(fragment, &node),
        // The same cloud-config may also serve as user-data.
        (Err(_), Ok(node)) if node.get("kubeboot").is_some() => {
            return cloud_config::read_cloud_config(fragment, &node);
        }
        (Err(_), Ok(node)) if node.as_text().is_none() => return schema::read_settings(fragment, &node),
        (Err(toml), Ok(_)) => (toml, "TOML"),
        (Err(toml), Err(_)) if looks_like_toml(text) => (toml, "TOML"),
        (Err(_), Err(yaml)) => (yaml, "YAML"),
    };
    add_syntax_error(fragment, error, language);
}

fn looks_like_toml(text: &str) -> bool {
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    first.is_some_and(|line| line.starts_with('[') || line.split_once('=').is_some_and(|(name, _)| !name.contains(':')))
}

/// Returns the bytes as text. Adds an error if they are not UTF-8 or too many.
fn decode_text<'a>(fragment: &mut Fragment, bytes: &'a [u8]) -> Option<&'a str> {
    let origin = Origin::from_source(fragment.source.clone());
    if bytes.len() > MAX_SOURCE_BYTES {
        let actual = format!("{} bytes", bytes.len());
        fragment.problems.push(SettingError::unexpected(origin, actual, format!("at most {MAX_SOURCE_BYTES} bytes")));
        return None;
    }
    match std::str::from_utf8(bytes) {
        Ok(text) => Some(text.strip_prefix('\u{feff}').unwrap_or(text)),
        Err(error) => {
            let actual = format!("bytes that are not UTF-8 text, from byte {}", error.valid_up_to());
            fragment.problems.push(SettingError::unexpected(origin, actual, "text"));
            None
        }
    }
}

/// Parses meta-data or a network configuration: keys in YAML or JSON. Returns none if the file is empty or has an
/// error.
fn parse_yaml_keys(fragment: &mut Fragment, bytes: &[u8]) -> Option<tree::DocumentNode> {
    let converted = user_data::decode_utf16(bytes);
    let text = decode_text(fragment, converted.as_deref().map_or(bytes, Vec::as_slice))?;
    match tree::parse_yaml(text) {
        Ok(node) if node.is_empty() => {}
        Ok(node) if matches!(node.value, tree::DocumentValue::Map(_)) => return Some(node),
        Ok(node) => {
            let problem =
                SettingError::unexpected(Origin::from_source(fragment.source.clone()), node.kind(), "keys in YAML");
            fragment.problems.push(problem.with_fix("write each entry as KEY: VALUE, and do not encode the file"));
        }
        Err(error) => add_syntax_error(fragment, error, "YAML"),
    }
    None
}

fn add_syntax_error(fragment: &mut Fragment, error: tree::SyntaxError, language: &str) {
    let origin = Origin::at_line(&fragment.source, error.line);
    let actual = format!("{language} that can't be read: {}", error.message);
    fragment.problems.push(SettingError::unexpected(origin, actual, format!("valid {language}")));
}

#[cfg(test)]
mod common_mistakes;
#[cfg(test)]
mod other_systems_tests;
#[cfg(test)]
mod tests;
