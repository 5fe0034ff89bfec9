//! A plain web server for releases, which counts what it sends.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use serde_json::json;

use crate::scenario::TestEnvironment;

pub(crate) struct WebServer {
    pub(crate) url: String,
    pub(crate) folder: PathBuf,
    sent: Arc<AtomicU64>,
}

impl WebServer {
    pub(in crate::scenarios) fn start(env: &TestEnvironment) -> Result<Self> {
        let (listener, address) = env.backend.listen_for_machines(&env.network)?;
        Self::start_on(env, listener, &address)
    }

    pub(crate) fn start_on(env: &TestEnvironment, listener: TcpListener, address: &str) -> Result<Self> {
        let server =
            WebServer { url: format!("http://{address}"), folder: env.folder.join("www"), sent: Arc::default() };
        fs::create_dir(&server.folder)?;
        let (folder, sent) = (server.folder.clone(), server.sent.clone());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (folder, sent) = (folder.clone(), sent.clone());
                std::thread::spawn(move || send_range(client, &folder, &sent));
            }
        });
        Ok(server)
    }

    /// Moves a file onto the server, and returns its URL.
    pub(in crate::scenarios) fn publish(&self, file: &str, name: &str) -> Result<String> {
        fs::rename(file, self.folder.join(name))?;
        Ok(format!("{}/{name}", self.url))
    }

    /// Returns the bytes since the last call, as a share of this file.
    pub(super) fn take_sent_share(&self, name: &str) -> Result<f64> {
        Ok(self.sent.swap(0, Ordering::Relaxed) as f64 / fs::metadata(self.folder.join(name))?.len() as f64)
    }

    /// Offers a file as the artifact `kubeboot:stable` too, under the paths of a registry.
    pub(super) fn move_tag(&self, name: &str) -> Result<()> {
        let (file, repository) = (self.folder.join(name), self.folder.join("v2/kubeboot"));
        let digest = format!("sha256:{}", image_builder::cache::hash_file(&file)?);
        ["blobs", "manifests"].iter().try_for_each(|folder| fs::create_dir_all(repository.join(folder)))?;
        fs::hard_link(file, repository.join("blobs").join(&digest))?;
        let manifest = json!({"schemaVersion": 2, "layers": [{"digest": digest}]});
        Ok(fs::write(repository.join("manifests/stable"), manifest.to_string())?)
    }
}

fn send_range(mut client: TcpStream, folder: &Path, sent: &AtomicU64) -> io::Result<u64> {
    let head: Vec<_> =
        BufReader::new(&client).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let (method, path) = head.first().and_then(|line| line.split_once(" /")).unwrap_or_default();
    let path = path.split(' ').next().unwrap_or_default();
    let mut file = File::open(folder.join(path))?;
    let range = head.iter().find_map(|line| line.strip_prefix("range: bytes=")?.split_once('-'));
    let range = range.and_then(|(first, last)| first.parse::<u64>().ok().zip(last.parse().ok()));
    let total = file.metadata()?.len();
    let ((first, last), status) = range.map_or(((0, total - 1), "200 OK"), |range| (range, "206 Partial Content"));
    let length = last + 1 - file.seek(SeekFrom::Start(first))?;
    sent.fetch_add(length, Ordering::Relaxed);
    let part = range.map(|_| format!("\r\nContent-Range: bytes {first}-{last}/{total}")).unwrap_or_default();
    let headers = format!("Connection: close\r\nContent-Length: {length}{part}");
    client.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n").as_bytes())?;
    // UEFI's HTTP boot first asks for the length.
    io::copy(&mut file.take(if method == "HEAD" { 0 } else { length }), &mut client)
}
