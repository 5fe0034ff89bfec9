//! Tests the balancer with real sockets on the loopback interface and short timeouts.

mod silence;

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::thread::JoinHandle;

use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, bind, listen, socket};
use nix::sys::time::{TimeVal, TimeValLike};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::balancer::*;
use crate::sys::sample_authority::{FakeAuthority, create_authority, issue_certificate};
use crate::sys::wait;

const TEST_CONFIG: BalancerConfig = BalancerConfig {
    uses_pipes: true,
    max_connections: 4096,
    file_check_interval: Duration::from_millis(10),
    dial_timeout: Duration::from_millis(100),
    check_connect_timeout: Duration::from_millis(150),
    check_answer_timeout: Duration::from_millis(300),
    timing: BalancerTiming {
        check_interval: Duration::from_millis(40),
        retry_interval: Duration::from_millis(20),
        recovery_time: Duration::from_millis(100),
        not_ready_timeout: Duration::from_millis(200),
        drain_timeout: Duration::from_millis(200),
    },
};
const CONDITION_TIMEOUT: Duration = Duration::from_secs(5);

fn build_server_config(authority: &FakeAuthority) -> Arc<ServerConfig> {
    let (certificate, key) = issue_certificate(authority);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    Arc::new(builder.with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key).unwrap())
}

const READY: u8 = 0;
const NOT_READY: u8 = 1;
/// The server accepts no more connections, like a machine that is switched off. Existing connections stay open.
const FROZEN: u8 = 2;
const STOPPED: u8 = 3;

/// A simulated API server. It answers health checks over TLS, and tells clients, which use no TLS here, its name.
struct TestServer {
    address: SocketAddr,
    mode: Arc<AtomicU8>,
    thread: Option<JoinHandle<()>>,
}

impl TestServer {
    fn start(authority: &FakeAuthority, name: u8) -> Self {
        Self::start_at(authority, name, SocketAddr::from(([127, 0, 0, 1], 0)))
    }

    fn start_at(authority: &FakeAuthority, name: u8, address: SocketAddr) -> Self {
        let SocketAddr::V4(address) = address else { panic!("expected an IPv4 address") };
        let socket = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
        nix::sys::socket::setsockopt(&socket, sockopt::ReuseAddr, &true).unwrap();
        // `accept` returns at this interval, so that the thread sees a change of the mode.
        nix::sys::socket::setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::milliseconds(5)).unwrap();
        bind(std::os::fd::AsRawFd::as_raw_fd(&socket), &SockaddrIn::from(address)).unwrap();
        // A short queue, so that a test can fill it.
        listen(&socket, Backlog::new(1).unwrap()).unwrap();
        let listener = TcpListener::from(socket);
        let address = listener.local_addr().unwrap();
        let (mode, config) = (Arc::new(AtomicU8::new(READY)), build_server_config(authority));
        let current_mode = Arc::clone(&mode);
        let thread = std::thread::spawn(move || {
            loop {
                match (current_mode.load(Ordering::Relaxed), listener.accept()) {
                    (STOPPED, _) => return,
                    (_, Err(_)) => {}
                    (_, Ok((socket, _))) => {
                        let (mode, config) = (Arc::clone(&current_mode), Arc::clone(&config));
                        std::thread::spawn(move || serve_connection(socket, name, &mode, config));
                    }
                }
                let result = wait::wait_until("another mode", 4 * CONDITION_TIMEOUT, Duration::from_millis(1), || {
                    if current_mode.load(Ordering::Relaxed) == FROZEN { Err("frozen".to_owned()) } else { Ok(()) }
                });
                result.unwrap();
            }
        });
        TestServer { address, mode, thread: Some(thread) }
    }

    fn set_mode(&self, mode: u8) {
        self.mode.store(mode, Ordering::Relaxed);
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.set_mode(STOPPED);
        let _ = self.thread.take().unwrap().join();
    }
}

fn serve_connection(socket: TcpStream, name: u8, mode: &AtomicU8, config: Arc<ServerConfig>) {
    // Accepted sockets inherit the listener's timeout.
    socket.set_read_timeout(None).unwrap();
    let mut first_byte = [0];
    if !matches!(socket.peek(&mut first_byte), Ok(1)) {
        return;
    }
    if first_byte[0] == 22 {
        answer_health_checks(socket, mode, config)
    } else {
        let _ = answer_client(socket, name, mode);
    }
}

