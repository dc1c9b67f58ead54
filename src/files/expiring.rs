//! Deletes the rows that no file uses any more (docs/internals/decisions/replaced-content.md).
//!
//! Each node watches these rows in its stored tree, and *releases* the replaced content that it does not need. Rule 200:
//! the leader deletes content at once only if all members have released it. Everything else expires by the clock
//! (Rule 74), so a member that is down keeps nothing for longer than that.

use std::collections::BTreeSet;
use std::time::Instant;

use futures::executor::block_on;

use super::error::Result;
use super::open_files::OpenFiles;
use super::queue::{CommitQueue, Kind};
use super::tables::{ExpiryTimers, PieceId, Tables, UnusedRow, in_block, row_of};
use super::tree::Tree;
use litefs_py_blocks::Released;

/// How many expired rows one transaction deletes.
const EXPIRED_AT_ONCE: usize = 256;

#[derive(Default)]
pub struct Expirer {
    timers: ExpiryTimers,
}

impl Expirer {
    /// Only the leader deletes, but all nodes run the timers, so that a change of leader does not restart them. Blocks.
    pub fn expire(
        &mut self,
        tree: &Tree,
        queue: &CommitQueue,
        open_files: &OpenFiles,
    ) -> Result<()> {
        let reused = tree.holds.reused_within(tree.expiry);
        // Without a quorum nobody could renew.
        if !tree.exists() || !tree.databases.cluster().hears_majority() {
            self.timers = ExpiryTimers::default();
            return Ok(());
        }
        // Not the records on top of it, because the backup and an export may have a tree without them.
        let unused = tree.read_folded(|tables| tables.unused_rows().all())?;
        let now = Instant::now();
        let mut expired = self.timers.update(&unused, now, tree.expiry);
        // The holds come before the open files, because a hold may end by giving its pieces to one of them.
        let limit = tree.holds.oldest().map_or(now, |taken| taken.min(now));
        let mut released = self.timers.replaced_before(limit);
        if !released.is_empty() {
            let reused = reused.into_iter().map(|block| in_block(block, 0)).collect();
            let needed = needed_of(&unused, reused, tree, open_files)?;
            released.retain(|row| row.content().is_some_and(|(id, _)| !needed.contains(&id)));
        }
        tree.blocks.release(released.iter().filter_map(UnusedRow::content).collect());
        if tree.leads() && !released.is_empty() {
            let by_all = block_on(tree.blocks.released_by(tree.databases.cluster().others()));
            expired.extend(among(released, &by_all));
        }
        // Rows with neighbouring ids share their pages.
        expired.sort_unstable();
        expired.dedup();
        for rows in expired.chunks(EXPIRED_AT_ONCE).take_while(|_| tree.leads()) {
            let rows = rows.to_vec();
            let delete = move |tables: &Tables<'_>| {
                rows.iter().try_for_each(|row| tables.unused_rows().expire(*row))
            };
            block_on(queue.submit(Kind::Small, delete))?;
        }
        Ok(())
    }
}

/// `needed`, with those among the unused rows that open files name, and the pieces beneath their patches.
fn needed_of(
    unused: &[UnusedRow],
    mut needed: BTreeSet<PieceId>,
    tree: &Tree,
    open_files: &OpenFiles,
) -> Result<BTreeSet<PieceId>> {
    let unused: BTreeSet<_> = unused.iter().filter_map(|row| Some(row.content()?.0)).collect();
    for open in open_files.all() {
        open.for_each_piece(|id| needed.extend(unused.get(&row_of(id))));
    }
    tree.read_folded(|tables| tables.pieces().with_bases(&needed))
}

fn among(rows: Vec<UnusedRow>, released: &Released) -> impl Iterator<Item = UnusedRow> {
    rows.into_iter().filter(|row| row.content().is_some_and(|it| released.contains(&it)))
}
