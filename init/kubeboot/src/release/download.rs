//! Downloads a release by HTTP or HTTPS, and resumes when a connection breaks. The signature makes a release
//! trustworthy, not its server, so plain HTTP and redirects are allowed.

use std::io::{self, ErrorKind, Read as _};
use std::time::{Duration, Instant};

use model::release::channel::MAX_INDEX_LENGTH;
use model::settings::Settings;
use reqwest::blocking::{Client, RequestBuilder, Response};
use reqwest::{NoProxy, Proxy, StatusCode, Url, header};

use crate::release::staging::RangeReader;
use crate::sys::error::{Context, HostError};
use crate::sys::root::SystemRoot;
use crate::sys::{http, wait};

/// How long one range may take, with all its attempts. The admin's client waits only a little longer for progress.
pub const RANGE_TIMEOUT: Duration = Duration::from_secs(80);
const MAX_ATTEMPTS: u32 = 6;

/// A release on a web server.
pub struct ReleaseDownload {
    pub(super) client: Client,
    pub(super) url: Url,
    /// What a registry wants to see.
    pub(super) bearer_token: Option<String>,
    range_timeout: Duration,
    /// The open response of a server that ignores ranges, and the offset of its next byte in the file.
    stream: Option<(Response, u64)>,
}

impl ReleaseDownload {
    /// Uses the machine's proxies, and its extra certificate authorities beside those of the system.
    pub fn new(root: &SystemRoot, settings: &Settings, url: &str, range_timeout: Duration) -> Result<Self, HostError> {
        let url = Url::parse(url).map_err(HostError::unexpected).context("the URL is not valid")?;
        let roots = http::load_authorities(root, settings.registry.extra_cas.join("\n").as_bytes())?;
        let mut client = http::configure_client(http::configure_tls(roots).with_no_client_auth())
            .redirect(reqwest::redirect::Policy::limited(5))
            .referer(false)
            .timeout(range_timeout / 4);
        let egress = &settings.egress;
        let proxies = [egress.http_proxy.as_deref().map(Proxy::http), egress.https_proxy.as_deref().map(Proxy::https)];
        for proxy in proxies.into_iter().flatten() {
            let proxy = proxy.map_err(http::extract_cause).context("the proxy's URL is not valid")?;
            client = client.proxy(proxy.no_proxy(NoProxy::from_string(&egress.no_proxy.join(","))));
        }
        Ok(ReleaseDownload {
            client: client.build().map_err(http::extract_cause)?,
            url,
            bearer_token: None,
            range_timeout,
            stream: None,
        })
    }

    pub(super) fn build_request(&self, url: Url) -> RequestBuilder {
        self.bearer_token.iter().fold(self.client.get(url), RequestBuilder::bearer_auth)
    }

    /// Asks for the bytes from `offset` to `end`. A server without ranges sends the whole file.
    fn request_range(&self, offset: u64, end: u64) -> io::Result<(Response, u64)> {
        let request = self.build_request(self.url.clone()).header(header::RANGE, format!("bytes={offset}-{}", end - 1));
        let response = request.send().map_err(http::extract_cause)?;
        match response.status() {
            StatusCode::PARTIAL_CONTENT => Ok((response, offset)),
            StatusCode::OK => Ok((response, 0)),
            status => Err(io::Error::other(format!("expected status 200 or 206, found {status}"))),
        }
    }

    /// Fills `buffer` from `*filled` on, over one connection.
    fn receive(&mut self, offset: u64, buffer: &mut [u8], filled: &mut usize, deadline: Instant) -> io::Result<()> {
        let start = offset + *filled as u64;
        let open = self.stream.take().filter(|(_, position)| *position <= start);
        let (mut response, mut position) =
            open.map_or_else(|| self.request_range(start, offset + buffer.len() as u64), Ok)?;
        while *filled < buffer.len() {
            let unwanted = start.saturating_sub(position) as usize;
            if Instant::now() >= deadline {
                let problem = if unwanted > 0 { "is too slow for one that ignores ranges" } else { "is too slow" };
                return Err(io::Error::new(ErrorKind::TimedOut, format!("the server {problem}")));
            }
            let end = if unwanted > 0 { buffer.len().min(*filled + unwanted) } else { buffer.len() };
            let count = response.read(&mut buffer[*filled..end]).map_err(http::extract_cause)?;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            position += count as u64;
            *filled += if unwanted > 0 { 0 } else { count };
        }
        self.stream = (response.status() == StatusCode::OK).then_some((response, position));
        Ok(())
    }

    /// Names the server, but not the rest of the URL, which may be a secret.
    fn name_server(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.url.origin().ascii_serialization()))
    }
}

impl RangeReader for ReleaseDownload {
    fn length(&mut self) -> io::Result<u64> {
        let no_length = || io::Error::other("the response has no Content-Length");
        let length =
            self.request_range(0, 1).and_then(|(response, _)| read_file_length(&response).ok_or_else(no_length));
        length.map_err(|error| self.name_server(&error))
    }

    fn read_range(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let (deadline, mut filled, mut attempts) = (Instant::now() + self.range_timeout, 0, 1);
        let mut backoff = wait::Backoff::new(self.range_timeout / 400, self.range_timeout / 10);
        while let Err(error) = self.receive(offset, buffer, &mut filled, deadline) {
            if attempts == MAX_ATTEMPTS || Instant::now() >= deadline {
                return Err(self.name_server(&error));
            }
            attempts += 1;
            backoff.pause();
        }
        Ok(())
    }
}

fn read_file_length(response: &Response) -> Option<u64> {
    match response.headers().get(header::CONTENT_RANGE) {
        Some(range) => range.to_str().ok()?.rsplit_once('/')?.1.parse().ok(),
        None => response.content_length(),
    }
}

/// Sends a request for a small document. One deadline covers its whole body.
pub(super) fn fetch_document(request: RequestBuilder) -> Result<Vec<u8>, HostError> {
    let (response, mut body) = (request.timeout(RANGE_TIMEOUT / 4).send().map_err(http::extract_cause)?, Vec::new());
    if response.status() != StatusCode::OK {
        return Err(HostError::unexpected(format!("expected status 200, found {}", response.status())));
    }
    http::read_body(response, MAX_INDEX_LENGTH, &mut body)?;
    Ok(body)
}
