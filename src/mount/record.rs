//! The record of the mount that a daemon writes for the next one.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::waiting;
use litefs_py_base::procfs;
use litefs_py_fuse::Connection;

/// The version of the whole restart state, which is this record and the saved state of each database. The records of
/// formats 1 and 2 have the same fields.
const FORMAT: u32 = 3;

/// The name of the file in the data directory.
const NAME: &str = "mount";

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    format: u32,
    /// The kernel's boot id. The record is ignored after a reboot.
    boot: String,
    /// The minor number of the mount's device, which identifies the connection.
    pub device: u32,
    pub max_write: u32,
    /// False for a flat mount, whose kernel connection lacks the features that files need.
    #[serde(default)]
    has_files: bool,
}

/// Why the previous daemon's mount cannot be resumed.
#[derive(Debug, thiserror::Error)]
pub enum NotResumable {
    #[error("the previous daemon's mount has ended")]
    Ended,
    #[error("the node's engine was changed")]
    OtherEngine,
    #[error("the previous daemon's mount was flat")]
    Flat,
    #[error("the mount is from a release before 0.4.0")]
    TooOld,
    #[error("the previous daemon's mount uses io_uring, which this one cannot: {0}")]
    NoRings(io::Error),
    #[error("the node did not start in time")]
    TooLate,
    #[error("the previous daemon left no restart state")]
    NothingLeft,
    #[error(
        "the previous daemon's restart state has format {0}, and this version knows format {FORMAT}"
    )]
    Format(u32),
    #[error("the previous daemon's restart state cannot be read: {0}")]
    Unreadable(#[from] io::Error),
}

/// Reads the previous daemon's record.
///
/// # Errors
/// The record is missing, unreadable, of an unknown format, of a flat mount, or from before a reboot.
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
    if record.boot != procfs::boot_id()? {
        return Err(NotResumable::NothingLeft);
    }
    if record.has_files { Ok(record) } else { Err(NotResumable::Flat) }
}

/// Writes the record atomically.
///
/// # Errors
/// The file cannot be written.
pub fn write(data: &Path, device: u32, connection: &Connection) -> io::Result<()> {
    waiting::reset(data);
    let max_write = connection.max_write();
    let record =
        Record { format: FORMAT, boot: procfs::boot_id()?, device, max_write, has_files: true };
    let beside = data.join("mount.new");
    fs::write(&beside, serde_json::to_vec(&record)?)?;
    fs::rename(beside, data.join(NAME))
}

/// Removes the record after a clean unmount, which leaves nothing to resume.
pub fn forget(data: &Path) {
    waiting::reset(data);
    // If it stays, the next start finds that the mount has ended.
    let _ = fs::remove_file(data.join(NAME));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_of_all_formats_are_resumed_unless_their_mount_was_flat() {
        let data = tempfile::tempdir().unwrap();
        let read_with = |fields: &str| {
            let boot = procfs::boot_id().unwrap();
            let text = format!(r#"{{"boot":"{boot}","device":7,"max_write":4096,{fields}}}"#);
            fs::write(data.path().join(NAME), text).unwrap();
            read(data.path()).map(|record| record.device)
        };
        assert_eq!(read_with(r#""format":2,"has_files":true"#).unwrap(), 7);
        assert_eq!(read_with(r#""format":3,"has_files":true"#).unwrap(), 7);
        assert!(matches!(read_with(r#""format":1"#), Err(NotResumable::Flat)));
        assert!(matches!(read_with(r#""format":3,"has_files":false"#), Err(NotResumable::Flat)));
        assert!(matches!(read_with(r#""format":4"#), Err(NotResumable::Format(4))));
    }
}
