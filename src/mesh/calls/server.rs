//! The answering side of the connection over which another node makes remote procedure calls. Each call runs in a task
//! of its own, and is answered when it is done. A caller that has too many calls running is told that this node is
//! busy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use super::caller::{Caller, ping, write_messages};
use super::wire::Message;
use crate::{FrameError, FrameReceiver, HandlerError, RpcHandler};
use litefs_py_base::NodeId;

/// Callers ping every second. If one sends nothing for this long, the connection is given up.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The total size of the requests that may run at the same time for one connection, in KiB. Each counts as at least one
/// KiB, so this also limits their number.
const RUNNING_MAX_KIB: u32 = 64 << 10;
/// How many answers may wait to be written. When the queue is full, handlers wait.
const QUEUE_MAX: usize = 1024;

/// A queued message, with its call's share of [`RUNNING_MAX_KIB`], which is released when the message leaves the queue.
type Answer = (Message, Option<OwnedSemaphorePermit>);

/// Why a connection ended early.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the node sent something other than a call")]
    NotACall,
    #[error("the connection broke")]
    Broken,
}

/// Answers calls until the connection ends. Then waits for the handlers that still run.
pub async fn serve(from: NodeId, connection: crate::Connection, handler: Arc<dyn RpcHandler>) {
    let (answers, queue) = mpsc::channel::<Answer>(QUEUE_MAX);
    let pings = answers.clone();
    let mut running = JoinSet::new();
    let outcome = tokio::select! {
        outcome = read_calls(from, connection.receiver, &handler, answers, &mut running) => outcome,
        () = ping(pings, || (Message::Ping, None)) => Ok(()),
        outcome = write_messages(connection.sender, queue, |(message, _)| message) => {
            outcome.map_err(ConnectionError::from)
        }
    };
    if let Err(reason) = outcome {
        tracing::debug!(node = %from, %reason, "a connection with calls of a node ended");
    }
    while running.join_next().await.is_some() {}
}

async fn read_calls(
    from: NodeId,
    mut receiver: FrameReceiver,
    handler: &Arc<dyn RpcHandler>,
    answers: mpsc::Sender<Answer>,
    running: &mut JoinSet<()>,
) -> Result<(), ConnectionError> {
    receiver.silence = Some(SILENCE_MAX);
    let capacity = Arc::new(Semaphore::new(RUNNING_MAX_KIB as usize));
    loop {
        let frame = match receiver.recv().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        while running.try_join_next().is_some() {}
        match Message::decode(frame) {
            Some(Message::Call { id, method, request }) => {
                let kib = u32::try_from(request.len() >> 10).unwrap_or(RUNNING_MAX_KIB) + 1;
                let Ok(permit) = Arc::clone(&capacity).try_acquire_many_owned(kib) else {
                    queue(&answers, Message::Busy { id }).await?;
                    continue;
                };
                let handler = Arc::clone(handler);
                let answers = answers.clone();
                running.spawn(async move {
                    let answer = answer(id, handler.call(from, method, request).await);
                    // Fails only if the connection has ended, and then nobody waits for the answer.
                    let _ = answers.send((answer, Some(permit))).await;
                });
            }
            Some(Message::Ping) => {}
            _ => return Err(ConnectionError::NotACall),
        }
    }
}

/// Builds the message for a handler's result. If that is too long, only this call fails, and not the connection.
fn answer(id: u64, outcome: Result<Bytes, HandlerError>) -> Message {
    let outcome = outcome.map_err(|error| error.to_string());
    let body = outcome.as_ref().map_or_else(String::len, Bytes::len);
    match outcome {
        _ if body > Caller::BODY_BYTES_MAX => {
            let text = format!(
                "the answer has {body} bytes, and at most {} are allowed",
                Caller::BODY_BYTES_MAX
            );
            Message::Failure { id, text: text.into() }
        }
        Ok(body) => Message::Answer { id, body },
        Err(text) => Message::Failure { id, text: text.into() },
    }
}

async fn queue(answers: &mpsc::Sender<Answer>, message: Message) -> Result<(), ConnectionError> {
    answers.send((message, None)).await.map_err(|_| ConnectionError::Broken)
}
