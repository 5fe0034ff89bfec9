//! Finds the user's ssh keys, in OpenSSH key files and in ssh-agent.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use protocol::admin::key_line::split_key_lines;
use protocol::admin::private_key_file::{KeyFileError, MAX_FILE_LENGTH, SshPrivateKey};
use protocol::admin::ssh_agent;
use protocol::enrolment::ssh::{self, SshSignatureError};
use zeroize::Zeroizing;

use crate::sys::error::{Context, HostError};

/// Timeout of ssh-agent. It may have to ask the user, or wait for the user to touch a hardware token.
const SSH_AGENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of keys offered to a control plane, as for ssh logins.
const MAX_KEYS: usize = 6;

/// Where to look for the user's ssh keys.
#[derive(Debug, Clone, Default)]
pub struct SshKeySources {
    /// The key file that the user named. No other key is tried then.
    pub identity_file: Option<PathBuf>,
    /// The home directory.
    pub home_directory: Option<PathBuf>,
    /// ssh-agent's socket.
    pub agent_socket: Option<PathBuf>,
}

impl SshKeySources {
    /// Reads the environment. `identity_file` is the key file that the user named.
    pub fn from_environment(identity_file: Option<PathBuf>) -> Self {
        let read_path = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        SshKeySources { identity_file, home_directory: read_path("HOME"), agent_socket: read_path("SSH_AUTH_SOCK") }
    }
}

/// An ssh key that can sign. It has no `Debug`, because it may hold a secret.
pub enum SshIdentity {
    /// A private key from a file.
    File(SshPrivateKey),
    /// A key that ssh-agent holds.
    Agent {
        /// ssh-agent's socket.
        socket: PathBuf,
        /// The public key (wire format).
        public_key: Vec<u8>,
    },
}

impl SshIdentity {
    /// Returns the public key (wire format).
    pub fn public_key(&self) -> &[u8] {
        match self {
            SshIdentity::File(key) => key.public_key(),
            SshIdentity::Agent { public_key, .. } => public_key,
        }
    }

    /// Returns the public key's fingerprint, `SHA256:…`.
    pub fn fingerprint(&self) -> String {
        ssh::format_fingerprint(self.public_key())
    }

    /// Signs a message. The signature has ssh's wire format.
    ///
    /// # Errors
    /// ssh-agent does not sign.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, HostError> {
        match self {
            SshIdentity::File(key) => Ok(key.sign(message)),
            SshIdentity::Agent { socket, public_key } => {
                let answer = SshAgent::connect(socket)?.request(&ssh_agent::request_signature(public_key, message))?;
                ssh_agent::parse_signature(&answer).map_err(HostError::unexpected).context(self.fingerprint())
            }
        }
    }
}

impl SshKeySources {
    /// Returns the keys to try, in order. If the user named a file, only its key. Otherwise `~/.ssh/id_ed25519`, then
    /// ssh-agent's keys.
    ///
    /// # Errors
    /// There is no usable key.
    pub fn load_identities(&self) -> Result<Vec<SshIdentity>, HostError> {
        if let Some(file) = &self.identity_file {
            return self.load_identity_file(file).map(|key| vec![key]);
        }
        let mut identities: Vec<SshIdentity> = Vec::new();
        let mut reasons = Vec::new();
        match self.home_directory.as_deref().map(|home| read_key_file(&home.join(".ssh/id_ed25519"))) {
            Some(Ok(Some(text))) => match SshPrivateKey::parse(&text) {
                Ok(key) => identities.push(SshIdentity::File(key)),
                Err(error) => reasons.push(format!("~/.ssh/id_ed25519: {error}")),
            },
            Some(Err(error)) => reasons.push(format!("~/.ssh/id_ed25519: {error}")),
            Some(Ok(None)) => reasons.push("there is no ~/.ssh/id_ed25519".to_owned()),
            None => reasons.push("HOME is not set".to_owned()),
        }
        match self.list_agent_keys() {
            Ok((_, agent_keys)) if agent_keys.is_empty() => {
                reasons.push(format!("ssh-agent holds no key of a supported type ({})", ssh::SUPPORTED_KEY_TYPES));
            }
            Ok((socket, agent_keys)) => {
                let new_keys = agent_keys
                    .into_iter()
                    .filter(|key| !identities.iter().any(|identity| identity.public_key() == key));
                let new_keys: Vec<_> =
                    new_keys.map(|public_key| SshIdentity::Agent { socket: socket.clone(), public_key }).collect();
                identities.extend(new_keys);
                identities.truncate(MAX_KEYS);
            }
            Err(error) => reasons.push(error.to_string()),
        }
        if identities.is_empty() { Err(HostError::unexpected(reasons.join("; "))) } else { Ok(identities) }
    }

