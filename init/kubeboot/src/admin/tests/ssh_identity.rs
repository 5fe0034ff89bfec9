//! Which ssh key a file selects, and the errors for keys that can't administer a cluster.

use std::os::unix::net::UnixListener;
use std::thread;

use protocol::admin::sample::serve_ssh_agent;
use protocol::enrolment::ssh::{SshReader, encode_strings};

use crate::admin::tests::*;

/// Made with `ssh-keygen -t rsa` for this test, and used nowhere.
const RSA_PUBLIC_KEY: &str = "ssh-rsa \
    AAAAB3NzaC1yc2EAAAADAQABAAABAQDROQfAL0UnABynVWaPavgUZIVpqT+8g6BF+whhVgdLt/Kdr/bk02jT+O2n/bXvGZ2CWy3c5PThzu2B2rpYrOI08OqsunnMiQoAnEKcPTfi0e3JXy3YFoOtu7lBIvTYrCpxrh+lM8sBiVSRQGhhJfqgLjc8z7k3e0yjtvlUxcz2hZIcmwduTn/TVaAMvPaxRyaAgTIFn0Rsr3aJQYbl68+cypLQqW3ggmhnunrRiG/ATmeA7Nunw485iueOnpLWnAQO0cBl5pUNpwTuJ531clBbeMagrZevkyNDsSIkoCCP0pgjVMG7OgJEEApVGWDdSPoTjrXXJmmOBO3Xqdfepp8x admin@desk";

/// Returns the file that `ssh-keygen -t rsa` writes, except for the private key, which nothing reads.
fn build_rsa_private_key() -> String {
    let public = STANDARD.decode(RSA_PUBLIC_KEY.split_whitespace().nth(1).unwrap()).unwrap();
    assert_eq!(SshReader(&public).read_string(), Some(&b"ssh-rsa"[..]));
    let parts =
        [&encode_strings(&[b"none", b"none", b""])[..], &1u32.to_be_bytes(), &encode_strings(&[&public, b"private"])]
            .concat();
    let encoded = STANDARD.encode([b"openssh-key-v1\0", &parts[..]].concat());
    format!("-----BEGIN OPENSSH PRIVATE KEY-----\n{encoded}\n-----END OPENSSH PRIVATE KEY-----\n")
}

#[test]
fn key_file_is_used_or_rejected_with_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("agent");
    let listener = UnixListener::bind(&socket).unwrap();
    thread::spawn(move || listener.incoming().for_each(|stream| serve_ssh_agent(stream.unwrap(), &[1])));
    let (ann, bob) = (public_line(1, "ann"), public_line(2, "bob"));
    let accepted = Ok(());
    let table = [
        ("a public key that the agent holds", ann.clone(), accepted),
        ("comments and blank lines around it", format!("# my key\n\n{ann}\n"), accepted),
        ("one that the agent does not hold", bob.clone(), Err("add it with: ssh-add")),
        ("two keys", format!("{ann}\n{bob}\n"), Err("expected one ssh key, found 2")),
        ("id_rsa.pub", RSA_PUBLIC_KEY.to_owned(), Err("the type ssh-rsa can't administer a cluster")),
        ("id_rsa", build_rsa_private_key(), Err("the type ssh-rsa can't administer a cluster")),
        (
            "an old id_rsa",
            "-----BEGIN RSA PRIVATE KEY-----\nMIIE\n".to_owned(),
            Err("an RSA key, which no node accepts"),
        ),
        ("a key in PEM", "-----BEGIN EC PRIVATE KEY-----\nMHcC\n".to_owned(), Err("ssh-keygen -p -f")),
        ("PuTTY's", "PuTTY-User-Key-File-3: ssh-ed25519\n".to_owned(), Err("PuTTYgen")),
        ("no key", "hello\n".to_owned(), Err("found something else")),
        ("an empty file", String::new(), Err("found something else")),
    ];
    for (description, text, expected) in table {
        let file = folder.path().join("key");
        std::fs::write(&file, text).unwrap();
        let result =
            SshKeySources { identity_file: Some(file), agent_socket: Some(socket.clone()), home_directory: None }
                .load_identities();
        match (result.map(|keys| keys.len()), expected) {
            (Ok(1), Ok(())) => {}
            (Err(reason), Err(expected)) => assert!(reason.to_string().contains(expected), "{description}: {reason}"),
            (result, _) => panic!("{description}: {result:?}"),
        }
    }
}
