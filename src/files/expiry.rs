//! Frees the disk space of content that no file uses, and keeps content for as long as anybody still needs it
//! ([decision](../../docs/internals/decisions/replaced-content.md)).
//!
//! The *tree*, the replicated SQLite database of all ordinary files, stores content as *pieces* of 64 KiB. Large files
//! are in *blocks*, immutable files of up to 4 MiB on each node's disk, which have a row in the tree. When a file is
//! overwritten or removed, its old content is *replaced*. It cannot be deleted at once, because a program on any node
//! may have the old version open, a node may lag, or the backup may be reading it. So it goes through these steps:
//!
//! 1. Each node *releases* the replaced rows that it does not need ([`Expirer`]). A node needs the content of its open
//!    files, and whatever a [`Hold`] protects.
//! 2. The leader deletes a row as soon as all members have released it. Any other unused row *expires* after a fixed
//!    time, by default two minutes, so a member that is down keeps nothing for longer than that.
//! 3. Each node removes the files of the blocks whose rows are gone ([`Sweeper`]).
//!
//! To *renew* a row is to commit a change of it that restarts its expiry time. [`Retention`] does that for content that
//! open files still read. It also has the calls about blocks that the backup and changes of the Raft voters need.
//! [`WriteThrottle`] slows writers down if they replace content faster than it expires. [`crate::upkeep`] runs the
//! periodic jobs of all of these.
//!
//! # Rules
//!
//! - **A node sweeps only blocks that it knows to be expired.** A block's file can arrive before its row. So a node
//!   removes a file without a row only if its own tree has allocated that id already. It also first syncs its note of
//!   how far the Raft log is committed. Without this, a node that lags removes a block that it has just acknowledged,
//!   or restarts into an older tree that still uses the block.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::executor::block_on;
use parking_lot::Mutex;

use super::context::Context;
use super::error::Result;
use super::open::OpenFile;
use super::open_files::OpenFiles;
use super::queue::{ChangeKind, CommitQueue};
use super::salvage::{blocks_of_drafts, follow_packing};
use super::space::room_for_content;
use super::tables::{ExpiryTimers, HOLE, PieceId, Tables, UnusedRow, block_of, in_block, row_of};
use super::tree::Tree;
use litefs_py_base::NodeId;
use litefs_py_base::transfer::TransferError;
use litefs_py_blocks::{Block, BlockId, GROUP_IDS, Released};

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
        // This also forgets old notes of reuse, so it comes before the early return.
        let reused = tree.holds.reused_within(tree.expiry);
        // Without a quorum nobody could renew a row, so that time must not count toward its expiry.
        if !tree.exists() || !tree.databases.cluster().has_recent_quorum() {
            self.timers = ExpiryTimers::default();
            return Ok(());
        }
        // Find the rows whose time has run out. `read_folded` reads the tree as it is stored, without the recent
        // changes that are only laid over it. The backup or an export may have the tree without those, and still need
        // what they replace.
        let unused = tree.read_folded(|tables| tables.unused_rows().all())?;
        let now = Instant::now();
        let mut expired = self.timers.update(&unused, now, tree.expiry);
        // Release the content that was replaced before the oldest hold, unless an open file or an upload needs it. The
        // holds are read before the open files, because a hold may end by giving its pieces to an open file.
        let oldest_hold = tree.holds.oldest().map_or(now, |taken| taken.min(now));
        let mut released = self.timers.replaced_before(oldest_hold);
        if !released.is_empty() {
            // Among the ids of pieces, a whole block goes by the id of its first piece.
            let reused = reused.into_iter().map(|block| in_block(block, 0)).collect();
            let needed = needed_rows(&unused, reused, tree, open_files)?;
            released.retain(|row| row.content().is_some_and(|(id, _)| !needed.contains(&id)));
        }
        // This only stores the list, for which the leader asks.
        tree.blocks.set_released(released.iter().filter_map(UnusedRow::content).collect());
        // The leader adds the rows that all members have released to the expired ones.
        if tree.leads() && !released.is_empty() {
            let by_all = block_on(tree.blocks.released_by_all(tree.databases.cluster().others()));
            expired.extend(among(released, &by_all));
        }
        // Delete them in the order of their ids, because neighbouring rows share pages, which keeps each transaction
        // small.
        expired.sort_unstable();
        expired.dedup();
        for rows in expired.chunks(EXPIRED_AT_ONCE).take_while(|_| tree.leads()) {
            let rows = rows.to_vec();
            let delete = move |tables: &Tables<'_>| {
                rows.iter().try_for_each(|row| tables.unused_rows().expire(*row))
            };
            block_on(queue.submit(ChangeKind::Small, delete))?;
        }
        Ok(())
    }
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
    let unused: BTreeSet<_> = unused.iter().filter_map(|row| Some(row.content()?.0)).collect();
    for open in open_files.all() {
        open.for_each_piece(|id| needed.extend(unused.get(&row_of(id))));
    }
    tree.read_folded(|tables| tables.pieces().with_bases(&needed))
}

