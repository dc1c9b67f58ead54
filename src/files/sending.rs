//! Uploads the content of a file's next version, ahead of the transaction that *publishes* (commits) that version.
//!
//! The source is usually a *draft*, which holds the writes to an open file that only this node has. A file consists of
//! *ranges* of 4 MiB, and these of *pieces* of 64 KiB. Each piece that the cluster lacks has the id [`LOCAL`], and gets
//! there in one of three ways:
//!
//! 1. A range with enough local pieces goes to a quorum of the nodes as a *block*, an immutable file outside the Raft
//!    log ([`Sender::start_block`]).
//! 2. Other local pieces go into the *tree*, the replicated SQLite database of all ordinary files, in transactions of
//!    their own ([`Sender::send_pieces`]).
//! 3. The last few of those are returned in an [`Upload`], for the publishing transaction to store.
//!
//! Full ranges are sent while the program still writes ([`Sender::send_filled`]), and the rest when the draft is
//! published ([`Sender::send_ahead`]). The draft's field `sent` tracks the progress. [`Sender::send_stream`] does the
//! same for the copy of a database that becomes an ordinary file.
//!
//! Uploaded content that no version uses *expires*: the cluster deletes it after a while, unless it is renewed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Read;
use std::sync::Arc;
use std::time::Instant;

use futures::executor::block_on;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::error::{FileError, Result};
use super::merge::Upload;
use super::open::{BlockInFlight, Draft, LOCAL, OpenFile, SentBlock, SentParts};
use super::queue::{BATCH_BYTES, ChangeKind, CommitQueue};
use super::tables::{
    PIECE_BYTES, Piece, PieceId, RANGE_PIECES, Tables, is_worth_a_block, pieces_of_range,
};
use super::tree::Tree;
use litefs_py_blocks::{BLOCK_BYTES, BlockId, CHUNK_BYTES, Content};

/// When a range is sent, relative to the program's writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SendPhase {
    WhileWriting,
    BeforePublishing,
}

/// A writer waits while this many ranges of its file are being sent.
pub const WINDOW_RANGES: usize = 4;

/// How many blocks are sent at the same time. Each one is in memory meanwhile.
const SENDING_MAX: usize = 8;

/// Returns how many pieces of a range the cluster lacks, and how many pieces the range has in all.
fn count_unsent_pieces(draft: &Draft, range: usize) -> (usize, usize) {
    let indices = pieces_of_range(range, draft.pieces.len());
    let is_unsent =
        |index: &usize| draft.pieces[*index] == LOCAL && !draft.sent.pieces.contains_key(index);
    (indices.clone().filter(is_unsent).count(), indices.len())
}

/// Waits for the result of [`Sender::start_block`].
pub async fn until_sent(task: JoinHandle<Result<SentBlock>>) -> Result<SentBlock> {
    task.await.map_err(|_| FileError::stopping())?
}

/// Sends blocks and pieces, and limits how many blocks are in memory for that.
pub struct Sender {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    /// One permit for each block that may be in memory.
    slots: Semaphore,
}

