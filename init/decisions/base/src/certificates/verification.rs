//! Checks whether a certificate on disk is the one that should be there. It parses, verifies signatures and compares,
//! without access to files or the clock.

use std::fmt;
use std::net::IpAddr;

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, ED25519, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair,
    UnparsedPublicKey,
};
use x509_parser::der_parser::oid::Oid;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::X509Name;
use zeroize::Zeroizing;

use crate::certificates::UnixSeconds;
use crate::certificates::expiry::{Validity, ValidityState};
use crate::certificates::profile::{CertificateAuthority, CertificateSpec, ExtendedKeyUsage, San, UID_OID};

/// What is wrong with a certificate or key on disk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    #[error("missing")]
    Missing,
    #[error("unreadable: {0}")]
    Unreadable(String),
    #[error("its key is another certificate's")]
    WrongKey,
    #[error("not signed by this cluster's authority")]
    WrongAuthority,
    /// An authority's certificate is expected and this is none, or the other way round.
    #[error("its basic constraints are wrong")]
    WrongBasicConstraints,
    #[error("its {0} differs from what it should be")]
    Mismatch(String),
    #[error("not valid yet by this clock")]
    NotYetValid,
    #[error("expired")]
    Expired,
    /// It is valid, but past two thirds of its validity.
    #[error("due for renewal")]
    RenewalDue,
}

/// The contents of a certificate, as owned values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedCertificate {
    /// When the certificate is valid.
    pub validity: Validity,
    /// A random byte of the serial number. It spreads renewals over time.
    pub stagger: u8,
    /// The subject's common name.
    pub common_name: String,
    /// The subject's organizations, in order.
    pub organizations: Vec<String>,
    /// The subject's UID.
    pub uid: Option<String>,
    /// Subject alternative names, in order.
    pub alternative_names: Vec<San>,
    pub purpose: Option<ExtendedKeyUsage>,
    /// Whether the certificate belongs to an authority.
    pub is_authority: bool,
    /// The bits of the public key: an uncompressed point, or an Ed25519 key.
    pub public_key: Vec<u8>,
    /// The signed bytes, and their signature.
    signed_data: (Vec<u8>, Vec<u8>),
}

/// Parses the first certificate in `pem`.
///
/// # Errors
/// [`CertificateError::Unreadable`].
pub fn parse_certificate(pem: &[u8]) -> Result<ParsedCertificate, CertificateError> {
    let der = find_pem_block(pem, "CERTIFICATE")?;
    let (rest, certificate) = X509Certificate::from_der(&der).map_err(build_unreadable_error)?;
    if !rest.is_empty() {
        return Err(CertificateError::Unreadable("bytes after the certificate".to_owned()));
    }
    let subject = certificate.subject();
    let text = |attribute: &x509_parser::x509::AttributeTypeAndValue<'_>| attribute.as_str().map(str::to_owned);
    let seconds = |time: x509_parser::time::ASN1Time| UnixSeconds::try_from(time.timestamp()).unwrap_or_default();
    let validity = Validity {
        not_before: seconds(certificate.validity().not_before),
        not_after: seconds(certificate.validity().not_after),
    };
    let usage = certificate.extended_key_usage().map_err(build_unreadable_error)?;
    let purpose = usage.and_then(|usage| match (usage.value.client_auth, usage.value.server_auth) {
        (true, true) => Some(ExtendedKeyUsage::Both),
        (true, false) => Some(ExtendedKeyUsage::Client),
        (false, true) => Some(ExtendedKeyUsage::Server),
        (false, false) => None,
    });
    Ok(ParsedCertificate {
        validity,
        stagger: certificate.raw_serial().last().copied().unwrap_or_default(),
        common_name: subject
            .iter_common_name()
            .next()
            .map(text)
            .transpose()
            .map_err(build_unreadable_error)?
            .unwrap_or_default(),
        organizations: subject
            .iter_organization()
            .map(text)
            .collect::<Result<_, _>>()
            .map_err(build_unreadable_error)?,
        uid: find_uid(subject),
        alternative_names: parse_alternative_names(&certificate)?,
        purpose,
        is_authority: certificate.is_ca(),
        public_key: certificate.public_key().subject_public_key.data.to_vec(),
        signed_data: (certificate.tbs_certificate.as_ref().to_vec(), certificate.signature_value.data.to_vec()),
    })
}