/// Returns those of `rows` that are in `released`.
fn among(rows: Vec<UnusedRow>, released: &Released) -> impl Iterator<Item = UnusedRow> {
    rows.into_iter().filter(|row| row.content().is_some_and(|content| released.contains(&content)))
}

/// A guard that keeps this node from releasing any content that was in use when the hold was taken, or later.
///
/// Take it before you read ids of pieces from the tree, and keep it until you have read the pieces, or an open file has
/// their ids. It does not stop the expiry by time.
#[must_use]
pub struct Hold {
    _taken: Arc<Instant>,
}

/// What this node needs of replaced content, besides the pieces of its open files.
#[derive(Default)]
pub struct Holds {
    /// When each hold was taken, the oldest first. A dropped hold cannot be upgraded.
    taken: Mutex<Vec<Weak<Instant>>>,
    /// The blocks that a writer on this node did not have to add, because the tree had the same content, or that it has
    /// renewed. Each has the time of the last such use.
    reused: Mutex<BTreeMap<BlockId, Instant>>,
}

impl Holds {
    /// Takes a new hold, and forgets those that were dropped.
    pub fn take(&self) -> Hold {
        let mut all = self.taken.lock();
        all.retain(|other| other.strong_count() > 0);
        let taken = Arc::new(Instant::now());
        all.push(Arc::downgrade(&taken));
        Hold { _taken: taken }
    }

    /// Returns when the oldest hold that still lives was taken.
    pub fn oldest(&self) -> Option<Instant> {
        self.taken.lock().iter().find_map(Weak::upgrade).map(|taken| *taken)
    }

    /// Notes that a writer relies on an existing block. The last file that uses the block may be replaced before that
    /// writer commits, and the block must not be released then.
    pub fn note_reused(&self, block: BlockId) {
        self.reused.lock().insert(block, Instant::now());
    }

    /// Returns the blocks that were reused within this time, and forgets the others.
    pub fn reused_within(&self, time: Duration) -> Vec<BlockId> {
        let mut reused = self.reused.lock();
        reused.retain(|_, at| at.elapsed() < time);
        reused.keys().copied().collect()
    }
}

/// A block whose file arrives after its row has expired is found by a sweep after this time at the latest.
const FULL_SWEEP_PERIOD: Duration = Duration::from_hours(1);

/// A sweep that left no expired block on the disk.
#[derive(Clone, Copy)]
struct CompleteSweep {
    /// The tree's count of expired blocks at that time.
    removed: i64,
    at: Instant,
}

/// The job that deletes the files of expired blocks from this node's disk.
#[derive(Default)]
pub struct Sweeper {
    last: Option<CompleteSweep>,
}

impl Sweeper {
    /// Whether a sweep may find anything. `removed` is the tree's present count of expired blocks.
    fn is_due(&self, removed: i64) -> bool {
        self.last
            .is_none_or(|last| last.removed != removed || last.at.elapsed() >= FULL_SWEEP_PERIOD)
    }

    /// Deletes the block files that have no row in the tree, except those that the backup has pinned or that
    /// unpublished writes on this node need. Blocks the calling thread.
    pub fn sweep(&mut self, tree: &Tree, open_files: &OpenFiles) -> Result<()> {
        if !tree.exists() {
            return Ok(());
        }
        let blocks = &tree.blocks;
        let removed = tree.read(|tables| tables.blocks().totals())?.removed;
        if !self.is_due(removed) {
            return Ok(());
        }
        let mut is_complete = true;
        let of_drafts = blocks_of_drafts(open_files);
        // The store has one directory for each group of `GROUP_IDS` consecutive ids.
        for group in blocks.store.groups()? {
            let mut names = blocks.store.list_and_clean(group)?;
            let ids = group * GROUP_IDS..(group + 1) * GROUP_IDS;
            let (rows, last_number) = tree.read(|tables| {
                Ok((
                    tables.blocks().with_ids(ids.clone(), GROUP_IDS)?,
                    tables.transaction().last_number()?,
                ))
            })?;
            retain_expired(&mut names, &rows, last_number);
            // After a crash, this node must not come back with an older tree that still uses these blocks.
            if !names.is_empty() {
                tree.databases.cluster().sync_committed_mark()?;
            }
            for name in names {
                if Block::id_in(&name)
                    .is_some_and(|id| blocks.is_pinned(id) || of_drafts.contains(&id))
                {
                    is_complete = false;
                } else {
                    blocks.store.remove(group, &name)?;
                }
            }
        }
        self.last = is_complete.then(|| CompleteSweep { removed, at: Instant::now() });
        Ok(())
    }
}

