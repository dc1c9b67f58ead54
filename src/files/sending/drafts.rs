//! Uploads a *draft*, the writes to an open file that only this node has, so that its commit has little left to carry.
//!
//! A [`Draft`] has one id in `draft.pieces` for each *piece* of 64 KiB. A changed piece has the id [`LOCAL`] until the
//! commit. Each 64 pieces form a *range* of 4 MiB, which can be sent to a quorum as one *block*, outside the Raft log.
//! The [`Sender`] does that for all files of the node, and sends about [`WINDOW_RANGES`] ranges of a file at a time.
//!
//! For example, a program writes a new file of 8 MiB and 10 KiB, and closes it:
//!
//! 1. As soon as the program has filled the first range, [`Sender::start_full_ranges`] begins to send it in the
//!    background. The same happens with the second.
//! 2. At the close, [`Sender::upload_rest`] waits for both blocks, and sends any other range that is worth a block.
//! 3. The last range has one piece, which is too little for a block. It is returned in the [`Upload`], and travels in
//!    the commit itself. If there were many such pieces, most would go ahead in transactions of their own.
//!
//! `draft.sent` says how far each changed piece has got:
//!
//! | The piece is | If |
//! |---|---|
//! | In flight | Its range is in `sent.sending` |
//! | Sent | `sent.pieces` has the id under which the cluster stores it |
//! | Unsent | Neither holds. A write makes a piece unsent again, even while its range is in flight. |

use std::sync::Arc;

use super::{Sender, WINDOW_RANGES, upload_of};
use crate::error::{FileError, Result};
use crate::merge::Upload;
use crate::open::{BlockInFlight, Draft, LOCAL, OpenFile};
use crate::tables::{PIECE_BYTES, RANGE_PIECES, is_worth_a_block, pieces_of_range};
use litefs_py_blocks::{BLOCK_BYTES, CHUNK_BYTES, Content};

/// When a range is sent, relative to the program's writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SendPhase {
    WhileWriting,
    BeforePublishing,
}

/// Returns how many changed pieces of a range are unsent or in flight, and how many pieces the range has in all.
fn count_unsent_pieces(draft: &Draft, range: usize) -> (usize, usize) {
    let indices = pieces_of_range(range, draft.pieces.len());
    let is_unsent =
        |index: &usize| draft.pieces[*index] == LOCAL && !draft.sent.pieces.contains_key(index);
    (indices.clone().filter(is_unsent).count(), indices.len())
}

impl Sender {
    /// Begins to send those of these ranges in which all pieces are unsent. The caller holds `open.writer`, the lock
    /// that keeps other writes out.
    pub async fn start_full_ranges(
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
                // Make room for this range. The wait slows down a program that writes faster than the upload goes.
                self.wait_for_ranges(open, WINDOW_RANGES - 1).await?;
                self.start_range(open, range, SendPhase::WhileWriting);
            }
        }
        Ok(())
    }

    /// Sends what the cluster lacks of a draft, except for the last few pieces, which the result has. It runs before
    /// the commit, and when a writer has to wait for the upload. The caller holds `open.writer`.
    pub async fn upload_rest(self: &Arc<Self>, open: &Arc<OpenFile>) -> Result<Upload> {
        self.copy_overwritten(open).await?;
        let ranges_sent = self.send_remaining_ranges(open).await;
        // After a failure, drop the ranges that are still on their way, so that a later attempt does not get their
        // errors.
        open.draft.lock().sent.sending.clear();
        // `unsent_bytes` counts what was changed since it was last sent. When it is large, the next write has to wait
        // for this function. So it is reset even after a failure, or each further write would repeat the failed upload.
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
        // Some changed pieces are in no block. This stores most of them in transactions of their own, and puts the
        // bytes of the last few into the result.
        self.store_pieces(upload, read, note_stored).await
    }

    /// Sends all ranges that are worth a block, and waits for them.
    async fn send_remaining_ranges(self: &Arc<Self>, open: &Arc<OpenFile>) -> Result<()> {
        let count = open.draft.lock().pieces.len().div_ceil(RANGE_PIECES);
        // There are two passes. The first skips the ranges that are still in flight from `start_full_ranges`, and then
        // waits for everything. The second sends those of them again that have failed, or that were changed meanwhile.
        for _ in 0..2 {
            for range in 0..count {
                let needs_block = {
                    let draft = open.draft.lock();
                    let (unsent, all) = count_unsent_pieces(&draft, range);
                    is_worth_a_block(unsent, all) && !draft.sent.is_sending(range)
                };
                if needs_block {
                    self.wait_for_ranges(open, WINDOW_RANGES).await?;
                    self.start_range(open, range, SendPhase::BeforePublishing);
                }
            }
            self.wait_for_ranges(open, 0).await?;
        }
        Ok(())
    }

    /// After a small write into a large file, the draft has only the written bytes (an *overwrite*), and not the rest
    /// of their piece. Only whole pieces can be sent, so this copies the rest, and makes each such piece [`LOCAL`]. If
    /// the old content is in a block that this node lacks, the block is fetched first.
    async fn copy_overwritten(&self, open: &Arc<OpenFile>) -> Result<()> {
        let mut fetched = Vec::new();
        while !open.draft.lock().overwrites.indices().is_empty() {
            let (tree, open) = (Arc::clone(&self.tree), Arc::clone(open));
            let copy = move || open.draft.lock().copy_overwritten(&tree);
            if let Err(error) = self.tree.block_pool.run(copy).await? {
                // The error may name a missing block. Any other error, or the same block again, ends the loop.
                self.tree.fetch_block_or_fail(error, &mut fetched).await?;
            }
        }
        Ok(())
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
    async fn wait_for_ranges(&self, open: &OpenFile, in_flight_max: usize) -> Result<()> {
        loop {
            let oldest = {
                let sending = &mut open.draft.lock().sent.sending;
                if sending.len() > in_flight_max { sending.pop_front() } else { None }
            };
            let Some(mut sending) = oldest else { return Ok(()) };
            match (&mut sending.task).await.map_err(|_| FileError::unavailable())? {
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
}
