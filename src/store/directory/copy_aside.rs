//! Copies a database into the node's directory `aside`, so that the operator can still export commits that the cluster
//! will never have.
//!
//! The copy is a subdirectory with the database's files, its metadata file `record` and the reason in `why`. It is
//! filled under a temporary name, and then renamed. There are two cases:
//!
//! - [`copy_aside_pending_commits`] copies a database whose WAL has commits that have not reached a quorum.
//! - [`ForeignDatabase`] copies a database of a node that uses LiteFS in place of the built-in replication engine.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::names::{INCOMPLETE, REASON_FILE, make_aside_directory};
use crate::error::{StoreError, io_at};
use crate::metadata::DatabaseMetadata;
use litefs_py_base::{DatabaseName, Position, durable};

/// [`copy_aside_pending_commits`] leaves this much of the disk free for the Raft log.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// The reason that [`copy_aside_pending_commits`] stores for the operator.
const REASON: &str =
    "with --write-behind=all, its last commits had returned but may not have reached a quorum";

/// Copies the database in the directory `slot` with its WAL to `aside`, and returns the directory of the copy. Nobody
/// may write to these files meanwhile.
pub fn copy_aside_pending_commits(slot: &Path, now: SystemTime) -> Result<PathBuf, StoreError> {
    // A slot is `<data>/dbs/<number>`, and the copy goes to `<data>/aside`.
    let aside = slot.ancestors().nth(2).unwrap_or(slot).join("aside");
    let number = slot.file_name().unwrap_or_default().to_string_lossy();
    // Listings skip this name, so nobody sees the copy before it is complete and renamed.
    let incomplete = aside.join(format!("{INCOMPLETE}tail-{number}"));
    let copy_and_rename = || -> Result<PathBuf, StoreError> {
        copy_slot(slot, &incomplete).map_err(io_at("copying the database to", &incomplete))?;
        let target = make_aside_directory(&aside, slot, now)?;
        fs::rename(&incomplete, &target).map_err(io_at("setting aside", &target))?;
        durable::sync_directory(&aside).map_err(io_at("setting aside", &target))?;
        Ok(target)
    };
    copy_and_rename().inspect_err(|_| _ = fs::remove_dir_all(&incomplete))
}

/// Copies and syncs the files of a slot into the new directory `to`, if the disk has room.
fn copy_slot(slot: &Path, to: &Path) -> io::Result<()> {
    let disk = rustix::fs::statvfs(slot)?;
    let bytes = fs::metadata(slot.join("database"))?.len() + fs::metadata(slot.join("wal"))?.len();
    if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < bytes + FREE_BYTES_MIN {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }
    fs::create_dir(to)?;
    for (name, copy) in [("database", "database"), ("wal", "database-wal"), ("record", "record")] {
        let mut file = File::create(to.join(copy))?;
        io::copy(&mut File::open(slot.join(name))?, &mut file)?;
        file.sync_all()?;
    }
    durable::write(&to.join(REASON_FILE), REASON.as_bytes())
}

/// A database that another replication engine (LiteFS) is about to overwrite.
pub struct ForeignDatabase<'a> {
    pub name: &'a DatabaseName,
    /// The number and the checksum of its last transaction.
    pub position: Position,
    /// The reason, shown to users.
    pub why: &'a str,
    /// The time, in seconds since 1970.
    pub seconds: u64,
}

impl ForeignDatabase<'_> {
    /// Makes a directory in `aside`, lets `copy_files` fill it, and returns it. Returns `None` if a copy at this
    /// position exists already.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn set_aside(
        &self,
        aside: &Path,
        copy_files: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<Option<PathBuf>> {
        let Self { name, position, why, seconds } = *self;
        // Directories are named `<name>-<incarnation>-<seconds>`. Such a database has no incarnation, so that is 0.
        let prefix = format!("{name}-0-");
        for entry in fs::read_dir(aside)?.flatten() {
            let is_known = entry.file_name().to_string_lossy().starts_with(&prefix)
                && DatabaseMetadata::read(&entry.path().join("record")).is_ok_and(|metadata| {
                    metadata.is_some_and(|metadata| metadata.position == position)
                });
            if is_known {
                return Ok(None);
            }
        }
        // If the name is taken, add `-1`, `-2` and so on.
        let target = (0..u32::MAX)
            .map(|number| {
                let more = if number == 0 { String::new() } else { format!("-{number}") };
                aside.join(format!("{prefix}{seconds}{more}"))
            })
            .find(|target| !target.exists())
            .ok_or_else(|| io::Error::other("there is no unused name left"))?;
        // Listings skip this name until the directory is complete.
        let incomplete = aside.join(format!("{INCOMPLETE}{name}-{seconds}"));
        if incomplete.exists() {
            fs::remove_dir_all(&incomplete)?;
        }
        fs::create_dir(&incomplete)?;
        // Remove a failed copy, because the caller's next attempt has another name.
        copy_files(&incomplete).inspect_err(|_| _ = fs::remove_dir_all(&incomplete))?;
        let metadata = DatabaseMetadata { position, ..DatabaseMetadata::empty(name.clone()) };
        let metadata = metadata.encode().map_err(io::Error::other)?;
        durable::write(&incomplete.join("record"), &metadata)?;
        durable::write(&incomplete.join(REASON_FILE), why.as_bytes())?;
        fs::rename(&incomplete, &target)?;
        durable::sync_directory(aside)?;
        Ok(Some(target))
    }
}
