//! The leader's side of replication: append requests over one stream to a follower.
//!
//! Several requests are in flight at once; the answers come in the same order. A follower that has
//! to fetch a staged file first sends keep-alives meanwhile. If it is silent, the connection is
//! given up.
//!
//! After each commit the leader tells the followers how far the log is committed. The answer to
//! that would tell nothing new about their logs, so such a request is *quiet*: it is not answered,
//! and openraft gets its result together with that of the next request.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{BoxStream, unfold};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, Sleep, sleep_until, timeout};

use super::convert::rpc_error;
use super::pace::Pace;
use super::pacer::Pacer;
use super::shortcut::Shortcut;
use crate::history::History;
use crate::links::{LinkError, Stream};
use crate::spare_streams::SpareStreams;
use crate::types::{LogId, Types};
use crate::wire::{WireAppend, WireAppended, WireVote, decode, encode};
use litefs_py_base::NodeId;

/// Requests in flight at once, at most.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 64;
/// No further request is sent while this many bytes are in flight.
const BYTES_IN_FLIGHT_MAX: usize = 8 << 20;
/// A follower that owes an answer must send something this often.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// What a follower sends on the stream.
#[derive(Debug, Serialize, Deserialize)]
pub enum AppendReply {
    /// The answer to the oldest unanswered request.
    Appended(WireAppended),
    KeepAlive,
}

type Item = Result<AppendResult<Types>, RPCError<Types>>;

/// A request that has not been answered yet.
struct Sent {
    /// The entry before the first one of the request.
    previous: Option<LogId>,
    /// The last entry of the request, or else `previous`.
    last: Option<LogId>,
    bytes: usize,
}

struct Session<'s, S> {
    /// Keeps the stream for the next session, if this one ends cleanly.
    home: &'s mut Option<Stream>,
    stream: Option<Stream>,
    shortcut: &'s mut Shortcut,
    /// The requests of openraft; `None` after the last one.
    input: Option<S>,
    in_flight: VecDeque<Sent>,
    bytes: usize,
    /// When the follower last sent something.
    heard: Instant,
    /// The last entry that the follower has confirmed in this session.
    answered: Option<LogId>,
    pace: Pace,
    /// Fires no later than the next deadline. It is moved only when that deadline is earlier, which is rare.
    timer: Pin<Box<Sleep>>,
}

/// Sends the requests of `input`. The returned stream has the answers, in the same order.
pub async fn session<'s, S>(
    streams: &SpareStreams,
    history: &History,
    pacer: &Arc<Pacer>,
    to: u64,
    home: &'s mut Option<Stream>,
    shortcut: &'s mut Shortcut,
    input: S,
) -> Result<BoxStream<'s, Item>, RPCError<Types>>
where
    S: futures::Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    let mut input = input;
    let (stream, first) = if let Some(stream) = home.take() {
        (stream, None)
    } else {
        let Some(first) = input.next().await else { return Ok(futures::stream::empty().boxed()) };
        let mut stream = streams.open(to).await.map_err(|error| rpc_error(&error))?;
        // The shortcut changes nothing on the follower, so both share one round trip.
        let comparison = history.compare(NodeId(to), WireVote::of(&first.vote));
        let prepared =
            futures::future::try_join(comparison, try_shortcut(&mut stream, shortcut, &first));
        prepared.await.map_err(|error| rpc_error(&error))?;
        (stream, Some(first))
    };
    let session = Session {
        home,
        stream: Some(stream),
        shortcut,
        input: Some(futures::stream::iter(first).chain(input)),
        in_flight: VecDeque::new(),
        bytes: 0,
        heard: Instant::now(),
        answered: None,
        pace: Pace::new(Arc::clone(pacer), to),
        timer: Box::pin(sleep_until(Instant::now() + SILENCE_MAX)),
    };
    Ok(unfold(session, |mut session| async move {
        let item = session.next().await?;
        Some((item, session))
    })
    .boxed())
}

/// Asks the follower for the candidates that would spare it the request `first`, or most of its entries.
async fn try_shortcut(
    stream: &mut Stream,
    shortcut: &mut Shortcut,
    first: &AppendEntriesRequest<Types>,
) -> Result<(), LinkError> {
    let Some(oldest) = first.entries.first().filter(|_| first.entries.len() > 1) else {
        return Ok(());
    };
    let vote = WireVote::of(&first.vote);
    let mut candidates = shortcut.candidates.clone();
    candidates.retain(|candidate| candidate.index >= oldest.log_id.index);
    for previous in candidates.iter().copied().map(Some) {
        let request =
            WireAppend { vote, previous, commit: None, entries: Vec::new(), quiet: false };
        stream.sender.send(encode(&request)).await?;
    }
    for candidate in candidates {
        let frame = timeout(SILENCE_MAX, stream.receiver.receive()).await.map_err(|_| silent())?;
        if let AppendReply::Appended(WireAppended::Success) = reply(frame?)? {
            shortcut.note_acknowledged(candidate, Instant::now());
        }
    }
    Ok(())
}

