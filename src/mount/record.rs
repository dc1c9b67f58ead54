//! What a daemon writes down of its mount for the next one.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::waiting;

/// The version of all that one daemon leaves to the next: this record, and what is kept of each database.
/// A mount with files has format 2. Version 0.1.0 cannot answer its READDIRPLUS, so it has to mount anew.
const FORMAT: u32 = 2;

/// In the data folder.
const NAME: &str = "mount";

/// What the next daemon has to know of the mount.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    format: u32,
    /// Of the machine's start: after another one, nothing of it counts.
    boot: String,
    /// The minor number of the mount's device, which names the connection.
    pub device: u32,
    pub max_write: u32,
    #[serde(default)]
    pub has_files: bool,
}

/// Why a mount cannot be gone on with.
#[derive(Debug, thiserror::Error)]
pub enum NotResumable {
    #[error("the mount of before has ended")]
    Ended,
    #[error("the node has another engine now")]
    OtherEngine,
    #[error("mount.files was changed")]
    OtherFiles,
    #[error("the node did not start in time")]
    TooLate,
    #[error("the last daemon left nothing to go on with")]
    NothingLeft,
    #[error("what the last daemon left has format {0}, and this version knows format {FORMAT}")]
    Format(u32),
    #[error("what the last daemon left cannot be read: {0}")]
    Unreadable(#[from] io::Error),
}

fn boot() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Reads it.
///
/// # Errors
/// There is none that counts.
pub fn read(data: &Path) -> Result<Record, NotResumable> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }
    let bytes = match fs::read(data.join(NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(NotResumable::NothingLeft);
        }
        bytes => bytes?,
    };
    let found: Version = serde_json::from_slice(&bytes).map_err(io::Error::from)?;
    if !(1..=FORMAT).contains(&found.format) {
        return Err(NotResumable::Format(found.format));
    }
    let record: Record = serde_json::from_slice(&bytes).map_err(io::Error::from)?;
    if record.boot == boot()? { Ok(record) } else { Err(NotResumable::NothingLeft) }
}

/// Writes it.
///
/// # Errors
/// The disk's.
pub fn write(data: &Path, device: u32, max_write: u32, has_files: bool) -> io::Result<()> {
    waiting::is_over(data);
    let format = if has_files { FORMAT } else { 1 };
    let record = Record { format, boot: boot()?, device, max_write, has_files };
    let beside = data.join("mount.new");
    fs::write(&beside, serde_json::to_vec(&record)?)?;
    fs::rename(beside, data.join(NAME))
}

/// After the mount has ended in order there is nothing to go on with.
pub fn forget(data: &Path) {
    waiting::is_over(data);
    // If it stays, the next start finds that the mount has ended.
    let _ = fs::remove_file(data.join(NAME));
}
