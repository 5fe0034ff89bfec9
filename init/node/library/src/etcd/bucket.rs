//! Stores, lists and deletes backups in S3-compatible storage.

use std::io;
use std::time::Duration;

use base64::Engine as _;
use common::release::web_client::configure_client;
use common::sys::error::{Context, HostError};
use common::sys::root::SystemRoot;
use common::sys::{clock, http, wait};
use configuration::settings::Settings;
use md5::{Digest as _, Md5};
use model::etcd::backup_schedule::BackupSchedule;
use reqwest::StatusCode;
use reqwest::blocking::{Client, RequestBuilder};
use reqwest::header::ETAG;
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Credentials, S3Action as _, UrlStyle};

/// S3 wants at least 5 MiB in each part but the last, and some servers want them all of one length.
const PART_LENGTH: usize = 8 << 20;
/// The limit of one request, and the lifetime of its signature.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ANSWER_LENGTH: u64 = 4 << 20;
/// A page has up to 1,000 names.
const MAX_PAGES: usize = 100;
const MAX_ATTEMPTS: u32 = 4;
/// The pause before the second attempt. Each further one is twice as long.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// No attempt begins later than this after the first, so a storage that hangs is asked twice.
const RETRY_PERIOD: Duration = Duration::from_secs(900);
/// The error codes that ask for another attempt, whatever status they come with.
const PASSING_CODES: [&str; 4] = ["InternalError", "RequestTimeout", "ServiceUnavailable", "SlowDown"];

pub struct Bucket {
    client: Client,
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
    first_pause: Duration,
}

/// Why one attempt has failed. Of an answer only the code is kept, because the rest may quote the signature.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error("the storage answers {0}")]
    Status(StatusCode),
    #[error("the storage answers {0}: {1}")]
    Code(StatusCode, String),
}

impl RequestError {
    fn may_pass(&self) -> bool {
        match self {
            RequestError::Connection(error) => error.kind() != io::ErrorKind::FileTooLarge,
            RequestError::Code(_, code) if PASSING_CODES.contains(&code.as_str()) => true,
            RequestError::Status(status) | RequestError::Code(status, _) => {
                status.is_server_error() || matches!(status.as_u16(), 408 | 429)
            }
        }
    }
}

impl From<RequestError> for HostError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Connection(error) => error.into(),
            answer => HostError::unexpected(answer),
        }
    }
}

/// Takes the next bytes of an object.
pub type WritePart<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), HostError>;

impl Bucket {
    pub fn new(root: &SystemRoot, settings: &Settings, schedule: &BackupSchedule) -> Result<Self, HostError> {
        let endpoint =
            format!("{}/", schedule.endpoint.trim_end_matches('/')).parse().map_err(HostError::unexpected)?;
        let style = if schedule.is_virtual_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = rusty_s3::Bucket::new(endpoint, style, schedule.bucket.clone(), schedule.region.clone());
        let client = configure_client(root, settings)?.timeout(REQUEST_TIMEOUT).connect_timeout(CONNECT_TIMEOUT);
        Ok(Bucket {
            client: client.build().map_err(http::extract_cause)?,
            bucket: bucket.map_err(HostError::unexpected)?,
            credentials: Credentials::new(&schedule.access_key_id, schedule.secret_access_key.as_str()),
            first_pause: FIRST_PAUSE,
        })
    }

    /// Stores what `produce` writes. The object appears only if all of it has arrived.
    pub fn upload(
        &self,
        name: &str,
        produce: impl FnOnce(WritePart) -> Result<(), HostError>,
    ) -> Result<(), HostError> {
        let (bucket, credentials) = (&self.bucket, Some(&self.credentials));
        let creation = bucket.create_multipart_upload(credentials, name);
        let (_, answer) = self.send(|| self.client.post(creation.sign(REQUEST_TIMEOUT)).body(""))?;
        let created = CreateMultipartUpload::parse_response(&answer);
        let created = created.map_err(HostError::unexpected).context("expected an answer of S3")?;
        self.upload_parts(name, created.upload_id(), produce).inspect_err(|_| {
            // Otherwise the parts would take space for ever.
            let cancellation = bucket.abort_multipart_upload(credentials, name, created.upload_id());
            let _ = self.send(|| self.client.delete(cancellation.sign(REQUEST_TIMEOUT)));
        })
    }