/// Leaves in `names` only the files of expired blocks. `rows` are the blocks that the tree has, and `last_number` is
/// the highest id that it has allocated.
fn retain_expired(names: &mut Vec<String>, rows: &[(i64, Block)], last_number: i64) {
    let needed: BTreeSet<_> = rows.iter().map(|(_, block)| block.file_name()).collect();
    // A block with a higher id may have a row that this node has not applied yet.
    names.retain(|name| !needed.contains(name) && Block::id_in(name) <= Some(last_number));
}

/// The rows of blocks that the tree has at one position, as the backup reads them.
pub struct BlockRows {
    /// Reads the blocks with a publication number above `published_after`. With `None` it reads all, also the
    /// unpublished. Each block with the number that it got when a file first used it (its *publication*), or 0 if none
    /// has yet.
    pub blocks: Vec<(i64, Block)>,
    /// Every later block has a higher id.
    pub last_number: i64,
}

impl BlockRows {
    fn read(tables: &Tables<'_>, published_after: Option<i64>) -> Result<Self> {
        let unlimited = i64::MAX;
        let blocks = match published_after {
            Some(number) => tables.blocks().published_after(number, unlimited)?,
            None => tables.blocks().with_ids(0..BlockId::MAX, unlimited)?,
        };
        let last_number = tables.transaction().last_number()?;
        Ok(Self { blocks, last_number })
    }
}

/// Keeps content from being lost while open files still read it, while it is backed up, and while the voters change.
pub struct Retention {
    context: Arc<Context>,
}

