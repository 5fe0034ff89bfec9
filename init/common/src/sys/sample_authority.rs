//! A certificate authority for the servers of tests.
#![allow(clippy::unwrap_used, reason = "it serves tests")]

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};

/// A certificate authority that issues certificates for the server and its clients.
pub struct FakeAuthority {
    /// Its certificate.
    pub pem: String,
    issuer: Issuer<'static, KeyPair>,
}

pub fn create_authority() -> FakeAuthority {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut parameters = CertificateParams::new(vec![]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let pem = parameters.self_signed(&key).unwrap().pem();
    FakeAuthority { pem, issuer: Issuer::new(parameters, key) }
}

/// Issues a certificate with the names of every API server, and for an address on loopback.
pub fn issue_certificate(authority: &FakeAuthority) -> (rcgen::Certificate, KeyPair) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut parameters = CertificateParams::new(vec![]).unwrap();
    parameters.subject_alt_names = vec![
        SanType::IpAddress("127.0.0.1".parse().unwrap()),
        SanType::DnsName("kubernetes.default.svc".try_into().unwrap()),
    ];
    (parameters.signed_by(&key, &authority.issuer).unwrap(), key)
}
