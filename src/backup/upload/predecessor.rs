//! Finds out what the last Raft leader has left in a backup *target* (a bucket or a directory).
//!
//! The target stores each database in a *line*, a directory with a full copy and LTX files with the later changes. The
//! target's index, the *catalog*, marks a line as *open* while a leader adds files to it. The catalog is not written
//! for each file, so an open line may reach further than the catalog says.

use std::collections::BTreeSet;

use crate::error::BackupError;
use crate::layout::{Catalog, LineInfo, files_of, header_of, position_after};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_logic::cluster::BackupClaim;
use litefs_py_logic::ltx::Header;

/// The fewest lines that one thread checks, and the most threads that run.
const LINES_PER_THREAD_MIN: usize = 16;
const THREADS_MAX: usize = 16;

/// The leader that had claimed the catalog before this one.
pub struct Predecessor {
    pub claim: BackupClaim,
    /// The databases whose lines were still open. The lines that it had inherited and not yet made safe against late
    /// files of its own predecessor (`needs_bridge`) are left out.
    pub open_lines: BTreeSet<DatabaseName>,
}

impl Predecessor {
    /// The leader that has written this catalog. Returns `None` if it has left no line open.
    pub fn from_catalog(catalog: &Catalog) -> Option<Self> {
        if !catalog.live().any(|(_, line)| line.is_open) {
            return None;
        }
        let open = catalog.live().filter(|(_, line)| line.is_open && !line.needs_bridge);
        let open_lines = open.map(|(name, _)| name.clone()).collect();
        Some(Self { claim: catalog.summary.claim, open_lines })
    }
}

/// Records in the catalog how far the last leader's open lines really reach, and closes them.
pub fn close_open_lines(target: &Target, catalog: &mut Catalog) -> Result<(), BackupError> {
    for (name, header) in read_last_headers(target, catalog)? {
        catalog.change_line(&name, |line| {
            line.is_open = false;
            line.is_damaged |= header.is_err();
        });
        if let Ok(Some(header)) = header {
            catalog.change_line(&name, |line| line.position = position_after(&header));
            // `time_ms` bounds all times in the catalog, and `stored_ms` is the time of the last upload.
            catalog.summary.time_ms = catalog.summary.time_ms.max(header.timestamp_ms);
            catalog.summary.stored_ms = catalog.summary.stored_ms.max(Some(header.timestamp_ms));
        }
    }
    Ok(())
}

/// A database with the result of [`last_header`] for its line.
type LastHeader = (DatabaseName, Result<Option<Header>, BackupError>);

/// Calls [`last_header`] for each open line. Damage concerns only one line, so it is returned with that line's database.
/// Any other error fails the whole call.
fn read_last_headers(target: &Target, catalog: &Catalog) -> Result<Vec<LastHeader>, BackupError> {
    let open: Vec<_> = catalog.live().filter(|(_, line)| line.is_open).collect();
    let read_headers = |lines: &[(&DatabaseName, &LineInfo)]| -> Result<Vec<_>, BackupError> {
        let mut headers = Vec::new();
        for (name, line) in lines {
            match last_header(target, name, line) {
                Err(error) if !error.is_damage() => return Err(error),
                header => headers.push(((*name).clone(), header)),
            }
        }
        Ok(headers)
    };
    // Each line takes requests to the target, so the lines are shared among threads.
    let shares = open.chunks(open.len().div_ceil(THREADS_MAX).max(LINES_PER_THREAD_MIN));
    let headers_by_share: Result<Vec<_>, _> = std::thread::scope(|scope| {
        let threads: Vec<_> = shares.map(|lines| scope.spawn(|| read_headers(lines))).collect();
        let joined = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        joined.map(|share| share.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    });
    Ok(headers_by_share?.into_iter().flatten().collect())
}

/// The header of a line's last file, if the catalog does not know of that file.
fn last_header(
    target: &Target,
    name: &DatabaseName,
    line: &LineInfo,
) -> Result<Option<Header>, BackupError> {
    let directory = line.directory(name);
    let target = &target.with_level_names_of(&directory)?;
    // Level 0 has one file for each upload, so it reaches furthest.
    let level = 0;
    let last = files_of(target, &directory, level, line.position.txid)?.pop();
    last.map(|file| header_of(target, &file.path(target, &directory))).transpose()
}
