//! Finds out who is at an address that a machine asks for, and takes it from the Nodes of workers that are not.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::api_objects::format_node_path;
use base::certificates::{CertificateAuthority, UnixSeconds};
use base::token::compute_fingerprint;
use common::enrolment::channel::{Channel, ChannelTimeouts};
use common::enrolment::tls;
use common::sys::error::HostError;
use common::sys::root::SystemRoot;
use common::sys::runtime::build_runtime;
use common::sys::{clock, http, random};
use model::cluster_records::NodeRecord;
use protocol::enrolment::admin_handshake::AdminHandshake;
use protocol::enrolment::decision::Admission;
use protocol::enrolment::server::TransactionOutcome;
use protocol::enrolment::takeover::{AddressAnswer, build_status_patch, keeps_address};
use protocol::enrolment::{PORT, VerifiedNode};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::api_client::{ApiClient, conflict_to_none};
use crate::enrolment::issue;

const KUBELET_PORT: u16 = 10250;
/// Limits the question to the agent, and that to the kubelet. The machine waits 10 s for its grant.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks who is at the address. A worker proves its name by its agent or, if that does not run, by its kubelet.
///
/// # Errors
/// The authority of the kubelets can't be read.
pub fn probe_address(
    root: &SystemRoot,
    identity_key: &[u8; 32],
    address: IpAddr,
    owners: &[NodeRecord],
) -> Result<AddressAnswer, HostError> {
    if let Some(name) = ask_agent(SocketAddr::new(address, PORT), identity_key) {
        return Ok(AddressAnswer::Worker(name));
    }
    let authority = issue::read_public_file(root, CertificateAuthority::KubeletServing.certificate_path())?;
    ask_kubelet(SocketAddr::new(address, KUBELET_PORT), &authority, owners)
}

/// Returns the name that a worker's agent proves, as it does to admins.
pub fn ask_agent(agent: SocketAddr, identity_key: &[u8; 32]) -> Option<String> {
    match identify_agent(agent, identity_key, PROBE_TIMEOUT)?.0 {
        VerifiedNode::Worker { name } => Some(name),
        VerifiedNode::ControlPlane => None,
    }
}

/// Returns which node an agent proves to be, and the time by its clock.
pub(crate) fn identify_agent(
    agent: SocketAddr,
    identity_key: &[u8; 32],
    timeout: Duration,
) -> Option<(VerifiedNode, UnixSeconds)> {
    let timeouts = ChannelTimeouts { message: timeout, total: timeout };
    let mut channel = Channel::connect(&agent, tls::build_client_config().ok()?, timeouts).ok()?;
    let (now, fingerprint, nonce) =
        (clock::unix_seconds(), compute_fingerprint(identity_key), random::generate_bytes());
    let (handshake, hello) = AdminHandshake::start(now, Vec::new(), fingerprint, channel.exporter(), nonce);
    channel.send(&hello).ok()?;
    let proof = channel.receive(handshake.max_message_length()).ok()?;
    handshake.identify_server(&proof)
}

/// Looks for the owner whose name is in the kubelet's serving certificate. No request follows the TLS handshake.
fn ask_kubelet(kubelet: SocketAddr, authority: &str, owners: &[NodeRecord]) -> Result<AddressAnswer, HostError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authority.as_bytes()).map_while(Result::ok));
    let config = Arc::new(http::configure_tls(roots).with_no_client_auth());
    let ask = async { tokio::time::timeout(PROBE_TIMEOUT, try_names(kubelet, config, owners)).await };
    Ok(build_runtime()?.block_on(ask).unwrap_or(AddressAnswer::Silence))
}

async fn try_names(kubelet: SocketAddr, config: Arc<ClientConfig>, owners: &[NodeRecord]) -> AddressAnswer {
    let mut answer = AddressAnswer::OtherMachine;
    for owner in owners {
        let socket = match TcpStream::connect(kubelet).await {
            Ok(socket) => socket,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return AddressAnswer::OtherMachine,
            Err(_) => return AddressAnswer::Silence,
        };
        // A node's name may end in a number, which TLS can't verify.
        let Ok(name @ ServerName::DnsName(_)) = ServerName::try_from(owner.name.clone()) else {
            answer = AddressAnswer::Silence;
            continue;
        };
        match TlsConnector::from(config.clone()).connect(name, socket).await {
            Ok(_) => return AddressAnswer::Worker(owner.name.clone()),
            Err(error) if error.kind() == ErrorKind::InvalidData => {}
            Err(_) => answer = AddressAnswer::Silence,
        }
    }
    answer
}

