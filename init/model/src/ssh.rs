//! The wire format of ssh keys and signatures.

/// An ssh public key of a type that admins can use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SshPublicKey<'a> {
    Ed25519(&'a [u8; 32]),
    /// An uncompressed point.
    EcdsaP256(&'a [u8; 65]),
    EcdsaP384(&'a [u8; 97]),
    /// A key on a FIDO token (OpenSSH's `PROTOCOL.u2f`).
    FidoEd25519 {
        key: &'a [u8; 32],
        application: &'a [u8],
    },
}

/// Why bytes are no [`SshPublicKey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SshKeyError {
    Damaged,
    UnsupportedType,
}

impl<'a> SshPublicKey<'a> {
    /// Parses a key in the wire format (RFC 4253 §6.6, RFC 5656 §3.1, RFC 8709 §4).
    pub fn parse(wire: &'a [u8]) -> Result<Self, SshKeyError> {
        fn expect_length<const N: usize>(field: Option<&[u8]>) -> Result<&[u8; N], SshKeyError> {
            field.and_then(|field| field.try_into().ok()).ok_or(SshKeyError::Damaged)
        }
        let mut fields = SshReader(wire);
        Ok(match fields.read_string().ok_or(SshKeyError::Damaged)? {
            b"ssh-ed25519" => Self::Ed25519(expect_length(fields.read_last_string())?),
            b"ecdsa-sha2-nistp256" => Self::EcdsaP256(expect_length(fields.read_ecdsa_point(b"nistp256"))?),
            b"ecdsa-sha2-nistp384" => Self::EcdsaP384(expect_length(fields.read_ecdsa_point(b"nistp384"))?),
            b"sk-ssh-ed25519@openssh.com" => Self::FidoEd25519 {
                key: expect_length(fields.read_string())?,
                application: fields.read_last_string().ok_or(SshKeyError::Damaged)?,
            },
            _ => return Err(SshKeyError::UnsupportedType),
        })
    }

    /// Returns the type as `authorized_keys` names it.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Ed25519(_) => "ssh-ed25519",
            Self::EcdsaP256(_) => "ecdsa-sha2-nistp256",
            Self::EcdsaP384(_) => "ecdsa-sha2-nistp384",
            Self::FidoEd25519 { .. } => "sk-ssh-ed25519@openssh.com",
        }
    }
}

/// Reads the fields of the ssh wire format (RFC 4251 §5).
pub struct SshReader<'a>(pub &'a [u8]);

impl<'a> SshReader<'a> {
    /// Reads the next string.
    pub fn read_string(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first_chunk::<4>()?;
        let (string, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
        self.0 = rest;
        Some(string)
    }

    /// Reads the last string. Returns `None` if anything follows it.
    pub fn read_last_string(mut self) -> Option<&'a [u8]> {
        let string = self.read_string()?;
        self.expect_end()?;
        Some(string)
    }

    /// Returns `None` if any bytes are left.
    pub fn expect_end(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }

    /// Reads the rest of an ECDSA key on the given curve and returns its uncompressed point (RFC 5656 §3.1).
    fn read_ecdsa_point(mut self, curve: &[u8]) -> Option<&'a [u8]> {
        let key_curve = self.read_string()?;
        let point = self.read_last_string()?;
        (key_curve == curve && point.first() == Some(&4)).then_some(point)
    }
}
