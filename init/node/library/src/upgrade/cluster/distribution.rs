//! Nodes pass releases and OS images on to each other, by TLS with their node keys.
//!
//! Only members of the mesh are served, because an OS image may have settings built in. The client trusts no server:
//! it verifies the signature and every block.
//!
//! The client sends a digest (32 bytes), and gets the file's length (8). Then it sends an offset (8) and a length (4)
//! as often as it likes, and gets those bytes. Numbers are big-endian.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::hex::encode_hex;
use base::paths;
use base::release::manifest::Digest;
use common::enrolment::tls::build_placeholder_name;
use common::pki;
use common::release::reader::RangeReader;
use common::sys::clock;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::runtime::build_runtime;
use common::sys::tcp::{CLIENT_KEEPALIVE, open_connection};
use protocol::enrolment::connection_limiter::{
    AcceptOutcome, ConnectionId, ConnectionLimiter, ConnectionLimits, ConnectionStage,
};
use protocol::mesh::NodeId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use zeroize::Zeroizing;

use crate::mesh::members_socket;
use crate::mesh::tls::{self, MeshTlsConfig};
use crate::release::releases::locate_release_file;

const ALPN_PROTOCOL: &[u8] = b"kubeboot-distribution/1";
const LIMITS: ConnectionLimits = ConnectionLimits { max_connections: 32, max_per_source: 4, burst: 32, per_second: 8 };
const MAX_RANGE_LENGTH: usize = 1 << 20;
/// TLS hands over up to so many bytes at once.
const TLS_RECORD_LENGTH: usize = 16 << 10;
/// How long a handshake may take, and how long a server may be silent.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one connection lasts, so that no slow node holds up another. The next one continues the transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10 * 60);

fn load_tls_config(root: &SystemRoot) -> Result<MeshTlsConfig, HostError> {
    let pem = Zeroizing::new(std::fs::read(root.path(paths::NODE_KEY)).context(paths::NODE_KEY)?);
    MeshTlsConfig::build(&pki::decode_pem_key(&pem)?, ALPN_PROTOCOL).map_err(HostError::unexpected)
}

/// Serves this machine's files until an error occurs.
pub fn serve_files(root: &SystemRoot) -> Result<Infallible, HostError> {
    let is_member = |root: &SystemRoot, peer: NodeId| {
        members_socket::query_agent(root)
            .is_ok_and(|view| view.members.iter().any(|it| it.node_key == encode_hex(&peer.0)))
    };
    run_server(root, common::sys::tcp::open_listener(base::ports::DISTRIBUTION)?, is_member)
}

struct FileServer {
    root: SystemRoot,
    acceptor: TlsAcceptor,
    limiter: Mutex<ConnectionLimiter>,
    is_member: fn(&SystemRoot, NodeId) -> bool,
}

fn run_server(
    root: &SystemRoot,
    listener: std::net::TcpListener,
    is_member: fn(&SystemRoot, NodeId) -> bool,
) -> Result<Infallible, HostError> {
    let (acceptor, limiter) = (load_tls_config(root)?.server.into(), Mutex::new(ConnectionLimiter::new(LIMITS)));
    let server = Arc::new(FileServer { root: root.clone(), acceptor, limiter, is_member });
    listener.set_nonblocking(true)?;
    build_runtime()?.block_on(async {
        let (listener, mut tasks) = (TcpListener::from_std(listener)?, BTreeMap::<_, AbortHandle>::new());
        loop {
            let (socket, from) = listener.accept().await?;
            let mut limiter = server.lock_limiter();
            tasks.extract_if(.., |_, task| task.is_finished()).for_each(|(id, _)| limiter.remove(id));
            if let AcceptOutcome::Accepted { id, evicted } =
                limiter.accept(clock::monotonic(), from.ip().to_canonical())
            {
                evicted.and_then(|evicted| tasks.get(&evicted)).into_iter().for_each(AbortHandle::abort);
                // The client reports what goes wrong.
                tasks.insert(
                    id,
                    tokio::spawn(timeout(TRANSFER_TIMEOUT, server.clone().serve_node(socket, id))).abort_handle(),
                );
            }
        }
    })
}

