//! Deletes unused rows from the *tree*, the replicated SQLite database of all ordinary files.
//!
//! An unused row is the entry of a removed file, or *content* that no file has any more: a *piece* of 64 KiB, or a
//! *block* of up to 4 MiB, whose pieces share one row. It cannot be deleted at once, because a program on any node may
//! still be reading it. For example, a program keeps reading the old version of a file that another node has replaced.
//!
//! A row may be deleted for either of two reasons:
//!
//! - It has *expired*: it has been unused for a fixed time, `tree.expiry`, by default two minutes. A node that needs
//!   content for longer copies it, or restarts its timer by a commit ([`super::open_versions`]).
//! - All members have *released* it: each has listed it as content that it does not need. This frees the space of
//!   replaced content sooner.
//!
//! Each node runs [`Expirer::run_round`] periodically. A round updates the timers, which gives the expired rows, and
//! renews this node's list ([`Expirer::release`]). The leader then asks for the lists of the others
//! ([`released_by_all_members`]), and deletes the rows of both kinds ([`delete_if_leading`]).

use std::collections::BTreeSet;
use std::time::Instant;

use futures::executor::block_on;

use crate::error::Result;
use crate::open_files::OpenFiles;
use crate::queue::{ChangeKind, CommitQueue};
use crate::tables::{ExpiryTimers, PieceId, Tables, UnusedRow, row_id_of_block, row_id_of_piece};
use crate::tree::Tree;
use litefs_py_blocks::BlockId;

/// How many rows one transaction deletes.
const DELETED_AT_ONCE: usize = 256;

/// The job that releases content and, on the leader, deletes released and expired rows.
#[derive(Default)]
pub struct Expirer {
    /// When this node first saw each unused row.
    timers: ExpiryTimers,
}

impl Expirer {
    /// Runs one round. Only the leader deletes, but all nodes run the timers, so that a change of leader does not
    /// restart them. Blocks the calling thread.
    pub fn run_round(
        &mut self,
        tree: &Tree,
        queue: &CommitQueue,
        open_files: &OpenFiles,
    ) -> Result<()> {
        // A writer on this node is about to commit a file that reuses these blocks, so they are not released even if
        // they are unused now. The call also forgets the reuses that are older than `tree.expiry`. That must happen in
        // every round, so it precedes the early return.
        let reused_blocks = tree.holds.reused_within(tree.expiry);
        // Without a quorum nobody could restart the timer of a row, so that time must not count toward its expiry.
        if !tree.exists() || !tree.databases.cluster().has_recent_quorum() {
            self.timers = ExpiryTimers::default();
            return Ok(());
        }
        // Read the tree without its *overlay*, the recent changes that are only in memory so far. A backup or an export
        // of the tree lacks those changes, and so still needs the content that they replace.
        let unused = tree.read_without_overlay(|tables| tables.unused_rows().all())?;
        let now = Instant::now();
        let mut deletable = self.timers.update(&unused, now, tree.expiry);
        let released_here = self.release(tree, open_files, &unused, reused_blocks, now)?;
        if tree.leads() && !released_here.is_empty() {
            deletable.extend(released_by_all_members(tree, released_here));
        }
        delete_if_leading(tree, queue, deletable)
    }

    /// Releases the content that files have given up and that this node does not need. Returns its rows.
    fn release(
        &self,
        tree: &Tree,
        open_files: &OpenFiles,
        unused: &[UnusedRow],
        reused_blocks: Vec<BlockId>,
        now: Instant,
    ) -> Result<Vec<UnusedRow>> {
        // A reader of the whole tree, such as the backup, takes a *hold*. It needs all content that was in use at that
        // time or later, so only content that was replaced before the oldest hold can be released.
        //
        // The holds are read before the open files. A hold may end by giving its pieces to an open file, and in the
        // opposite order this could miss both.
        let oldest_hold = tree.holds.oldest().map_or(now, |taken| taken.min(now));
        let mut released = self.timers.replaced_before(oldest_hold);
        if !released.is_empty() {
            let needed = needed_row_ids(tree, open_files, unused, reused_blocks)?;
            released.retain(|row| row.content_row_id().is_some_and(|id| !needed.contains(&id)));
        }
        // Replace the list for which the leader asks. A row's key changes when the row is used again or its timer is
        // restarted, so that an earlier release no longer counts.
        tree.blocks.set_released(released.iter().filter_map(UnusedRow::release_key).collect());
        Ok(released)
    }
}

/// Returns the ids of the rows that this node must not release: the reused blocks, the `unused` rows that open files
/// refer to, and the *bases* of those. A piece may be stored as its differences from another one, its base.
fn needed_row_ids(
    tree: &Tree,
    open_files: &OpenFiles,
    unused: &[UnusedRow],
    reused_blocks: Vec<BlockId>,
) -> Result<BTreeSet<PieceId>> {
    let mut needed: BTreeSet<_> = reused_blocks.into_iter().map(row_id_of_block).collect();
    let unused_ids: BTreeSet<_> = unused.iter().filter_map(UnusedRow::content_row_id).collect();
    for open in open_files.all() {
        open.for_each_piece(|piece| {
            let id = row_id_of_piece(piece);
            if unused_ids.contains(&id) {
                needed.insert(id);
            }
        });
    }
    tree.read_without_overlay(|tables| tables.pieces().with_bases(&needed))
}

/// Asks the other members for their lists, and returns the rows that they have released too. Blocks the calling thread.
fn released_by_all_members(tree: &Tree, mut rows: Vec<UnusedRow>) -> Vec<UnusedRow> {
    let keys = block_on(tree.blocks.released_by_all(tree.databases.cluster().others()));
    rows.retain(|row| row.release_key().is_some_and(|key| keys.contains(&key)));
    rows
}

fn delete_if_leading(tree: &Tree, queue: &CommitQueue, mut all_rows: Vec<UnusedRow>) -> Result<()> {
    // Delete them in the order of their ids, because neighbouring rows share pages, which keeps each transaction
    // small.
    all_rows.sort_unstable();
    all_rows.dedup();
    for rows in all_rows.chunks(DELETED_AT_ONCE).take_while(|_| tree.leads()) {
        let rows = rows.to_vec();
        let delete = move |tables: &Tables<'_>| {
            rows.iter().try_for_each(|row| tables.unused_rows().delete_if_still_unused(*row))
        };
        block_on(queue.submit(ChangeKind::Small, delete))?;
    }
    Ok(())
}
