//! Deletes unused rows from the *tree*, the replicated SQLite database of all ordinary files.
//!
//! An unused row is the entry of a removed file, or content that no file uses. The leader deletes it for one of two
//! reasons:
//!
//! - It has *expired*: it has been unused for a fixed time, by default two minutes.
//! - It is content that a file has replaced, and all members have *released* it, which says that they do not need it.
//!
//! Content is a *piece* of 64 KiB, or a *block* of up to 4 MiB, whose pieces share one row. The nodes name a row of
//! content by a [`PieceId`]: a piece's own id, or that of a block's first piece ([`row_of`]).

use std::collections::BTreeSet;
use std::time::Instant;

use futures::executor::block_on;

use crate::error::Result;
use crate::open_files::OpenFiles;
use crate::queue::{ChangeKind, CommitQueue};
use crate::tables::{ExpiryTimers, PieceId, Tables, UnusedRow, in_block, use_count_key};
use crate::tree::Tree;
use litefs_py_blocks::{BlockId, Released};

/// How many expired rows one transaction deletes.
const EXPIRED_AT_ONCE: usize = 256;

/// The job that releases this node's replaced content and, on the leader, deletes released and expired rows.
#[derive(Default)]
pub struct Expirer {
    /// When this node first saw each unused row.
    timers: ExpiryTimers,
}

impl Expirer {
    /// Runs one round. Only the leader deletes, but all nodes run the timers, so that a change of leader does not
    /// restart them. Blocks the calling thread.
    pub fn expire(
        &mut self,
        tree: &Tree,
        queue: &CommitQueue,
        open_files: &OpenFiles,
    ) -> Result<()> {
        // The blocks that uploads have relied on lately. The call also forgets older ones, so it precedes the early
        // return.
        let reused = tree.holds.reused_within(tree.expiry);
        // Without a quorum nobody could restart the timer of a row that it needs, so that time must not count toward
        // its expiry.
        if !tree.exists() || !tree.databases.cluster().has_recent_quorum() {
            self.timers = ExpiryTimers::default();
            return Ok(());
        }
        // `read_folded` reads the tree as it is stored, without the logged changes that are not folded into it yet. The
        // backup or an export may have the tree without those, and still need what they replace.
        let unused = tree.read_without_overlay(|tables| tables.unused_rows().all())?;
        let now = Instant::now();
        let mut deletable = self.timers.update(&unused, now, tree.expiry);
        let released = self.release(tree, open_files, &unused, reused, now)?;
        if tree.leads() && !released.is_empty() {
            let by_all = block_on(tree.blocks.released_by_all(tree.databases.cluster().others()));
            deletable.extend(released_among(released, &by_all));
        }
        delete_if_leading(tree, queue, deletable)
    }

    /// Releases the content that was replaced before the oldest reader took its [hold](super::Hold), unless an open
    /// file needs it, or it is among the `reused` blocks. Returns the released rows.
    fn release(
        &self,
        tree: &Tree,
        open_files: &OpenFiles,
        unused: &[UnusedRow],
        reused: Vec<BlockId>,
        now: Instant,
    ) -> Result<Vec<UnusedRow>> {
        // The holds are read before the open files, because a hold may end by giving its pieces to an open file.
        let oldest_hold = tree.holds.oldest().map_or(now, |taken| taken.min(now));
        let mut released = self.timers.replaced_before(oldest_hold);
        if !released.is_empty() {
            let reused = reused.into_iter().map(|block| in_block(block, 0)).collect();
            let needed = needed_rows(unused, reused, tree, open_files)?;
            released
                .retain(|row| row.release_key().is_some_and(|(id, _stamp)| !needed.contains(&id)));
        }
        // This only stores the list, for which the leader asks.
        tree.blocks.set_released(released.iter().filter_map(UnusedRow::release_key).collect());
        Ok(released)
    }
}

fn delete_if_leading(tree: &Tree, queue: &CommitQueue, mut all_rows: Vec<UnusedRow>) -> Result<()> {
    // Delete them in the order of their ids, because neighbouring rows share pages, which keeps each transaction
    // small.
    all_rows.sort_unstable();
    all_rows.dedup();
    for rows in all_rows.chunks(EXPIRED_AT_ONCE).take_while(|_| tree.leads()) {
        let rows = rows.to_vec();
        let delete = move |tables: &Tables<'_>| {
            rows.iter().try_for_each(|row| tables.unused_rows().delete_expired(*row))
        };
        block_on(queue.submit(ChangeKind::Small, delete))?;
    }
    Ok(())
}

/// Returns the ids of the rows that this node must not release: those in `needed`, and the `unused` rows that open
/// files refer to. A piece may be stored as its differences from another one, its base, so the bases of these are added
/// too.
fn needed_rows(
    unused: &[UnusedRow],
    mut needed: BTreeSet<PieceId>,
    tree: &Tree,
    open_files: &OpenFiles,
) -> Result<BTreeSet<PieceId>> {
    let unused: BTreeSet<_> =
        unused.iter().filter_map(UnusedRow::release_key).map(|(id, _stamp)| id).collect();
    for open in open_files.all() {
        open.for_each_piece(|id| needed.extend(unused.get(&use_count_key(id))));
    }
    tree.read_without_overlay(|tables| tables.pieces().with_bases(&needed))
}

/// Returns those of `rows` that are in `released`.
fn released_among(rows: Vec<UnusedRow>, released: &Released) -> impl Iterator<Item = UnusedRow> {
    rows.into_iter()
        .filter(|row| row.release_key().is_some_and(|content| released.contains(&content)))
}
