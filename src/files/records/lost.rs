//! Rule 133: records that are not committed when their epoch ends never take effect, because they could replace newer
//! work. Their content goes to `lost+found` (nothing-discarded), unless a draft still has it.

use std::collections::{BTreeMap, BTreeSet};

use super::own::Uncommitted;
use super::own_record::Promise;
use super::record::Record;
use crate::error::Result;
use crate::tables::{Action, FileId, NewContent, Permissions, PieceId, Tables};

/// Stores the last version of each file, and marks the records as done. Returns the files that they have made. `owner`
/// owns `lost+found`.
pub fn set_aside_lost(
    tables: &Tables<'_>,
    lost: &Uncommitted,
    owner: Permissions,
) -> Result<BTreeSet<FileId>> {
    let mut made = BTreeSet::new();
    let mut versions = BTreeMap::<FileId, (NewContent, Vec<PieceId>)>::new();
    for own in &lost.records {
        for action in Record::decode_all(&own.bytes)?.into_iter().flat_map(|record| record.actions)
        {
            match action {
                Action::Make { id, .. } => _ = made.insert(id),
                Action::Remove { last_of: Some(id), .. } => _ = versions.remove(&id),
                Action::Content(content) if own.promise == Promise::Behind => {
                    let id = content.entry.id;
                    let previous = match versions.remove(&id) {
                        Some((_, pieces)) => pieces,
                        None => previous_pieces(tables, &content)?,
                    };
                    let pieces = tables.actions().store_content(&content, previous)?;
                    versions.insert(id, (content, pieces));
                }
                _ => {}
            }
        }
    }
    for (content, pieces) in versions.values().filter(|(content, _)| content.entry.size > 0) {
        let kept = tables.contents().set_aside(&content.entry, pieces, &content.path, owner)?;
        tracing::warn!(
            kept,
            "an application has moved before a file was replicated; the file is set aside"
        );
    }
    tables.marks().raise(tables.node(), &lost.writer.directory, lost.last_number())?;
    Ok(made)
}

/// If the file has another version by now, the copy has zeros in place of the bytes that did not change.
fn previous_pieces(tables: &Tables<'_>, content: &NewContent) -> Result<Vec<PieceId>> {
    match tables.entries().get(content.entry.id)? {
        Some(entry) if entry.version == content.previous_version => {
            tables.entries().pieces(entry.id)
        }
        _ => Ok(Vec::new()),
    }
}
