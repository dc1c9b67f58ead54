//! Uploads the content of a file's next version, ahead of the transaction that *publishes* (commits) that version.
//!
//! The source is a *draft*, which holds the writes to an open file that only this node has, or a stream. A file
//! consists of *ranges* of 4 MiB, and these of *pieces* of 64 KiB. A range with enough changes goes to a quorum of the
//! nodes as a *block*, an immutable file outside the Raft log. Other changed pieces go into the *tree*, the replicated
//! SQLite database of all ordinary files, in transactions of their own. The last few pieces are returned in an
//! [`Upload`], for the publishing transaction to store.
//!
//! Full ranges are sent while the program still writes ([`Sender::send_filled`]), and the rest when the draft is
//! published ([`Sender::send_ahead`]). Uploaded content that no version uses expires after a while, unless it is
//! renewed.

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

/// Returns how many pieces of a range the cluster lacks, and how many the range has.
fn unsent_pieces(draft: &Draft, range: usize) -> (usize, usize) {
    let indices = pieces_of_range(range, draft.pieces.len());
    let is_unsent =
        |index: &usize| draft.pieces[*index] == LOCAL && !draft.sent.pieces.contains_key(index);
    (indices.clone().filter(is_unsent).count(), indices.len())
}

/// Waits for the result of [`Sender::start_block`].
pub async fn outcome(task: JoinHandle<Result<SentBlock>>) -> Result<SentBlock> {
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

    /// Begins to make a block of what `read` gives, and to send it to the nodes. `read` runs on a thread that may
    /// block.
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
    /// The row comes first, because nodes delete block files that have none. The block is sent even if the row was
    /// there already, because its first writer may have died before it sent anything.
    async fn send_block(&self, content: Content) -> Result<SentBlock> {
        let sha256 = content.sha256;
        let bytes = content.bytes();
        let tree = Arc::clone(&self.tree);
        let register = move |tables: &Tables<'_>| {
            let (block, is_new) = tables.blocks().register(sha256, bytes)?;
            if !is_new {
                tree.holds.note_reused(block.id);
            }
            Ok(((block, is_new), tables.voters().get()?))
        };
        let ((block, is_new), next) = self.queue.submit(ChangeKind::Content(0), register).await?;
        let databases = Arc::clone(&self.tree.databases);
        let others = databases.cluster().others();
        // `next` has the voters that the tree names. If they differ from the present ones, a change is being prepared,
        // and both sets need a quorum. This is decided once, because after a later change, `next` would name former
        // voters, which may never answer.
        let is_changing =
            !next.nodes.is_empty() && next.nodes != databases.cluster().quorum_set().voters();
        let for_voters = Arc::clone(&databases);
        let voters = move || {
            let mut voters = for_voters.cluster().write_quorum_set();
            if is_changing {
                voters.join(next.nodes.clone());
            }
            voters
        };
        let retry_time = databases.cluster().settings().stall_timeout();
        let is_hopeless = move || !databases.cluster().hears_majority();
        self.tree
            .blocks
            .replicate((block, content, is_new), others, voters, retry_time, is_hopeless)
            .await?;
        Ok(SentBlock { id: block.id, voters_number: next.number })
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
            let chunk = |offset: u64| {
                let len = CHUNK_BYTES.min(end - offset);
                let mut bytes = source.draft.lock().read(tree, offset, len)?;
                // The file may have been cut meanwhile. Those pieces of the block are not used then.
                bytes.resize(len as usize, 0);
                Ok(bytes.into())
            };
            let chunks = (start..end).step_by(CHUNK_BYTES as usize).map(chunk);
            chunks.collect::<Result<_>>().map(Content::new)
        });
        draft.sent.unsent_bytes = draft.sent.unsent_bytes.saturating_sub(end - start);
        draft.sent.sending.push_back(BlockInFlight {
            range,
            outdated: 0,
            is_early: phase == SendPhase::WhileWriting,
            task,
        });
    }

    /// Waits until at most `left` ranges are on their way. A range that was begun while the program wrote, and has
    /// failed, is no error: it counts as unsent again.
    async fn finish_ranges(&self, open: &OpenFile, left: usize) -> Result<()> {
        loop {
            let oldest = {
                let sending = &mut open.draft.lock().sent.sending;
                if sending.len() > left { sending.pop_front() } else { None }
            };
            let Some(mut sending) = oldest else { return Ok(()) };
            match (&mut sending.task).await.map_err(|_| FileError::stopping())? {
                Ok(block) => {
                    let Draft { sent, pieces, .. } = &mut *open.draft.lock();
                    sent.add_block(&sending, block, pieces);
                }
                Err(_) if sending.is_early => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Begins to send those of these ranges that a program has written completely. The caller holds the file's writer's
    /// lock, which keeps other writes out.
    pub async fn send_filled(
        self: &Arc<Self>,
        open: &Arc<OpenFile>,
        ranges: Vec<usize>,
    ) -> Result<()> {
        for range in ranges {
            let is_ready = {
                let draft = open.draft.lock();
                unsent_pieces(&draft, range).0 == RANGE_PIECES && !draft.sent.is_sending(range)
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
        // The second round sends the ranges whose early attempt has failed, or is outdated.
        for _ in 0..2 {
            for range in 0..count {
                let is_due = {
                    let draft = open.draft.lock();
                    let (unsent, all) = unsent_pieces(&draft, range);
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

    /// Completes the pieces of which the draft has only the written bytes, and fetches blocks for that as needed.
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

    /// Sends what the cluster lacks of a draft, except for the last few pieces. The caller holds the writer's lock.
    pub async fn send_ahead(self: &Arc<Self>, open: &Arc<OpenFile>) -> Result<Upload> {
        self.copy_overwritten(open).await?;
        let sent = self.send_ranges(open).await;
        // A later attempt must not fail with the errors of this one.
        open.draft.lock().sent.sending.clear();
        sent.inspect_err(|_| open.draft.lock().sent.unsent_bytes = 0)?;
        let upload = {
            let Draft { sent, pieces, .. } = &mut *open.draft.lock();
            sent.unsent_bytes = 0;
            upload_of(pieces.clone(), sent)
        };
        let read = |offset| open.draft.lock().read(&self.tree, offset, PIECE_BYTES);
        let note = |index, id| _ = open.draft.lock().sent.pieces.insert(index, id);
        self.send_pieces(upload, read, note).await
    }

    /// Sends `size` bytes of a stream, except for the last few pieces. Blocks the calling thread.
    pub fn send_stream(self: &Arc<Self>, mut stream: impl Read, size: u64) -> Result<Upload> {
        let pieces = vec![LOCAL; size.div_ceil(PIECE_BYTES) as usize];
        let mut read = move |len| {
            let mut bytes = Vec::with_capacity(len as usize);
            stream.by_ref().take(len).read_to_end(&mut bytes)?;
            Ok::<_, FileError>(bytes)
        };
        let mut sent = SentParts::default();
        let mut window = VecDeque::new();
        let mut renewed = Instant::now();
        let is_block = |range: &usize| {
            let count = pieces_of_range(*range, pieces.len()).len();
            is_worth_a_block(count, count)
        };
        let mut ranges = 0..(0..pieces.len()).take_while(is_block).count();
        loop {
            while window.len() < WINDOW_RANGES
                && let Some(range) = ranges.next()
            {
                let content = Content::of_bytes(read(BLOCK_BYTES)?);
                let task = self.start_block(move |_| Ok(content.clone()));
                window.push_back(BlockInFlight { range, outdated: 0, is_early: false, task });
            }
            let Some(mut sending) = window.pop_front() else { break };
            let block = block_on(&mut sending.task).map_err(|_| FileError::stopping())??;
            sent.add_block(&sending, block, &pieces);
            if renewed.elapsed() > self.tree.expiry / 3 {
                renewed = Instant::now();
                block_on(self.renew_blocks(sent.blocks()))?;
            }
        }
        block_on(self.send_pieces(upload_of(pieces, &sent), |_| read(PIECE_BYTES), |_, _| ()))
    }

    /// Stores the pieces that are [`LOCAL`] (not sent yet) in the tree, except for the last few. `read` returns each
    /// one by its offset, and is called in order. `sent` is told the index and the id of each stored piece.
    async fn send_pieces(
        &self,
        mut upload: Upload,
        mut read: impl FnMut(u64) -> Result<Vec<u8>>,
        sent: impl Fn(usize, PieceId),
    ) -> Result<Upload> {
        for index in 0..upload.pieces.len() {
            if upload.pieces[index] != LOCAL {
                continue;
            }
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
                    sent(index, id);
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
