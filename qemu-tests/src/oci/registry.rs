//! A registry from which machines pull images: OCI distribution specification 1.1, "Pull".

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use image_builder::command::run_command;
use serde_json::Value;

/// Time limit for receiving a request, and for sending each part of the answer. A machine with many pods is
/// slow.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// A registry that serves images until it is dropped.
pub struct Registry {
    listener: TcpListener,
    requested_paths: Arc<Mutex<Vec<String>>>,
    images: Arc<ServedImages>,
}

impl Registry {
    /// Creates `folder`, unpacks an OCI archive into it, and serves its images.
    ///
    /// # Errors
    /// The archive can't be unpacked, or contains no images.
    pub fn serve_archive(listener: TcpListener, archive: &Path, folder: &Path) -> Result<Self> {
        fs::create_dir(folder).with_context(|| format!("can't create {}", folder.display()))?;
        run_command(Command::new("tar").arg("-C").arg(folder).arg("-xf").arg(archive), "unpack an image")?;
        Self::serve(listener, folder)
    }

    /// Serves the images of an OCI layout, each under its name in the layout without the registry's host name.
    ///
    /// # Errors
    /// The folder contains no images.
    pub fn serve(listener: TcpListener, layout: &Path) -> Result<Self> {
        let images = Arc::new(ServedImages::read_layout(layout)?);
        let requested_paths = Arc::new(Mutex::new(Vec::new()));
        let (server, paths) = (listener.try_clone().context("can't share a socket")?, Arc::clone(&requested_paths));
        let served = Arc::clone(&images);
        let serve = move || {
            while let Ok((connection, _)) = server.accept() {
                let (images, paths) = (Arc::clone(&served), Arc::clone(&paths));
                // Errors are ignored: a machine whose pull was interrupted tries again, or fails with its own message.
                std::thread::spawn(move || answer_request(&connection, &images, &paths));
            }
        };
        std::thread::Builder::new().name("registry".into()).spawn(serve).context("can't start a thread")?;
        Ok(Self { listener, requested_paths, images })
    }

    /// Makes the registry refuse requests without this `user:password` (RFC 7617). Only the first call counts.
    pub fn require_credentials(&self, credentials: &str) {
        let encoded = base64::engine::general_purpose::STANDARD.encode(credentials);
        self.images.authorization.get_or_init(|| format!("Basic {encoded}"));
    }

    /// Returns the paths that clients requested.
    #[must_use]
    pub fn requested_paths(&self) -> Vec<String> {
        self.requested_paths.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // After the shutdown, the listening socket accepts no connections, so its thread ends.
        if let Ok(listener) = self.listener.try_clone() {
            let _ = TcpStream::from(OwnedFd::from(listener)).shutdown(Shutdown::Both);
        }
    }
}

/// The images that a registry serves.
struct ServedImages {
    blob_folder: PathBuf,
    /// Digests of the manifests by name and tag, such as `e2e-test-images/busybox:1.37`.
    manifest_digests: BTreeMap<String, String>,
    /// The value of the header `Authorization` that a request needs, if any.
    authorization: OnceLock<String>,
}

impl ServedImages {
    fn read_layout(layout: &Path) -> Result<Self> {
        let index = fs::read(layout.join("index.json")).context("the images have no index")?;
        let index: Value = serde_json::from_slice(&index).context("the images' index is no JSON")?;
        let mut manifest_digests = BTreeMap::new();
        for entry in index["manifests"].as_array().into_iter().flatten() {
            let name = entry["annotations"]["org.opencontainers.image.ref.name"].as_str().unwrap_or_default();
            let (_, name) = name.split_once('/').with_context(|| format!("the image name {name:?} has no registry"))?;
            let digest = entry["digest"].as_str().context("an image has no manifest")?;
            manifest_digests.insert(name.to_owned(), digest.to_owned());
        }
        ensure!(!manifest_digests.is_empty(), "{} contains no images", layout.display());
        Ok(Self { blob_folder: layout.join("blobs/sha256"), manifest_digests, authorization: OnceLock::new() })
    }

