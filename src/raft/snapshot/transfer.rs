//! Helpers for the streams on which one node sends another a snapshot, a database or a large transaction.
//!
//! The sender's messages are [`Part`]s, and the receiver's are [`Reply`]s. A long byte string, such as the encoded
//! replicated state, is an *item*: a series of `Part::Chunk`s and a `Part::End`.
//!
//! The sender reads from disk on a thread of its own ([`read_missing`]), a few parts ahead of the network ([`send_parts`]).
//! Either side gives up on a stream that stays silent, so the receiver wraps long work in [`with_keep_alives`].

use std::future::Future;
use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::interval;

use super::messages::{Part, Reply};
use crate::links::{LinkError, Receiver, Sender};
use crate::types::Vote;
use crate::wire::{decode, encode};
use litefs_py_logic::cluster::State;

/// The size of a chunk, in bytes.
const CHUNK_BYTES: usize = 256 << 10;
/// The number of parts that are read ahead of the network.
pub const PARTS_AHEAD: usize = 8;
/// The stream is given up if the other side sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// While the receiver works, it says so this often.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The longest replicated state, in bytes.
const STATE_MAX: usize = 256 << 20;
/// The most databases in a snapshot.
pub const DATABASES_MAX: usize = 100_000;

/// The callback to which a reading thread passes each part. It blocks while the queue is full, and fails once the stream
/// has ended.
pub type PartSink<'a> = &'a mut dyn FnMut(Part) -> io::Result<()>;

/// Runs `read` on a blocking thread, and puts the parts that it produces into `queue`. If `read` succeeds, they are
/// followed by `final_part`, if there is one. If it fails, they are followed by `Part::Failed`.
pub fn spawn_part_producer(
    queue: mpsc::Sender<Part>,
    final_part: Option<Part>,
    read: impl FnOnce(PartSink<'_>) -> io::Result<()> + Send + 'static,
) {
    tokio::task::spawn_blocking(move || {
        let mut emit =
            |part| queue.blocking_send(part).map_err(|_| io::Error::other("the stream has ended"));
        let last = match read(&mut emit) {
            Ok(()) => final_part,
            Err(error) => Some(Part::Failed(error.to_string())),
        };
        if let Some(part) = last {
            // Fails only if the stream has ended, and then nobody needs to know.
            let _ = emit(part);
        }
    });
}

/// Passes everything that `reader` has to `emit` as one item: its chunks, and the end mark.
pub fn read_chunks(mut reader: &mut dyn Read, emit: PartSink<'_>) -> io::Result<()> {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        Read::take(&mut reader, CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        if chunk.is_empty() {
            return emit(Part::End);
        }
        emit(Part::Chunk(chunk.into()))?;
    }
}

/// Sends the queued parts until the reading thread has ended. A `Part::Failed` is sent too, and then returned as the
/// error.
pub async fn send_parts(
    sender: &mut dyn Sender,
    parts: &mut mpsc::Receiver<Part>,
) -> Result<(), LinkError> {
    while let Some(part) = parts.recv().await {
        let failed = match &part {
            Part::Failed(why) => Some(LinkError::new(why.clone())),
            _ => None,
        };
        sender.send(encode(&part)).await?;
        if let Some(failed) = failed {
            return Err(failed);
        }
    }
    Ok(())
}

/// Receives the next message from the other side. `what` names it in errors.
pub async fn receive<T: DeserializeOwned>(
    receiver: &mut dyn Receiver,
    what: &'static str,
) -> Result<T, LinkError> {
    let frame = receiver.receive_unless_silent(SILENCE_MAX).await?;
    let frame = frame.ok_or_else(|| LinkError::new("the other node ended the stream"))?;
    decode(what, &frame).map_err(|error| LinkError::new(error.to_string()))
}

/// Receives the next chunk of an item, or returns `None` at the end of the item.
pub async fn receive_chunk(receiver: &mut dyn Receiver) -> Result<Option<Bytes>, LinkError> {
    match receive(receiver, "a chunk").await? {
        Part::Chunk(chunk) => Ok(Some(chunk)),
        Part::End => Ok(None),
        Part::Failed(why) => Err(LinkError::new(why)),
        _ => Err(LinkError::new("an item ended without its end mark")),
    }
}

/// Receives the replicated state of a snapshot, which is one item.
pub async fn receive_state(receiver: &mut dyn Receiver) -> Result<State, LinkError> {
    let mut bytes = Vec::new();
    while let Some(chunk) = receive_chunk(receiver).await? {
        if bytes.len() + chunk.len() > STATE_MAX {
            return Err(LinkError::new(format!("the state is longer than {STATE_MAX} bytes")));
        }
        bytes.extend_from_slice(&chunk);
    }
    State::decode(&bytes).map_err(|error| LinkError::new(error.to_string()))
}

/// Tells the other side, while `work` runs, that this node is still working.
pub async fn with_keep_alives<T>(
    sender: &mut dyn Sender,
    work: impl Future<Output = T>,
) -> Result<T, LinkError> {
    tokio::pin!(work);
    let mut due = interval(KEEP_ALIVE_INTERVAL);
    loop {
        tokio::select! {
            done = &mut work => return Ok(done),
            _ = due.tick() => sender.send(encode(&Reply::KeepAlive)).await?,
        }
    }
}

/// Waits until the other node has installed a snapshot, and returns its vote.
pub async fn wait_installed(receiver: &mut dyn Receiver) -> Result<Vote, LinkError> {
    loop {
        match receive(receiver, "an answer to a snapshot").await? {
            Reply::KeepAlive => {}
            Reply::Installed(vote) => return Ok(vote.into_openraft()),
            Reply::Failed(why) => return Err(LinkError::new(why)),
            _ => return Err(LinkError::new("the other node sent an unexpected answer")),
        }
    }
}