    fn upload_parts(
        &self,
        name: &str,
        upload: &str,
        produce: impl FnOnce(WritePart) -> Result<(), HostError>,
    ) -> Result<(), HostError> {
        let (bucket, credentials) = (&self.bucket, Some(&self.credentials));
        let (mut pending, mut tags) = (Vec::new(), Vec::new());
        let mut send_part = |part: Vec<u8>| -> Result<(), HostError> {
            let number = u16::try_from(tags.len() + 1).map_err(HostError::unexpected)?;
            // Buckets with Object Lock take no part without a checksum.
            let checksum = base64::engine::general_purpose::STANDARD.encode(Md5::digest(&part));
            let mut action = bucket.upload_part(credentials, name, number, upload);
            action.headers_mut().insert("content-md5", checksum.clone());
            let build_request = || {
                self.client
                    .put(action.sign(REQUEST_TIMEOUT))
                    .header("content-md5", checksum.as_str())
                    .body(part.clone())
            };
            tags.push(self.send(build_request)?.0);
            Ok(())
        };
        produce(&mut |bytes| {
            pending.extend_from_slice(bytes);
            while pending.len() > PART_LENGTH {
                send_part(pending.drain(..PART_LENGTH).collect())?;
            }
            Ok(())
        })?;
        send_part(pending)?;
        let complete = || bucket.complete_multipart_upload(credentials, name, upload, tags.iter().map(String::as_str));
        let parts = complete().body().map_err(|_| HostError::unexpected("an ETag of the server is no text of XML"))?;
        let completed = self.send(|| self.client.post(complete().sign(REQUEST_TIMEOUT)).body(parts.clone()));
        // If only the answer to an attempt was lost, the next one finds no such upload, but the object is there.
        let find_object =
            || self.send(|| self.client.head(bucket.head_object(credentials, name).sign(REQUEST_TIMEOUT)));
        completed.or_else(|error| find_object().map_err(|_| error)).map(drop)
    }

    /// Lists the names that begin with `prefix`.
    pub fn list(&self, prefix: &str) -> Result<Vec<String>, HostError> {
        let (mut names, mut request) = (Vec::new(), self.bucket.list_objects_v2(Some(&self.credentials)));
        request.with_prefix(prefix);
        for _ in 0..MAX_PAGES {
            let page = ListObjectsV2::parse_response(&self.send(|| self.client.get(request.sign(REQUEST_TIMEOUT)))?.1);
            let page = page.map_err(HostError::unexpected).context("expected a list of S3")?;
            names.extend(page.contents.into_iter().map(|object| object.key));
            let Some(token) = page.next_continuation_token.filter(|token| !token.is_empty()) else { break };
            request.with_continuation_token(token);
        }
        Ok(names)
    }

    pub fn delete(&self, name: &str) -> Result<(), HostError> {
        let deletion = self.bucket.delete_object(Some(&self.credentials), name);
        self.send(|| self.client.delete(deletion.sign(REQUEST_TIMEOUT))).map(drop)
    }

    /// Repeats a request after a fault that may pass. Each attempt is built anew, because its signature expires.
    fn send(&self, build_request: impl Fn() -> RequestBuilder) -> Result<(String, String), HostError> {
        let (mut backoff, mut attempts) = (wait::Backoff::new(self.first_pause, RETRY_PERIOD), 1);
        let deadline = clock::monotonic() + RETRY_PERIOD;
        loop {
            match send_once(build_request()) {
                Err(error) if error.may_pass() && attempts < MAX_ATTEMPTS && clock::monotonic() < deadline => {
                    backoff.pause()
                }
                Err(error) if attempts > 1 => {
                    return Err(HostError::from(error).context(format!("after {attempts} attempts")));
                }
                result => return result.map_err(HostError::from),
            }
            attempts += 1;
        }
    }
}

/// Returns the answer's ETag and its body.
fn send_once(request: RequestBuilder) -> Result<(String, String), RequestError> {
    let (response, mut body) = (request.send().map_err(http::extract_cause)?, Vec::new());
    let tag = response.headers().get(ETAG).and_then(|tag| tag.to_str().ok()).unwrap_or_default().to_owned();
    let status = response.status();
    http::read_body(response, MAX_ANSWER_LENGTH, &mut body)?;
    let body = String::from_utf8_lossy(&body).into_owned();
    // The completion of an upload can fail after the status 200 was sent.
    match body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")) {
        Some((code, _)) => Err(RequestError::Code(status, code.to_owned())),
        None if status.is_success() => Ok((tag, body)),
        None => Err(RequestError::Status(status)),
    }
}

#[cfg(test)]
mod tests;
