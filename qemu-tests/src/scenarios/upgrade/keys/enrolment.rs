//! Asks a control plane for a grant with a node key that the test has copied.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow};
use base::certificates::Sign;
use base::certificates::profile::{CertificateSpec, San, UID_OID, build_node_specs};
use base::records::ClusterRecord;
use base::release::ReleaseVersion;
use protocol::enrolment::join_handshake::{Credential, JoinEvent, JoinHandshake, JoinStep, JoiningMachine};
use protocol::enrolment::message::{decode_length_prefix, encode_length_prefix};
use protocol::enrolment::transcript::EXPORTER_LABEL;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SigningKey};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme, StreamOwned};

/// A node as its disk describes it.
pub(super) struct CopiedNode {
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) release: ReleaseVersion,
    pub(super) key: KeyPair,
}

impl Sign for CopiedNode {
    fn public_key(&self) -> [u8; 32] {
        self.key.public_key_raw().try_into().expect("an Ed25519 key")
    }

    fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.key.sign(message).ok().and_then(|signature| signature.try_into().ok()).expect("an Ed25519 key")
    }
}

impl CopiedNode {
    /// Returns why the control plane that proves this identity gives no keys, or none if it gives them.
    pub(super) fn request_keys(&self, server: &str, cluster: &ClusterRecord) -> Result<Option<String>> {
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyServer))
            .with_no_client_auth();
        let socket = TcpStream::connect((server, base::ports::ENROLMENT))?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        let mut stream = StreamOwned::new(ClientConnection::new(Arc::new(config), "kubeboot".try_into()?)?, socket);
        stream.conn.complete_io(&mut stream.sock)?;
        let exporter = stream.conn.export_keying_material([0; 32], EXPORTER_LABEL, None)?;
        let specs = build_node_specs(&self.name, self.address, &self.public_key());
        let requests = specs.iter().map(|(_, spec)| build_request(spec)).collect::<Result<Vec<_>>>()?;
        let certificate_requests = requests.try_into().map_err(|_| anyhow!("expected four requests"))?;
        let machine = JoiningMachine {
            name: self.name.clone(),
            address: self.address,
            release: self.release,
            certificate_requests,
        };
        let (mut handshake, mut message) =
            JoinHandshake::start(machine, Credential::NodeKey(cluster.clone()), self, exporter, [1; 32]);
        // The handshake ends with the second answer at the latest.
        loop {
            stream.write_all(&[&encode_length_prefix(&message), &message[..]].concat())?;
            let mut prefix = [0; 4];
            stream.read_exact(&mut prefix)?;
            let mut answer = vec![0; decode_length_prefix(prefix, handshake.max_message_length())?];
            stream.read_exact(&mut answer)?;
            match handshake.handle(SystemTime::UNIX_EPOCH.elapsed()?.as_secs(), &JoinEvent::Message(&answer)) {
                JoinStep::Send(next) => message = next.to_vec(),
                JoinStep::Enrolled(_) => return Ok(None),
                JoinStep::Failed(error) => return Ok(Some(format!("{error:?}"))),
            }
        }
    }
}

fn build_request(spec: &CertificateSpec) -> Result<Vec<u8>> {
    let format_name = |name: &San| match name {
        San::Dns(name) => name.clone(),
        San::Ip(address) => address.to_string(),
    };
    let mut params = CertificateParams::new(spec.names.iter().map(format_name).collect::<Vec<_>>())?;
    params.distinguished_name = DistinguishedName::new();
    let organizations = spec.organizations.iter().map(|name| (DnType::OrganizationName, name));
    let uid = spec.uid.iter().map(|uid| (DnType::CustomDnType(UID_OID.into()), uid));
    for (kind, value) in organizations.chain(uid).chain([(DnType::CommonName, &spec.common_name)]) {
        params.distinguished_name.push(kind, value.as_str());
    }
    Ok(params.serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?.der().to_vec())
}

/// The handshake proves the server, and TLS only encrypts.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer,
        _: &[CertificateDer],
        _: &ServerName,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}
