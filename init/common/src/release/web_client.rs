//! Sends the requests of a download: through the machine's proxy, with a registry's token, and no faster than the
//! server allows.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use base::lenient::Lenient;
use base::paths;
use base::records::NodeIdentity;
use base::release::channel::MAX_INDEX_LENGTH;
use configuration::no_proxy;
use configuration::registry::{RegistryEndpoint, TokenChallenge, parse_retry_after};
use configuration::settings::Settings;
use model::health::Outcome;
use reqwest::blocking::{Client, ClientBuilder, RequestBuilder, Response};
use reqwest::{Proxy, StatusCode, Url, header};
use serde::Deserialize;

use crate::sys::environment::read_variable;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::server_trust::configure_server_trust;
use crate::sys::{clock, files, http, wait};

pub(super) struct WebClient {
    client: Client,
    /// How long the server may be silent, and how long a small document may take.
    timeout: Duration,
    /// `None` for a plain web server.
    pub(super) login: Option<RegistryLogin>,
}

/// The answer of a registry's token service, which has either name or both.
#[derive(Default, Deserialize)]
struct TokenAnswer {
    token: Lenient<Option<String>>,
    access_token: Lenient<Option<String>>,
}

/// Values of the header `Authorization`.
pub(super) struct RegistryLogin {
    pub(super) basic: Option<String>,
    pub(super) bearer: Option<String>,
}

impl WebClient {
    pub(super) fn new(root: &SystemRoot, settings: &Settings, timeout: Duration) -> Result<Self, HostError> {
        Self::build(configure_client(root, settings)?, timeout)
    }

    /// Obeys the variables that curl does: the proxies, `no_proxy` and `SSL_CERT_FILE`.
    pub(super) fn for_user(timeout: Duration) -> Result<Self, HostError> {
        let read = |name: &str| read_variable(name).or_else(|| read_variable(&name.to_uppercase()));
        let read_proxy = |name| read(name).map(|url| if url.contains("://") { url } else { format!("http://{url}") });
        let direct = read("no_proxy").unwrap_or_default() + ",localhost,127.0.0.0/8,::1";
        let direct = direct.split([',', ' ']).filter(|entry| !entry.is_empty()).map(str::to_owned).collect();
        let proxy = build_proxy(read_proxy("http_proxy").as_deref(), read_proxy("https_proxy").as_deref(), direct)?;
        let authorities =
            read_variable("SSL_CERT_FILE").map(|file| std::fs::read(&file).context(format!("SSL_CERT_FILE {file}")));
        let tls = configure_server_trust(&SystemRoot::host(), &authorities.transpose()?.unwrap_or_default())?;
        Self::build(http::configure_client(tls).referer(false).proxy(proxy), timeout)
    }

    fn build(client: ClientBuilder, timeout: Duration) -> Result<Self, HostError> {
        let client = client.redirect(reqwest::redirect::Policy::limited(5)).timeout(timeout);
        Ok(WebClient { client: client.build().map_err(http::extract_cause)?, timeout, login: None })
    }