/// Splits a file of certificates after the first one, which for an authority is the one that signs.
pub fn split_first_certificate(pem: &str) -> (&str, &str) {
    const END: &str = "-----END CERTIFICATE-----\n";
    pem.split_at(pem.find(END).map_or(pem.len(), |index| index + END.len()))
}

/// Returns the first UID in a subject ([`UID_OID`]).
pub(super) fn find_uid(subject: &X509Name<'_>) -> Option<String> {
    let has_type = |oid: &Oid<'_>| oid.iter().is_some_and(|arcs| arcs.eq(UID_OID));
    let mut uids = subject.iter_attributes().filter(|attribute| has_type(attribute.attr_type()));
    uids.next().and_then(|uid| uid.as_str().ok()).map(str::to_owned)
}

fn parse_alternative_names(certificate: &X509Certificate<'_>) -> Result<Vec<San>, CertificateError> {
    let Some(extension) = certificate.subject_alternative_name().map_err(build_unreadable_error)? else {
        return Ok(Vec::new());
    };
    extension.value.general_names.iter().map(parse_alternative_name).collect()
}

/// Parses a subject alternative name. kubeboot issues only DNS names and IP addresses, so other types are errors.
pub(super) fn parse_alternative_name(name: &GeneralName<'_>) -> Result<San, CertificateError> {
    match name {
        GeneralName::DNSName(name) => Ok(San::Dns((*name).to_owned())),
        GeneralName::IPAddress(bytes) => parse_ip_address(bytes).map(San::Ip),
        other => Err(CertificateError::Unreadable(format!("a name of an unexpected kind: {other}"))),
    }
}

fn parse_ip_address(bytes: &[u8]) -> Result<IpAddr, CertificateError> {
    if let Ok(ipv4) = <[u8; 4]>::try_from(bytes) {
        return Ok(ipv4.into());
    }
    <[u8; 16]>::try_from(bytes).map(IpAddr::from).map_err(build_unreadable_error)
}

fn build_unreadable_error(error: impl fmt::Display) -> CertificateError {
    CertificateError::Unreadable(error.to_string())
}

/// Returns the contents of the first PEM block with this label (RFC 7468).
fn find_pem_block(pem: &[u8], label: &str) -> Result<Vec<u8>, CertificateError> {
    for block in Pem::iter_from_buffer(pem) {
        let block = block.map_err(build_unreadable_error)?;
        if block.label == label {
            return Ok(block.contents);
        }
    }
    Err(CertificateError::Unreadable(format!("no PEM block {label:?}")))
}

/// Derives the public key from the first private key in `pem`: ECDSA P-256 in PKCS#8, or in RFC 5915 format, as the
/// kubelet writes its own key.
///
/// # Errors
/// [`CertificateError::Unreadable`].
pub fn derive_public_key(pem: &[u8]) -> Result<Vec<u8>, CertificateError> {
    let pair = match find_pem_block(pem, "PRIVATE KEY") {
        Ok(der) => EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &Zeroizing::new(der)),
        Err(missing) => {
            let der = Zeroizing::new(find_pem_block(pem, "EC PRIVATE KEY").map_err(|_| missing)?);
            EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_ASN1_SIGNING, &der)
        }
    };
    Ok(pair.map_err(build_unreadable_error)?.public_key().as_ref().to_vec())
}