impl Retention {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context) }
    }

    /// Returns all blocks, or those that were published after a number, for the backup. `None` means that the tree does
    /// not exist yet.
    pub fn block_rows(&self, published_after: Option<i64>) -> Result<Option<BlockRows>> {
        let read = || self.context.tree.read(|tables| BlockRows::read(tables, published_after));
        self.context.tree.exists().then(read).transpose()
    }

    /// Whether the block has not expired yet.
    pub fn has_block(&self, id: BlockId) -> Result<bool> {
        Ok(self.context.tree.read(|tables| tables.blocks().get(id))?.is_some())
    }

    /// Returns a hold on the content of the tree's present and later states. It keeps that content for no longer than
    /// [`Self::expiry`] after it is replaced.
    pub fn hold(&self) -> Hold {
        self.context.tree.holds.take()
    }

    /// Takes a hold that lasts for the expiry time, so that an export of the tree can be unpacked with its blocks.
    pub fn hold_for_export(&self) {
        let (hold, expiry) = (self.hold(), self.context.tree.expiry);
        self.context.tree.databases.cluster().runtime().spawn(async move {
            tokio::time::sleep(expiry).await;
            drop(hold);
        });
    }

    /// How long a block that is held stays after its last use.
    pub fn expiry(&self) -> Duration {
        self.context.tree.expiry
    }

    /// Returns the number of the last publication of a block, or 0. `None` means that the tree does not exist yet.
    pub fn last_published(&self) -> Result<Option<i64>> {
        self.context
            .tree
            .exists()
            .then(|| self.context.tree.read(|tables| tables.blocks().last_published()))
            .transpose()
    }

    /// Prepares a change of the Raft voters, so that a quorum of the new `voters` will have each block.
    ///
    /// It stores them in the tree, and from then on writers on all nodes also send each block to a quorum of them.
    /// Returns the [`Self::last_published`] of that moment. The new voters have to fetch the blocks up to that number
    /// themselves.
    pub async fn announce_voters(&self, voters: &BTreeSet<NodeId>) -> Result<Option<i64>> {
        if !self.context.tree.exists() {
            return Ok(None);
        }
        let next = voters.clone();
        let announce = move |tables: &Tables<'_>| {
            tables.voters().set(&next).and(tables.blocks().last_published())
        };
        self.context.queue.submit(ChangeKind::Small, announce).await.map(Some)
    }

    /// Undoes [`Self::announce_voters`] for a change that has not happened. Call it with the present `voters` while no
    /// change is under way.
    pub async fn settle_voters(&self, voters: &BTreeSet<NodeId>) -> Result<()> {
        if !self.context.tree.exists() {
            return Ok(());
        }
        let announced = self.context.tree.read(|tables| tables.voters().get())?.nodes;
        if announced.is_empty() || announced == *voters {
            return Ok(());
        }
        let voters = voters.clone();
        self.context
            .queue
            .submit(ChangeKind::Small, move |tables| tables.voters().set(&voters))
            .await
    }

    /// Forces all blocks that were sent, and that no file uses yet, to be sent again before a file may use them.
    ///
    /// One of two nodes can work alone by borrowing the vote of a witness, which stores no data. Call this before the
    /// node returns that vote, because a block from that time may have reached this node only.
    pub async fn outdate_sent_blocks(&self) -> Result<()> {
        if !self.context.tree.exists() {
            return Ok(());
        }
        // A sent block is valid only for the serial number that the set of voters had at that time.
        self.context.queue.submit(ChangeKind::Small, |tables| tables.voters().raise_number()).await
    }

    /// Rescues blocks from old data that is about to be deleted. When this node's history diverged from the cluster's,
    /// its data was moved aside under this `id`. The present tree may use some of the same blocks, and those are taken
    /// over.
    ///
    /// If that data has blocks, this needs a quorum, because a node that has just joined does not know yet which ones
    /// are in use. It has to run on the node's runtime.
    pub async fn adopt_blocks(&self, id: String) -> Result<()> {
        let tree = Arc::clone(&self.context.tree);
        let asides =
            self.context.slow_pool.try_run(move || Ok(tree.blocks.store.asides()?)).await?;
        let Some((_, aside)) = asides.into_iter().find(|(aside_id, _)| *aside_id == id) else {
            return Ok(());
        };
        // Catch up with the cluster, so that the tree lists all blocks that are in use.
        let databases = &self.context.tree.databases;
        let timeout = databases.cluster().settings().stall_timeout();
        databases
            .visibility()
            .barrier(timeout)
            .await
            .map_err(|error| TransferError::Unavailable(error.to_string()))?;
        let tree = Arc::clone(&self.context.tree);
        self.context
            .slow_pool
            .try_run(move || {
                let mut bytes = 0;
                for (_, block) in
                    tree.read(|tables| tables.blocks().with_ids(0..BlockId::MAX, i64::MAX))?
                {
                    if tree.blocks.store.adopt(&aside, &block)? {
                        bytes += block.bytes;
                    }
                }
                if bytes > 0 {
                    tracing::info!(
                        id,
                        bytes,
                        "blocks that were set aside are in use, and are kept"
                    );
                }
                Ok(())
            })
            .await
    }

    /// Keeps the content that only the open files of this node still need from expiring. It tries all files, and
    /// returns the first error.
    pub(super) fn keep_open_versions(&self) -> Result<()> {
        let keep = |open: &OpenFile| {
            self.renew_sent_blocks(open)?;
            self.keep_replaced_content(open)
        };
        let kept: Vec<Result<()>> =
            self.context.open_files.all().iter().map(|open| keep(open)).collect();
        kept.into_iter().collect()
    }

    /// Renews the blocks that a slow writer has sent ahead of its commit. No committed version uses them yet, so they
    /// would expire. The *draft* is the local state of the open file, with its uncommitted writes.
    fn renew_sent_blocks(&self, open: &OpenFile) -> Result<()> {
        let sent = {
            let draft = open.draft.lock();
            // The draft's first change is a quarter of the expiry time ago, or was made under the previous daemon.
            let is_slow =
                draft.changed_at.is_none_or(|at| at.elapsed() > self.context.tree.expiry / 4);
            // A draft is overdue if an attempt to commit it has failed. Its blocks are left to expire.
            if is_slow && !draft.state.stage.is_overdue() {
                draft.sent.blocks()
            } else {
                BTreeSet::new()
            }
        };
        if !sent.is_empty() {
            block_on(self.context.sender.renew_blocks(sent))?;
        }
        Ok(())
    }

    /// Keeps an open version readable after the file was overwritten or removed. It copies the version's unused pieces
    /// into the draft, and renews its unused blocks.
    fn keep_replaced_content(&self, open: &OpenFile) -> Result<()> {
        let tree = &self.context.tree;
        // A file that is being written or committed right now waits for the next round.
        let Ok(writer) = open.writer.try_lock() else { return Ok(()) };
        // If the leader has moved the version's pieces into blocks ("packing"), this switches the draft to those.
        let is_newest_version = follow_packing(tree, &writer, open)?;
        // The tree itself keeps the content of the newest version of a file that has a name.
        if is_newest_version && tree.named(open.instance.file)?.is_some() {
            return Ok(());
        }
        // Find the version's blocks that no file uses. Each is mapped to one of its pieces, by which `uses` looks it
        // up.
        let pieces = open.draft.lock().pieces.clone();
        let mut unused_blocks: BTreeMap<_, _> =
            pieces.iter().filter_map(|id| Some((block_of(*id)?.0, *id))).collect();
        unused_blocks.retain(|_, id| {
            tree.read(|tables| tables.pieces().uses(*id)).is_ok_and(|uses| uses == Some(0))
        });
        // A Raft learner cannot change the tree, so it copies the pieces of those blocks instead of renewing them.
        let can_renew = tree.check_writable().is_ok();
        // Only ids above `HOLE` refer to content that the cluster stores.
        for (index, id) in pieces.into_iter().enumerate().filter(|(_, id)| *id > HOLE) {
            let must_copy = match block_of(id) {
                Some((block, _)) => !can_renew && unused_blocks.contains_key(&block),
                None => tree.read(|tables| tables.pieces().uses(id))? == Some(0),
            };
            if must_copy {
                let bytes = tree.fetch_piece(id)?;
                open.draft.lock().keep_piece(tree, index, bytes)?;
            }
        }
        drop(writer);
        if can_renew && !unused_blocks.is_empty() {
            block_on(self.context.sender.renew_blocks(unused_blocks.into_keys().collect()))?;
        }
        Ok(())
    }
}

