//! Decides whether a path names a database, a file or a directory, and which of its states is meant.

use std::path::Path;

use super::contents::{Contents, database_name};
use super::error::{RestoreError, Result};
use super::source::Source;
use super::workspace::Workspace;
use litefs_py_backup::{BackupError, Wanted};

/// Whether a single database's owner and mode have to be looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Needed,
    NotNeeded,
}

/// Finds what the path held. A single database needs no recorded moment, so more of its states can be restored.
pub fn find(
    source: &Source,
    workspace: &Workspace,
    root: &Path,
    at_ms: Option<i64>,
    position: Option<Wanted>,
    owner: Owner,
) -> Result<Contents> {
    let needs_owner = owner == Owner::Needed;
    let wanted = at_ms.map(Wanted::At).or(position).unwrap_or(Wanted::Newest);
    let name = database_name(root);
    let mut absence = None;
    if let Some(name) = &name {
        match source.plan(name, wanted) {
            Err(error) if error.is_absence() && position.is_none() => absence = Some(error),
            plan => {
                let plan = plan?;
                let at_ms = position.map(|_| plan.time_ms).or(at_ms);
                return Contents::of_database(source, workspace, name, plan, at_ms, needs_owner);
            }
        }
    } else if position.is_some() {
        return Err(RestoreError::PositionOfFiles);
    }
    let contents = Contents::read(source, workspace, root, at_ms)?;
    if !contents.items.is_empty() {
        return Ok(contents);
    }
    let deleted_ms =
        name.as_ref().and_then(|name| source.catalog.databases().get(name)?.lines.last()?.ended_ms);
    match (name, deleted_ms, absence) {
        (Some(name), Some(deleted_ms), _) if at_ms.is_none() => {
            let plan = source.plan(&name, Wanted::At(deleted_ms - 1))?;
            Contents::of_database(source, workspace, &name, plan, Some(deleted_ms - 1), needs_owner)
        }
        (_, _, Some(error @ (BackupError::Deleted { .. } | BackupError::TooEarly { .. }))) => {
            Err(error.into())
        }
        _ => Err(source.lacks(root, at_ms)),
    }
}
