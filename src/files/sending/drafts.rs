//! Uploads a *draft*, the writes to an open file that only this node has, so that its commit has little left to carry.
//!
//! A file consists of *ranges* of 4 MiB, and these of *pieces* of 64 KiB. A range is sent to a quorum as one *block*.
//! [`Sender::start_full_ranges`] does that in the background while the program still writes. [`Sender::upload_rest`]
//! sends all that remains, and waits for it. Pieces that are too few for a block go into transactions of their own
//! instead, and the last of them are left to the commit, in an [`Upload`].
//!
//! A changed piece has the id [`LOCAL`] in `draft.pieces` until the commit. `draft.sent` says how far it has got:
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

/// Returns how many pieces of a range the cluster lacks, and how many pieces the range has in all.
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
                // Make room for this range, so that the writer is never more than the window ahead.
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
        // `unsent_bytes` paces the writer, which waits here whenever it is large. So it starts again at zero even after
        // a failure, or each further write would repeat the attempt.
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
        // This stores all but the last few of the pieces that no block has, and reads those into the result.
        self.store_pieces(upload, read, note_stored).await
    }

    /// Sends all ranges that are worth a block, and waits for them.
    async fn send_remaining_ranges(self: &Arc<Self>, open: &Arc<OpenFile>) -> Result<()> {
        let count = open.draft.lock().pieces.len().div_ceil(RANGE_PIECES);
        // The first round skips the ranges that were begun while the program wrote. The second round sends those again
        // whose upload has failed, or that were changed meanwhile.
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

    /// After a small write into a large file, the draft has only the written bytes (an *overwrite*), and not their
    /// whole piece. This makes all such pieces complete and local, and fetches blocks for that as needed.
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
