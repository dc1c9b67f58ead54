//! The end of a record's life: it is folded into the tree, or it is lost.
//!
//! A *record* describes one change of the files in an application's directory. Committed records arrive in *batches* of
//! the Raft log, and the cluster's replicated state keeps them. Each node shows them in an *overlay* on top of the
//! *tree*, the replicated SQLite database of all ordinary files. Any transaction of the tree *folds* them: it stores
//! their effect, and *marks* that say up to which record the tree has them. [`FoldTimer`] makes such a transaction if
//! no other one comes, and then lets the state drop the batches.
//!
//! A record belongs to one *epoch*, the period in which its node has the right to run the application.
//! [`set_aside_lost`] handles the records that missed the end of their epoch.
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

/// The node that has made a batch folds it, because it has the overlay already. The leader steps in after this time.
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
        let shown = tree.position();
        let batches = cluster.unfolded_batches(shown.txid);
        let (Some(first), Some(last)) = (batches.first(), batches.last()) else { return Ok(()) };
        let since = match self.0 {
            Some(oldest) if oldest.index == first.index => oldest.since,
            _ => Instant::now(),
        };
        self.0 = Some(OldestBatch { index: first.index, since });
        let is_due = if first.node == cluster.me() {
            since.elapsed() >= FOLD_PERIOD / 2
        } else {
            tree.leads() && since.elapsed() >= LEADER_DELAY
        };
        if !is_due || tree.check_writable().is_err() {
            return Ok(());
        }
        block_on(queue.fold())?;
        // Only the stored tree can say what the state may drop. Otherwise a record could be in neither.
        let unfolded = tree.stored_marks()?.first_unfolded(batches.iter());
        let index = unfolded.map_or(last.index, |index| index - 1);
        Ok(block_on(tree.databases.own_proposals().commit_folded(index, VERDICT_TIMEOUT))?)
    }
}

/// Stores in `lost+found` the last version of each file that the `lost` records have written, and marks them as done.
/// Returns the ids of the entries that they would have made. `owner` owns `lost+found`.
///
/// Only content whose call has returned early (write-behind) is stored. Any other content is still in its open file.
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
                Action::Content(content) if own.promise == Durability::Behind => {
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
