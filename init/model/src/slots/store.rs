//! `slots.json`: the slot table on disk, with its format number and a checksum over the rest, so that a half-written or
//! corrupted table is detected and never partly used.
//!
//! The image's kubeboot and those of later releases share the file. A release may add fields, which older readers
//! keep. Any other change, such as a new state, raises [`TABLE_FORMAT`] and needs an OS image of a higher level.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::hex::encode_hex;
use crate::slots::Slots;

/// The format that this version writes.
pub const TABLE_FORMAT: u32 = 2;

#[derive(Serialize, Deserialize)]
struct TableFile {
    format: u32,
    sha256: String,
    table: serde_json::Value,
}

/// Why the slot table can't be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotTableError {
    /// The file is half-written, corrupted, or not a slot table at all. Contains the reason.
    Damaged(String),
    /// A later version wrote the file. As far as this version can tell, it is intact.
    NewerFormat {
        /// Its format.
        format: u32,
    },
}

impl fmt::Display for SlotTableError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = crate::paths::SLOTS;
        match self {
            SlotTableError::Damaged(reason) => write!(f, "{path} is damaged: {reason}"),
            SlotTableError::NewerFormat { format } => {
                write!(f, "{path} was written by a later kubeboot: expected format {TABLE_FORMAT}, found {format}")
            }
        }
    }
}

impl std::error::Error for SlotTableError {}

/// Parses the file's bytes.
///
/// # Errors
/// [`SlotTableError`]: the bytes are not JSON of this structure, the format is later, or the checksum is wrong.
pub fn parse_slots(bytes: &[u8]) -> Result<Slots, SlotTableError> {
    #[derive(Deserialize)]
    struct OnlyFormat {
        format: u32,
    }
    let malformed =
        |error| SlotTableError::Damaged(format!("expected a slot table of format {TABLE_FORMAT}, found {error}"));
    let OnlyFormat { format } = serde_json::from_slice(bytes).map_err(malformed)?;
    if format > TABLE_FORMAT {
        return Err(SlotTableError::NewerFormat { format });
    }
    let file: TableFile = serde_json::from_slice(bytes).map_err(malformed)?;
    let slots = Slots::deserialize(&file.table).map_err(malformed)?;
    // Format 1 hashed the fields in the order of their declaration.
    let expected = if format == 1 { compute_checksum(&slots) } else { compute_checksum(&file.table) };
    if file.sha256 != expected {
        return Err(SlotTableError::Damaged(format!("expected the checksum {expected}, found {}", file.sha256)));
    }
    Ok(slots)
}

/// Returns the file's bytes, as JSON that people can read.
pub fn serialize_slots(slots: &Slots) -> Vec<u8> {
    let table = serde_json::json!(slots);
    let file = TableFile { format: TABLE_FORMAT, sha256: compute_checksum(&table), table };
    let mut bytes = serde_json::to_vec_pretty(&file).expect("the table has only strings and numbers");
    bytes.push(b'\n');
    bytes
}

/// Returns the SHA-256 of the table's compact JSON. Its maps are sorted, so equal tables have equal checksums.
fn compute_checksum(slots: &impl Serialize) -> String {
    let text = serde_json::to_vec(slots).expect("the table has only strings and numbers");
    encode_hex(&Sha256::digest(text))
}
