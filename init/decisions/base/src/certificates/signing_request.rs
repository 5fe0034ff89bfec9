//! Checks that a certificate signing request (PKCS #10, RFC 2986) asks for exactly what its sender may have.
//!
//! An issued certificate takes only its public key from the request. Everything else comes from the [`profile`]. A
//! request that asks for more is still rejected instead of trimmed, because its sender does not behave like a kubeboot
//! node.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use x509_parser::extensions::ParsedExtension;
use x509_parser::oid_registry::OID_SIG_ECDSA_WITH_SHA256;
use x509_parser::prelude::{FromDer, X509CertificationRequest};
use x509_parser::x509::X509Name;

use crate::certificates::admin::P256_PREFIX;
use crate::certificates::profile::{self, CertificateSpec, San};
use crate::certificates::verification;

/// Why a request is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SigningRequestError {
    #[error("expected a PKCS #10 request")]
    Malformed,
    #[error("expected nothing after the PKCS #10 request, found more bytes")]
    TrailingBytes,
    #[error("expected the subject {expected}, found {found}")]
    Subject { expected: String, found: String },
    #[error("expected a signature by the request's own ECDSA P-256 key")]
    Signature,
    #[error("expected one list of requested extensions at most, found more attributes")]
    Attributes,
    #[error("expected no requested extensions, found some")]
    AnyExtension,
    #[error("expected the subject's alternative names as the only requested extension")]
    OtherExtension,
    #[error("its names are {0}")]
    UnreadableNames(verification::CertificateError),
    #[error("expected the names {expected}, found {found}")]
    Names { expected: String, found: String },
    /// The request for this certificate of a node.
    #[error("{0}: {1}")]
    Leaf(profile::LeafCertificate, Box<SigningRequestError>),
}

/// Checks a request (DER) against `expected`, and checks that it is signed with its own ECDSA P-256 key. Returns the
/// public key as SubjectPublicKeyInfo, DER.
pub fn check_signing_request(der: &[u8], expected: &CertificateSpec) -> Result<Vec<u8>, SigningRequestError> {
    let (rest, request) = X509CertificationRequest::from_der(der).map_err(|_| SigningRequestError::Malformed)?;
    if !rest.is_empty() {
        return Err(SigningRequestError::TrailingBytes);
    }
    let info = &request.certification_request_info;
    if !has_expected_subject(&info.subject, expected) {
        let organizations: String = expected.organizations.iter().map(|name| format!("O={name}, ")).collect();
        let uid: String = expected.uid.iter().map(|uid| format!("UID={uid}, ")).collect();
        let expected = format!("{organizations}{uid}CN={}", expected.common_name);
        return Err(SigningRequestError::Subject { expected, found: info.subject.to_string() });
    }
    check_alternative_names(&request, &expected.names)?;
    let point = &info.subject_pki.subject_public_key.data;
    // This compares the whole SubjectPublicKeyInfo. Otherwise a certificate could be issued for another algorithm or
    // point format than the one verified here.
    let spki = [P256_PREFIX, point].concat();
    let algorithm = &request.signature_algorithm;
    let signed = algorithm.algorithm == OID_SIG_ECDSA_WITH_SHA256
        && algorithm.parameters.is_none()
        && request.signature_value.unused_bits == 0
        && UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point)
            .verify(info.raw, &request.signature_value.data)
            .is_ok();
    (signed && info.subject_pki.raw == spki).then_some(spki).ok_or(SigningRequestError::Signature)
}

/// Whether the subject has exactly the expected organizations, UID and common name.
fn has_expected_subject(subject: &X509Name<'_>, expected: &CertificateSpec) -> bool {
    let common: Vec<_> = subject.iter_common_name().map(|name| name.as_str()).collect();
    let organizations: Vec<_> = subject.iter_organization().map(|name| name.as_str()).collect();
    common == [Ok(expected.common_name.as_str())]
        && organizations.len() == expected.organizations.len()
        && organizations.iter().zip(&expected.organizations).all(|(found, wanted)| *found == Ok(wanted.as_str()))
        && verification::find_uid(subject) == expected.uid
        && subject.iter_attributes().count() == 1 + expected.organizations.len() + usize::from(expected.uid.is_some())
}

/// Checks the requested extensions: only the expected alternative names are allowed, or none.
fn check_alternative_names(
    request: &X509CertificationRequest<'_>,
    expected: &[San],
) -> Result<(), SigningRequestError> {
    // A second attribute could hold extensions that nothing checks.
    if request.certification_request_info.iter_attributes().count() > 1 {
        return Err(SigningRequestError::Attributes);
    }
    let extensions: Vec<_> = request.requested_extensions().into_iter().flatten().collect();
    let requested = match extensions.as_slice() {
        [] => Vec::new(),
        [ParsedExtension::SubjectAlternativeName(names)] if !expected.is_empty() => names
            .general_names
            .iter()
            .map(verification::parse_alternative_name)
            .collect::<Result<Vec<_>, _>>()
            .map_err(SigningRequestError::UnreadableNames)?,
        _ if expected.is_empty() => return Err(SigningRequestError::AnyExtension),
        _ => return Err(SigningRequestError::OtherExtension),
    };
    if requested != expected {
        let list = |names: &[San]| names.iter().map(San::to_string).collect::<Vec<_>>().join(", ");
        return Err(SigningRequestError::Names { expected: list(expected), found: list(&requested) });
    }
    Ok(())
}

