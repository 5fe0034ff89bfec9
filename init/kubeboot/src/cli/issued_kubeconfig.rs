//! A kubeconfig with a client certificate for a person. The private key is created on this machine, and only the
//! kubeconfig contains it.

use std::path::Path;

use model::certificates::{CertificateSpec, verification};
use model::console_text::{self, ColorMode};
use model::exit::Exit;
use model::kubernetes::kubeconfig;
use protocol::admin::AdminRequest;
use protocol::admin::request::Base64Bytes;
use protocol::admin::user::IssuedCertificate;
use zeroize::Zeroizing;

use crate::boot::CommandError;
use crate::cli::output::{build_error, print_text};
use crate::cli::target::Connection;
use crate::node::keys;
use crate::sys::files;

/// A person's kubeconfig. It contains a private key, so it does not implement `Debug`.
pub struct IssuedKubeconfig {
    /// The control plane's answer.
    pub issued: IssuedCertificate,
    /// The contents of the kubeconfig file.
    text: Zeroizing<String>,
}

/// Creates a key, requests a certificate for it, and builds the kubeconfig. `certificate` describes the certificate
/// to request; `build_request` wraps the signing request in a request to the control plane.
pub fn request_kubeconfig(
    connection: Connection,
    certificate: &CertificateSpec,
    build_request: impl FnOnce(Base64Bytes) -> AdminRequest,
) -> Result<IssuedKubeconfig, CommandError> {
    let summary = "No kubeconfig was created";
    let failed =
        |reason: String| build_error(Exit::Failure, summary, reason, "report this as a bug, with both releases.");
    let (der, key) = keys::create_signing_request(certificate).map_err(|error| failed(error.to_string()))?;
    let issued: IssuedCertificate = connection.call(&build_request(Base64Bytes(der)))?;
    // A certificate for another key would be useless, and means that this release and the control plane's disagree.
    let parsed =
        verification::parse_certificate(issued.certificate.as_bytes()).map_err(|error| failed(error.to_string()))?;
    let own_key = verification::derive_public_key(key.as_bytes()).map_err(|error| failed(error.to_string()))?;
    if parsed.public_key != own_key || parsed.common_name != issued.user {
        return Err(failed("the control plane sent a certificate for another key or name".to_owned()));
    }
    if issued.servers.is_empty() {
        return Err(failed("the control plane named no API server".to_owned()));
    }
    let servers: Vec<String> = issued.servers.iter().map(|server| format!("https://{server}")).collect();
    let (ca, certificate) = (issued.authority.as_bytes(), issued.certificate.as_bytes());
    let text = kubeconfig::render_for_user(&issued.user, &servers, ca, certificate, key.as_bytes());
    Ok(IssuedKubeconfig { issued, text })
}

impl IssuedKubeconfig {
    /// Writes the kubeconfig to a file with mode 0600, or to standard output. Notes go to standard error.
    pub fn save(&self, out: Option<&Path>) -> Result<(), CommandError> {
        for note in &self.issued.notes {
            eprintln!("{}", console_text::format_note(note, ColorMode::Plain));
        }
        let Some(path) = out else {
            eprintln!("{} until {}", self.issued.user, self.issued.expires);
            return print_text(&self.text);
        };
        files::write_atomic(path, self.text.as_bytes(), 0o600).map_err(|error| {
            let reason = format!("{} can't be written: {error}", path.display());
            let mut error =
                build_error(Exit::Failure, "The kubeconfig was not saved", reason, "run it again, with another file.");
            error.report.state = "The certificate was issued; its key is gone, so nobody can use it.".to_owned();
            error
        })
    }
}

#[cfg(test)]
mod tests {
    use model::certificates::DAY;
    use protocol::admin::user::{UserRole, UserSpec, describe_admin_csr};

    use crate::admin::tests::{ADA, TestCluster, read_mode};
    use crate::api_client::ApiClient;
    use crate::cli::issued_kubeconfig::*;

    #[test]
    fn kubeconfig_is_private_and_names_its_user() {
        let cluster = TestCluster::new();
        let connect = || Connection::Remote(Box::new(cluster.connect(ADA)));
        let kubeconfig = |certificate_request| AdminRequest::Kubeconfig { certificate_request, ttl: DAY };
        let admin = request_kubeconfig(connect(), &describe_admin_csr(), kubeconfig)
            .unwrap_or_else(|error| panic!("{:?}", error.report));
        let path = cluster.folder.path().join("kubeconfig");
        admin.save(Some(&path)).unwrap_or_else(|error| panic!("{:?}", error.report));
        assert_eq!(read_mode(&path), 0o600);
        assert!(ApiClient::from_kubeconfig(&path).is_ok());

        // YAML would read this name as a number.
        let (name, groups) = ("123".to_owned(), Vec::new());
        let user = UserSpec { name, groups, ttl: DAY, role: UserRole::View, namespace: None, allow_reserved: false };
        let certificate = user.certificate_spec();
        let create_user = |certificate_request| AdminRequest::UserCreate { user, certificate_request };
        let issued = request_kubeconfig(connect(), &certificate, create_user)
            .unwrap_or_else(|error| panic!("{:?}", error.report));
        issued.save(Some(&path)).unwrap_or_else(|error| panic!("{:?}", error.report));
        let text = String::from_utf8(files::read_optional(&path).unwrap().unwrap()).unwrap();
        assert!(text.contains("current-context: \"123@kubernetes-10.0.0.11-6443\"\n"), "{text}");
        assert!(issued.save(Some(&path.join("not/a/folder"))).is_err());
    }
}
