//! The protocol by which nodes exchange blocks, with its client ([`Peer`]) and its server ([`Blocks::serve`]).
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. Blocks travel on streams of their own between the
//! nodes (`Purpose::Blocks`), and not through the Raft log. One node asks, and the other one answers, one request at a
//! time. A message is one frame in postcard's encoding. The content of a block follows its message, in one frame for
//! each *chunk* of 1 MiB. The message has the checksums of the block's pieces of 64 KiB, against which the receiver
//! checks the content.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::block::{BLOCK_BYTES, Block, CHUNK_BYTES, Content};
use super::error::BlockError;
use super::shared::Blocks;
use litefs_py_base::NodeId;
use litefs_py_mesh::{Connection, Purpose, StreamHandler};
use litefs_py_raft::links::{LinkError, Links, Stream};

/// How long the sender of a block may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// A node's list of the old content that it has *released*: no file uses that content any more, and no reader on the
/// node needs it. The leader deletes what all nodes have released. Each item is the id of the content's row in the
/// replicated database of files, and that row's stamp. The stamp changes if a file uses the content again, so an
/// outdated item matches no row.
pub type Released = BTreeSet<(i64, i64)>;

/// A request to another node.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Do you have this block, undamaged and durably?
    Confirm(Block),
    /// Store this block durably. It has these checksums, and its content follows.
    Put(Block, Vec<u64>),
    /// Send me this block.
    Get(Block),
    /// Up to which number do you have all blocks? They are numbered in the order in which files first use them.
    Progress,
    /// Which old content do you not need any more? See [`Released`].
    Released,
}

/// The answer to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The node has the block, undamaged and durably.
    Stored,
    /// The node lacks the block, or the content that it was sent is damaged.
    Missing,
    NoRoom,
    Failed(String),
    /// The block has these checksums, and its content follows.
    Content(Vec<u64>),
    Progress(i64),
    Released(Released),
}

/// Sends a message, and after it the content of a block, if there is one.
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

/// Receives a message. It fails if the other node is silent for longer than `limit`.
pub async fn receive<T: DeserializeOwned>(
    stream: &mut Stream,
    limit: Duration,
) -> Result<T, LinkError> {
    let frame = receive_frame(stream, limit).await?;
    postcard::from_bytes(&frame).map_err(|error| LinkError::new(error.to_string()))
}

/// Receives the content that follows a message with these checksums. The caller has to check the content against them.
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

/// How many blocks may be on their way to one node. A slow node misses further ones, and fetches them later.
const PUTS_MAX: usize = 8;

/// How long the answer to a `Put` may take, which waits for the disk to sync, and the answer to any other request.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// A stream that was idle for longer is not used again. The other node closes it after twice this time.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The client for one other node, with a pool of streams to it.
pub struct Peer {
    node: NodeId,
    links: Arc<dyn Links>,
    /// The streams that are not in use, each with the time of its last answer.
    idle: Mutex<Vec<(Stream, Instant)>>,
    /// One permit for each block that may be on its way to the node.
    pub puts: Semaphore,
}

impl Peer {
    pub fn new(node: NodeId, links: Arc<dyn Links>) -> Self {
        Self { node, links, idle: Mutex::default(), puts: Semaphore::new(PUTS_MAX) }
    }

    /// Sends a request, and returns the answer. `content` belongs to a `Put`. The answer to a `Get` comes with its
    /// content, which is not checked yet.
    pub async fn ask(
        &self,
        request: &Request,
        content: Option<&Content>,
    ) -> Result<(Answer, Option<Content>), LinkError> {
        if !self.links.reaches(self.node.0) {
            return Err(LinkError::new("the node cannot be reached"));
        }
        // Try the most recently used stream of the pool first, and otherwise open a new one.
        let pooled = {
            let mut idle = self.idle.lock();
            idle.retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
            idle.pop()
        };
        if let Some((stream, _)) = pooled {
            match self.ask_on(stream, request, content).await {
                // The node may have restarted, which has broken all streams in the pool.
                Err(_) => self.idle.lock().clear(),
                answer => return answer,
            }
        }
        self.ask_on(self.links.stream(self.node.0, Purpose::Blocks).await?, request, content).await
    }

    /// Sends a request on this stream, and receives the answer. Only after a success does the stream go into the pool.
    async fn ask_on(
        &self,
        mut stream: Stream,
        request: &Request,
        content: Option<&Content>,
    ) -> Result<(Answer, Option<Content>), LinkError> {
        send(&mut stream, request, content).await?;
        let limit = if content.is_some() { PUT_TIMEOUT } else { ANSWER_TIMEOUT };
        let answer = receive(&mut stream, limit).await?;
        let received = match (request, &answer) {
            (Request::Get(block), Answer::Content(sums)) => {
                Some(receive_content(&mut stream, block, sums.clone()).await?)
            }
            _ => None,
        };
        self.idle.lock().push((stream, Instant::now()));
        Ok((answer, received))
    }
}

/// Returns the answer for a request that has failed with this error.
fn refusal(error: BlockError) -> Answer {
    match error {
        BlockError::Missing(_) => Answer::Missing,
        error if error.is_out_of_room() => Answer::NoRoom,
        error => Answer::Failed(error.to_string()),
    }
}

/// The handler of the streams that other nodes open for blocks.
struct Server(Arc<Blocks>);

impl StreamHandler for Server {
    fn accept(&self, _from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(self.0.serve(connection.into()))
    }
}

impl Blocks {
    /// Returns the handler that the node registers for incoming streams of blocks.
    pub fn handler(self: &Arc<Self>) -> Arc<dyn StreamHandler> {
        Arc::new(Server(Arc::clone(self)))
    }

    /// Answers the requests on one stream, until it ends, breaks or stays idle.
    pub async fn serve(self: &Arc<Self>, mut stream: Stream) {
        while self.answer_next(&mut stream).await.is_ok() {}
    }

    /// Receives one request, and answers it.
    async fn answer_next(self: &Arc<Self>, stream: &mut Stream) -> Result<(), LinkError> {
        // An arm whose answer carries data sends it itself, and returns. The other arms yield `Ok` for `Answer::Stored`,
        // or the error with which the request is refused.
        let outcome = match receive(stream, 2 * IDLE_TIMEOUT).await? {
            Request::Confirm(block) => self.on_disk(move |this| this.store.confirm(&block)).await,
            Request::Put(block, sums) => {
                let content = receive_content(stream, &block, sums).await?;
                self.on_disk(move |this| {
                    if content.matches_block(&block) {
                        this.store.put(&block, &content)
                    } else {
                        Err(BlockError::Missing(block))
                    }
                })
                .await
            }
            Request::Get(block) => {
                match self.on_disk(move |this| this.store.read_any(&block)).await {
                    Ok(content) => {
                        let answer = Answer::Content(content.sums.clone());
                        return send(stream, &answer, Some(&content)).await;
                    }
                    Err(error) => Err(error),
                }
            }
            Request::Released => {
                let answer = Answer::Released(self.released.lock().clone());
                return send(stream, &answer, None).await;
            }
            Request::Progress => {
                let answer = Answer::Progress(self.complete_up_to.load(Ordering::Acquire));
                return send(stream, &answer, None).await;
            }
        };
        let answer = match outcome {
            Ok(()) => Answer::Stored,
            Err(error) => refusal(error),
        };
        send(stream, &answer, None).await
    }
}