impl FileServer {
    fn lock_limiter(&self) -> MutexGuard<'_, ConnectionLimiter> {
        self.limiter.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn serve_node(self: Arc<Self>, socket: TcpStream, id: ConnectionId) -> io::Result<Infallible> {
        socket.set_nodelay(true)?;
        let (mut stream, mut digest) = (timeout(STEP_TIMEOUT, self.acceptor.accept(socket)).await??, Digest([0; 32]));
        timeout(STEP_TIMEOUT, stream.read_exact(&mut digest.0)).await??;
        // A stranger who knows no digest causes no work for the mesh.
        let file = File::open(locate_release_file(&self.root, digest))?;
        if !tls::identify_node(stream.get_ref().1, ALPN_PROTOCOL).is_some_and(|peer| (self.is_member)(&self.root, peer))
        {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.lock_limiter().advance_stage(id, ConnectionStage::Authenticated);
        let mut answer = file.metadata()?.len().to_be_bytes().to_vec();
        loop {
            stream.write_all(&answer).await?;
            stream.flush().await?;
            let (offset, length) = (stream.read_u64().await?, stream.read_u32().await? as usize);
            if length > MAX_RANGE_LENGTH {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            answer.resize(length, 0);
            file.read_exact_at(&mut answer, offset)?;
        }
    }
}

/// A file on another node.
pub struct PeerDownload {
    stream: TlsStream<TcpStream>,
    runtime: Runtime,
    length: u64,
    deadline: Duration,
}

impl PeerDownload {
    pub fn connect(root: &SystemRoot, address: SocketAddr, digest: Digest) -> Result<Self, HostError> {
        let (connector, runtime) = (TlsConnector::from(load_tls_config(root)?.client), build_runtime()?);
        let connect = async {
            connector.connect(build_placeholder_name(), open_connection(None, address, CLIENT_KEEPALIVE).await?).await
        };
        let stream = runtime.block_on(async { timeout(STEP_TIMEOUT, connect).await? })?;
        let (mut download, mut length) =
            (PeerDownload { stream, runtime, length: 0, deadline: clock::monotonic() + TRANSFER_TIMEOUT }, [0; 8]);
        download.exchange(&digest.0, &mut length).context("the node lacks the file, or does not know this one")?;
        Ok(PeerDownload { length: u64::from_be_bytes(length), ..download })
    }

    fn exchange(&mut self, request: &[u8], answer: &mut [u8]) -> io::Result<()> {
        let limit = self.deadline.checked_sub(clock::monotonic()).ok_or(io::ErrorKind::TimedOut)?;
        let exchange = async {
            self.stream.write_all(request).await?;
            self.stream.flush().await?;
            for record in answer.chunks_mut(TLS_RECORD_LENGTH) {
                // rustls describes a closed connection with a link to its manual.
                timeout(STEP_TIMEOUT, self.stream.read_exact(record)).await?.map_err(|error| error.kind())?;
            }
            Ok(())
        };
        self.runtime.block_on(async { timeout(limit, exchange).await? })
    }
}

impl RangeReader for PeerDownload {
    fn length(&mut self) -> io::Result<u64> {
        Ok(self.length)
    }

    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        (offset..).step_by(MAX_RANGE_LENGTH).zip(buffer.chunks_mut(MAX_RANGE_LENGTH)).try_for_each(|(offset, part)| {
            self.exchange(&[&offset.to_be_bytes()[..], &(part.len() as u32).to_be_bytes()].concat(), part)
        })
    }
}

#[cfg(test)]
mod tests {
    use base::release::sample::{self, build_numbered_release};
    use model::slots::Slot;

    use crate::release::sample::TestMachine;
    use crate::upgrade::cluster::distribution::*;
    use crate::upgrade::requests::OpenSource;

    /// Returns a node with build 2, and the result of asking it for that file.
    fn ask_node(is_member: fn(&SystemRoot, NodeId) -> bool) -> (TestMachine, Result<PeerDownload, HostError>) {
        let node = TestMachine::create().with_release(Slot::A, 2, &[]);
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        node.write_file(paths::NODE_KEY, key.serialize_pem().as_bytes());
        let (listener, root) = (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), node.root.clone());
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || run_server(&root, listener, is_member));
        let download = PeerDownload::connect(&node.root, address, node.read_table().slots[&Slot::A].digest);
        (node, download)
    }

    #[test]
    fn member_gets_the_file_and_a_stranger_does_not() {
        TestMachine::create().stage(Slot::A, &mut ask_node(|_, _| true).1.unwrap()).unwrap();
        assert!(ask_node(|_, _| false).1.err().unwrap().to_string().contains("does not know this one"));
    }

    #[test]
    fn node_can_pass_on_no_forged_or_other_release() {
        let mut forged = build_numbered_release(2);
        forged[4100] ^= 1;
        for (file, expected) in
            [(forged, "is not what was signed"), (build_numbered_release(3), "expected the release")]
        {
            let (node, download) = ask_node(|_, _| true);
            node.write_file(&node.release_file(Slot::A), &file);
            let digest = Some(node.read_table().slots[&Slot::A].digest);
            let mut source = OpenSource { reader: Box::new(download.unwrap()), digest };
            let error = source
                .verify(&sample::keys())
                .map(drop)
                .and_then(|()| common::release::reader::verify_release(&mut *source.reader, &sample::keys()))
                .unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