    /// Sends a GET request that `complete` has added to. A registry's tokens last only minutes, so any request may
    /// have to log in again.
    pub(super) fn send_request(
        &mut self,
        url: &Url,
        deadline: Instant,
        complete: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> io::Result<Response> {
        let send = |this: &Self| {
            let authorization = this.login.as_ref().and_then(|login| login.bearer.as_ref().or(login.basic.as_ref()));
            send_within_rate_limit(|| complete(this.build_request(url, authorization)), deadline)
        };
        let response = send(self)?;
        // The target of a redirect must not say where the password goes.
        let is_challenge = response.status() == StatusCode::UNAUTHORIZED && response.url().origin() == url.origin();
        let mut headers = response.headers().get_all(header::WWW_AUTHENTICATE).iter().filter(|_| is_challenge);
        let challenge = headers.find_map(|value| TokenChallenge::parse(value.to_str().ok()?));
        let (Some(challenge), Some(RegistryLogin { basic, .. })) = (challenge, &self.login) else {
            return Ok(response);
        };
        let token = self
            .fetch_token(url, &challenge, basic.as_ref(), deadline)
            .map_err(|error| io::Error::new(error.kind(), format!("the registry gives no token: {error}")))?;
        self.login = Some(RegistryLogin { basic: basic.clone(), bearer: Some(format!("Bearer {token}")) });
        send(self)
    }

    /// Fetches a small document. One deadline covers its whole body.
    pub(super) fn fetch_document(&mut self, url: &Url, media_type: &str) -> io::Result<Vec<u8>> {
        let timeout = self.timeout;
        let complete = |request: RequestBuilder| request.header(header::ACCEPT, media_type).timeout(timeout);
        read_document(self.send_request(url, Instant::now() + timeout, complete)?)
    }

    fn build_request(&self, url: &Url, authorization: Option<&String>) -> RequestBuilder {
        let request = self.client.get(url.clone());
        authorization.into_iter().fold(request, |request, value| request.header(header::AUTHORIZATION, value))
    }

    fn fetch_token(
        &self,
        registry: &Url,
        challenge: &TokenChallenge<'_>,
        basic: Option<&String>,
        deadline: Instant,
    ) -> io::Result<String> {
        let realm = Url::parse_with_params(challenge.realm, &challenge.parameters).map_err(io::Error::other)?;
        // A password that was meant for HTTPS is never sent without it.
        let basic = basic.filter(|_| realm.scheme() == "https" || registry.scheme() == "http");
        let response = send_within_rate_limit(|| self.build_request(&realm, basic).timeout(self.timeout), deadline)?;
        let Lenient(TokenAnswer { token, access_token }) = serde_json::from_slice(&read_document(response)?)?;
        token.0.or(access_token.0).ok_or_else(|| io::Error::other("its answer has none"))
    }
}

/// Asks a registry for the root of its API, as a pull would. The inner error says that it does not accept its login.
pub fn ping_registry(root: &SystemRoot, settings: &Settings, url: &str) -> Result<Outcome, HostError> {
    let (endpoint, timeout) = (RegistryEndpoint::with_login(url, &settings.registry), Duration::from_secs(5));
    // A project has no root of its own.
    let api_root = endpoint.api_root.split_inclusive("/v2/").next().unwrap_or_default().trim_end_matches('/');
    let url = Url::parse(&format!("{api_root}/")).map_err(HostError::unexpected)?;
    let mut client = WebClient::new(root, settings, timeout)?;
    client.login = endpoint.authorization.map(|basic| RegistryLogin { basic: Some(basic), bearer: None });
    let refused = || Ok(Err("it does not accept the login".into()));
    match client.send_request(&url, Instant::now() + timeout, |request| request).map(|response| response.status()) {
        Ok(StatusCode::UNAUTHORIZED) if client.login.is_some() => refused(),
        Ok(StatusCode::OK | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Ok(Ok("it answers".to_owned())),
        Ok(status) => Err(HostError::unexpected(format!("expected a registry, found status {status}"))),
        // Only the request for a token fails with this kind.
        Err(error) if error.kind() == ErrorKind::InvalidInput && client.login.is_some() => refused(),
        Err(error) => Err(error.into()),
    }
}

/// A name that exists nowhere (RFC 6761), with which a proxy can be asked without troubling a server.
pub const PROXY_PROBE_HOST: &str = "kubeboot.invalid";

/// Returns whether the proxy demands a login that its URL lacks. Some answer 407 for any forbidden host, but with no challenge.
pub fn is_proxy_login_refused(root: &SystemRoot, settings: &Settings, proxy: &Url) -> bool {
    let ask = || {
        let client = configure_client(root, settings).ok()?.no_proxy().proxy(Proxy::all(proxy.clone()).ok()?);
        client.timeout(Duration::from_secs(5)).build().ok()?.get(format!("http://{PROXY_PROBE_HOST}/")).send().ok()
    };
    let is_challenge = |answer: Response| {
        answer.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED
            && answer.headers().contains_key("proxy-authenticate")
    };
    !settings.egress.no_proxy.iter().any(|entry| entry == PROXY_PROBE_HOST) && ask().is_some_and(is_challenge)
}

/// Starts the configuration of a client with the machine's proxy and certificate authorities.
pub fn configure_client(root: &SystemRoot, settings: &Settings) -> Result<ClientBuilder, HostError> {
    let tls = configure_server_trust(root, settings.registry.extra_cas.join("\n").as_bytes())?;
    Ok(http::configure_client(tls).referer(false).proxy(configure_proxy(root, settings)?))
}

fn configure_proxy(root: &SystemRoot, settings: &Settings) -> Result<Proxy, HostError> {
    let node: Option<NodeIdentity> = files::try_read_json(&root.path(paths::NODE_IDENTITY));
    let direct = no_proxy::list_direct_hosts(settings, &node.map(|node| node.addresses()).unwrap_or_default());
    build_proxy(settings.egress.http_proxy.as_deref(), settings.egress.https_proxy.as_deref(), direct)
}

/// reqwest's own list of exceptions knows neither `*.example.org` nor ports.
fn build_proxy(http: Option<&str>, https: Option<&str>, direct: Vec<String>) -> Result<Proxy, HostError> {
    let parse = |url: Option<&str>| {
        url.map(Url::parse).transpose().map_err(HostError::unexpected).context("the proxy's URL is not valid")
    };
    let (http, https) = (parse(http)?, parse(https)?);
    Ok(Proxy::custom(move |url| {
        let (host, port) = (url.host_str()?, url.port_or_known_default()?);
        let proxy = if url.scheme() == "https" { &https } else { &http };
        proxy.clone().filter(|_| !direct.iter().any(|entry| no_proxy::covers_server(entry, host, port)))
    }))
}

/// Repeats a request while the server asks for a pause. A pause past the deadline is [`ErrorKind::ResourceBusy`].
fn send_within_rate_limit(build_request: impl Fn() -> RequestBuilder, deadline: Instant) -> io::Result<Response> {
    let mut backoff = wait::Backoff::new(Duration::from_millis(250), Duration::from_secs(16));
    loop {
        let response = build_request().send().map_err(http::extract_cause)?;
        let asked = response.headers().get(header::RETRY_AFTER);
        let asked = asked.and_then(|value| parse_retry_after(value.to_str().ok()?, clock::unix_seconds()));
        let status = response.status();
        if !matches!((status, asked), (StatusCode::TOO_MANY_REQUESTS, _) | (StatusCode::SERVICE_UNAVAILABLE, Some(_))) {
            return Ok(response);
        }
        let pause = backoff.next_pause().max(asked.unwrap_or_default());
        if pause >= deadline.saturating_duration_since(Instant::now()) {
            let when = asked.map_or("later".to_owned(), |pause| format!("in {} s", pause.as_secs()));
            return Err(io::Error::new(ErrorKind::ResourceBusy, format!("found status {status}; try again {when}")));
        }
        wait::sleep(pause);
    }
}

/// A status that blames the request is [`ErrorKind::InvalidInput`].
pub(super) fn build_status_error(expected: &str, found: StatusCode) -> io::Error {
    let advice = match found {
        StatusCode::UNAUTHORIZED => "; the URL needs a valid USER:PASSWORD@ before its host",
        _ => "",
    };
    let kind = if found.is_client_error() { ErrorKind::InvalidInput } else { ErrorKind::Other };
    io::Error::new(kind, format!("expected status {expected}, found {found}{advice}"))
}

fn read_document(response: Response) -> io::Result<Vec<u8>> {
    if response.status() != StatusCode::OK {
        return Err(build_status_error("200", response.status()));
    }
    let mut body = Vec::new();
    http::read_body(response, MAX_INDEX_LENGTH, &mut body).map(|()| body)
}