/// Checks the requests of a node, which must be in the order of [`profile::build_node_specs`]. Returns for each
/// certificate what to issue and for which public key.
pub fn check_node_requests(
    requests: &[Vec<u8>; 4],
    node: &str,
    address: std::net::IpAddr,
    key: &[u8; 32],
) -> Result<Vec<(profile::LeafCertificate, CertificateSpec, Vec<u8>)>, SigningRequestError> {
    let check = |((leaf, spec), der): ((profile::LeafCertificate, CertificateSpec), &Vec<u8>)| {
        let spki = check_signing_request(der, &spec).map_err(|error| SigningRequestError::Leaf(leaf, error.into()))?;
        Ok((leaf, spec, spki))
    };
    profile::build_node_specs(node, address, key).into_iter().zip(requests).map(check).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{
        Attribute, CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P384_SHA384, SanType, SigningKey,
    };

    use crate::certificates::sample::{build_signing_request, convert_spec};
    use crate::certificates::signing_request::*;

    const NODE: &str = "one";

    fn address() -> std::net::IpAddr {
        [192, 0, 2, 11].into()
    }

    #[test]
    fn requests_of_a_node_are_accepted() {
        let expected = profile::build_node_specs(NODE, address(), &[7; 32]);
        let mut requests = expected.each_ref().map(|(_, spec)| build_signing_request(spec, |_| {}));
        let checked = check_node_requests(&requests, NODE, address(), &[7; 32]).unwrap();
        let specs: Vec<_> = checked.iter().map(|(leaf, spec, _)| (*leaf, spec.clone())).collect();
        assert_eq!(specs, expected);
        let reason = check_node_requests(&requests, NODE, address(), &[8; 32]).unwrap_err().to_string();
        assert!(reason.starts_with("kubelet-client: expected the subject"), "another node key: {reason}");
        requests.swap(0, 1);
        let reason = check_node_requests(&requests, NODE, address(), &[7; 32]).unwrap_err().to_string();
        assert!(
            reason.starts_with("kubelet-client: expected the subject O=system:nodes, UID=kubeboot:node:"),
            "{reason}"
        );
    }

    #[test]
    fn request_for_anything_else_is_rejected_with_its_content() {
        let [(_, client), (_, serving), ..] = profile::build_node_specs(NODE, address(), &[7; 32]);
        let error =
            |der: Vec<u8>, expected: &CertificateSpec| check_signing_request(&der, expected).unwrap_err().to_string();
        let ip = |text: &str| SanType::IpAddress(text.parse().unwrap());
        let with_extra_name = |name: SanType| {
            error(build_signing_request(&serving, |params| params.subject_alt_names.push(name)), &serving)
        };
        let with_address = |address: &str| {
            error(build_signing_request(&serving, |params| params.subject_alt_names[1] = ip(address)), &serving)
        };
        let errors = [
            error(
                build_signing_request(
                    &CertificateSpec { common_name: "system:node:two".into(), ..client.clone() },
                    |_| {},
                ),
                &client,
            ),
            error(
                build_signing_request(
                    &CertificateSpec { organizations: vec!["system:masters".into()], ..client.clone() },
                    |_| {},
                ),
                &client,
            ),
            error(
                build_signing_request(&client, |params| params.distinguished_name.push(DnType::CountryName, "XX")),
                &client,
            ),
            error(build_signing_request(&client, |params| params.subject_alt_names.push(ip("192.0.2.11"))), &client),
            error(build_signing_request(&serving, |params| params.subject_alt_names.clear()), &serving),
            with_extra_name(ip("192.0.2.10")),
            with_extra_name(SanType::URI("spiffe://cluster/admin".try_into().unwrap())),
            with_extra_name(SanType::DnsName("kubernetes.default.svc".try_into().unwrap())),
            with_address("127.0.0.1"),
            with_address("10.96.0.1"),
            error(
                build_signing_request(&serving, |params| params.is_ca = rcgen::IsCa::NoCa),
                &CertificateSpec { names: Vec::new(), ..serving.clone() },
            ),
            error(Vec::new(), &client),
            error([build_signing_request(&client, |_| {}), vec![0]].concat(), &client),
        ];
        insta::assert_snapshot!(errors.join("\n"));
    }

    #[test]
    fn only_a_request_signed_with_its_own_p256_key_is_accepted() {
        let [(_, client), ..] = profile::build_node_specs(NODE, address(), &[7; 32]);
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        params
            .distinguished_name
            .push(DnType::CustomDnType(profile::UID_OID.into()), profile::derive_node_uid(&[7; 32]));
        params.distinguished_name.push(DnType::CommonName, "system:node:one");
        let other = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
        let other = params.serialize_request(&other).unwrap();
        assert!(check_signing_request(other.der(), &client).unwrap_err().to_string().contains("ECDSA P-256"));
        let mut forged = build_signing_request(&client, |_| {});
        let last = forged.len() - 1;
        forged[last] ^= 1;
        assert!(check_signing_request(&forged, &client).unwrap_err().to_string().contains("own ECDSA P-256 key"));
    }

    #[test]
    fn subject_with_a_unit_for_its_organization_is_rejected() {
        let [(_, client), ..] = profile::build_node_specs(NODE, address(), &[7; 32]);
        let request = build_signing_request(&CertificateSpec { organizations: vec![], ..client.clone() }, |params| {
            params.distinguished_name.push(DnType::OrganizationalUnitName, "system:nodes");
        });
        assert!(check_signing_request(&request, &client).unwrap_err().to_string().starts_with("expected the subject"));
    }

    #[test]
    fn request_with_an_extension_beside_its_names_is_rejected() {
        let [_, (_, serving), ..] = profile::build_node_specs(NODE, address(), &[7; 32]);
        let request =
            build_signing_request(&serving, |params| params.key_usages.push(rcgen::KeyUsagePurpose::KeyCertSign));
        assert_eq!(
            check_signing_request(&request, &serving).unwrap_err().to_string(),
            "expected the subject's alternative names as the only requested extension"
        );
    }

    #[test]
    fn request_with_a_second_attribute_is_rejected() {
        let [_, (_, serving), ..] = profile::build_node_specs(NODE, address(), &[7; 32]);
        let set_of_null = Attribute { oid: &[1, 2, 3], values: vec![0x31, 2, 5, 0] };
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let request = convert_spec(&serving).serialize_request_with_attributes(&key, vec![set_of_null]).unwrap();
        assert_eq!(
            check_signing_request(request.der(), &serving).unwrap_err().to_string(),
            "expected one list of requested extensions at most, found more attributes"
        );
    }

    #[test]
    fn valid_signature_with_a_wrong_label_is_rejected() {
        const SHA256: &[u8] = b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02";
        const SHA384: &[u8] = b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x03";
        const SHA256_WITH_PARAMETERS: &[u8] = b"\x30\x0c\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02\x05\x00";
        let [(_, client), ..] = profile::build_node_specs(NODE, address(), &[7; 32]);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let request = convert_spec(&client).serialize_request(&key).unwrap();
        let info = X509CertificationRequest::from_der(request.der()).unwrap().1.certification_request_info.raw;
        let mut other_curve = info.to_vec();
        let spki_start = info.windows(P256_PREFIX.len()).position(|bytes| bytes == P256_PREFIX).unwrap();
        // The last byte of the curve's OID comes before the three bytes that begin the key's bit string.
        other_curve[spki_start + P256_PREFIX.len() - 4] ^= 1;
        let check = |info: &[u8], algorithm: &[u8], unused_bits: u8| {
            // DER requires that unused bits are zero.
            let mut signatures = std::iter::repeat_with(|| key.sign(info).unwrap());
            let signature = signatures.find(|signature| signature[signature.len() - 1] & 1 == 0).unwrap();
            let header = [3, u8::try_from(signature.len() + 1).unwrap(), unused_bits];
            let body = [info, algorithm, &header, &signature].concat();
            let length = u16::try_from(body.len()).unwrap().to_be_bytes();
            check_signing_request(&[&[0x30, 0x82][..], &length, &body].concat(), &client)
        };
        assert_eq!(check(info, SHA256, 0), Ok([P256_PREFIX, key.public_key_raw()].concat()));
        let rejected = Err(SigningRequestError::Signature);
        assert_eq!(check(info, SHA384, 0), rejected);
        assert_eq!(check(info, SHA256_WITH_PARAMETERS, 0), rejected);
        assert_eq!(check(info, SHA256, 1), rejected);
        assert_eq!(check(&other_curve, SHA256, 0), rejected);
    }

    proptest! {
        /// The bytes around the signed part can be encoded in more than one way. Even then, the certificate is issued
        /// for the key that signed the request.
        #[test]
        fn a_changed_byte_certifies_no_other_key(position: prop::sample::Index, byte: u8) {
            let [(_, client), ..] = profile::build_node_specs(NODE, address(), &[7; 32]);
            let mut changed = build_signing_request(&client, |_| {});
            let key = check_signing_request(&changed, &client);
            let position = position.index(changed.len());
            changed[position] = byte;
            let certified = check_signing_request(&changed, &client);
            prop_assert!(certified.is_err() || certified == key);
        }

        #[test]
        fn arbitrary_bytes_are_rejected(bytes: Vec<u8>) {
            let [(_, client), ..] = profile::build_node_specs(NODE, address(), &[7; 32]);
            prop_assert!(check_signing_request(&bytes, &client).is_err());
        }
    }
}