    /// Loads the key in a file. If the file has a public key, or a private key with a passphrase, ssh-agent has to
    /// hold the private key.
    fn load_identity_file(&self, file: &Path) -> Result<SshIdentity, HostError> {
        let name = file.display();
        let text = read_key_file(file).context(&name)?;
        let text = text.ok_or_else(|| HostError::unexpected(format!("{name} does not exist")))?;
        let public_key = match SshPrivateKey::parse(&text) {
            Ok(key) => return Ok(SshIdentity::File(key)),
            Err(KeyFileError::Encrypted(public_key) | KeyFileError::UnsupportedType(public_key)) => public_key,
            Err(KeyFileError::UnknownFormat) => parse_public_key(&text).context(&name)?,
        };
        // ssh-agent may hold this key and sign with it, but no node would accept the signature.
        if let Err(error) = ssh::check_key_type(&public_key) {
            return Err(HostError::unexpected(format!("{name}: {}", describe_unsupported_key(&public_key, error))));
        }
        match self.list_agent_keys() {
            Ok((socket, agent_keys)) if agent_keys.contains(&public_key) => {
                Ok(SshIdentity::Agent { socket, public_key })
            }
            Ok(_) => Err(HostError::unexpected(format!(
                "{name}: ssh-agent does not hold this key; add it with: ssh-add {name}"
            ))),
            Err(error) => Err(error).context(format!("{name} can't be used without ssh-agent")),
        }
    }

    /// Returns ssh-agent's socket and its public keys.
    fn list_agent_keys(&self) -> Result<(PathBuf, Vec<Vec<u8>>), HostError> {
        let socket = self
            .agent_socket
            .clone()
            .ok_or_else(|| HostError::unexpected("there is no ssh-agent: SSH_AUTH_SOCK is not set"))?;
        let answer = SshAgent::connect(&socket)?.request(&ssh_agent::request_identities())?;
        Ok((socket, ssh_agent::parse_identities(&answer).map_err(HostError::unexpected)?))
    }
}

/// Parses the public key in a file that has no private key in OpenSSH's format.
fn parse_public_key(text: &str) -> Result<Vec<u8>, HostError> {
    const UNSUPPORTED_FORMATS: [(&str, &str); 3] = [
        ("BEGIN OPENSSH PRIVATE KEY", "a damaged one, or several"),
        ("PuTTY-User-Key-File", "a key in PuTTY's format; export it as an OpenSSH key with PuTTYgen"),
        ("PRIVATE KEY-----", "a private key in PEM; name its public half, or convert it: ssh-keygen -p -f FILE"),
    ];
    let first = text.trim_start().lines().next().unwrap_or_default();
    if let Some((_, description)) = UNSUPPORTED_FORMATS.iter().find(|(marker, _)| first.contains(marker)) {
        return Err(HostError::unexpected(format!("expected an ssh key in OpenSSH's format, found {description}")));
    }
    let key = match split_key_lines(text)[..] {
        [line] => {
            let encoded = line.split_ascii_whitespace().nth(1).unwrap_or_default();
            STANDARD.decode(encoded).ok().filter(|key| ssh::SshReader(key).read_string().is_some())
        }
        [] => None,
        ref lines => return Err(HostError::unexpected(format!("expected one ssh key, found {}", lines.len()))),
    };
    key.ok_or_else(|| HostError::unexpected("expected an ssh key, private or public, found something else"))
}

/// Explains why a key can't administer a cluster.
fn describe_unsupported_key(key: &[u8], error: SshSignatureError) -> String {
    let key_type = ssh::SshReader(key).read_string().unwrap_or_default();
    match error {
        SshSignatureError::UnsupportedKeyType => format!(
            "a key of the type {} can't administer a cluster, not even with ssh-agent. Supported types: {}. To create \
             one: ssh-keygen -t ed25519",
            key_type.escape_ascii(),
            ssh::SUPPORTED_KEY_TYPES
        ),
        error => error.to_string(),
    }
}

/// Reads a key file, at most one byte beyond the maximum length. Returns `None` if there is no file.
fn read_key_file(path: &Path) -> std::io::Result<Option<Zeroizing<String>>> {
    let file = match std::fs::File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut text = Zeroizing::new(String::with_capacity(MAX_FILE_LENGTH + 1));
    file.take(MAX_FILE_LENGTH as u64 + 1).read_to_string(&mut text)?;
    Ok(Some(text))
}

/// A connection to ssh-agent.
struct SshAgent(UnixStream);

impl SshAgent {
    fn connect(socket: &Path) -> Result<Self, HostError> {
        let failed =
            |error: std::io::Error| HostError::from(error).context(format!("ssh-agent at {}", socket.display()));
        let stream = UnixStream::connect(socket).map_err(failed)?;
        stream.set_read_timeout(Some(SSH_AGENT_TIMEOUT)).map_err(failed)?;
        stream.set_write_timeout(Some(SSH_AGENT_TIMEOUT)).map_err(failed)?;
        Ok(SshAgent(stream))
    }

    fn request(mut self, message: &[u8]) -> Result<Vec<u8>, HostError> {
        let failed = |error: std::io::Error| HostError::from(error).context("ssh-agent does not answer");
        let length =
            u32::try_from(message.len()).map_err(|_| HostError::unexpected("the message is too long for ssh-agent"))?;
        self.0.write_all(&[&length.to_be_bytes(), message].concat()).map_err(failed)?;
        let mut length = [0; 4];
        self.0.read_exact(&mut length).map_err(failed)?;
        let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
        if length > ssh_agent::MAX_MESSAGE_LENGTH {
            return Err(HostError::unexpected(format!(
                "ssh-agent's answer has {length} bytes, expected at most {}",
                ssh_agent::MAX_MESSAGE_LENGTH
            )));
        }
        let mut answer = vec![0; length];
        self.0.read_exact(&mut answer).map_err(failed)?;
        Ok(answer)
    }
}
