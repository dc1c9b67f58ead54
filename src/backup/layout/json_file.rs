//! Encodes and decodes the JSON files of a backup target, such as the revisions of its catalog and its restore points.
//!
//! # Rules
//!
//! - **Each JSON file has a checksum.** Each revision of the catalog, each moment, the head and the handover begins
//!   with a field that has the SHA-256 of its name and of all that follows. Without this, a wrong bit in a database's
//!   name would restore that database as an empty file.

use std::io::Cursor;

use serde::Serialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use crate::error::{BackupError, io_at};
use crate::storage::Target;
use litefs_py_base::hex;

/// The size limit for a file that is read into memory. A catalog of 100,000 databases is smaller.
pub const JSON_BYTES_MAX: u64 = 256 << 20;

const PREFIX: &[u8] = b"{\"sha256\":\"";

/// The length of the checksum's field: the prefix, the digits, a quote and a comma.
const FIELD_BYTES: usize = PREFIX.len() + 64 + 2;

fn field_for(path: &str, rest: &[u8]) -> Vec<u8> {
    let name = path.rsplit('/').next().unwrap_or(path);
    let hash = Sha256::new().chain_update(name).chain_update(rest).finalize();
    [PREFIX, hex(&hash).as_bytes(), b"\","].concat()
}

pub fn to_json(path: &str, value: &impl Serialize) -> Result<Vec<u8>, BackupError> {
    let json = serde_json::to_vec(value).map_err(std::io::Error::from).and_then(|json| {
        let fits = (json.len() + FIELD_BYTES) as u64 <= JSON_BYTES_MAX;
        if fits { Ok(json) } else { Err(std::io::ErrorKind::FileTooLarge.into()) }
    });
    json.map_err(io_at("encoding", path.as_ref()))
}

/// The bytes to store for a struct that has at least one field: its JSON with the checksum, encrypted if the target has
/// a key.
pub fn encode(target: &Target, path: &str, value: &impl Serialize) -> Result<Vec<u8>, BackupError> {
    let json = to_json(path, value)?;
    let rest = json.get(1..).unwrap_or_default();
    target.seal(path, &[&field_for(path, rest), rest].concat())
}

pub fn put(
    target: &Target,
    path: &str,
    value: &impl Serialize,
    time_ms: i64,
) -> Result<(), BackupError> {
    target.storage.put(path, &mut Cursor::new(encode(target, path, value)?), time_ms)
}

/// Parses a file. Fails unless it begins with its checksum.
pub fn decode<T: DeserializeOwned>(
    target: &Target,
    path: &str,
    json: &[u8],
) -> Result<T, BackupError> {
    match json.split_at_checked(FIELD_BYTES) {
        Some((field, rest)) if field == field_for(path, rest) => parse(target, path, json),
        _ => {
            cov_mark::hit!(record_checksum_is_wrong);
            Err(target.damaged(path, "its checksum is wrong"))
        }
    }
}

/// Parses a file without checking a checksum.
pub fn parse<T: DeserializeOwned>(
    target: &Target,
    path: &str,
    json: &[u8],
) -> Result<T, BackupError> {
    serde_json::from_slice(json).map_err(|error| target.damaged(path, error))
}