impl Sender {
    pub fn new(tree: &Arc<Tree>, queue: &Arc<CommitQueue>) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            slots: Semaphore::new(SENDING_MAX),
        }
    }

    /// Begins to make a block of what `read` returns, and to send it to the nodes. `read` runs on a thread that may
    /// block. If it needs an older block that this node lacks, that block is fetched, and `read` runs again.
    pub fn start_block(
        self: &Arc<Self>,
        read: impl Fn(&Tree) -> Result<Content> + Send + Sync + 'static,
    ) -> JoinHandle<Result<SentBlock>> {
        let this = Arc::clone(self);
        let read = Arc::new(read);
        self.tree.databases.cluster().runtime().spawn(async move {
            let mut fetched = Vec::new();
            let _slot = this.slots.acquire().await;
            loop {
                let tree = Arc::clone(&this.tree);
                let read = Arc::clone(&read);
                match this.tree.block_pool.run(move || read(&tree)).await? {
                    Ok(content) => return this.send_block(content).await,
                    Err(error) => this.tree.fetch_missing(error, &mut fetched).await?,
                }
            }
        })
    }

    /// Registers a block in the tree, and sends it to a quorum.
    ///
    /// The block's row in the tree comes first, because nodes delete block files that have none. The block is sent even
    /// if an equal one has a row already, because its writer may have died before it sent anything.
    async fn send_block(&self, content: Content) -> Result<SentBlock> {
        let sha256 = content.sha256;
        let bytes = content.bytes();
        let tree = Arc::clone(&self.tree);
        let register = move |tables: &Tables<'_>| {
            let (block, is_new) = tables.blocks().register(sha256, bytes)?;
            if !is_new {
                // The last file that uses the block may be about to give it up. Keep it from being deleted early.
                tree.holds.note_reused(block.id);
            }
            Ok(((block, is_new), tables.voters().get()?))
        };
        let ((block, is_new), next_voters) =
            self.queue.submit(ChangeKind::Content(0), register).await?;
        let databases = Arc::clone(&self.tree.databases);
        let others = databases.cluster().others();
        // Before the Raft voters change, the leader stores the future ones in the tree. While those differ from the
        // present ones, the block needs a quorum of both sets. That is decided only once, here: after a further change,
        // `next_voters` would differ because they are former voters, which may never answer.
        let is_changing = !next_voters.nodes.is_empty()
            && next_voters.nodes != databases.cluster().quorum_set().voters();
        let databases_for_closure = Arc::clone(&databases);
        let required_voters = move || {
            let mut voters = databases_for_closure.cluster().write_quorum_set();
            if is_changing {
                voters.join(next_voters.nodes.clone());
            }
            voters
        };
        let retry_time = databases.cluster().settings().stall_timeout();
        let is_hopeless = move || !databases.cluster().has_recent_quorum();
        self.tree
            .blocks
            .replicate((block, content, is_new), others, required_voters, retry_time, is_hopeless)
            .await?;
        // The publishing transaction fails if the tree has another number for the voters by then.
        Ok(SentBlock { id: block.id, voters_number: next_voters.number })
    }

    /// Postpones the expiry of those among these blocks that no file uses.
    pub async fn renew_blocks(&self, blocks: BTreeSet<BlockId>) -> Result<()> {
        for block in &blocks {
            self.tree.holds.note_reused(*block);
        }
        let renew =
            move |tables: &Tables<'_>| blocks.iter().try_for_each(|id| tables.blocks().renew(*id));
        self.queue.submit(ChangeKind::Small, renew).await
    }

    /// Begins to send one range of a draft as a block.
    fn start_range(self: &Arc<Self>, open: &Arc<OpenFile>, range: usize, phase: SendPhase) {
        let mut draft = open.draft.lock();
        let start = range as u64 * BLOCK_BYTES;
        let end = draft.state.entry.size.min(start + BLOCK_BYTES);
        let source = Arc::clone(open);
        let task = self.start_block(move |tree| {
            // The range is read in chunks, so that the draft is locked only briefly each time.
            let chunk = |offset: u64| {
                let len = CHUNK_BYTES.min(end - offset);
                let mut bytes = source.draft.lock().read(tree, offset, len)?;
                // The file may have been truncated meanwhile. The block is then padded, and those of its pieces are not
                // used.
                bytes.resize(len as usize, 0);
                Ok(bytes.into())
            };
            let chunks = (start..end).step_by(CHUNK_BYTES as usize).map(chunk);
            chunks.collect::<Result<_>>().map(Content::new)
        });
        draft.sent.unsent_bytes = draft.sent.unsent_bytes.saturating_sub(end - start);
        draft.sent.sending.push_back(BlockInFlight {
            range,
            // A later write into the range sets a bit here for its piece, which is then not taken from this block.
            outdated: 0,
            is_early: phase == SendPhase::WhileWriting,
            task,
        });
    }

    /// Waits for the oldest ranges, until at most `in_flight_max` are on their way, and notes their blocks in the
    /// draft.
    async fn finish_ranges(&self, open: &OpenFile, in_flight_max: usize) -> Result<()> {
        loop {
            let oldest = {
                let sending = &mut open.draft.lock().sent.sending;
                if sending.len() > in_flight_max { sending.pop_front() } else { None }
            };
            let Some(mut sending) = oldest else { return Ok(()) };
            match (&mut sending.task).await.map_err(|_| FileError::stopping())? {
                Ok(block) => {
                    let Draft { sent, pieces, .. } = &mut *open.draft.lock();
                    sent.add_block(&sending, block, pieces);
                }
                // The range was begun while the program wrote. It counts as unsent, and is sent again for the commit.
                Err(_) if sending.is_early => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Begins to send those of these ranges in which all pieces are unsent. The caller holds `open.writer`, the lock
    /// that keeps other writes out.
    pub async fn send_filled(
        self: &Arc<Self>,
        open: &Arc<OpenFile>,
        ranges: Vec<usize>,
    ) -> Result<()> {
        for range in ranges {
            let is_ready = {
                let draft = open.draft.lock();
                let (unsent, _) = count_unsent_pieces(&draft, range);
                unsent == RANGE_PIECES && !draft.sent.is_sending(range)
            };
            if is_ready {
                self.finish_ranges(open, WINDOW_RANGES - 1).await?;
                self.start_range(open, range, SendPhase::WhileWriting);
            }
        }
        Ok(())
    }

    /// Sends all ranges that are worth a block, and waits for them.
    async fn send_ranges(self: &Arc<Self>, open: &Arc<OpenFile>) -> Result<()> {
        let count = open.draft.lock().pieces.len().div_ceil(RANGE_PIECES);
        // The first round skips the ranges that were begun while the program wrote. The second round sends those again
        // whose upload has failed, or that were changed meanwhile.
        for _ in 0..2 {
            for range in 0..count {
                let is_due = {
                    let draft = open.draft.lock();
                    let (unsent, all) = count_unsent_pieces(&draft, range);
                    is_worth_a_block(unsent, all) && !draft.sent.is_sending(range)
                };
                if is_due {
                    self.finish_ranges(open, WINDOW_RANGES).await?;
                    self.start_range(open, range, SendPhase::BeforePublishing);
                }
            }
            self.finish_ranges(open, 0).await?;
        }
        Ok(())
    }

    /// After a small write into a large file, the draft has only the written bytes (an *overwrite*), and not their
    /// whole piece. This makes all such pieces complete and local, and fetches blocks for that as needed.
    async fn copy_overwritten(&self, open: &Arc<OpenFile>) -> Result<()> {
        let mut fetched = Vec::new();
        while !open.draft.lock().overwrites.indices().is_empty() {
            let (tree, open) = (Arc::clone(&self.tree), Arc::clone(open));
            let copy = move || open.draft.lock().copy_overwritten(&tree);
            if let Err(error) = self.tree.block_pool.run(copy).await? {
                self.tree.fetch_missing(error, &mut fetched).await?;
            }
        }
        Ok(())
    }

    /// Sends what the cluster lacks of a draft, except for the last few pieces. The caller holds `open.writer`.
    pub async fn send_ahead(self: &Arc<Self>, open: &Arc<OpenFile>) -> Result<Upload> {
        self.copy_overwritten(open).await?;
        let ranges_sent = self.send_ranges(open).await;
        // After a failure, drop the ranges that are still on their way, so that a later attempt does not get their
        // errors.
        open.draft.lock().sent.sending.clear();
        // A write calls this function whenever `unsent_bytes` is large. So the count starts again even after a failure,
        // or each further write would repeat the attempt.
        if let Err(error) = ranges_sent {
            open.draft.lock().sent.unsent_bytes = 0;
            return Err(error);
        }
        let upload = {
            let Draft { sent, pieces, .. } = &mut *open.draft.lock();
            sent.unsent_bytes = 0;
            upload_of(pieces.clone(), sent)
        };
        let read = |offset| open.draft.lock().read(&self.tree, offset, PIECE_BYTES);
        let note_stored = |index, id| _ = open.draft.lock().sent.pieces.insert(index, id);
        self.send_pieces(upload, read, note_stored).await
    }

    /// Sends `size` bytes of a stream, except for the last few pieces. Blocks the calling thread.
    pub fn send_stream(self: &Arc<Self>, mut stream: impl Read, size: u64) -> Result<Upload> {
        let pieces = vec![LOCAL; size.div_ceil(PIECE_BYTES) as usize];
        let mut read_next = move |len| {
            let mut bytes = Vec::with_capacity(len as usize);
            stream.by_ref().take(len).read_to_end(&mut bytes)?;
            Ok::<_, FileError>(bytes)
        };
        let mut sent = SentParts::default();
        let mut in_flight = VecDeque::new();
        let mut renewed_at = Instant::now();
        // Each range becomes a block, except for a last one that is too short. The count ends there at the latest,
        // because the ranges beyond the end of the file have no pieces.
        let is_block = |range: &usize| {
            let count = pieces_of_range(*range, pieces.len()).len();
            is_worth_a_block(count, count)
        };
        let block_count = (0..pieces.len()).take_while(is_block).count();
        let mut ranges = 0..block_count;
        loop {
            while in_flight.len() < WINDOW_RANGES
                && let Some(range) = ranges.next()
            {
                let content = Content::from_bytes(read_next(BLOCK_BYTES)?);
                let task = self.start_block(move |_| Ok(content.clone()));
                in_flight.push_back(BlockInFlight { range, outdated: 0, is_early: false, task });
            }
            let Some(mut sending) = in_flight.pop_front() else { break };
            let block = block_on(&mut sending.task).map_err(|_| FileError::stopping())??;
            sent.add_block(&sending, block, &pieces);
            // A long upload must keep its first blocks from expiring.
            if renewed_at.elapsed() > self.tree.expiry / 3 {
                renewed_at = Instant::now();
                block_on(self.renew_blocks(sent.blocks()))?;
            }
        }
        // The remaining pieces are the rest of the stream, and are asked for in order.
        let read = |_offset| read_next(PIECE_BYTES);
        let note_nothing = |_index, _id| ();
        block_on(self.send_pieces(upload_of(pieces, &sent), read, note_nothing))
    }

    /// Stores the [`LOCAL`] pieces in the tree, except for the last few. `read` returns each one by its offset, and is
    /// called in order. `note_stored` gets the index and the id of each stored piece.
    async fn send_pieces(
        &self,
        mut upload: Upload,
        mut read: impl FnMut(u64) -> Result<Vec<u8>>,
        note_stored: impl Fn(usize, PieceId),
    ) -> Result<Upload> {
        for index in 0..upload.pieces.len() {
            if upload.pieces[index] != LOCAL {
                continue;
            }
            // The pieces collect in `upload.last`. Each time they fill a transaction and another one follows, they are
            // stored.
            if upload.bytes() >= BATCH_BYTES {
                let batch = std::mem::take(&mut upload.last);
                let store = move |tables: &Tables<'_>| -> Result<Vec<_>> {
                    batch
                        .iter()
                        .map(|(index, piece)| Ok((*index, tables.pieces().store(piece)?)))
                        .collect()
                };
                for (index, id) in
                    self.queue.submit(ChangeKind::Content(BATCH_BYTES), store).await?
                {
                    upload.pieces[index] = id;
                    note_stored(index, id);
                }
            }
            upload.last.insert(index, Piece::new(read(index as u64 * PIECE_BYTES)?));
        }
        Ok(upload)
    }
}

/// Returns the upload of these pieces, with the ids of those that were sent in place of [`LOCAL`].
fn upload_of(mut pieces: Vec<PieceId>, sent: &SentParts) -> Upload {
    for (index, id) in &sent.pieces {
        pieces[*index] = *id;
    }
    Upload { pieces, last: BTreeMap::new(), voters_number: sent.voters_number }
}