/// Derives the public key from the first RSA private key (PKCS#8) in `pem`.
///
/// # Errors
/// [`CertificateError::Unreadable`].
pub fn derive_rsa_public_key(pem: &[u8]) -> Result<Vec<u8>, CertificateError> {
    let der = Zeroizing::new(find_pem_block(pem, "PRIVATE KEY")?);
    Ok(RsaKeyPair::from_pkcs8(&der).map_err(build_unreadable_error)?.public_key().as_ref().to_vec())
}

/// Derives the public key from the first Ed25519 private key (PKCS#8) in `pem`.
///
/// # Errors
/// [`CertificateError::Unreadable`].
pub fn derive_ed25519_public_key(pem: &[u8]) -> Result<Vec<u8>, CertificateError> {
    let der = Zeroizing::new(find_pem_block(pem, "PRIVATE KEY")?);
    let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).map_err(build_unreadable_error)?;
    Ok(pair.public_key().as_ref().to_vec())
}

/// Returns the bits of a public key in PEM (SubjectPublicKeyInfo), such as `sa.pub`.
///
/// # Errors
/// [`CertificateError::Unreadable`].
pub fn parse_public_key(pem: &[u8]) -> Result<Vec<u8>, CertificateError> {
    let der = find_pem_block(pem, "PUBLIC KEY")?;
    let (_, info) = x509_parser::x509::SubjectPublicKeyInfo::from_der(&der).map_err(build_unreadable_error)?;
    Ok(info.subject_public_key.data.to_vec())
}

/// Whether this Ed25519 key made `signature` over `message`.
pub fn is_valid_ed25519_signature(public_key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, public_key).verify(message, signature).is_ok()
}

/// Verifies the certificate and key of an authority.
///
/// # Errors
/// What is wrong. It is never [`CertificateError::RenewalDue`] or [`CertificateError::Expired`]: who has the key can
/// renew the authority at any time.
pub fn verify_authority(
    authority: CertificateAuthority,
    certificate_pem: &[u8],
    key_pem: &[u8],
    now: UnixSeconds,
) -> Result<ParsedCertificate, CertificateError> {
    let certificate = parse_certificate(certificate_pem)?;
    if derive_public_key(key_pem)? != certificate.public_key {
        return Err(CertificateError::WrongKey);
    }
    let latest = certificate.validity.not_after;
    verify_parsed_authority(authority, certificate, now.min(latest))
}

/// Verifies the certificate of an authority whose key is not on this machine.
///
/// # Errors
/// As for [`verify_authority`], and [`CertificateError::Expired`].
pub fn verify_authority_certificate(
    authority: CertificateAuthority,
    certificate_pem: &[u8],
    now: UnixSeconds,
) -> Result<ParsedCertificate, CertificateError> {
    verify_parsed_authority(authority, parse_certificate(certificate_pem)?, now)
}

fn verify_parsed_authority(
    authority: CertificateAuthority,
    certificate: ParsedCertificate,
    now: UnixSeconds,
) -> Result<ParsedCertificate, CertificateError> {
    if !certificate.is_authority {
        return Err(CertificateError::WrongBasicConstraints);
    }
    if certificate.common_name != authority.common_name() {
        return Err(CertificateError::Mismatch("common name".to_owned()));
    }
    if !is_signed_by(&certificate, &certificate) {
        return Err(CertificateError::WrongAuthority);
    }
    match certificate.validity.state_at(now, 0) {
        ValidityState::NotYetValid => Err(CertificateError::NotYetValid),
        ValidityState::Expired => Err(CertificateError::Expired),
        ValidityState::Good | ValidityState::Due => Ok(certificate),
    }
}

