//! Uploads a stream, which is the copy of a database that becomes an ordinary file.

use std::collections::VecDeque;
use std::io::Read;
use std::sync::Arc;
use std::time::Instant;

use futures::executor::block_on;

use super::{Sender, WINDOW_RANGES, upload_of};
use crate::error::{FileError, Result};
use crate::merge::Upload;
use crate::open::{BlockInFlight, LOCAL, SentParts};
use crate::tables::{PIECE_BYTES, RANGE_PIECES, is_worth_a_block, pieces_of_range};
use litefs_py_blocks::{BLOCK_BYTES, Content};

impl Sender {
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
        // Each range of 4 MiB becomes a block, except for a last one that is too short.
        let is_block = |range: &usize| {
            let count = pieces_of_range(*range, pieces.len()).len();
            is_worth_a_block(count, count)
        };
        let range_count = pieces.len().div_ceil(RANGE_PIECES);
        let mut ranges = (0..range_count).filter(is_block);
        loop {
            while in_flight.len() < WINDOW_RANGES
                && let Some(range) = ranges.next()
            {
                let content = Content::from_bytes(read_next(BLOCK_BYTES)?);
                let task = self.start_block(move |_| Ok(content.clone()));
                in_flight.push_back(BlockInFlight { range, outdated: 0, is_early: false, task });
            }
            let Some(mut sending) = in_flight.pop_front() else { break };
            let block = block_on(&mut sending.task).map_err(|_| FileError::unavailable())??;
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
        block_on(self.store_pieces(upload_of(pieces, &sent), read, note_nothing))
    }
}
