//! Keeps a copy of a database whose WAL has commits that the cluster will never have (nothing-discarded).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::names::{INCOMPLETE, WHY, make_aside_directory};
use crate::error::{StoreError, io_at};
use litefs_py_base::durable;

/// The copy leaves this much of the disk to the log.
const FREE_BYTES_MIN: u64 = 256 << 20;

const REASON: &str =
    "with --write-behind=all, its last commits had returned but may not have reached a quorum";

/// Copies the database in `slot` with its WAL, and returns the directory of the copy. Nobody may write to them meanwhile.
pub fn copy_aside(slot: &Path, now: SystemTime) -> Result<PathBuf, StoreError> {
    let aside = slot.ancestors().nth(2).unwrap_or(slot).join("aside");
    let number = slot.file_name().unwrap_or_default().to_string_lossy();
    let incomplete = aside.join(format!("{INCOMPLETE}tail-{number}"));
    let copied = copy(slot, &incomplete).map_err(io_at("copying the database to", &incomplete));
    let named = copied.and_then(|()| {
        let target = make_aside_directory(&aside, slot, now)?;
        let renamed =
            fs::rename(&incomplete, &target).and_then(|()| durable::sync_directory(&aside));
        renamed.map_err(io_at("setting aside", &target)).map(|()| target)
    });
    named.inspect_err(|_| _ = fs::remove_dir_all(&incomplete))
}

fn copy(slot: &Path, to: &Path) -> io::Result<()> {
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
    durable::write(&to.join(WHY), REASON.as_bytes())
}
