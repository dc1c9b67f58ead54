//! Finds out whether a path was a database, a file or a directory at the wanted time, and looks it up in the backup
//! accordingly. Every restore of a path begins here.

use std::path::Path;

use super::contents::Contents;
use super::error::{RestoreError, Result};
use super::source::Source;
use super::sqlite_files::database_name;
use super::workspace::Workspace;
use litefs_py_backup::{BackupError, Wanted};
use litefs_py_base::DatabaseName;

/// Whether a single database's owner and mode have to be looked up even if that means downloading a large tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerLookup {
    Always,
    IfCheap,
}

/// Finds what the path `root` held at the time `at_ms`, or in the newest state. A database can also be chosen by
/// `position`.
///
/// This tries the possibilities in turn, because the backup's list of files does not tell which were databases.
pub fn find(
    source: &Source,
    workspace: &Workspace,
    root: &Path,
    at_ms: Option<i64>,
    position: Option<Wanted>,
    owner: OwnerLookup,
) -> Result<Contents> {
    let needs_owner = owner == OwnerLookup::Always;
    let wanted = match (at_ms, position) {
        (Some(at_ms), _) => Wanted::At(at_ms),
        (None, Some(position)) => position,
        (None, None) => Wanted::Newest,
    };

    // First try the path as a database. It needs no common restore point with others, so more states can be restored.
    let name = database_name(root);
    let mut why_no_database = None;
    if let Some(name) = &name {
        match source.plan(name, wanted) {
            Ok(plan) => {
                let owner_at_ms = if position.is_some() { Some(plan.time_ms) } else { at_ms };
                return Contents::for_database(
                    source,
                    workspace,
                    name,
                    plan,
                    owner_at_ms,
                    needs_owner,
                );
            }
            Err(error) if error.is_absence() && position.is_none() => why_no_database = Some(error),
            Err(error) => return Err(error.into()),
        }
    } else if position.is_some() {
        return Err(RestoreError::PositionOfFiles);
    }

    // Then try it as a file or a directory.
    let contents = Contents::for_time(source, workspace, root, at_ms)?;
    if !contents.items.is_empty() {
        return Ok(contents);
    }

    // If no time was given, a deleted database is restored as it was a millisecond before its deletion.
    if at_ms.is_none()
        && let Some(name) = &name
        && let Some(deleted_ms) = deletion_time_ms(source, name)
    {
        let last_ms = deleted_ms - 1;
        let plan = source.plan(name, Wanted::At(last_ms))?;
        return Contents::for_database(source, workspace, name, plan, Some(last_ms), needs_owner);
    }

    // Nothing was found. If the path was a database at another time, that error is the more helpful one.
    match why_no_database {
        Some(error @ (BackupError::Deleted { .. } | BackupError::TooEarly { .. })) => {
            Err(error.into())
        }
        _ => Err(source.not_found(root, at_ms)),
    }
}

/// When the database of this name was deleted or excluded from the backup, or `None` if it still exists or never did.
fn deletion_time_ms(source: &Source, name: &DatabaseName) -> Option<i64> {
    // Each of the catalog's `lines` is a full copy of the database with the changes after it.
    source.catalog.databases().get(name)?.lines.last()?.ended_ms
}