/// Verifies a leaf certificate: its authority must have signed it, and it must match `spec`.
///
/// # Errors
/// The first problem found. [`CertificateError::RenewalDue`] means that there is no other.
pub fn verify_leaf(
    certificate: &ParsedCertificate,
    authority: &ParsedCertificate,
    spec: &CertificateSpec,
    now: UnixSeconds,
) -> Result<(), CertificateError> {
    if !is_signed_by(certificate, authority) {
        return Err(CertificateError::WrongAuthority);
    }
    if certificate.is_authority {
        return Err(CertificateError::WrongBasicConstraints);
    }
    let differs = |what: &str| Err(CertificateError::Mismatch(what.to_owned()));
    if certificate.common_name != spec.common_name {
        return differs("common name");
    }
    if certificate.organizations != spec.organizations {
        return differs("organization");
    }
    if certificate.uid != spec.uid {
        return differs("UID");
    }
    if certificate.alternative_names != spec.names {
        return differs("list of names");
    }
    if certificate.purpose != Some(spec.purpose) {
        return differs("purpose");
    }
    match certificate.validity.state_at(now, certificate.stagger) {
        ValidityState::NotYetValid => Err(CertificateError::NotYetValid),
        ValidityState::Expired => Err(CertificateError::Expired),
        ValidityState::Due => Err(CertificateError::RenewalDue),
        ValidityState::Good => Ok(()),
    }
}

/// Whether `issuer` signed `subject`, with ECDSA P-256 and SHA-256. kubeboot issues with no other algorithm.
pub fn is_signed_by(subject: &ParsedCertificate, issuer: &ParsedCertificate) -> bool {
    let (message, signature) = &subject.signed_data;
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &issuer.public_key).verify(message, signature).is_ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::certificates::sample::{TestAuthority, convert_spec};
    use crate::certificates::verification::*;
    use crate::certificates::{DAY, profile};

    const NOW: UnixSeconds = 1_800_000_000;

    #[test]
    fn authority_needs_its_key_its_name_and_a_valid_time() {
        use CertificateAuthority::{Cluster, Etcd};
        let [own, other] = [Cluster; 2].map(|authority| TestAuthority::new(authority, NOW));
        let find_error = |authority, key: &TestAuthority, now| {
            verify_authority(authority, own.certificate.as_bytes(), key.private_key().as_bytes(), now).err()
        };
        let end = NOW + CertificateAuthority::LIFETIME;
        assert_eq!(find_error(Cluster, &own, end), None);
        assert_eq!(find_error(Cluster, &own, end + 1), None, "its key renews it");
        let without_key = verify_authority_certificate(Cluster, own.certificate.as_bytes(), end + 1);
        assert_eq!(without_key.err(), Some(CertificateError::Expired));
        assert_eq!(find_error(Cluster, &own, NOW - DAY - 1), Some(CertificateError::NotYetValid));
        assert_eq!(find_error(Cluster, &other, NOW), Some(CertificateError::WrongKey));
        assert_eq!(find_error(Etcd, &own, NOW), Some(CertificateError::Mismatch("common name".into())));
    }

    #[test]
    fn leaf_and_authority_cannot_stand_in_for_each_other() {
        let [(_, spec), ..] = profile::build_node_specs("one", [192, 0, 2, 11].into(), &[7; 32]);
        let leaf = convert_spec(&spec)
            .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem();
        let result = verify_authority_certificate(spec.authority, leaf.as_bytes(), NOW);
        assert_eq!(result, Err(CertificateError::WrongBasicConstraints));
        let authority = parse_certificate(TestAuthority::new(spec.authority, NOW).certificate.as_bytes()).unwrap();
        assert_eq!(verify_leaf(&authority, &authority, &spec, NOW), Err(CertificateError::WrongBasicConstraints));
    }

    #[test]
    fn text_without_a_certificate_is_unreadable() {
        for text in ["", "nonsense", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"] {
            assert!(matches!(parse_certificate(text.as_bytes()), Err(CertificateError::Unreadable(_))), "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_parser_panic(bytes: Vec<u8>) {
            let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", {
                use base64::Engine;
                base64::engine::general_purpose::STANDARD.encode(&bytes)
            });
            prop_assert!(parse_certificate(&bytes).is_err());
            prop_assert!(parse_certificate(pem.as_bytes()).is_err());
            prop_assert!(derive_public_key(&bytes).is_err());
        }
    }
}