fn reply(frame: Option<Bytes>) -> Result<AppendReply, LinkError> {
    let frame = frame.ok_or_else(|| LinkError::new("the follower ended the stream"))?;
    decode("an answer to an append request", &frame)
        .map_err(|error| LinkError::new(error.to_string()))
}

fn silent() -> LinkError {
    LinkError::new(format!("the follower sent nothing for {SILENCE_MAX:?}"))
}

impl<S> Session<'_, S>
where
    S: futures::Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    /// The next answer; `None`: the session is over.
    async fn next(&mut self) -> Option<Item> {
        let mut stream = self.stream.take()?;
        match self.answer(&mut stream).await {
            Ok(None) => {
                *self.home = Some(stream);
                None
            }
            Ok(Some(item)) => {
                let over = item.is_err();
                if over && self.in_flight.is_empty() {
                    *self.home = Some(stream);
                } else if !over {
                    self.stream = Some(stream);
                }
                Some(Ok(item))
            }
            // The stream is dropped: the fate of the requests in flight is unknown.
            Err(error) => Some(Err(rpc_error(&error))),
        }
    }

    async fn answer(
        &mut self,
        stream: &mut Stream,
    ) -> Result<Option<AppendResult<Types>>, LinkError> {
        loop {
            if self.input.is_none() && self.in_flight.is_empty() {
                return Ok(None);
            }
            let now = Instant::now();
            if let Some(note) = self.pace.take_note(now) {
                // A note is only held back from a follower that has acknowledged entries in this session.
                let quiet = true;
                self.send(stream, &note, quiet).await?;
            }
            let pause_ends = self.pace.pause_ends(now);
            let silence_ends = self.in_flight.front().map(|_| self.heard + SILENCE_MAX);
            self.wake_by([pause_ends, self.pace.note_due(now), silence_ends], now);
            let takes_more = pause_ends.is_none()
                && self.in_flight.len() < REQUESTS_IN_FLIGHT_MAX
                && self.bytes < BYTES_IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                frame = stream.receiver.receive() => {
                    self.heard = Instant::now();
                    if let Some(result) = self.received(reply(frame?)?)? {
                        return Ok(Some(result));
                    }
                }
                request = next(&mut self.input), if takes_more && self.input.is_some() => match request {
                    Some(mut request) => match self.shortcut.answer(&mut request, Instant::now()) {
                        Some(last) => return Ok(Some(Ok(Some(last)))),
                        None => self.pass(stream, request).await?,
                    },
                    None => self.input = None,
                },
                () = self.pace.hurried() => {}
                () = &mut self.timer => {
                    if silence_ends.is_some_and(|ends| ends <= Instant::now()) {
                        return Err(silent());
                    }
                }
            }
        }
    }

    /// Makes the timer fire no later than the earliest of these deadlines.
    fn wake_by(&mut self, deadlines: [Option<Instant>; 3], now: Instant) {
        let earliest = deadlines.into_iter().flatten().min().unwrap_or(now + SILENCE_MAX);
        if earliest < self.timer.deadline() || self.timer.is_elapsed() {
            self.timer.as_mut().reset(earliest);
        }
    }

    async fn pass(
        &mut self,
        stream: &mut Stream,
        request: AppendEntriesRequest<Types>,
    ) -> Result<(), LinkError> {
        let Some(request) = self.pace.pass(request, Instant::now()) else { return Ok(()) };
        // The first request of a session is never quiet, because its answer tells openraft what the follower has.
        let is_known = request.prev_log_id.is_some() && request.prev_log_id == self.answered;
        self.send(stream, &request, request.entries.is_empty() && is_known).await
    }

    async fn send(
        &mut self,
        stream: &mut Stream,
        request: &AppendEntriesRequest<Types>,
        quiet: bool,
    ) -> Result<(), LinkError> {
        let frame = encode(&WireAppend { quiet, ..WireAppend::of(request) });
        if quiet {
            return stream.sender.send(frame).await;
        }
        if self.in_flight.is_empty() {
            self.heard = Instant::now();
        }
        self.bytes += frame.len();
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        self.in_flight.push_back(Sent { previous, last, bytes: frame.len() });
        stream.sender.send(frame).await
    }

    fn received(&mut self, reply: AppendReply) -> Result<Option<AppendResult<Types>>, LinkError> {
        let AppendReply::Appended(appended) = reply else { return Ok(None) };
        let sent = self
            .in_flight
            .pop_front()
            .ok_or_else(|| LinkError::new("the follower sent an answer without a request"))?;
        self.bytes -= sent.bytes;
        let result = appended.result(sent.previous, sent.last)?;
        self.answered = sent.last.filter(|_| result.is_ok());
        if let Some(answered) = self.answered {
            self.pace.note_acknowledged(answered.index);
        }
        Ok(Some(result))
    }
}

async fn next<S: futures::Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    input.as_mut()?.next().await
}
