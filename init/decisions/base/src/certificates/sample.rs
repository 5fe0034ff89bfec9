//! Certificate signing requests, and an authority that signs certificates, for tests.
#![allow(clippy::unwrap_used, reason = "values for tests")]

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    SanType, SubjectPublicKeyInfo, date_time_ymd,
};

use crate::certificates::profile::{self, CertificateSpec, ExtendedKeyUsage, San, UID_OID};
use crate::certificates::{UnixSeconds, Validity};

/// Returns a signing request (DER) for `spec` with a new key. `change` can alter it before it is signed.
pub fn build_signing_request(spec: &CertificateSpec, change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
    let mut params = convert_spec(spec);
    change(&mut params);
    params.serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().der().to_vec()
}

/// Returns parameters with the subject and the alternative names of `spec`.
pub(super) fn convert_spec(spec: &CertificateSpec) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    for organization in &spec.organizations {
        params.distinguished_name.push(DnType::OrganizationName, organization.as_str());
    }
    if let Some(uid) = &spec.uid {
        params.distinguished_name.push(DnType::CustomDnType(UID_OID.into()), uid.as_str());
    }
    params.distinguished_name.push(DnType::CommonName, spec.common_name.as_str());
    params.subject_alt_names = spec.names.iter().map(convert_san).collect();
    params
}

fn convert_san(name: &San) -> SanType {
    match name {
        San::Dns(name) => SanType::DnsName(name.as_str().try_into().unwrap()),
        San::Ip(address) => SanType::IpAddress(*address),
    }
}

/// An authority that issues every certificate at the same time, `now`.
pub struct TestAuthority {
    /// The authority's certificate, PEM.
    pub certificate: String,
    issuer: Issuer<'static, KeyPair>,
    now: UnixSeconds,
}

impl TestAuthority {
    /// Creates this authority with a new key.
    pub fn new(authority: profile::CertificateAuthority, now: UnixSeconds) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, authority.common_name());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        set_validity(&mut params, now, profile::CertificateAuthority::LIFETIME);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.self_signed(&key).unwrap().pem();
        TestAuthority { certificate, issuer: Issuer::new(params, key), now }
    }

    /// Returns the authority's private key, PEM.
    pub fn private_key(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Issues a certificate for `spec` and a public key (SubjectPublicKeyInfo, DER). Returns PEM.
    pub fn issue(&self, spec: &CertificateSpec, spki: &[u8]) -> String {
        let mut params = convert_spec(spec);
        params.extended_key_usages = match spec.purpose {
            ExtendedKeyUsage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
            ExtendedKeyUsage::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
            ExtendedKeyUsage::Both => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        };
        set_validity(&mut params, self.now, spec.lifetime);
        params.signed_by(&SubjectPublicKeyInfo::from_der(spki).unwrap(), &self.issuer).unwrap().pem()
    }
}

fn set_validity(params: &mut CertificateParams, now: UnixSeconds, lifetime: u64) {
    let convert = |unix| date_time_ymd(1970, 1, 1) + Duration::from_secs(unix);
    let validity = Validity::starting(now, lifetime);
    params.not_before = convert(validity.not_before);
    params.not_after = convert(validity.not_after);
}
