//! Downloads the remote files of an Ignition config.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it downloads files")]

use std::time::Duration;

use base::exit::{CommandError, Exit};
use configuration::settings::RemoteFile;
use configuration::sources::{MAX_SOURCE_BYTES, RawSources, SecretBytes};
use reqwest::Url;
use reqwest::redirect::Policy;

use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::server_trust::configure_server_trust;
use crate::sys::{http, wait};

/// Time limit for one download.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REDIRECTS: usize = 5;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Adds the bodies of the files to the sources. Each download is repeated for as long as `limit`.
///
/// # Errors
/// A download fails.
pub fn download_files(
    root: &SystemRoot,
    files: &[RemoteFile],
    sources: &mut RawSources,
    limit: Duration,
) -> Result<(), CommandError> {
    for file in files {
        let download = || download_file(root, file);
        let body = wait::wait_until("a download", limit, RETRY_PAUSE, download).map_err(|timeout| {
            let reason = format!("{} ({})", timeout.last_seen, file.origin);
            let fix = "check the URL, the digest and the server, and this machine's network and clock.";
            CommandError::new(Exit::Failure, "A remote file of the Ignition config can't be used", reason, fix)
                .with_state("No settings were saved.")
        })?;
        sources.downloads.insert(file.request_id(), body);
    }
    Ok(())
}

/// Downloads a file once, and returns the verified body as the server sent it.
///
/// # Errors
/// They name the server, but not the rest of the URL, which may be a secret.
fn download_file(root: &SystemRoot, file: &RemoteFile) -> Result<SecretBytes, HostError> {
    let url =
        Url::parse(file.url()).map_err(HostError::unexpected).context(format!("the source of {}", file.path()))?;
    let operation = format!("download {} from {}", file.path(), url.origin().ascii_serialization());
    fetch_body(root, file, url).context(operation)
}

