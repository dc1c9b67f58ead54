//! Saves the content of *lost* records, and remembers the loss so that later syncs can fail.
//!
//! A *record* describes one change of the files in the directory of an application that runs on this node. The
//! application's stay on this node is an *epoch*, and a [`SoleWriter`] names the directory and the epoch. Records have
//! rising numbers. One is lost if its epoch ends before it has reached the Raft log. For example, a program writes
//! `report.pdf` while the node is cut off, and the cluster then moves the application to another node.
//!
//! The next transaction of the *tree*, the replicated database of all ordinary files, handles each [`RecordRun`] of lost
//! records, which are those of one directory and epoch:
//!
//! 1. [`set_aside_lost`] changes the tree's [`Tables`]. It stores the content of `report.pdf` in `lost+found`.
//! 2. [`OwnRecords::note_loss`] changes only this node's memory. [`OwnRecords`] has this node's records that the tree
//!    lacks, and keeps in `losses` the last [`Loss`] of each directory. The methods at the end answer from that map.
//!
//! # Rules
//!
//! - **Records end with their epoch.** The log accepts records only in their epoch, so lost ones never take effect. Their
//!   content goes to `lost+found`, and a later `fsync` in the application's directory fails. Otherwise, if the
//!   application moved away and back, an old rename could replace newer work.

use std::collections::{BTreeMap, BTreeSet};

use super::own::OwnRecords;
use super::record::{Durability, Record, SoleWriter};
use super::run::RecordRun;
use crate::error::Result;
use crate::tables::{Action, FileId, NewContent, Permissions, PieceId, Tables};
use litefs_py_base::applications::is_within;

/// Stores in `lost+found` the last version of each file that the `lost` records have written, and marks the records as
/// done with. `owner` owns the directories there. Returns the ids of the files that the records would have created.
///
/// Content is saved only for records with [`Durability::WriteBehind`]. Their `close` has returned without waiting for a
/// quorum, so only the record has the content. For any other record, the open file still has it, and saves it by
/// itself.
pub fn set_aside_lost(
    tables: &Tables<'_>,
    lost: &RecordRun,
    owner: Permissions,
) -> Result<BTreeSet<FileId>> {
    let mut created_ids = BTreeSet::new();
    // The last change of each file so far, and the ids of all its pieces (64 KiB each) after that change.
    let mut versions = BTreeMap::<FileId, (NewContent, Vec<PieceId>)>::new();
    for record in &lost.records {
        // The bytes are one encoded record, so `decode_all`, which is made for whole entries of the log, yields only
        // one.
        let actions =
            Record::decode_all(&record.bytes)?.into_iter().flat_map(|decoded| decoded.actions);
        for action in actions {
            match action {
                Action::Make { id, .. } => {
                    created_ids.insert(id);
                }
                // The program has removed the file's last name, so its content need not be saved.
                Action::Remove { last_of: Some(id), .. } => {
                    versions.remove(&id);
                }
                // A record has only the changed pieces, so each is applied on top of the file's previous version.
                Action::Content(content) if record.durability == Durability::WriteBehind => {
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
    // For each node and directory, the tree has a *mark*, the number up to which all nodes skip the records. Raising it
    // past the lost records means that they are never replayed, and that this node drops them.
    tables.marks().raise(tables.node(), &lost.writer.directory, lost.last_number())?;
    Ok(created_ids)
}

/// Returns the pieces of the version that `content` has changed. If the file has another version by now, there are
/// none, and the copy has zeros in place of the bytes that did not change.
fn previous_pieces(tables: &Tables<'_>, content: &NewContent) -> Result<Vec<PieceId>> {
    match tables.entries().get(content.entry.id)? {
        Some(entry) if entry.version == content.previous_version => {
            tables.entries().pieces(entry.id)
        }
        _ => Ok(Vec::new()),
    }
}

/// The records of a directory that were uncommitted when an epoch ended.
pub(super) struct Loss {
    epoch: u64,
    /// The number of the first lost record.
    first_number: i64,
    /// The files that the lost records would have made.
    files: BTreeSet<FileId>,
}

impl OwnRecords {
    /// Remembers that these records are lost, so that later syncs can fail. `files` are those that they created.
    pub fn note_loss(&self, lost: &RecordRun, files: BTreeSet<FileId>) {
        let first_number = lost.records.first().map_or(0, |first| first.number);
        let SoleWriter { directory, epoch } = lost.writer.clone();
        let mut loss = Loss { epoch, first_number, files };
        let mut state = self.state.lock();
        // This replaces the directory's previous loss. But one epoch can lose records twice, because a call that was
        // under way can add one after the first loss. The two losses are then combined.
        if let Some(mut earlier) =
            state.losses.remove(&directory).filter(|earlier| earlier.epoch == epoch)
        {
            loss.first_number = earlier.first_number.min(first_number);
            loss.files.append(&mut earlier.files);
        }
        state.losses.insert(directory, loss);
    }

    pub fn has_losses(&self) -> bool {
        !self.state.lock().losses.is_empty()
    }

    /// Whether this record may have been lost. Only the last loss of a directory is known. If that is of a later epoch,
    /// the record's fate is unknown, and it counts as lost.
    pub fn may_be_lost(&self, writer: &SoleWriter, number: i64) -> bool {
        let state = self.state.lock();
        state.losses.get(&writer.directory).is_some_and(|loss| {
            loss.epoch > writer.epoch || (loss.epoch == writer.epoch && loss.first_number <= number)
        })
    }

    /// Whether a lost record would have created this file.
    pub fn has_lost_file(&self, file: FileId) -> bool {
        self.state.lock().losses.values().any(|loss| loss.files.contains(&file))
    }

    /// Whether this path lies in a directory in which records were lost.
    pub fn has_loss_at(&self, path: &[u8]) -> bool {
        self.state.lock().losses.keys().any(|directory| is_within(path, directory.as_bytes()))
    }
}
