//! Signs a finished release with another key. Its image and hash tree stay as they are.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "it reads keys and writes releases")]

use std::fs::File;
use std::io::{self, Cursor, Read as _, Seek as _, Write};
use std::path::Path;

use base::release::signature::{KeyId, PublicSigningKey, decode_plain_secret_key, is_slh_dsa};
use base::release::{ReleaseManifest, Trailer};
use common::release::reader::read_tail;
use common::sys::error::{Context, HostError};
use minisign::{PublicKey, SecretKey, SecretKeyBox};
use zeroize::Zeroizing;

/// A minisign secret key.
pub struct ReleaseSigner {
    secret: SecretKey,
    pub public: PublicSigningKey,
}

impl ReleaseSigner {
    /// Reads the text of a key file. `ask_password` is called only if the key has one.
    pub fn parse(text: &str, ask_password: impl FnOnce() -> io::Result<String>) -> Result<Self, HostError> {
        if is_slh_dsa(text) {
            return Err(HostError::unexpected("its type is SLH-DSA, but machines verify only Ed25519"));
        }
        // minisign's errors quote nothing of the file.
        let open = || SecretKeyBox::from_string(&text.replace('\r', ""));
        let plain = decode_plain_secret_key(text).map(|bytes| SecretKey::from_bytes(&bytes));
        let secret = match plain.unwrap_or_else(|| open().and_then(SecretKeyBox::into_unencrypted_secret_key)) {
            Ok(secret) => secret,
            Err(_) if !is_encrypted_key(text) => {
                return Err(HostError::unexpected("expected a secret key of minisign"));
            }
            Err(_) => {
                let password = Zeroizing::new(ask_password().context("its password can't be read from a terminal")?);
                let secret = open().and_then(|key| key.into_secret_key(Some(password.to_string())));
                secret.map_err(|_| HostError::unexpected("the password is wrong"))?
            }
        };
        let public = PublicKey::from_secret_key(&secret).map_err(|error| HostError::unexpected(error.to_string()))?;
        Ok(ReleaseSigner { secret, public: public.to_base64().try_into().map_err(HostError::unexpected)? })
    }

    /// Reads a key file, and asks for its password on the terminal if it has one.
    pub fn load(text: &str, file: &Path) -> Result<Self, HostError> {
        Self::parse(text, || rpassword::prompt_password(format!("Password for {}: ", file.display())))
    }

    /// Copies a verified release to `target`, with this key's signature and further keys that it revokes. Without any,
    /// the manifest keeps its bytes, and so the release its digest.
    pub fn sign_release(&self, release: &mut File, revoked: &[KeyId], target: &mut dyn Write) -> Result<(), HostError> {
        let tail = read_tail(release).map_err(HostError::unexpected)?;
        let (signed, offset) = tail.locate_manifest().map_err(HostError::unexpected)?;
        let mut manifest = ReleaseManifest::parse(signed).map_err(HostError::unexpected)?;
        let added: Vec<KeyId> = revoked.iter().filter(|key| !manifest.revoked_keys.contains(key)).copied().collect();
        manifest.revoked_keys.extend(&added);
        if manifest.revoked_keys.contains(&self.public.id()) {
            let reason = format!("machines refuse a release that revokes its own key, {}", self.public.id());
            return Err(HostError::unexpected(reason));
        }
        let bytes = if added.is_empty() { signed.to_vec() } else { manifest.to_bytes()? };
        // Writing the manifest again would drop what a newer kubeboot has put into it.
        if !added.is_empty()
            && ReleaseManifest::parse(signed).ok().and_then(|it| it.to_bytes().ok()).as_deref() != Some(signed)
        {
            return Err(HostError::unexpected("only the kubeboot of this release can add to its manifest"));
        }
        let comment = format!("kubeboot release {}", manifest.target_version());
        let signature =
            minisign::sign(None, &self.secret, Cursor::new(&bytes), Some(&comment), Some("kubeboot release"));
        let signature = signature.map_err(|error| HostError::unexpected(error.to_string()))?.into_string();
        release.rewind()?;
        io::copy(&mut release.take(offset), target)?;
        Ok(target.write_all(&Trailer::build_envelope(offset, &bytes, &signature))?)
    }
}

/// The second line of such a key begins with `EdScB2` in base64: Ed25519, scrypt and BLAKE2b.
fn is_encrypted_key(text: &str) -> bool {
    text.lines().nth(1).is_some_and(|line| line.starts_with("RWRTY0Iy"))
}

#[cfg(test)]
mod tests {
    use base::release::sample::{self, build_numbered_release};
    use base::release::{ReleaseKeys, read_release};
    use common::release::reader::verify_release;

    use crate::signing::*;

    fn create_signer() -> ReleaseSigner {
        let text = minisign::KeyPair::generate_unencrypted_keypair(minisign::KeyAlgorithm::Ed25519)
            .unwrap()
            .sk
            .to_box(None)
            .unwrap()
            .into_string();
        ReleaseSigner::parse(&text.replace('\n', "\r\n"), || panic!("the key has no password")).unwrap()
    }

    fn sign(signer: &ReleaseSigner, revoked: &[KeyId]) -> Result<File, HostError> {
        let [mut published, mut approved] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        published.write_all(&build_numbered_release(2)).unwrap();
        signer.sign_release(&mut published, revoked, &mut approved).map(|()| approved)
    }

    #[test]
    fn approved_release_has_only_the_new_signature_and_the_same_digest() {
        let signer = create_signer();
        let (own, mut approved) =
            (ReleaseKeys::parse(&String::from(signer.public.clone())).unwrap(), sign(&signer, &[]).unwrap());
        let verified = verify_release(&mut approved, &own).unwrap();
        assert_eq!(
            verified.digest,
            read_release(&mut Cursor::new(build_numbered_release(2)), &sample::keys()).unwrap().digest
        );
        assert!(read_release(&mut approved, &sample::keys()).is_err());

        let mut revoking = sign(&signer, &sample::keys().ids()).unwrap();
        assert_eq!(read_release(&mut revoking, &own).unwrap().manifest.revoked_keys, sample::keys().ids());
        assert!(sign(&signer, &own.ids()).unwrap_err().to_string().contains("its own key"));
    }

    #[test]
    fn default_key_of_minisign_2_neither_signs_nor_is_trusted() {
        let pair = minisign::KeyPair::generate_unencrypted_keypair(minisign::KeyAlgorithm::SlhDsa).unwrap();
        let text = pair.sk.to_box(None).unwrap().into_string();
        let error = ReleaseSigner::parse(&text, || panic!("a question")).err().unwrap();
        assert_eq!(error.to_string(), "its type is SLH-DSA, but machines verify only Ed25519");
        let error = ReleaseKeys::parse(&pair.pk.to_base64()).unwrap_err();
        assert!(error.to_string().ends_with("of the type Ed25519"), "{error}");
        let signature = minisign::sign(None, &pair.sk, &b"text"[..], None, None).unwrap().into_string();
        let error = sample::keys().verify(b"text", &signature).unwrap_err();
        assert!(error.to_string().contains("a key that this machine does not trust"), "{error}");
    }

    #[test]
    fn public_key_is_refused_without_a_question() {
        let error = ReleaseSigner::parse(&sample::key_file(), || panic!("a question")).err().unwrap();
        assert_eq!(error.to_string(), "expected a secret key of minisign");
    }
}
