//! The streams to one other node.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::block::Content;
use super::wire::{self, Answer, Request};
use litefs_py_base::NodeId;
use litefs_py_mesh::Purpose;
use litefs_py_raft::links::{LinkError, Links, Stream};

/// How many blocks are on their way to one node. A slow node misses the others, and fetches them later.
const PUTS_MAX: usize = 8;

/// How long the answer to a `Put` may take, which waits for the disk to sync, and the answer to any other request.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// A stream that was idle for longer is not used again. The other node closes it after twice this time.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Peer {
    node: NodeId,
    links: Arc<dyn Links>,
    idle: Mutex<Vec<(Stream, Instant)>>,
    pub puts: Semaphore,
}

impl Peer {
    pub fn new(node: NodeId, links: Arc<dyn Links>) -> Self {
        Self { node, links, idle: Mutex::default(), puts: Semaphore::new(PUTS_MAX) }
    }

    /// `content` belongs to a `Put`. The answer to a `Get` comes with its content, which is not checked yet.
    pub async fn ask(
        &self,
        request: &Request,
        content: Option<&Content>,
    ) -> Result<(Answer, Option<Content>), LinkError> {
        if !self.links.reaches(self.node.0) {
            return Err(LinkError::new("the node cannot be reached"));
        }
        let idle = {
            let mut idle = self.idle.lock();
            idle.retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
            idle.pop()
        };
        if let Some((stream, _)) = idle {
            match self.ask_on(stream, request, content).await {
                // The node may have restarted since these streams were opened.
                Err(_) => self.idle.lock().clear(),
                answer => return answer,
            }
        }
        self.ask_on(self.links.stream(self.node.0, Purpose::Blocks).await?, request, content).await
    }

    async fn ask_on(
        &self,
        mut stream: Stream,
        request: &Request,
        content: Option<&Content>,
    ) -> Result<(Answer, Option<Content>), LinkError> {
        wire::send(&mut stream, request, content).await?;
        let limit = if content.is_some() { PUT_TIMEOUT } else { ANSWER_TIMEOUT };
        let answer = wire::receive(&mut stream, limit).await?;
        let received = match (request, &answer) {
            (Request::Get(block), Answer::Content(sums)) => {
                Some(wire::receive_content(&mut stream, block, sums.clone()).await?)
            }
            _ => None,
        };
        self.idle.lock().push((stream, Instant::now()));
        Ok((answer, received))
    }
}
