//! The calling side of the connection over which one node makes remote procedure calls to another.
//!
//! [`start`] splits an open connection into a [`Caller`], which any number of tasks share, and a [`Driver`], which the
//! task that keeps the connection open has to run. A call gets an id, puts its request into the driver's queue, and
//! waits on a oneshot channel. The driver writes the queue, and hands each answer to the call with its id, so answers
//! may come in any order. Both sides send pings, so that a frozen peer is noticed. The answering side reuses [`ping`]
//! and [`write_messages`].

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::wire::{HEAD_MAX, Message, is_unknown_method};
use crate::{CallError, Connection, FrameError, FrameReceiver, FrameSender, Purpose};
use litefs_py_base::NodeId;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// How long the other side may be silent, although it pings too. After that, its process is frozen or its host is lost,
/// and a new connection is needed. (Raft's heartbeats notice it sooner.)
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How many messages may wait to be written. When the queue is full, callers wait.
const QUEUE_MAX: usize = 1024;
/// The most messages that are sent with one flush.
const BATCH_MAX: usize = 64;

/// The handle for making calls over one open connection.
#[derive(Debug)]
pub struct Caller {
    node: NodeId,
    /// The id of the next call.
    next_id: AtomicU64,
    /// The messages for the [`Driver`] to write.
    queue: mpsc::Sender<Message>,
    waiting: Arc<Waiting>,
}

/// The callers that wait for an answer, by the id of the call. It is `None` once the connection has ended.
#[derive(Debug)]
struct Waiting(Mutex<Option<HashMap<u64, oneshot::Sender<Message>>>>);

impl Waiting {
    /// Removes the call with this id, and returns the channel for its answer.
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

/// The owner of the connection, which reads and writes it. [`Driver::run`] must be polled for as long as it is used.
pub struct Driver {
    connection: Connection,
    queue: mpsc::Receiver<Message>,
    /// A sender into `queue`, for the pings.
    pings: mpsc::Sender<Message>,
    waiting: WaitingGuard,
}

/// A drop guard that wakes all waiting callers with an error when the connection ends, for whatever reason.
struct WaitingGuard(Arc<Waiting>);

impl Drop for WaitingGuard {
    fn drop(&mut self) {
        // Dropping the map drops the sender of each waiting call, which wakes its caller.
        let Waiting(calls) = &*self.0;
        calls.lock().take();
    }
}

/// Prepares a connection to `node` for calls.
pub fn start(node: NodeId, connection: Connection) -> (Arc<Caller>, Driver) {
    let (sender, queue) = mpsc::channel(QUEUE_MAX);
    let waiting = Arc::new(Waiting(Mutex::new(Some(HashMap::new()))));
    let driver = Driver {
        connection,
        queue,
        pings: sender.clone(),
        waiting: WaitingGuard(Arc::clone(&waiting)),
    };
    let caller = Caller { node, next_id: AtomicU64::new(0), queue: sender, waiting };
    (Arc::new(caller), driver)
}

impl Caller {
    /// The longest request or answer, in bytes.
    pub const BODY_BYTES_MAX: usize = Purpose::Rpc.max_frame() - HEAD_MAX;

    /// The number of callers that wait for an answer.
    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.waiting.0.lock().as_ref().map_or(0, HashMap::len)
    }

    /// Makes one call, and waits for the answer until `deadline`. `timeout` is only quoted in the error. Returns `None`
    /// if the connection ended before the call was queued, so that it is safe to retry.
    pub async fn call(
        &self,
        method: u8,
        request: Bytes,
        deadline: Instant,
        timeout: Duration,
    ) -> Option<Result<Bytes, CallError>> {
        let node = self.node;
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        // The connection may have ended before the call is registered, or before it is queued. Each `?` below returns
        // `None` for that.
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
            // `Err` means that the connection ended while the call waited. `read_answers` passes on no other messages.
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

/// Sends a ping every second, so that the other side knows that this process is alive. Returns when the queue is
/// closed.
pub async fn ping<T>(queue: mpsc::Sender<T>, ping: impl Fn() -> T) {
    loop {
        tokio::time::sleep(PING_INTERVAL).await;
        // If the queue is full, the other messages show that this process is alive.
        if let Err(mpsc::error::TrySendError::Closed(_)) = queue.try_send(ping()) {
            return;
        }
    }
}

/// Hands each answer to its caller. Returns why the connection has ended.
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

/// Writes the queued messages until the queue is closed. Those that are queued already are sent with one flush, without
/// waiting for more. `message_of` extracts the message from an item of the queue, because the answering side queues
/// items of another type.
pub async fn write_messages<T>(
    mut sender: FrameSender,
    mut queue: mpsc::Receiver<T>,
    message_of: impl Fn(T) -> Message,
) -> Result<(), FrameError> {
    let mut batch = Vec::with_capacity(BATCH_MAX);
    while queue.recv_many(&mut batch, BATCH_MAX).await > 0 {
        for message in batch.drain(..) {
            let message = message_of(message);
            // The header is the first `head_len` bytes of a fixed buffer. Together with the body, it makes one frame.
            let (head, head_len, body) = message.encode();
            sender.feed_parts(head.get(..head_len).unwrap_or_default(), body).await?;
        }
        sender.flush().await?;
    }
    sender.close().await
}