fn fetch_body(root: &SystemRoot, file: &RemoteFile, url: Url) -> Result<SecretBytes, HostError> {
    let tls = configure_server_trust(root, &file.authorities)?;
    // Headers may hold credentials, which a redirect would pass to another server.
    let redirects = if file.headers().next().is_some() { Policy::none() } else { Policy::limited(MAX_REDIRECTS) };
    let client = http::configure_client(tls);
    let client = client
        .https_only(!file.has_digest())
        .redirect(redirects)
        .referer(false)
        .build()
        .map_err(http::extract_cause)?;
    let request = file.headers().fold(client.get(url), |request, (name, value)| request.header(name, value));
    let response = request.timeout(DOWNLOAD_TIMEOUT).send().map_err(http::extract_cause)?;
    if response.status() != 200 {
        return Err(HostError::unexpected(format!("expected status 200, found {}", response.status())));
    }
    // The buffer never grows, which would leave a copy behind.
    let mut body = SecretBytes::new(Vec::with_capacity(MAX_SOURCE_BYTES + 1));
    http::read_body(response, MAX_SOURCE_BYTES as u64, &mut body)?;
    file.decode_and_verify_body(&body).map_err(|error| HostError::unexpected(format!("found {error}")))?;
    Ok(body)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::sync::Arc;

    use base64::Engine;
    use configuration::settings::Role;
    use configuration::sources::{SourceFiles, check_sources, parse_sources};
    use serde_json::{Value, json};
    use sha2::{Digest, Sha256};

    use crate::remote_files::*;
    use crate::sys::sample_authority::{FakeAuthority, create_authority, issue_certificate};

    const SETTINGS: &str = "role = 'init'";

    /// Answers one request, over TLS if there is an authority. Returns a URL with a secret.
    fn serve_once(authority: Option<&FakeAuthority>, status: &str, body: &str) -> String {
        fn answer(mut stream: impl Read + Write, response: &str) {
            crate::sys::sample_server::Request::read(&mut stream);
            let _ = stream.write_all(response.as_bytes());
        }
        let response = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("{}://{}/a?hunter2", authority.map_or("http", |_| "https"), listener.local_addr().unwrap());
        let tls = authority.map(issue_certificate).map(|(certificate, key)| {
            let config =
                rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
            let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
            let config = config.with_single_cert(vec![certificate.into()], key.serialize_der().try_into().unwrap());
            rustls::ServerConnection::new(Arc::new(config.unwrap())).unwrap()
        });
        std::thread::spawn(move || match (tls, listener.accept().unwrap().0) {
            (Some(tls), socket) => answer(rustls::StreamOwned::new(tls, socket), &response),
            (None, socket) => answer(socket, &response),
        });
        url
    }

    /// Returns the role that a config with these remote settings gives, or the error.
    fn load_role(trusted: &FakeAuthority, contents: &Value) -> Result<Option<Role>, String> {
        let authority = format!("data:;base64,{}", base64::engine::general_purpose::STANDARD.encode(&trusted.pem));
        let config = json!({
            "ignition": {"version": "3.4.0", "security": {"tls": {"certificateAuthorities": [{"source": authority}]}}},
            "storage": {"files": [{"path": "/etc/kubeboot/kubeboot.toml", "contents": contents}]},
        });
        let mut files = SourceFiles::default();
        files.add_file("user-data", config.to_string().into_bytes().into());
        let mut sources = files.into_sources();
        for file in parse_sources(&sources).remote_files {
            let body = download_file(&SystemRoot::host(), &file).map_err(|error| error.to_string())?;
            sources.downloads.insert(file.request_id(), body);
        }
        let validated = check_sources(&sources).map_err(|report| report.to_line())?;
        assert_eq!(validated.warnings, []);
        Ok(validated.settings.role)
    }

    fn add_digest(url: String) -> Value {
        json!({"source": url, "verification": {"hash": format!("sha256-{}", base::hex::encode_hex(&Sha256::digest(SETTINGS)))}})
    }

    #[test]
    fn settings_arrive_by_https_or_with_a_digest() {
        let authority = create_authority();
        let https = |status: &str, body| serve_once(Some(&authority), status, body);
        for contents in [
            json!({"source": https("200 OK", SETTINGS)}),
            json!({"source": https(&format!("302 Found\r\nLocation: {}", https("200 OK", SETTINGS)), "")}),
            add_digest(serve_once(None, "200 OK", SETTINGS)),
        ] {
            assert_eq!(load_role(&authority, &contents), Ok(Some(Role::Init)), "{contents}");
        }
    }

    #[test]
    fn release_download_trusts_the_extra_authorities() {
        use crate::release::download::{RANGE_TIMEOUT, ReleaseDownload};
        use crate::release::reader::RangeReader as _;
        let (authority, mut settings) = (create_authority(), configuration::settings::Settings::default());
        for is_trusted in [false, true] {
            settings.registry.extra_cas.extend(is_trusted.then(|| authority.pem.clone()));
            let url = serve_once(Some(&authority), "200 OK", "a release");
            let mut download = ReleaseDownload::new(&SystemRoot::host(), &settings, &url, RANGE_TIMEOUT).unwrap();
            assert_eq!(download.length().is_ok(), is_trusted);
        }
    }

    #[test]
    fn contents_that_could_be_forged_are_rejected() {
        let authority = create_authority();
        let https = |status: &str, body: &str| serve_once(Some(&authority), status, body);
        let redirect_to = |url: String| https(&format!("302 Found\r\nLocation: {url}"), "");
        let headers = json!([{"name": "X-Key", "value": "hunter2"}]);
        for (contents, expected) in [
            (json!({"source": serve_once(None, "200 OK", SETTINGS)}), "without a digest"),
            (add_digest(serve_once(None, "200 OK", "role = 'worker'")), "another digest"),
            (add_digest("data:,name='a'".to_owned()), "another digest"),
            (json!({"source": "http://127.0.0.1:1", "verification": {"hash": "sha256-"}}), "invalid verification"),
            (json!({"source": serve_once(Some(&create_authority()), "200 OK", SETTINGS)}), "certificate"),
            (json!({"source": redirect_to(serve_once(None, "200 OK", SETTINGS))}), "scheme"),
            (json!({"source": redirect_to(https("200 OK", SETTINGS)), "httpHeaders": headers}), "302"),
            (json!({"source": https("404 Not Found", SETTINGS)}), "404"),
            (json!({"source": https("200 OK", &"#".repeat(MAX_SOURCE_BYTES + 1))}), "longer than"),
        ] {
            let error = load_role(&authority, &contents).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{expected}: {error}");
        }
    }
}
