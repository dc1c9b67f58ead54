//! The calling side of an `rpc` connection. Many calls can be in flight, and the answers come in
//! any order.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::unknown_method::is_unknown_method;
use super::wire::{HEAD_MAX, Message};
use crate::{CallError, Connection, FrameError, FrameReceiver, FrameSender, Purpose};
use litefs_py_base::NodeId;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The other side pings too. If it sends nothing for this long, its process is frozen or its host
/// is lost, and a new connection is needed. (Raft's heartbeats notice it sooner.)
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Messages that wait for the connection. When the queue is full, callers wait.
const QUEUE_MAX: usize = 1024;
/// Messages that are sent with one flush, at most.
const BATCH_MAX: usize = 64;

/// One open connection for calls.
#[derive(Debug)]
pub struct Caller {
    node: NodeId,
    next: AtomicU64,
    queue: mpsc::Sender<Message>,
    waiting: Arc<Waiting>,
}

/// The callers that wait for an answer, by the id of the call. `None`: the connection has ended.
#[derive(Debug)]
struct Waiting(Mutex<Option<HashMap<u64, oneshot::Sender<Message>>>>);

impl Waiting {
    fn take(&self, id: u64) -> Option<oneshot::Sender<Message>> {
        self.0.lock().as_mut()?.remove(&id)
    }
}

/// A call's entry in [`Waiting`]. Dropping it removes the entry, however the caller stops waiting.
struct PendingCall<'a> {
    waiting: &'a Waiting,
    id: u64,
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        self.waiting.take(self.id);
    }
}

/// Reads and writes the connection. Must be polled for as long as the connection is used.
pub struct Driver {
    connection: Connection,
    queue: mpsc::Receiver<Message>,
    pings: mpsc::Sender<Message>,
    waiting: EndOfWaiting,
}

/// Ends all waits when the connection ends, for whatever reason.
struct EndOfWaiting(Arc<Waiting>);

impl Drop for EndOfWaiting {
    fn drop(&mut self) {
        self.0.0.lock().take();
    }
}

pub fn start(node: NodeId, connection: Connection) -> (Arc<Caller>, Driver) {
    let (sender, queue) = mpsc::channel(QUEUE_MAX);
    let waiting = Arc::new(Waiting(Mutex::new(Some(HashMap::new()))));
    let driver = Driver {
        connection,
        queue,
        pings: sender.clone(),
        waiting: EndOfWaiting(Arc::clone(&waiting)),
    };
    let caller = Caller { node, next: AtomicU64::new(0), queue: sender, waiting };
    (Arc::new(caller), driver)
}

impl Caller {
    /// The longest request or answer, in bytes.
    pub const MAX: usize = Purpose::Rpc.max_frame() - HEAD_MAX;

    /// The number of callers that wait for an answer.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.waiting.0.lock().as_ref().map_or(0, HashMap::len)
    }

    /// Makes one call and waits for the answer until `deadline`. `timeout` is the whole time that
    /// the caller allowed. `None`: the connection ended before the call was sent.
    pub async fn call(
        &self,
        method: u8,
        request: Bytes,
        deadline: Instant,
        timeout: Duration,
    ) -> Option<Result<Bytes, CallError>> {
        let node = self.node;
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        self.waiting.0.lock().as_mut()?.insert(id, sender);
        let _pending = PendingCall { waiting: &self.waiting, id };
        let exchange = async {
            self.queue.send(Message::Call { id, method, request }).await.ok()?;
            Some(answer.await)
        };
        let answer = match timeout_at(deadline, exchange).await {
            Ok(answer) => answer?,
            Err(_) => return Some(Err(CallError::Timeout { node, waited: timeout })),
        };
        Some(match answer {
            Ok(Message::Answer { body, .. }) => Ok(body),
            Ok(Message::Failure { text, .. }) => {
                let message = String::from_utf8_lossy(&text).into_owned();
                if is_unknown_method(&message, method) {
                    Err(CallError::UnknownMethod { node, method })
                } else {
                    Err(CallError::Handler { node, message })
                }
            }
            Ok(Message::Busy { .. }) => Err(CallError::Busy { node }),
            Ok(_) | Err(_) => Err(CallError::Broken { node }),
        })
    }
}

impl Driver {
    /// Runs until the connection can no longer be used, and returns the reason. All calls that
    /// still wait end with [`CallError::Broken`], also if this is dropped.
    pub async fn run(self) -> String {
        let Driver { connection, queue, pings, waiting } = self;
        tokio::select! {
            reason = read_answers(connection.receiver, &waiting.0) => reason,
            outcome = write_messages(connection.sender, queue, |message| message) => match outcome {
                Ok(()) => "no longer used".to_owned(),
                Err(error) => error.to_string(),
            },
            () = ping(pings, || Message::Ping) => "no longer used".to_owned(),
        }
    }
}

/// Sends a ping every second, so that the other side knows that this process is alive.
pub async fn ping<T>(queue: mpsc::Sender<T>, ping: impl Fn() -> T) {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        // If the queue is full, other messages tell the same.
        if let Err(mpsc::error::TrySendError::Closed(_)) = queue.try_send(ping()) {
            return;
        }
    }
}

async fn read_answers(mut receiver: FrameReceiver, waiting: &Waiting) -> String {
    receiver.silence = Some(SILENCE_MAX);
    loop {
        let frame = match receiver.recv().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return "ended by the other side".to_owned(),
            Err(error) => return error.to_string(),
        };
        let message = Message::decode(frame);
        let id = match &message {
            Some(
                Message::Answer { id, .. } | Message::Failure { id, .. } | Message::Busy { id },
            ) => *id,
            Some(Message::Ping) => continue,
            _ => return "it sent something other than an answer".to_owned(),
        };
        // There is no waiter if the answer is too late, or belongs to no call.
        if let Some(waiter) = waiting.take(id)
            && let Some(message) = message
        {
            let _ = waiter.send(message);
        }
    }
}

/// Writes the queued messages. Those that are queued already are sent together, without waiting for
/// more.
pub async fn write_messages<T>(
    mut sender: FrameSender,
    mut queue: mpsc::Receiver<T>,
    message_of: impl Fn(T) -> Message,
) -> Result<(), FrameError> {
    let mut batch = Vec::with_capacity(BATCH_MAX);
    while queue.recv_many(&mut batch, BATCH_MAX).await > 0 {
        for message in batch.drain(..) {
            let message = message_of(message);
            let (head, len, body) = message.encode();
            sender.feed_parts(head.get(..len).unwrap_or_default(), body).await?;
        }
        sender.flush().await?;
    }
    sender.close().await
}
