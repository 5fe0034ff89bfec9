//! Decides which web servers and registries a download trusts.

use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, Error};

use crate::sys::error::HostError;
use crate::sys::http;
use crate::sys::root::SystemRoot;
use crate::sys::tls_verifier::{Peer, PeerCheck, PeerVerifier};

/// Trusts the authorities of the operating system and of `extra_pem`, and a server whose own certificate is in
/// `extra_pem`.
pub fn configure_server_trust(root: &SystemRoot, extra_pem: &[u8]) -> Result<ClientConfig, HostError> {
    let roots = http::load_authorities(root, extra_pem)?;
    let mut config = http::configure_tls(roots.clone()).with_no_client_auth();
    let listed = CertificateDer::pem_slice_iter(extra_pem).map_while(Result::ok).collect();
    // This fails only without any authority. The configuration then trusts nobody.
    if let Ok(chains) =
        WebPkiServerVerifier::builder_with_provider(roots.into(), config.crypto_provider().clone()).build()
    {
        let verifier = PeerVerifier::new(ListedCertificates { listed, chains }, config.crypto_provider());
        config.dangerous().set_certificate_verifier(Arc::new(verifier));
    }
    Ok(config)
}

/// `openssl req -x509` marks its certificate as an authority's. Go, and so containerd, accepts such a certificate from
/// a server, but webpki never does.
#[derive(Debug)]
struct ListedCertificates {
    listed: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
}

impl PeerCheck for ListedCertificates {
    const ALLOWS_TLS_12: bool = true;

    fn check_peer(&self, Peer { certificate, intermediates, name, now }: Peer<'_>) -> Result<(), Error> {
        let parsed = x509_parser::parse_x509_certificate(certificate).map(|(_, parsed)| parsed);
        if !self.listed.iter().any(|listed| listed == certificate) {
            return match parsed {
                // webpki's `CaUsedAsEndEntity` would hide that listing the certificate helps.
                Ok(parsed) if parsed.is_ca() && parsed.issuer() == parsed.subject() => {
                    Err(CertificateError::UnknownIssuer.into())
                }
                _ => self.chains.verify_server_cert(certificate, intermediates, name, &[], now).map(drop),
            };
        }
        let parsed = parsed.map_err(|_| CertificateError::BadEncoding)?;
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        match now.as_secs().cast_signed() {
            now if now < parsed.validity().not_before.timestamp() => Err(CertificateError::NotValidYet.into()),
            now if now > parsed.validity().not_after.timestamp() => Err(CertificateError::Expired.into()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::UnixTime;
    use std::time::Duration;

    use crate::sys::server_trust::*;

    fn create_certificate() -> CertificateDer<'static> {
        let mut parameters = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        (parameters.not_before, parameters.not_after) =
            (rcgen::date_time_ymd(1980, 1, 1), rcgen::date_time_ymd(1990, 1, 1));
        parameters.self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().into()
    }

    #[test]
    fn listed_certificate_counts_only_for_its_names_and_dates() {
        let (listed, mut roots) = (create_certificate(), rustls::RootCertStore::empty());
        roots.add(listed.clone()).unwrap();
        let provider = rustls::crypto::aws_lc_rs::default_provider().into();
        let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
        let check = ListedCertificates { listed: vec![listed.clone()], chains: chains.clone() };
        let verifier = PeerVerifier::new(check, &rustls::crypto::aws_lc_rs::default_provider());
        let accepts = |verifier: &dyn ServerCertVerifier, certificate: &CertificateDer<'_>, name: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86400));
            verifier.verify_server_cert(certificate, &[], &name.try_into().unwrap(), &[], now).is_ok()
        };
        assert!(accepts(&verifier, &listed, "a.test", 1985) && !accepts(&*chains, &listed, "a.test", 1985));
        for (name, year) in [("b.test", 1985), ("a.test", 1975), ("a.test", 1995)] {
            assert!(!accepts(&verifier, &listed, name, year), "{name} in {year}");
        }
        assert!(!accepts(&verifier, &create_certificate(), "a.test", 1985));
    }
}
