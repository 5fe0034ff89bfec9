//! The health check of an API server: `GET /readyz` over TLS. The connection stays open between checks, so the kernel
//! reports at once when the server's machine is gone.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use model::kubernetes::kubeconfig::API_SERVER_NAME;
use protocol::balancer::{HEALTH_REQUEST, HealthResponse, ServerReadiness, parse_response};
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore, version};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::balancer::shared_state::{CheckOutcome, CheckSignals, SharedState};
use crate::sys::error::HostError;
use crate::sys::{http, tcp};

/// Maximum length of a response, in bytes.
const MAX_RESPONSE_LENGTH: u64 = 16 << 10;

/// Timeouts of a health check.
#[derive(Debug, Clone, Copy)]
pub(super) struct CheckTimeouts {
    /// For a new connection. It is longer than one second, after which the kernel repeats its request to connect. Also
    /// for an answer on a kept connection, before the check tries a new one.
    pub(super) connect: Duration,
    /// For the answer on a new connection.
    pub(super) answer: Duration,
    /// For a kept connection on which the kernel's probes are unanswered: until then the kernel receives something or
    /// closes the connection.
    pub(super) silence: Duration,
}

/// The health checks of one server. Between two checks it keeps the connection.
pub(super) struct HealthCheck {
    address: SocketAddr,
    pub(super) connection: Option<CheckConnection>,
}

/// The connection of a health check.
pub(super) struct CheckConnection {
    pub(super) stream: TlsStream<TcpStream>,
    tls_config: Arc<ClientConfig>,
}

/// Builds the TLS configuration for all servers. It accepts only certificates from the cluster's CA.
///
/// # Errors
/// `ca` contains no valid certificate. The error is a message for people.
pub(super) fn build_tls_config(ca: &[u8]) -> Result<Arc<ClientConfig>, HostError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca) {
        let certificate = certificate.map_err(HostError::unexpected)?;
        roots.add(certificate).map_err(HostError::unexpected)?;
    }
    if roots.is_empty() {
        return Err(HostError::unexpected("expected a certificate in PEM, found none"));
    }
    let provider = http::build_client_provider();
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&version::TLS13]);
    let builder = builder.map_err(HostError::unexpected)?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Checks a server each time the balancer asks for it, and watches the kept connection in between. Runs until the task
/// is aborted.
pub(super) async fn run_health_checks(state: Arc<SharedState>, address: SocketAddr, signals: Arc<CheckSignals>) {
    let mut check = HealthCheck::new(address);
    loop {
        let is_connected = check.connection.is_some();
        let outcome = tokio::select! {
            biased;
            () = signals.suspected.notified(), if is_connected => {
                check.connection = None;
                continue;
            }
            () = signals.start.notified() => {
                let tls_config = state.lock().tls_config.clone();
                tokio::select! {
                    () = signals.suspected.notified(), if is_connected => CheckOutcome::ConnectionLost,
                    outcome = check.run(tls_config, state.config.check_timeouts()) => outcome,
                }
            }
            outcome = check.watch_connection(), if is_connected => outcome,
        };
        state.record_check(address, outcome);
    }
}

impl HealthCheck {
    pub(super) fn new(address: SocketAddr) -> Self {
        HealthCheck { address, connection: None }
    }

    /// Checks the server, on the kept connection if there is one, otherwise on a new one. If the caller drops the
    /// future, the connection is closed.
    pub(super) async fn run(&mut self, tls_config: Option<Arc<ClientConfig>>, timeouts: CheckTimeouts) -> CheckOutcome {
        let Some(tls_config) = tls_config else {
            let why = "the cluster's certificate authority can't be read on this machine".to_owned();
            return CheckOutcome::Finished(ServerReadiness::NotReady { why });
        };
        // After a change of the authority, the server has to show its certificate again.
        let kept = self.connection.take().filter(|kept| Arc::ptr_eq(&kept.tls_config, &tls_config));
        let result = match kept {
            Some(connection) => self.check_kept_connection(connection, timeouts).await,
            None => self.check_new_connection(tls_config, timeouts).await.map_err(CheckOutcome::Finished),
        };
        match result {
            Ok(()) => CheckOutcome::Finished(ServerReadiness::Ready),
            Err(outcome) => outcome,
        }
    }

    async fn check_kept_connection(
        &mut self,
        mut connection: CheckConnection,
        timeouts: CheckTimeouts,
    ) -> Result<(), CheckOutcome> {
        if connection.is_silent() {
            // The kernel is about to close this connection. A request would delay that, because the kernel sends no
            // probes while data is unacknowledged.
            match timeout(timeouts.silence, connection.wait_for_end()).await {
                Ok(outcome) => return Err(outcome),
                Err(_) if connection.is_silent() => return Err(CheckOutcome::ConnectionLost),
                // The machine has answered a probe after all.
                Err(_) => {}
            }
        }
        // If the machine is gone, a new connection shows it sooner than the kernel closes this one.
        match timeout(timeouts.connect, connection.request_health()).await {
            Ok(Ok(answer)) => self.evaluate_answer(connection, answer).map_err(CheckOutcome::Finished),
            Ok(Err(error)) => Err(classify_lost_connection(&error)),
            Err(_) => Err(CheckOutcome::ConnectionLost),
        }
    }

