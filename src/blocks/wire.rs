//! What two nodes say on a stream of the purpose `Blocks`.
//!
//! One node asks, and the other one answers, one request at a time. A message is one frame in postcard's encoding. The
//! content of a block follows its message, in one frame for each chunk.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::block::{BLOCK_BYTES, Block, CHUNK_BYTES, Content};
use litefs_py_raft::links::{LinkError, Stream};

/// How long the sender of a block may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// Rows of the tree, each by its id and its stamp.
pub type Released = BTreeSet<(i64, i64)>;

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Do you have this block, undamaged and durably?
    Confirm(Block),
    /// Store this block durably. It has these checksums, and its content follows.
    Put(Block, Vec<u64>),
    Get(Block),
    /// Up to which number of publication do you have all blocks?
    Progress,
    /// Which replaced content do you no longer need?
    Released,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    Stored,
    Missing,
    NoRoom,
    Failed(String),
    /// The block has these checksums, and its content follows.
    Content(Vec<u64>),
    Progress(i64),
    Released(Released),
}

pub async fn send(
    stream: &mut Stream,
    message: &impl Serialize,
    content: Option<&Content>,
) -> Result<(), LinkError> {
    let frame = postcard::to_vec(message).map_err(|error| LinkError::new(error.to_string()))?;
    stream.sender.send(frame.into()).await?;
    for chunk in content.iter().flat_map(|content| &content.chunks) {
        stream.sender.send(chunk.clone()).await?;
    }
    Ok(())
}

async fn receive_frame(stream: &mut Stream, limit: Duration) -> Result<bytes::Bytes, LinkError> {
    let frame = stream.receiver.receive_unless_silent(limit).await?;
    frame.ok_or_else(|| LinkError::new("the other node has closed the stream"))
}

pub async fn receive<T: DeserializeOwned>(
    stream: &mut Stream,
    limit: Duration,
) -> Result<T, LinkError> {
    let frame = receive_frame(stream, limit).await?;
    postcard::from_bytes(&frame).map_err(|error| LinkError::new(error.to_string()))
}

/// The caller has to check the content against its checksums.
pub async fn receive_content(
    stream: &mut Stream,
    block: &Block,
    sums: Vec<u64>,
) -> Result<Content, LinkError> {
    if block.bytes > BLOCK_BYTES {
        return Err(LinkError::new("the block is too large"));
    }
    let mut chunks = Vec::new();
    for offset in (0..block.bytes).step_by(CHUNK_BYTES as usize) {
        let chunk = receive_frame(stream, SILENCE_MAX).await?;
        if chunk.len() as u64 != CHUNK_BYTES.min(block.bytes - offset) {
            return Err(LinkError::new("a chunk of the block has the wrong length"));
        }
        chunks.push(chunk);
    }
    Ok(Content { sha256: block.sha256, chunks, sums })
}