/// Takes the admission's address out of the Nodes of the workers that it displaces. Returns the admission's outcome
/// if it can't go on.
///
/// # Errors
/// A request failed. No record was changed.
pub fn clear_nodes(
    api: &ApiClient,
    admission: &Admission,
    answer: &AddressAnswer,
) -> Result<Option<TransactionOutcome>, HostError> {
    let address = admission.node.address;
    let mut patches = Vec::new();
    for (index, owner) in admission.displaced.iter().enumerate() {
        let node = api.read_node(&owner.name)?;
        if keeps_address(&owner.name, node.as_ref(), address, answer) {
            return Ok(Some(TransactionOutcome::OwnerAnswers(index)));
        }
        patches.extend(node.and_then(|node| build_status_patch(&node, address)).map(|patch| (&owner.name, patch)));
    }
    for (name, patch) in patches {
        if conflict_to_none(api.merge_patch(&format!("{}/status", format_node_path(name)), &patch))?.is_none() {
            return Ok(Some(TransactionOutcome::Conflict));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use base::certificates::profile::build_node_specs;
    use base::certificates::sample::TestAuthority;
    use base::token::NodeRole;
    use rcgen::{KeyPair, PublicKeyData as _};
    use rustls::pki_types::PrivatePkcs8KeyDer;
    use rustls::{ServerConfig, ServerConnection};

    use crate::enrolment::takeover::*;

    fn build_owner(name: &str) -> NodeRecord {
        NodeRecord { name: name.into(), role: NodeRole::Worker, public_key: [1; 32], address: [127, 0, 0, 1].into() }
    }

    fn create_authority() -> TestAuthority {
        TestAuthority::new(CertificateAuthority::KubeletServing, clock::unix_seconds())
    }

    /// Starts a server with the serving certificate of the kubelet of `w-1`.
    fn start_kubelet(authority: &TestAuthority) -> SocketAddr {
        let [_, (_, spec), ..] = build_node_specs("w-1", [127, 0, 0, 1].into(), &[1; 32]);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pem = authority.issue(&spec, &key.subject_public_key_info());
        let chain = vec![CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()];
        let builder = ServerConfig::builder_with_provider(tls::build_crypto_provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config =
            Arc::new(builder.with_single_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().map_while(Result::ok) {
                let _ = ServerConnection::new(config.clone()).unwrap().complete_io(&mut socket);
            }
        });
        address
    }

    #[test]
    fn kubelet_proves_only_its_own_name_in_its_own_cluster() {
        let authority = create_authority();
        let kubelet = start_kubelet(&authority);
        let owners = [build_owner("w-2"), build_owner("w-1")];
        let ask = |pem: &str, owners: &[NodeRecord]| ask_kubelet(kubelet, pem, owners).unwrap();
        assert_eq!(ask(&authority.certificate, &owners), AddressAnswer::Worker("w-1".into()));
        assert_eq!(ask(&authority.certificate, &owners[..1]), AddressAnswer::OtherMachine);
        assert_eq!(ask(&create_authority().certificate, &owners), AddressAnswer::OtherMachine);
        assert_eq!(ask(&authority.certificate, &[build_owner("127.0.0.1")]), AddressAnswer::Silence);
    }

    #[test]
    fn closed_port_is_another_machine_and_a_hanging_kubelet_is_silence() {
        let (authority, owners) = (create_authority().certificate, [build_owner("w-1")]);
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        assert_eq!(ask_kubelet(closed.local_addr().unwrap(), &authority, &owners), Ok(AddressAnswer::OtherMachine));
        let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(ask_kubelet(hanging.local_addr().unwrap(), &authority, &owners), Ok(AddressAnswer::Silence));
    }
}
