//! What kubeboot's HTTP clients share: defaults, TLS, bounded responses, and errors that name their cause.

use std::error::Error;
use std::io::{self, ErrorKind, Read};
use std::sync::Arc;

use reqwest::blocking::{Client, ClientBuilder, Response};
use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, kx_group};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};

use crate::sys::error::{Context, HostError};
use crate::sys::files;
use crate::sys::root::SystemRoot;

/// Where systems keep their certificate authorities: Debian, Ubuntu and Arch; Fedora and RHEL; openSUSE; macOS.
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Returns the certificate authorities of the operating system, and those in `extra_pem`.
pub fn load_authorities(root: &SystemRoot, extra_pem: &[u8]) -> Result<RootCertStore, HostError> {
    let read = |path: &&str| files::read_optional(&root.path(path)).context(path).transpose();
    let system = SYSTEM_AUTHORITIES.iter().find_map(read).transpose()?.unwrap_or_default();
    let mut roots = RootCertStore::empty();
    for pem in [&system, extra_pem] {
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).map_while(Result::ok));
    }
    Ok(roots)
}

/// Returns rustls's provider with X25519 before P-384. A client sends a post-quantum key share and a classical one, and
/// that of X25519 is a part of the first, so it costs nothing.
pub fn build_client_provider() -> Arc<CryptoProvider> {
    let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..aws_lc_rs::default_provider() })
}

/// Starts a TLS configuration that trusts only these certificate authorities.
pub fn configure_tls(roots: RootCertStore) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_provider(build_client_provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(roots)
}

/// Starts the configuration of a client that uses no proxy and follows no redirect.
pub fn configure_client(tls: ClientConfig) -> ClientBuilder {
    Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("kubeboot/", env!("CARGO_PKG_VERSION")))
}

/// Reads the body of a response into `body`.
///
/// # Errors
/// The connection fails, or the body is longer than `max_length` bytes.
pub fn read_body(response: Response, max_length: u64, body: &mut Vec<u8>) -> io::Result<()> {
    if response.take(max_length + 1).read_to_end(body).map_err(extract_cause)? as u64 > max_length {
        return Err(io::Error::new(ErrorKind::FileTooLarge, format!("the response is longer than {max_length} bytes")));
    }
    Ok(())
}

/// Reduces an error of reqwest to its cause. reqwest's own message hides the cause, and names the URL, which may
/// contain a secret.
pub fn extract_cause(error: impl Error + 'static) -> io::Error {
    let (mut kind, mut cause): (_, &(dyn Error + 'static)) = (ErrorKind::Other, &error);
    loop {
        let io_error = cause.downcast_ref::<io::Error>();
        kind = io_error.map_or(kind, io::Error::kind);
        if cause.downcast_ref::<reqwest::Error>().is_some_and(reqwest::Error::is_timeout) {
            return ErrorKind::TimedOut.into();
        }
        // `io::Error::source` skips the error that it wraps.
        match io_error.and_then(io::Error::get_ref).map(|inner| inner as &dyn Error).or(cause.source()) {
            Some(source) => cause = source,
            // The message of rustls ends in a link to its manual.
            None if kind == ErrorKind::UnexpectedEof && cause.to_string().contains("https://") => {
                return io::Error::new(kind, "the server closed the connection");
            }
            None => return io::Error::new(kind, cause.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::sys::http::*;

    #[test]
    fn closed_connection_is_reported_without_a_link() {
        let error = io::Error::new(ErrorKind::UnexpectedEof, "no close_notify: https://example.test/manual");
        assert_eq!(extract_cause(error).to_string(), "the server closed the connection");
    }
}