/// The throttle assumes at least this much free room. So less replaced content than this never slows writers down, and
/// the rate has a lower bound.
const ROOM_BYTES_MIN: u64 = 16 << 20;

/// The write rate that is in force.
struct Limit {
    bytes_a_second: u64,
    /// The time at which the writes so far will have used up their share of the rate.
    busy_until: Instant,
}

/// The largest amount of replaced content that was measured lately.
struct Peak {
    bytes: u64,
    at: Instant,
}

/// Limits the rate of writes while replaced content fills a disk faster than it expires. All programs of a node share
/// one limit, and most of the time there is none.
#[derive(Default)]
pub struct WriteThrottle {
    limit: Mutex<Option<Limit>>,
    /// The limit follows the peak, because disk space comes back only some time after its rows have expired.
    peak: Mutex<Option<Peak>>,
}

/// Returns the rate at which the room lasts until the waiting content has expired, or `None` for no limit.
///
/// There is a limit only if more content waits for its expiry than there is room. A disk that is simply full slows
/// nobody down: the write fails.
fn bytes_a_second(waiting_bytes: u64, room_bytes: u64, expiry: Duration) -> Option<u64> {
    let room_bytes = room_bytes.max(ROOM_BYTES_MIN);
    (waiting_bytes > room_bytes).then(|| room_bytes / expiry.as_secs().max(1))
}

impl WriteThrottle {
    /// Sets the limit by how much waits for its expiry, and how much room there is.
    pub fn adjust(&self, waiting_bytes: u64, room_bytes: u64, expiry: Duration) {
        let mut peak = self.peak.lock();
        // Replace the peak if the new amount is at least as large, or if the peak is old: 10 s with the default expiry.
        peak.take_if(|peak| peak.bytes <= waiting_bytes || peak.at.elapsed() > expiry / 12);
        let peak_bytes =
            peak.get_or_insert(Peak { bytes: waiting_bytes, at: Instant::now() }).bytes;
        self.set(bytes_a_second(peak_bytes, room_bytes, expiry));
    }

    pub fn lift(&self) {
        self.set(None);
    }

    fn set(&self, rate: Option<u64>) {
        let mut limit = self.limit.lock();
        if let (None, Some(bytes_a_second)) = (&*limit, rate) {
            tracing::info!(
                bytes_a_second,
                "a disk is short of room until replaced content expires; writes to files are slowed down"
            );
        }
        let busy_until = limit.as_ref().map_or_else(Instant::now, |limit| limit.busy_until);
        *limit = rate.map(|bytes_a_second| Limit { bytes_a_second, busy_until });
    }

    pub fn is_limited(&self) -> bool {
        self.limit.lock().is_some()
    }

