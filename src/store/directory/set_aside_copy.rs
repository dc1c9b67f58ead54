//! Keeps a copy of a database of another engine in `aside`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::names::{INCOMPLETE, WHY};
use crate::record::Record;
use litefs_py_base::durable;
use litefs_py_base::{DatabaseName, Position};

/// A database that another engine is about to overwrite.
pub struct ForeignDatabase<'a> {
    pub name: &'a DatabaseName,
    pub position: Position,
    /// The reason, shown to users.
    pub why: &'a str,
    /// The time, in seconds since 1970.
    pub seconds: u64,
}

impl ForeignDatabase<'_> {
    /// Makes a directory in `aside` and lets `copy_files` fill it. Returns the directory. `None`: a copy of this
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
        let prefix = format!("{name}-0-");
        for entry in fs::read_dir(aside)?.flatten() {
            let is_known = entry.file_name().to_string_lossy().starts_with(&prefix)
                && Record::read(&entry.path().join("record"))
                    .is_ok_and(|record| record.is_some_and(|record| record.position == position));
            if is_known {
                return Ok(None);
            }
        }
        let place = (0..u32::MAX)
            .map(|number| {
                let more = if number == 0 { String::new() } else { format!("-{number}") };
                aside.join(format!("{prefix}{seconds}{more}"))
            })
            .find(|place| !place.exists())
            .ok_or_else(|| io::Error::other("there is no unused name left"))?;
        // Listings skip this name until the directory is complete.
        let incomplete = aside.join(format!("{INCOMPLETE}{name}-{seconds}"));
        if incomplete.exists() {
            fs::remove_dir_all(&incomplete)?;
        }
        fs::create_dir(&incomplete)?;
        // The caller tries again, under another name.
        copy_files(&incomplete).inspect_err(|_| _ = fs::remove_dir_all(&incomplete))?;
        let record = Record { position, ..Record::empty(name.clone()) };
        let record = record.encode().map_err(io::Error::other)?;
        durable::write(&incomplete.join("record"), &record)?;
        durable::write(&incomplete.join(WHY), why.as_bytes())?;
        fs::rename(&incomplete, &place)?;
        durable::sync_directory(aside)?;
        Ok(Some(place))
    }
}
