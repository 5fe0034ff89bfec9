//! Runs docker-registry, tinyproxy and a token service on the loopback device of a test's own network namespace.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base::hex::encode_hex;
use base::release::sample::build_numbered_release;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use common::sys::sample_server::{Request, serve};
use common::sys::{clock, http, process, wait};
use configuration::registry::resolve_registry_host;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::sample_cluster::{TestProcess, read_log_end, spawn_program};

pub const TIMEOUT: Duration = Duration::from_secs(60);
/// The registry's user and password, as a URL has them.
pub const LOGIN: &str = "robot$ann:p%40ss%2Fhunter2";
const DECODED_LOGIN: &str = "robot$ann:p@ss/hunter2";
const HTPASSWD: &str = "robot$ann:$2b$04$kubebootkubebootkubebegvL3wx2vfBfuqBY6jt2RHGjZIc.F4Kq\n";
const REPOSITORY: &str = "project/team/release";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// How the registry is reached.
pub enum Access {
    /// By HTTP.
    Anonymous,
    /// By HTTPS, with a self-signed certificate.
    Password,
    /// By HTTP, with a token for the service of this name.
    Token(&'static str),
}

/// The servers' files. The registry has a release as `project/team/release:1`.
pub struct Servers {
    pub folder: PathBuf,
    pub certificate: String,
}

pub fn locate_program(name: &str) -> PathBuf {
    Path::new(&std::env::var_os("REGISTRY_PROGRAMS").expect("expected REGISTRY_PROGRAMS")).join(name)
}

fn run_line(line: &str) {
    let words: Vec<_> = line.split(' ').collect();
    process::run_program(words[0], &words[1..], TIMEOUT).unwrap_or_else(|error| panic!("{error}"));
}

impl Servers {
    pub fn prepare(folder: PathBuf) -> Self {
        // The test has a process of its own.
        std::env::set_current_dir(&folder).unwrap();
        let hub = resolve_registry_host("docker.io");
        let hosts = format!("127.0.0.1 mirror.corp.test other.test web.shop.svc {hub}\n127.0.0.2 upstream.test\n");
        fs::write("hosts", hosts).and_then(|()| fs::write("htpasswd", HTPASSWD)).unwrap();
        run_line("ip link set lo up");
        run_line("mount --no-mtab --bind hosts /etc/hosts");
        run_line(&format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
             -subj /CN=mirror -addext subjectAltName=DNS:mirror.corp.test,DNS:web.shop.svc,DNS:{hub}"
        ));
        let servers = Servers { folder, certificate: fs::read_to_string("cert.pem").unwrap() };
        let _registry = servers.start_registry(Access::Anonymous);
        push_release();
        serve(5001, answer_token_request);
        servers
    }

    fn start_server(&self, program: &str, flags: &[&str], config: &str, port: u16) -> TestProcess {
        let (file, log) = (format!("{program}.conf"), self.folder.join(format!("{program}.log")));
        fs::write(&file, config).unwrap();
        let arguments: Vec<_> = flags.iter().map(ToString::to_string).chain([file]).collect();
        let server = spawn_program(&locate_program(program), &arguments, &log);
        let connect = || TcpStream::connect(("127.0.0.1", port)).map_err(|_| read_log_end(&log));
        wait::wait_until(program, TIMEOUT, Duration::from_millis(20), connect).unwrap();
        server
    }

    pub fn start_registry(&self, access: Access) -> TestProcess {
        let port = if matches!(access, Access::Password) { 443 } else { 80 };
        let mut config = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": self.folder.join("storage")}},
            "http": {"addr": format!("127.0.0.1:{port}")},
        });
        match access {
            Access::Anonymous => {}
            Access::Password => {
                config["http"]["tls"] = json!({"certificate": "cert.pem", "key": "key.pem"});
                config["auth"] = json!({"htpasswd": {"realm": "test", "path": "htpasswd"}});
            }
            Access::Token(service) => {
                let realm = "http://mirror.corp.test:5001/token";
                config["auth"]["token"] =
                    json!({"realm": realm, "service": service, "issuer": "test", "rootcertbundle": "cert.pem"});
            }
        }
        self.start_server("docker-registry", &["serve"], &format!("{config:#}"), port)
    }

    pub fn start_proxy(&self) -> TestProcess {
        self.start_server(
            "tinyproxy",
            &["-d", "-c"],
            "Listen 127.0.0.1\nPort 3128\nTimeout 60\nMaxClients 50\nBasicAuth bob hunter2\n",
            3128,
        )
    }
}

fn push_release() {
    let tls = http::configure_tls(rustls::RootCertStore::empty()).with_no_client_auth();
    let (client, url) = (http::configure_client(tls).build().unwrap(), format!("http://127.0.0.1/v2/{REPOSITORY}"));
    let send = |request: reqwest::blocking::RequestBuilder| request.send().unwrap().error_for_status().unwrap();
    let push_blob = |media_type: &str, blob: Vec<u8>| {
        let (digest, size) = (format!("sha256:{}", encode_hex(&Sha256::digest(&blob))), blob.len());
        let upload = send(client.post(format!("{url}/blobs/uploads/")));
        send(client.put(format!("{}&digest={digest}", upload.headers()["location"].to_str().unwrap())).body(blob));
        json!({"mediaType": media_type, "digest": digest, "size": size})
    };
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": push_blob("application/vnd.oci.empty.v1+json", b"{}".to_vec()),
        "layers": [push_blob("application/vnd.oci.image.layer.v1.tar", build_numbered_release(2))],
    });
    send(client.put(format!("{url}/manifests/1")).header("content-type", MANIFEST_TYPE).body(manifest.to_string()));
}

fn answer_token_request(request: &Request, stream: &mut TcpStream) -> std::io::Result<()> {
    let service = request.path.split("service=").nth(1).and_then(|rest| rest.split(['&', ' ']).next());
    let response = match service.filter(|_| request.header("authorization").contains(&STANDARD.encode(DECODED_LOGIN))) {
        Some(service) => format!("HTTP/1.0 200 OK\r\n\r\n{}", json!({"token": sign_token(service)})),
        None => "HTTP/1.0 401 Unauthorized\r\n\r\n".to_owned(),
    };
    stream.write_all(response.as_bytes())
}

/// Returns a JSON Web Token that allows pulls.
fn sign_token(service: &str) -> String {
    let encode = |value: Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let certificate = STANDARD.encode(CertificateDer::from_pem_file("cert.pem").unwrap());
    let header = encode(json!({"typ": "JWT", "alg": "ES256", "x5c": [certificate]}));
    let access = json!([{"type": "repository", "name": REPOSITORY, "actions": ["pull"]}]);
    let claims = encode(json!({"iss": "test", "aud": service, "exp": clock::unix_seconds() + 300, "access": access}));
    let key = PrivateKeyDer::from_pem_file("key.pem").unwrap();
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key.secret_der()).unwrap();
    let signature = key.sign(&SystemRandom::new(), format!("{header}.{claims}").as_bytes()).unwrap();
    format!("{header}.{claims}.{}", URL_SAFE_NO_PAD.encode(signature))
}
