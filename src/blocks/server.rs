//! Answers the requests of another node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;

use super::error::BlockError;
use super::peer::IDLE_TIMEOUT;
use super::shared::Blocks;
use super::wire::{self, Answer, Request};
use litefs_py_base::NodeId;
use litefs_py_mesh::{Connection, StreamHandler};
use litefs_py_raft::links::{LinkError, Stream};

fn refusal(error: BlockError) -> Answer {
    match error {
        BlockError::Missing(_) => Answer::Missing,
        error if error.is_out_of_room() => Answer::NoRoom,
        error => Answer::Failed(error.to_string()),
    }
}

struct Server(Arc<Blocks>);

impl StreamHandler for Server {
    fn accept(&self, _from: NodeId, connection: Connection) -> BoxFuture<'_, ()> {
        Box::pin(self.0.serve(connection.into()))
    }
}

impl Blocks {
    pub fn handler(self: &Arc<Self>) -> Arc<dyn StreamHandler> {
        Arc::new(Server(Arc::clone(self)))
    }

    /// Returns when the stream ends, breaks or stays idle.
    pub async fn serve(self: &Arc<Self>, mut stream: Stream) {
        while self.answer_next(&mut stream).await.is_ok() {}
    }

    async fn answer_next(self: &Arc<Self>, stream: &mut Stream) -> Result<(), LinkError> {
        let stored = match wire::receive(stream, 2 * IDLE_TIMEOUT).await? {
            Request::Confirm(block) => self.on_disk(move |me| me.store.confirm(&block)).await,
            Request::Put(block, sums) => {
                let content = wire::receive_content(stream, &block, sums).await?;
                self.on_disk(move |me| {
                    if content.is_of(&block) {
                        me.store.put(&block, &content)
                    } else {
                        Err(BlockError::Missing(block))
                    }
                })
                .await
            }
            Request::Get(block) => match self.on_disk(move |me| me.store.read_any(&block)).await {
                Ok(content) => {
                    let answer = Answer::Content(content.sums.clone());
                    return wire::send(stream, &answer, Some(&content)).await;
                }
                Err(error) => Err(error),
            },
            Request::Released => {
                let answer = Answer::Released(self.released.lock().clone());
                return wire::send(stream, &answer, None).await;
            }
            Request::Progress => {
                let answer = Answer::Progress(self.progress.load(Ordering::Acquire));
                return wire::send(stream, &answer, None).await;
            }
        };
        wire::send(stream, &stored.map_or_else(refusal, |()| Answer::Stored), None).await
    }
}