    /// Books a write of this size, and returns when it may proceed. `None` means that there is no limit.
    pub fn take_turn(&self, bytes: usize) -> Option<Instant> {
        self.limit.lock().as_mut().map(|limit| {
            let time = Duration::from_micros(bytes as u64 * 1_000_000 / limit.bytes_a_second);
            let turn = limit.busy_until.max(Instant::now());
            limit.busy_until = turn + time;
            turn
        })
    }
}

/// How often a throttled writer checks whether the limit was lifted.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Tree {
    /// Measures the replaced content and the free space, and sets the write throttle by them. An error lifts the limit.
    pub fn adjust_throttle(&self) -> Result<()> {
        if !self.exists() {
            return Ok(());
        }
        let (waiting_bytes, room_bytes) =
            self.waiting_and_room().inspect_err(|_| self.throttle.lift())?;
        self.throttle.adjust(waiting_bytes, room_bytes, self.expiry);
        Ok(())
    }

    /// Returns how many bytes expiry will free, and how many more bytes of content the fullest disk can take.
    fn waiting_and_room(&self) -> Result<(u64, u64)> {
        let (waiting_bytes, tree_bytes) = self.read_folded(|tables| {
            let waiting = tables.unused_rows().replaced_bytes()? + tables.pages().spare_bytes()?;
            Ok((waiting, tables.pages().bytes()?))
        })?;
        let limit = self.size_limit.lock().clone();
        Ok((waiting_bytes, room_for_content(&self.directory, limit, tree_bytes)?))
    }

    /// Waits until the write throttle lets a write of this size proceed.
    pub async fn wait_for_throttle(&self, bytes: usize) {
        let turn = self.throttle.take_turn(bytes);
        while let Some(left) = turn.and_then(|turn| turn.checked_duration_since(Instant::now()))
            && self.throttle.is_limited()
            && !self.is_stopped()
        {
            self.sleep(left.min(THROTTLE_POLL_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, on, tree};
    use crate::tables::{ROOT, in_block};

    #[test]
    fn the_oldest_hold_counts_until_it_is_dropped() {
        let holds = Holds::default();
        let first = holds.take();
        let between = Instant::now();
        let second = holds.take();
        assert!(holds.oldest().unwrap() <= between);
        drop(first);
        assert!(holds.oldest().unwrap() >= between);
        drop(second);
        assert_eq!(holds.oldest(), None);
    }

    /// A node that lags must not remove a block that it has acknowledged.
    #[test]
    fn a_block_stays_if_it_has_a_row_or_is_newer_than_the_tree() {
        let [used, expired, newer] = [4, 5, 6].map(|id| Block { id, sha256: [7; 32], bytes: 9 });
        let mut names = [used, expired, newer].iter().map(Block::file_name).collect();
        retain_expired(&mut names, &[(1, used)], 5);
        assert_eq!(names, [expired.file_name()]);
    }

    #[test]
    fn a_complete_sweep_is_repeated_when_a_further_block_has_expired() {
        assert!(Sweeper::default().is_due(0));
        let sweeper = Sweeper { last: Some(CompleteSweep { removed: 3, at: Instant::now() }) };
        assert_eq!([3, 4].map(|removed| sweeper.is_due(removed)), [false, true]);
    }

    #[test]
    fn the_backup_gets_all_blocks_or_only_those_that_were_published() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let [used, unused] = [1, 2].map(|byte| tables.blocks().register([byte; 32], 9).unwrap().0);
        let mut file = tables.entries().insert(ROOT, b"a", FILE, b"").unwrap();
        tables.contents().set(&mut file, &[in_block(used.id, 0)], 9).unwrap();
        let blocks = |after| -> Vec<_> {
            let rows = BlockRows::read(&tables, after).unwrap();
            rows.blocks.into_iter().map(|(_, block)| block).collect()
        };
        assert_eq!(
            [None, Some(0), Some(file.version)].map(blocks),
            [vec![used, unused], vec![used], vec![]]
        );
    }

    #[test]
    fn only_content_that_will_expire_slows_writers_down() {
        let rate = |waiting_mib: u64, room_mib: u64| {
            bytes_a_second(waiting_mib << 20, room_mib << 20, Duration::from_secs(128))
        };
        assert_eq!([rate(0, 0), rate(16, 0), rate(256, 256)], [None; 3]);
        assert_eq!([rate(257, 256), rate(17, 0)], [Some(2 << 20), Some(128 << 10)]);
    }
}