    /// Returns the digest that a path refers to, and the blob's file. Paths have the form
    /// `/v2/NAME/manifests/TAG-OR-DIGEST` or `/v2/NAME/blobs/DIGEST`.
    fn find_blob(&self, path: &str) -> Option<(String, PathBuf)> {
        let (rest, reference) = path.strip_prefix("/v2/")?.rsplit_once('/')?;
        let (name, _) = rest.rsplit_once('/')?;
        let digest = self.manifest_digests.get(&format!("{name}:{reference}")).map_or(reference, String::as_str);
        let hex = digest.strip_prefix("sha256:")?;
        let is_digest = hex.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_digest.then(|| (digest.to_owned(), self.blob_folder.join(hex)))
    }
}

/// Answers the only request of a connection, and records its path.
fn answer_request(connection: &TcpStream, images: &ServedImages, requested_paths: &Mutex<Vec<String>>) -> Result<()> {
    connection.set_read_timeout(Some(TRANSFER_TIMEOUT))?;
    connection.set_write_timeout(Some(TRANSFER_TIMEOUT))?;
    let mut lines = BufReader::new(connection).lines();
    let request_line = lines.next().context("the connection has no request")??;
    let mut authorization = None;
    for line in lines {
        match line?.split_once(':') {
            Some((name, value)) if name.eq_ignore_ascii_case("authorization") => {
                authorization = Some(value.trim().to_owned());
            }
            Some(_) => {}
            None => break,
        }
    }
    let mut parts = request_line.split(' ');
    let (method, target) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let path = target.split('?').next().unwrap_or_default();
    requested_paths.lock().unwrap_or_else(PoisonError::into_inner).push(path.to_owned());
    let blob = images.find_blob(path).and_then(|(digest, file)| Some((digest, fs::read(file).ok()?)));
    let is_refused = images.authorization.get().is_some_and(|needed| authorization.as_ref() != Some(needed));
    let challenge = if is_refused { "WWW-Authenticate: Basic realm=\"tests\"\r\n" } else { "" };
    let (status, digest, body) = match blob {
        _ if is_refused => ("401 Unauthorized", String::new(), b"{}".to_vec()),
        Some((digest, body)) => ("200 OK", digest, body),
        None if path == "/v2/" => ("200 OK", String::new(), b"{}".to_vec()),
        None => ("404 Not Found", String::new(), b"{}".to_vec()),
    };
    let media_type = if path.contains("/manifests/") { "vnd.oci.image.manifest.v1+json" } else { "octet-stream" };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/{media_type}\r\nContent-Length: {}\r\nDocker-Content-Digest: {digest}\r\n\
         {challenge}Connection: close\r\n\r\n",
        body.len()
    );
    let mut connection = connection;
    connection.write_all(head.as_bytes())?;
    if method != "HEAD" {
        connection.write_all(&body)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn fetch_path(port: u16, path: &str) -> String {
        let mut connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
        write!(connection, "GET {path} HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        let mut text = String::new();
        connection.read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn tag_resolves_to_its_manifest_and_unknown_paths_to_404() {
        let folder = tempfile::tempdir().unwrap();
        let archive = folder.path().join("image.tar");
        fs::write(
            &archive,
            image_builder::oci::build_image_archive("a/b:1", &serde_json::json!({}), b"a layer").unwrap(),
        )
        .unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let registry = Registry::serve_archive(listener, &archive, &folder.path().join("registry")).unwrap();
        let manifest = fetch_path(port, "/v2/b/manifests/1?ns=registry.example");
        assert!(manifest.starts_with("HTTP/1.1 200 OK\r\n") && manifest.contains("schemaVersion"), "{manifest}");
        let (_, body) = manifest.split_once("\r\n\r\n").unwrap();
        let manifest: Value = serde_json::from_str(body).unwrap();
        let layer = manifest["layers"][0]["digest"].as_str().unwrap();
        assert!(fetch_path(port, &format!("/v2/b/blobs/{layer}")).ends_with("a layer"));
        for missing in ["/v2/b/blobs/sha256:../../index.json", "/v2/b/manifests/2", "/v2/c/manifests/1", "/"] {
            assert!(fetch_path(port, missing).starts_with("HTTP/1.1 404"), "{missing}");
        }
        assert_eq!(registry.requested_paths()[0], "/v2/b/manifests/1");
        registry.require_credentials("ann:word");
        assert!(fetch_path(port, "/v2/b/manifests/1").starts_with("HTTP/1.1 401"));
        drop(registry);
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "it still listens");
    }
}
