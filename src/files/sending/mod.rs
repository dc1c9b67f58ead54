//! Uploads content ahead of the transaction that *publishes* (commits) it as a file's next version.
//!
//! A file consists of *pieces* of 64 KiB, and 64 pieces make a *range* of 4 MiB. A written piece that only this node
//! has so far has the id [`LOCAL`]. It reaches the cluster in one of three ways:
//!
//! 1. A range with enough local pieces goes to a quorum of the nodes as a *block*, an immutable file outside the Raft
//!    log ([`Sender::start_block`]).
//! 2. Other local pieces go into the *tree*, the replicated SQLite database of all ordinary files, in transactions of
//!    their own ([`Sender::store_pieces`]).
//! 3. The last few of those are returned in an [`Upload`], for the publishing transaction to store.
//!
//! This file has these steps. [`drafts`] applies them to the writes to an open file, and [`stream`] to the copy of a
//! database that becomes an ordinary file.
//!
//! Uploaded content that no version uses *expires*: the cluster deletes it after a while, unless it is renewed
//! ([`Sender::renew_blocks`]). A block that the last file has given up can be deleted earlier. To prevent that, a
//! writer that relies on an existing block notes it in `tree.holds`, this node's list of content that has to stay.

mod drafts;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::error::{FileError, Result};
use crate::merge::Upload;
use crate::open::{LOCAL, SentBlock, SentParts};
use crate::queue::{BATCH_BYTES, ChangeKind, CommitQueue};
use crate::tables::{PIECE_BYTES, Piece, PieceId, Tables};
use crate::tree::Tree;
use litefs_py_blocks::{BlockId, Content};

/// How many ranges of one file the callers of [`Sender::start_block`] send at the same time.
pub const WINDOW_RANGES: usize = 4;

/// How many blocks are sent at the same time. Each one is in memory meanwhile.
const SENDING_MAX: usize = 8;

/// Waits for the result of [`Sender::start_block`].
pub async fn until_sent(task: JoinHandle<Result<SentBlock>>) -> Result<SentBlock> {
    task.await.map_err(|_| FileError::unavailable())?
}

/// Sends blocks and pieces, and limits how many blocks are in memory for that.
pub struct Sender {
    tree: Arc<Tree>,
    /// Runs each submitted closure in a transaction of the tree. Its [`ChangeKind`] says how much disk space it needs.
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

    /// Starts a task that makes a block of what `read` returns, and sends it to the nodes. `read` runs on a thread that
    /// may wait for the disk. If `read` needs an older block that this node lacks, that block is fetched, and `read`
    /// runs again.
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
                    Err(error) => this.tree.fetch_block_or_fail(error, &mut fetched).await?,
                }
            }
        })
    }

    /// Registers a block in the tree, and sends it to a quorum.
    ///
    /// 1. A transaction gives the block a row in the tree. That comes first, because nodes delete block files without
    ///    a row.
    /// 2. The Raft voters of which a quorum has to store the block are chosen.
    /// 3. The block is sent. That happens even if an equal block had a row already, because the writer of that row may
    ///    have died before it sent anything.
    async fn send_block(&self, content: Content) -> Result<SentBlock> {
        let sha256 = content.sha256;
        let bytes = content.bytes();
        let tree = Arc::clone(&self.tree);
        let register = move |tables: &Tables<'_>| {
            let (block, is_new) = tables.blocks().register(sha256, bytes)?;
            if !is_new {
                // The last file that uses the block may be about to give it up. This keeps it from being deleted early.
                tree.holds.note_reused(block.id);
            }
            Ok(((block, is_new), tables.voters().get()?))
        };
        // The block itself is not in the transaction, so that adds 0 bytes of content to the tree.
        let ((block, is_new), recorded_voters) =
            self.queue.submit(ChangeKind::Content(0), register).await?;
        let databases = Arc::clone(&self.tree.databases);
        let others = databases.cluster().others();
        // Before the leader changes the Raft voters, it records the future voters in the tree. If the recorded voters
        // differ from the present ones, a change is under way, and the block needs a quorum of both sets. The sets are
        // compared only once, here. After a further change they would differ again, but the recorded voters would then
        // be former members, which may never answer.
        let are_voters_changing = !recorded_voters.nodes.is_empty()
            && recorded_voters.nodes != databases.cluster().quorum_set().voters();
        let quorum_source = Arc::clone(&databases);
        let required_voters = move || {
            // These are the present voters, or only this node while it works alone with the vote of a witness.
            let mut quorums = quorum_source.cluster().write_quorum_set();
            if are_voters_changing {
                quorums.join(recorded_voters.nodes.clone());
            }
            quorums
        };
        let retry_time = databases.cluster().settings().stall_timeout();
        let is_hopeless = move || !databases.cluster().has_recent_quorum();
        self.tree
            .blocks
            .replicate((block, content, is_new), others, required_voters, retry_time, is_hopeless)
            .await?;
        // Each new set of voters in the tree gets a new version. The publishing transaction fails if the version has
        // changed since, because the new voters may lack this block.
        Ok(SentBlock { id: block.id, voter_set_id: recorded_voters.version })
    }

    /// Postpones the expiry of those among these blocks that no file uses.
    pub async fn renew_blocks(&self, blocks: BTreeSet<BlockId>) -> Result<()> {
        // Until the renewal is committed, this node must not agree to their early deletion.
        for block in &blocks {
            self.tree.holds.note_reused(*block);
        }
        let renew =
            move |tables: &Tables<'_>| blocks.iter().try_for_each(|id| tables.blocks().renew(*id));
        self.queue.submit(ChangeKind::Small, renew).await
    }

    /// Stores the [`LOCAL`] pieces in the tree, and puts their new ids into `upload.pieces`. The content of the last
    /// few stays in `upload.unstored`. `read` returns a piece by its offset, and is called in order. `note_stored` gets
    /// the index and the id of each stored piece.
    async fn store_pieces(
        &self,
        mut upload: Upload,
        mut read: impl FnMut(u64) -> Result<Vec<u8>>,
        note_stored: impl Fn(usize, PieceId),
    ) -> Result<Upload> {
        for index in 0..upload.pieces.len() {
            if upload.pieces[index] != LOCAL {
                continue;
            }
            // The pieces collect in `upload.unstored`. A full batch is stored only when a further piece follows, so the
            // last batch is always left for the publishing transaction.
            if upload.unstored_bytes() >= BATCH_BYTES {
                let batch = std::mem::take(&mut upload.unstored);
                let store = move |tables: &Tables<'_>| -> Result<Vec<_>> {
                    batch
                        .iter()
                        .map(|(index, piece)| Ok((*index, tables.pieces().store_uploaded(piece)?)))
                        .collect()
                };
                for (index, id) in
                    self.queue.submit(ChangeKind::Content(BATCH_BYTES), store).await?
                {
                    upload.pieces[index] = id;
                    note_stored(index, id);
                }
            }
            upload.unstored.insert(index, Piece::new(read(index as u64 * PIECE_BYTES)?));
        }
        Ok(upload)
    }
}

/// Returns the start of an [`Upload`]: these pieces, with the ids of those that were sent in place of [`LOCAL`].
/// [`Sender::store_pieces`] then reads the content of the others.
fn upload_of(mut pieces: Vec<PieceId>, sent: &SentParts) -> Upload {
    for (index, id) in &sent.pieces {
        pieces[*index] = *id;
    }
    Upload { pieces, unstored: BTreeMap::new(), voter_set_id: sent.voter_set_id }
}