    async fn check_new_connection(
        &mut self,
        tls_config: Arc<ClientConfig>,
        timeouts: CheckTimeouts,
    ) -> Result<(), ServerReadiness> {
        let socket = timeout(timeouts.connect, tcp::open_connection(None, self.address, tcp::CHECK_KEEPALIVE)).await;
        let socket = socket
            .map_err(|_| ServerReadiness::Unreachable { why: "it does not answer".to_owned() })?
            .map_err(|error| classify_error(&error))?;
        let exchange = async {
            let name = ServerName::try_from(API_SERVER_NAME).map_err(io::Error::other)?;
            let stream = TlsConnector::from(Arc::clone(&tls_config)).connect(name, socket).await?;
            let mut connection = CheckConnection { stream, tls_config };
            let answer = connection.request_health().await?;
            Ok::<_, io::Error>((connection, answer))
        };
        let (connection, answer) = timeout(timeouts.answer, exchange)
            .await
            .map_err(|_| ServerReadiness::NotReady {
                why: "it accepts connections but does not answer in time".to_owned(),
            })?
            .map_err(|error| classify_error(&error))?;
        self.evaluate_answer(connection, answer)
    }

    /// Checks that the server is ready, and then keeps its connection.
    fn evaluate_answer(&mut self, connection: CheckConnection, answer: HealthAnswer) -> Result<(), ServerReadiness> {
        if answer.status != 200 {
            return Err(ServerReadiness::NotReady { why: format!("/readyz answers {}", answer.status) });
        }
        self.connection = answer.is_reusable.then_some(connection);
        Ok(())
    }

    /// Waits until the kept connection ends, and drops it.
    async fn watch_connection(&mut self) -> CheckOutcome {
        let outcome = match &mut self.connection {
            Some(connection) => connection.wait_for_end().await,
            None => CheckOutcome::ConnectionLost,
        };
        self.connection = None;
        outcome
    }
}

/// A complete response of a server.
struct HealthAnswer {
    status: u16,
    is_reusable: bool,
}

impl CheckConnection {
    /// Returns whether the kernel's probes are unanswered.
    fn is_silent(&self) -> bool {
        tcp::measure_silence(self.stream.get_ref().0) >= tcp::UNANSWERED_PROBE_SILENCE
    }

    /// Waits until the connection ends. An API server sends nothing without a request, so data ends it too.
    async fn wait_for_end(&mut self) -> CheckOutcome {
        match self.stream.read(&mut [0]).await {
            Ok(_) => CheckOutcome::ConnectionLost,
            Err(error) => classify_lost_connection(&error),
        }
    }

    async fn request_health(&mut self) -> io::Result<HealthAnswer> {
        self.stream.write_all(HEALTH_REQUEST).await?;
        self.stream.flush().await?;
        let mut response = Vec::with_capacity(1024);
        let mut stream = (&mut self.stream).take(MAX_RESPONSE_LENGTH);
        loop {
            let count = stream.read_buf(&mut response).await?;
            match parse_response(&response) {
                HealthResponse::Complete { status, reusable } => {
                    return Ok(HealthAnswer { status, is_reusable: reusable });
                }
                HealthResponse::Invalid => return Err(io::Error::other("it does not speak HTTP")),
                HealthResponse::Incomplete if stream.limit() == 0 => {
                    return Err(io::Error::other("its answer is too long"));
                }
                HealthResponse::Incomplete if count == 0 => return Err(ErrorKind::UnexpectedEof.into()),
                HealthResponse::Incomplete => {}
            }
        }
    }
}

/// Converts an error on a kept connection. It says nothing about the server, unless its machine did not answer.
fn classify_lost_connection(error: &io::Error) -> CheckOutcome {
    match classify_error(error) {
        ServerReadiness::Unreachable { why } => CheckOutcome::Finished(ServerReadiness::Unreachable { why }),
        _ => CheckOutcome::ConnectionLost,
    }
}

/// Converts an error on a new connection to the result of a health check.
fn classify_error(error: &io::Error) -> ServerReadiness {
    let is_tls_error = error.get_ref().is_some_and(|source| source.is::<rustls::Error>());
    match error.kind() {
        ErrorKind::TimedOut
        | ErrorKind::HostUnreachable
        | ErrorKind::NetworkUnreachable
        | ErrorKind::NetworkDown
        | ErrorKind::AddrNotAvailable
        | ErrorKind::ConnectionRefused => ServerReadiness::Unreachable { why: error.to_string() },
        ErrorKind::UnexpectedEof => ServerReadiness::NotReady { why: "it closed the connection".to_owned() },
        _ if is_tls_error => ServerReadiness::NotReady { why: format!("the TLS connection fails: {error}") },
        _ => ServerReadiness::NotReady { why: error.to_string() },
    }
}