/// Answers health checks until the server is frozen or stopped.
fn answer_health_checks(socket: TcpStream, mode: &AtomicU8, config: Arc<ServerConfig>) {
    socket.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
    let mut stream = StreamOwned::new(ServerConnection::new(config).unwrap(), socket);
    let (mut request, mut byte) = (Vec::new(), [0]);
    while mode.load(Ordering::Relaxed) < FROZEN {
        match stream.read(&mut byte) {
            Ok(1) => request.push(byte[0]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            _ => return,
        }
        if request.ends_with(b"\r\n\r\n") {
            assert_eq!(request, protocol::balancer::HEALTH_REQUEST);
            request.clear();
            let response: &[u8] = match mode.load(Ordering::Relaxed) {
                READY => b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
                _ => b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 1\r\n\r\nx",
            };
            if stream.write_all(response).is_err() {
                return;
            }
        }
    }
}

/// Answers a client. After `?` it sends the server's name and echoes all further bytes. After `h` it waits for the
/// client to close its side, then echoes everything.
fn answer_client(mut socket: TcpStream, name: u8, mode: &AtomicU8) -> io::Result<()> {
    let mut first_byte = [0];
    socket.read_exact(&mut first_byte)?;
    if first_byte[0] == b'h' {
        let mut received = Vec::new();
        socket.read_to_end(&mut received)?;
        return socket.write_all(&received);
    }
    socket.write_all(&[name])?;
    socket.set_read_timeout(Some(Duration::from_millis(5)))?;
    let mut bytes = [0; 64];
    while mode.load(Ordering::Relaxed) != STOPPED {
        match socket.read(&mut bytes) {
            Ok(0) => return Ok(()),
            Ok(count) => socket.write_all(&bytes[..count])?,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the list of servers as a file. The order stays as given, because the balancer's view has the same order.
fn render_endpoints(servers: &[SocketAddr]) -> String {
    ApiEndpoints { servers: servers.to_vec(), ..ApiEndpoints::new([]) }.to_json()
}

/// Writes the files that the balancer reads.
fn write_balancer_files(directory: &Path, authority: &FakeAuthority, servers: &[SocketAddr]) -> BalancerFiles {
    let path = |name: &str| directory.join(name);
    std::fs::write(path("endpoints"), render_endpoints(servers)).unwrap();
    std::fs::write(path("ca"), &authority.pem).unwrap();
    BalancerFiles { endpoints: path("endpoints"), authority: path("ca"), view: path("view") }
}

fn build_runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build().unwrap()
}

/// A balancer in its own thread. It runs until it is dropped.
struct RunningBalancer {
    address: SocketAddr,
    directory: tempfile::TempDir,
    stop: Arc<AtomicBool>,
    /// How many times the balancer has checked its files.
    file_checks: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl RunningBalancer {
    fn start(authority: &FakeAuthority, servers: &[SocketAddr], config: BalancerConfig) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let files = write_balancer_files(directory.path(), authority, servers);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let file_checks = Arc::new(AtomicU64::new(0));
        let (should_stop, checks) = (Arc::clone(&stop), Arc::clone(&file_checks));
        let thread = std::thread::spawn(move || {
            build_runtime().block_on(async {
                let mut balancer = BalancerRuntime::new(listener, files, config).unwrap();
                while !should_stop.load(Ordering::Relaxed) {
                    let before = balancer.next_file_check;
                    let _ = timeout(Duration::from_millis(10), balancer.run_once()).await;
                    checks.fetch_add(u64::from(balancer.next_file_check != before), Ordering::Relaxed);
                }
            });
        });
        RunningBalancer { address, directory, stop, file_checks, thread: Some(thread) }
    }

    /// Waits until the balancer has checked its files `count` more times.
    fn await_file_checks(&self, count: u64) {
        let before = self.file_checks.load(Ordering::Relaxed);
        let result = wait::wait_until(&format!("{count} checks"), CONDITION_TIMEOUT, Duration::from_millis(2), || {
            let checks = self.file_checks.load(Ordering::Relaxed) - before;
            if checks >= count { Ok(()) } else { Err(format!("{checks}")) }
        });
        result.unwrap();
    }

    fn set_servers(&self, servers: &[SocketAddr]) {
        let path = self.directory.path().join("endpoints");
        crate::sys::files::write_volatile(&path, render_endpoints(servers).as_bytes(), 0o600).unwrap();
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(CONDITION_TIMEOUT)).unwrap();
        stream
    }

    /// Connects through the balancer and returns the name of the server that answers.
    fn connect_and_read_name(&self) -> io::Result<(TcpStream, u8)> {
        let mut stream = self.connect();
        let mut name = [0];
        stream.write_all(b"?")?;
        stream.read_exact(&mut name)?;
        Ok((stream, name[0]))
    }

    /// Waits until new connections reach the server with this name.
    fn await_server(&self, name: u8) -> TcpStream {
        let stream = wait::wait_until("the other server", CONDITION_TIMEOUT, Duration::from_millis(2), || {
            match self.connect_and_read_name() {
                Ok((stream, answering)) if answering == name => Ok(stream),
                other => Err(format!("{other:?}")),
            }
        });
        stream.unwrap()
    }

    /// Waits until the balancer's view has this health for each server.
    fn await_health(&self, expected: &[&str]) {
        let path = self.directory.path().join("view");
        let result = wait::wait_until(&format!("{expected:?}"), CONDITION_TIMEOUT, Duration::from_millis(2), || {
            let text = std::fs::read(&path).map_err(|error| error.to_string())?;
            let view: BalancerView = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
            let health: Vec<&str> = view.servers.iter().map(|server| server.health.as_str()).collect();
            if health == expected { Ok(()) } else { Err(format!("{view:?}")) }
        });
        result.unwrap();
    }
}

impl Drop for RunningBalancer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Starts two servers, A and B, and a balancer, and waits until both are healthy.
fn start_with_two_servers() -> (FakeAuthority, [TestServer; 2], RunningBalancer) {
    let authority = create_authority();
    let servers = b"AB".map(|name| TestServer::start(&authority, name));
    let balancer = RunningBalancer::start(&authority, &[servers[0].address, servers[1].address], TEST_CONFIG);
    balancer.await_health(&["healthy", "healthy"]);
    (authority, servers, balancer)
}

/// Returns the server with this name, and the name of the other one.
fn find_server(servers: &[TestServer; 2], name: u8) -> (&TestServer, u8) {
    if name == b'A' { (&servers[0], b'B') } else { (&servers[1], b'A') }
}

/// Waits until the connection ends or receives data.
fn await_end(mut stream: TcpStream) -> io::Result<usize> {
    stream.read(&mut [0; 8])
}

#[test]
fn half_closed_connection_keeps_its_other_direction() {
    for uses_pipes in [true, false] {
        let authority = create_authority();
        let server = TestServer::start(&authority, b'A');
        let balancer =
            RunningBalancer::start(&authority, &[server.address], BalancerConfig { uses_pipes, ..TEST_CONFIG });
        balancer.await_health(&["healthy"]);
        let mut client = balancer.connect();
        client.write_all(b"hwhat was said").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut received = String::new();
        client.read_to_string(&mut received).unwrap();
        assert_eq!(received, "what was said");
    }
}

#[test]
fn slow_reader_gets_every_byte() {
    let (_authority, _servers, balancer) = start_with_two_servers();
    let mut client = balancer.connect();
    let sent: Vec<u8> = (0..6 << 20_u32).map(|index| (index ^ (index >> 8) ^ (index >> 16)) as u8).collect();
    let mut writer = client.try_clone().unwrap();
    let expected = sent.clone();
    let writer_thread = std::thread::spawn(move || {
        writer.write_all(b"h").unwrap();
        writer.write_all(&sent).unwrap();
        writer.shutdown(Shutdown::Write).unwrap();
    });
    writer_thread.join().unwrap();
    // Reads nothing until the balancer can't forward any more bytes.
    let (mut peeked, mut last_queued) = (vec![0; 8 << 20], 0);
    let result = wait::wait_until("a full queue", CONDITION_TIMEOUT, Duration::from_millis(20), || {
        let queued = client.peek(&mut peeked).map_err(|error| error.to_string())?;
        let grows = std::mem::replace(&mut last_queued, queued) != queued;
        if grows || queued == 0 { Err(format!("{queued} bytes are queued")) } else { Ok(()) }
    });
    result.unwrap();
    let mut received = Vec::new();
    client.read_to_end(&mut received).unwrap();
    assert!(received == expected, "{} bytes", received.len());
}

#[test]
fn clients_of_a_stopped_server_reach_the_other_at_once() {
    let (_authority, mut servers, balancer) = start_with_two_servers();
    let (client, name) = balancer.connect_and_read_name().unwrap();
    let (_, other) = find_server(&servers, name);
    let index = usize::from(name == b'B');
    servers[index].set_mode(STOPPED);
    let _ = servers[index].thread.take().unwrap().join();
    servers[index].thread = Some(std::thread::spawn(|| {}));
    // The stopped server's connections end with it. New connections reach the other server without an error.
    assert!(matches!(await_end(client), Ok(0) | Err(_)));
    assert_eq!(balancer.connect_and_read_name().unwrap().1, other);
}

#[test]
fn connections_to_a_silent_server_are_reset() {
    let (_authority, servers, balancer) = start_with_two_servers();
    let (client, name) = balancer.connect_and_read_name().unwrap();
    let (server, other) = find_server(&servers, name);
    server.set_mode(FROZEN);
    // These connections fill the server's queue, so its kernel answers no further ones.
    let queued: Vec<_> =
        (0..4).map(|_| std::net::TcpStream::connect_timeout(&server.address, Duration::from_millis(50))).collect();
    let end = await_end(client);
    assert!(matches!(&end, Err(error) if error.kind() == ErrorKind::ConnectionReset), "{end:?}");
    assert_eq!(balancer.connect_and_read_name().unwrap().1, other);
    drop(queued);
}

#[test]
fn server_that_is_not_ready_keeps_connections_for_a_while() {
    let (_authority, servers, balancer) = start_with_two_servers();
    let (mut client, name) = balancer.connect_and_read_name().unwrap();
    let (server, other) = find_server(&servers, name);
    server.set_mode(NOT_READY);
    drop(balancer.await_server(other));
    client.write_all(b"still").unwrap();
    let mut received = [0; 5];
    client.read_exact(&mut received).unwrap();
    assert_eq!(&received, b"still");
    assert!(await_end(client).is_err(), "the connection stayed open for ever");
    server.set_mode(READY);
    balancer.await_health(&["healthy", "healthy"]);
}

#[test]
fn without_a_healthy_server_all_are_tried() {
    let authority = create_authority();
    let stopped: Vec<SocketAddr> =
        (0..2).map(|_| TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()).collect();
    let balancer = RunningBalancer::start(&authority, &stopped, TEST_CONFIG);
    balancer.await_health(&["unreachable", "unreachable"]);
    assert!(balancer.connect_and_read_name().is_err());
    let server = TestServer::start_at(&authority, b'A', stopped[1]);
    server.set_mode(NOT_READY);
    assert_eq!(balancer.connect_and_read_name().unwrap().1, b'A', "a server that is not ready is better than none");
    server.set_mode(READY);
    balancer.await_health(&["unreachable", "healthy"]);
}

#[test]
fn removed_server_keeps_its_connections_until_the_timeout() {
    let (_authority, servers, balancer) = start_with_two_servers();
    let (mut client, name) = balancer.connect_and_read_name().unwrap();
    let (server, other) = find_server(&servers, name);
    let kept = servers.iter().find(|kept| kept.address != server.address).unwrap();
    balancer.set_servers(&[kept.address]);
    balancer.await_health(&["healthy", "healthy"]);
    drop(balancer.await_server(other));
    client.write_all(b"still").unwrap();
    client.read_exact(&mut [0; 5]).unwrap();
    assert!(await_end(client).is_err());
    balancer.await_health(&["healthy"]);
}

#[test]
fn unreadable_server_list_changes_nothing() {
    let (_authority, _servers, balancer) = start_with_two_servers();
    crate::sys::files::write_volatile(&balancer.directory.path().join("endpoints"), b"{\"format\":", 0o600).unwrap();
    balancer.await_file_checks(3);
    balancer.connect_and_read_name().unwrap();
    balancer.await_health(&["healthy", "healthy"]);
}

#[test]
fn server_certificate_of_another_authority_is_not_ready() {
    let (own, other) = (create_authority(), create_authority());
    let servers = [TestServer::start(&other, b'A'), TestServer::start(&own, b'B')];
    let balancer = RunningBalancer::start(&own, &[servers[0].address, servers[1].address], TEST_CONFIG);
    balancer.await_health(&["not-ready", "healthy"]);
    for _ in 0..5 {
        assert_eq!(balancer.connect_and_read_name().unwrap().1, b'B');
    }
}

#[test]
fn connections_above_the_limit_wait_until_one_ends() {
    let authority = create_authority();
    let server = TestServer::start(&authority, b'A');
    let balancer =
        RunningBalancer::start(&authority, &[server.address], BalancerConfig { max_connections: 2, ..TEST_CONFIG });
    let (first, second) = (balancer.connect_and_read_name().unwrap(), balancer.connect_and_read_name().unwrap());
    let mut third = balancer.connect();
    third.write_all(b"?").unwrap();
    third.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    assert_eq!(third.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    third.set_read_timeout(Some(CONDITION_TIMEOUT)).unwrap();
    drop(first);
    third.read_exact(&mut [0]).unwrap();
    drop(second);
}

#[test]
fn health_checks_continue_after_a_panic() {
    let authority = create_authority();
    let server = TestServer::start(&authority, b'A');
    let directory = tempfile::tempdir().unwrap();
    let files = write_balancer_files(directory.path(), &authority, &[server.address]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    build_runtime().block_on(async {
        let mut balancer = BalancerRuntime::new(listener, files, TEST_CONFIG).unwrap();
        let now = clock::monotonic();
        balancer.poll_files(now);
        balancer.execute_actions(now);
        // A task that panics takes the place of the first check.
        let failing = balancer.tasks.spawn(async { panic!("this test wants a panic") });
        let check = std::mem::replace(
            &mut balancer.state.lock().checks.get_mut(&server.address).expect("the first check").handle,
            failing,
        );
        check.abort();
        let healthy = async {
            while balancer.state.lock().balancer.view().servers[0].health != "healthy" {
                balancer.run_once().await;
            }
        };
        timeout(CONDITION_TIMEOUT, healthy).await.expect("the server is checked again");
    });
}
