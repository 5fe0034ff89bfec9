//! Finds a release in an OCI registry (OCI Distribution Specification): an artifact whose only layer is the file.

use model::release::manifest::Digest;
use model::settings::Settings;
use reqwest::{Url, header};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::release::download::{RANGE_TIMEOUT, ReleaseDownload, fetch_document};
use crate::sys::error::{Context, HostError};
use crate::sys::http;
use crate::sys::root::SystemRoot;

/// Resolves `oci://HOST/NAME:TAG` or `oci://HOST/NAME@DIGEST` once, so that a tag which moves later changes nothing.
/// The machine's `registry.mirrors` come first, as for container images.
pub fn open_artifact(root: &SystemRoot, settings: &Settings, reference: &str) -> Result<ReleaseDownload, HostError> {
    let invalid = || HostError::unexpected("expected oci://HOST/NAME:TAG or oci://HOST/NAME@sha256:DIGEST");
    let (authority, path) = reference.trim_start_matches("oci://").split_once('/').ok_or_else(invalid)?;
    let (name, tag) = path.split_once('@').or_else(|| path.split_once(':')).ok_or_else(invalid)?;
    let pinned = parse_digest(tag);
    // Any other `@` may end a password with a slash in it, which must reach neither a wrong host nor an error.
    if path.contains('@') && pinned.is_none() {
        return Err(invalid());
    }
    let (host, mut errors) = (authority.rsplit('@').next().unwrap_or_default(), Vec::new());
    let mirrors = settings.registry.mirrors.get(host).into_iter().flatten().cloned();
    for endpoint in mirrors.chain([format!("https://{authority}")]) {
        let url = format!("{}/v2/{name}/manifests/{tag}", endpoint.trim_end_matches('/'));
        let mut download = ReleaseDownload::new(root, settings, &url, RANGE_TIMEOUT)?;
        match resolve_layer(&mut download, pinned) {
            Ok(()) => return Ok(download),
            Err(error) => errors.push(error.context(download.url.origin().ascii_serialization())),
        }
    }
    Err(HostError::Several(errors)).context(format!("can't find {path} in the registry"))
}

fn parse_digest(text: &str) -> Option<Digest> {
    text.strip_prefix("sha256:")?.parse().ok()
}

/// Points the download of a manifest at its layer.
fn resolve_layer(download: &mut ReleaseDownload, pinned: Option<Digest>) -> Result<(), HostError> {
    log_in(download)?;
    let request = download.build_request(download.url.clone());
    let manifest = fetch_document(request.header(header::ACCEPT, "application/vnd.oci.image.manifest.v1+json"))?;
    let found = Digest(Sha256::digest(&manifest).into());
    if let Some(expected) = pinned.filter(|expected| *expected != found) {
        return Err(HostError::unexpected(format!("expected the manifest sha256:{expected}, found sha256:{found}")));
    }
    let manifest: Value = serde_json::from_slice(&manifest)?;
    let layer = manifest["layers"][0]["digest"].as_str().filter(|_| manifest["layers"][1].is_null());
    let digest = layer.and_then(parse_digest);
    let digest = digest.ok_or_else(|| HostError::unexpected("expected an artifact with one layer"))?;
    download.url = download.url.join(&format!("../blobs/sha256:{digest}")).map_err(HostError::unexpected)?;
    Ok(())
}

/// Gets a token if the registry asks for one, as most do even of anonymous clients.
fn log_in(download: &mut ReleaseDownload) -> Result<(), HostError> {
    let response = download.build_request(download.url.clone()).send().map_err(http::extract_cause)?;
    let challenge = response.headers().get(header::WWW_AUTHENTICATE).and_then(|value| value.to_str().ok());
    let Some(challenge) = challenge.filter(|text| text.starts_with("Bearer ")) else { return Ok(()) };
    let find = |name: &str| challenge.split_once(&format!("{name}=\""))?.1.split('"').next();
    let parameters = ["service", "scope"].into_iter().filter_map(|name| Some((name, find(name)?)));
    let mut realm =
        Url::parse_with_params(find("realm").unwrap_or_default(), parameters).map_err(HostError::unexpected)?;
    // A password that was meant for HTTPS is never sent without it.
    if realm.scheme() == download.url.scheme() {
        let _ = (realm.set_username(download.url.username()), realm.set_password(download.url.password()));
    }
    let _ = (download.url.set_username(""), download.url.set_password(None));
    let answer = fetch_document(download.client.get(realm)).context("the registry gives no token")?;
    let answer: Value = serde_json::from_slice(&answer)?;
    download.bearer_token = answer["token"].as_str().or(answer["access_token"].as_str()).map(str::to_owned);
    Ok(())
}
