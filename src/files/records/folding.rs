//! The end of a record's life: it is folded into the tree, or it is lost.
//!
//! A *record* describes one change of the files in the directory of an application, a service that the cluster runs on
//! one node at a time. That node logs records because they are cheaper than transactions of the *tree*, the replicated
//! SQLite database of all ordinary files. Normally a record goes through these steps:
//!
//! 1. It is committed to the Raft log in a *batch*, which the Raft state machine (the cluster's state) keeps. Each node
//!    lays the batches over its tree in memory.
//! 2. The next transaction of the tree *folds* the records, which means that it stores their effect. It also stores
//!    *marks*: for each node and directory, the number of the last record that the tree has.
//! 3. A further entry of the log tells the state machine to drop the batch.
//!
//! [`FoldTimer`] brings about steps 2 and 3.
//!
//! A record belongs to one *epoch*, the period in which its node has the right to run the application. If that ends
//! before step 1, the record is *lost*, and [`set_aside_lost`] saves its content.
//!
//! # Rules
//!
//! - **Records end with their epoch.** The log accepts a batch only in its epoch. The records that are uncommitted when
//!   that ends never take effect. Their content goes to `lost+found`, and a later sync there fails. Without it, the
//!   application moves away and back, and an old rename replaces newer work.
//! - **A batch stays until it is folded.** The cluster's state has each batch until the stored tree has its records,
//!   and a node keeps it until it shows that tree. The backup, an export and a snapshot take the tree after a fold.
//!   Without it, the log is purged, and a restored row names a missing file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::executor::block_on;

use super::own::Uncommitted;
use super::record::{Durability, Record};
use crate::error::Result;
use crate::queue::CommitQueue;
use crate::tables::{Action, FileId, NewContent, Permissions, PieceId, Tables};
use crate::tree::{Tree, VERDICT_TIMEOUT};

pub const FOLD_PERIOD: Duration = Duration::from_millis(500);

/// A batch is normally folded by the node that has made it, which has its changes in memory already. The leader steps
/// in after this time.
const LEADER_DELAY: Duration = Duration::from_secs(1);

/// The oldest batch in the cluster's state.
#[derive(Clone, Copy)]
struct OldestBatch {
    /// The index of its entry in the Raft log.
    index: u64,
    /// When this node first saw it as the oldest one.
    since: Instant,
}

/// The job that folds batches which have waited for long enough.
#[derive(Default)]
pub struct FoldTimer(Option<OldestBatch>);

impl FoldTimer {
    /// Runs one round. Call it every [`FOLD_PERIOD`]. Blocks the calling thread.
    pub fn fold_if_due(&mut self, tree: &Tree, queue: &CommitQueue) -> Result<()> {
        let cluster = tree.databases.cluster();
        let batches = cluster.unfolded_batches(tree.position().txid);
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
        // The timer starts again whenever another batch becomes the oldest.
        let since = match self.0 {
            Some(oldest) if oldest.index == first.index => oldest.since,
            _ => Instant::now(),
        };
        self.0 = Some(OldestBatch { index: first.index, since });
        let is_due = if first.node == cluster.own_id() {
            since.elapsed() >= FOLD_PERIOD / 2
        } else {
            tree.leads() && since.elapsed() >= LEADER_DELAY
        };
        if !is_due || tree.check_writable().is_err() {
            return Ok(());
        }
        block_on(queue.fold())?;
        // Let the state drop the batches that the stored tree really has, according to its marks. Dropping any other
        // batch would lose its records.
        let last_folded_index = match tree.stored_marks()?.first_unfolded(batches.iter()) {
            Some(first_unfolded_index) => first_unfolded_index - 1,
            None => last.index,
        };
        let proposals = tree.databases.own_proposals();
        Ok(block_on(proposals.commit_folded(last_folded_index, VERDICT_TIMEOUT))?)
    }
}

/// Stores in `lost+found` the last version of each file that the `lost` records have written. Returns the ids of the
/// entries that they would have made. `owner` owns the directories in `lost+found`.
///
/// This concerns only records with [`Durability::Behind`], whose `close` has returned without waiting for a quorum. For
/// any other record, the open file still has the content, and saves it by itself.
pub fn set_aside_lost(
    tables: &Tables<'_>,
    lost: &Uncommitted,
    owner: Permissions,
) -> Result<BTreeSet<FileId>> {
    let mut made = BTreeSet::new();
    // The last change of each file so far, and the ids of all its pieces (64 KiB each) after that change.
    let mut versions = BTreeMap::<FileId, (NewContent, Vec<PieceId>)>::new();
    for record in &lost.records {
        let actions =
            Record::decode_all(&record.bytes)?.into_iter().flat_map(|decoded| decoded.actions);
        for action in actions {
            match action {
                Action::Make { id, .. } => {
                    made.insert(id);
                }
                // The program has removed the file's last name, so its content need not be saved.
                Action::Remove { last_of: Some(id), .. } => {
                    versions.remove(&id);
                }
                // A record has only the changed pieces, so each is applied on top of the file's previous version.
                Action::Content(content) if record.promise == Durability::Behind => {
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
    // With the mark at the last of them, the records count as done. They are never replayed, and their node drops them.
    tables.marks().raise(tables.node(), &lost.writer.directory, lost.last_number())?;
    Ok(made)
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
