//! Dex on the test's network: an issuer of OpenID Connect with one user.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Child;

use anyhow::{Context, Result};
use image_builder::command::capture_output;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use crate::kubectl::command_in_namespace;
use crate::machine::network::GATEWAY_ADDRESS;
use crate::wait::{PollOutcome, await_condition};

pub(super) const EMAIL: &str = "dora@example.org";
const PASSWORD: &str = "a-long-password";
/// The bcrypt hash of [`PASSWORD`].
const PASSWORD_HASH: &str = "$2a$10$kubebootTestsSaltForDeYwX4eOpahgham8gqDwg5zGTNzPO.N7y";
const CLIENT: &str = "kubernetes";
const CLIENT_SECRET: &str = "a-secret-of-the-client";
const PORT: u16 = 5556;

/// Dex runs until this value is dropped.
pub(super) struct Dex {
    process: Child,
    namespace: String,
    url: String,
    ca_file: PathBuf,
}

impl Drop for Dex {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

impl Dex {
    /// Starts Dex with its files in `folder`, and waits until the user can sign in.
    pub(super) fn start(program: &Path, namespace: &str, folder: &Path) -> Result<Self> {
        let [ca_file, certificate, key, config] =
            ["dex-ca.crt", "dex.crt", "dex.key", "dex.json"].map(|name| folder.join(name));
        create_certificates(&ca_file, &certificate, &key)?;
        let address = format!("{GATEWAY_ADDRESS}:{PORT}");
        let url = format!("https://{address}/dex");
        let settings = json!({
            "issuer": url,
            "storage": {"type": "memory"},
            "web": {"https": address, "tlsCert": certificate, "tlsKey": key},
            "oauth2": {"passwordConnector": "local"},
            "enablePasswordDB": true,
            "staticClients": [{"id": CLIENT, "name": CLIENT, "secret": CLIENT_SECRET}],
            "staticPasswords": [{"email": EMAIL, "hash": PASSWORD_HASH, "username": "dora", "userID": "1"}],
        });
        fs::write(&config, settings.to_string())?;
        let log = File::create(folder.join("dex.log"))?;
        let mut command = command_in_namespace(Some(namespace), &program.to_string_lossy());
        let process = command.arg("serve").arg(config).stdout(log.try_clone()?).stderr(log).spawn()?;
        let dex = Self { process, namespace: namespace.to_owned(), url, ca_file };
        await_condition("Dex to answer", || PollOutcome::from_result(dex.sign_in()))?;
        Ok(dex)
    }

    /// Returns the setting with which API servers accept this issuer's tokens.
    pub(super) fn render_setting(&self) -> Result<String> {
        let ca = json!(fs::read_to_string(&self.ca_file)?);
        Ok(render_authentication(&format!("url = \"{}\", certificateAuthority = {ca}", self.url)))
    }

    /// Returns an ID token of the user, by the password grant (RFC 6749, section 4.3).
    pub(super) fn sign_in(&self) -> Result<String> {
        let mut curl = command_in_namespace(Some(&self.namespace), "curl");
        curl.args(["-sS", "--noproxy", "*", "-m", "20", "--cacert"]).arg(&self.ca_file);
        curl.args(["--user", &format!("{CLIENT}:{CLIENT_SECRET}"), &format!("{}/token", self.url)]);
        let form = [("grant_type", "password"), ("scope", "openid email"), ("username", EMAIL), ("password", PASSWORD)];
        for (name, value) in form {
            curl.args(["--data-urlencode", &format!("{name}={value}")]);
        }
        let answer = capture_output(&mut curl, "sign in at Dex")?;
        let token = answer.parse::<Value>().ok().and_then(|answer| Some(answer["id_token"].as_str()?.to_owned()));
        token.with_context(|| format!("expected an ID token, found: {answer}"))
    }
}

/// Returns `api.authentication` for an issuer with these fields. Its users are named by their e-mail addresses.
pub(super) fn render_authentication(issuer: &str) -> String {
    let issuer = format!("issuer = {{{issuer}, audiences = [\"{CLIENT}\"]}}");
    format!("api.authentication.jwt = [{{{issuer}, claimMappings.username = {{claim = \"email\", prefix = \"\"}}}}]\n")
}

fn create_certificates(ca_file: &Path, certificate_file: &Path, key_file: &Path) -> Result<()> {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "the authority of Dex");
    let (ca, key) = (
        CertifiedIssuer::self_signed(ca, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)?,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    );
    let certificate = CertificateParams::new([GATEWAY_ADDRESS.to_owned()])?.signed_by(&key, &ca)?;
    fs::write(ca_file, ca.pem())?;
    fs::write(certificate_file, certificate.pem())?;
    Ok(fs::write(key_file, key.serialize_pem())?)
}
