//! The leader's side of replication: sends openraft's append requests to one follower, and yields the answers.
//!
//! Each call of openraft's `stream_append` is a [`Session`]. It uses one [`Link`], a two-way stream of frames, which is
//! kept from one session to the next. Several requests are in flight at once, and the answers come in the same order.
//! If a follower that owes an answer sends nothing for [`SILENCE_MAX`], not even a keep-alive, the link is given up.
//!
//! Each request passes three optimisations on its way:
//!
//! 1. **The shortcut.** After an election or a reconnect, openraft searches for the end of the follower's log with
//!    *probes*: requests full of entries that the follower mostly has. The [`ProbeShortcut`] learns what the follower has
//!    when the link is opened. It answers such a probe itself, or removes the known entries from it.
//! 2. **The pace.** While entries come in quick succession, the [`FollowerPace`] batches them for a few milliseconds. It
//!    *pauses* the reading of openraft's requests, so that entries accumulate. And it *withholds* a *commit notice*, a
//!    request that has nothing but a new commit index. The session sends that when it is due.
//! 3. **Quiet requests.** The answer to a request without entries tells nothing new if the follower has acknowledged the
//!    entry before it. Such a request is marked as *quiet*: the follower does not answer, and openraft gets no result.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::{BoxStream, unfold};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::time::{Instant, Sleep, sleep_until};

use super::append_link::{AppendReply, SILENCE_MAX, decode_reply, open_link, silence_error};
use super::client::Network;
use super::pace::FollowerPace;
use super::shortcut::ProbeShortcut;
use crate::links::{LinkError, Stream as Link};
use crate::types::{LogId, Types};
use crate::wire::{WireAppend, WireAppended, encode, rpc_error};

/// The most requests that are in flight at once.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 64;
/// No further request is sent while this many bytes are in flight.
const BYTES_IN_FLIGHT_MAX: usize = 8 << 20;

/// What openraft gets for one request. The outer error is a failure of the network, and the inner one a refusal by the
/// follower.
type RequestOutcome = Result<AppendResult<Types>, RPCError<Types>>;

/// A request that has not been answered yet.
struct InFlightRequest {
    /// The entry before the first one of the request.
    previous: Option<LogId>,
    /// The last entry of the request, or else `previous`.
    last: Option<LogId>,
    bytes: usize,
}

/// Sends one sequence of openraft's requests to a follower, and yields the answers.
struct Session<'s, S> {
    /// Where the link is left for the next session, if this one ends cleanly.
    idle_link: &'s mut Option<Link>,
    /// The link, or `None` once the session is over.
    link: Option<Link>,
    shortcut: &'s mut ProbeShortcut,
    /// The requests of openraft, or `None` after the last one.
    input: Option<S>,
    in_flight: VecDeque<InFlightRequest>,
    /// The total size of the requests in flight.
    bytes_in_flight: usize,
    /// When the follower last sent something, or began to owe an answer.
    last_received: Instant,
    /// The last entry that the follower has confirmed in this session.
    last_acknowledged: Option<LogId>,
    pace: FollowerPace,
    /// The one timer for all deadlines of [`Self::next_answer`]. It may fire too early, which does no harm.
    timer: Pin<Box<Sleep>>,
}

/// Starts a session that sends the requests of `input` to node `to`. The result yields the answers, in the same order.
///
/// If there is no `idle_link` from an earlier session, this opens one.
pub async fn session<'s, S>(
    network: &Network,
    to: u64,
    idle_link: &'s mut Option<Link>,
    shortcut: &'s mut ProbeShortcut,
    mut input: S,
) -> Result<BoxStream<'s, RequestOutcome>, RPCError<Types>>
where
    S: futures::Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    let (link, first) = if let Some(link) = idle_link.take() {
        (link, None)
    } else {
        // The first request is taken from `input` for its vote and its entries. The session still sends it, below.
        let Some(first) = input.next().await else { return Ok(futures::stream::empty().boxed()) };
        let link = open_link(network, to, shortcut, &first).await;
        (link.map_err(|error| rpc_error(&error))?, Some(first))
    };
    let session = Session {
        idle_link,
        link: Some(link),
        shortcut,
        input: Some(futures::stream::iter(first).chain(input)),
        in_flight: VecDeque::new(),
        bytes_in_flight: 0,
        last_received: Instant::now(),
        last_acknowledged: None,
        pace: FollowerPace::new(Arc::clone(&network.pacer), to),
        timer: Box::pin(sleep_until(Instant::now() + SILENCE_MAX)),
    };
    Ok(unfold(session, |mut session| async move {
        let outcome = session.next_outcome().await?;
        Some((outcome, session))
    })
    .boxed())
}

impl<S> Session<'_, S>
where
    S: futures::Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    /// Returns the outcome of the next request, or `None` when the session is over.
    async fn next_outcome(&mut self) -> Option<RequestOutcome> {
        let mut link = self.link.take()?;
        match self.next_answer(&mut link).await {
            // The request is accepted, and the session goes on.
            Ok(Some(answer)) if answer.is_ok() => {
                self.link = Some(link);
                Some(Ok(answer))
            }
            // A refusal ends the session. The next one can use the link only if no further answer is on its way.
            Ok(Some(refusal)) => {
                if self.in_flight.is_empty() {
                    *self.idle_link = Some(link);
                }
                Some(Ok(refusal))
            }
            // All requests are answered.
            Ok(None) => {
                *self.idle_link = Some(link);
                None
            }
            // The link is dropped: the fate of the requests in flight is unknown.
            Err(error) => Some(Err(rpc_error(&error))),
        }
    }

    /// Sends requests until the oldest one is accepted or refused, and returns that answer. Returns `None` if openraft has
    /// no more requests, and all are answered.
    async fn next_answer(
        &mut self,
        link: &mut Link,
    ) -> Result<Option<AppendResult<Types>>, LinkError> {
        while self.input.is_some() || !self.in_flight.is_empty() {
            let now = Instant::now();
            self.send_withheld_notice_if_due(link, now).await?;

            let pause_ends = self.pace.pause_ends(now);
            let notice_due = self.pace.commit_notice_deadline(now);
            let answer_deadline = self.in_flight.front().map(|_| self.last_received + SILENCE_MAX);
            self.wake_by([pause_ends, notice_due, answer_deadline], now);

            let may_send =
                self.input.is_some() && pause_ends.is_none() && self.has_room_in_flight();
            let answer = tokio::select! {
                biased;
                frame = link.receiver.receive() => self.on_reply(decode_reply(frame?)?)?,
                request = next_request(&mut self.input), if may_send => self.on_request(link, request).await?,
                // The pace has changed its deadlines, so they are computed again.
                () = self.pace.woken() => None,
                () = &mut self.timer => {
                    if answer_deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                        return Err(silence_error());
                    }
                    None
                }
            };
            if answer.is_some() {
                return Ok(answer);
            }
        }
        Ok(None)
    }

    fn has_room_in_flight(&self) -> bool {
        self.in_flight.len() < REQUESTS_IN_FLIGHT_MAX && self.bytes_in_flight < BYTES_IN_FLIGHT_MAX
    }

    /// Handles a frame from the follower, and returns the answer in it, if any.
    fn on_reply(&mut self, reply: AppendReply) -> Result<Option<AppendResult<Types>>, LinkError> {
        self.last_received = Instant::now();
        match reply {
            AppendReply::Appended(answer) => self.match_answer(answer).map(Some),
            AppendReply::KeepAlive => Ok(None),
        }
    }

    /// Handles openraft's next request, or the end of its requests. Returns an answer only if the shortcut has given one.
    async fn on_request(
        &mut self,
        link: &mut Link,
        request: Option<AppendEntriesRequest<Types>>,
    ) -> Result<Option<AppendResult<Types>>, LinkError> {
        let Some(mut request) = request else {
            self.input = None;
            return Ok(None);
        };
        // The answers stay in order, because the shortcut switches itself off as soon as one request has to be sent.
        if let Some(last_entry) = self.shortcut.answer_or_trim(&mut request, Instant::now()) {
            let accepted = Ok(Some(last_entry));
            return Ok(Some(accepted));
        }
        self.send_paced(link, request).await?;
        Ok(None)
    }

    async fn send_withheld_notice_if_due(
        &mut self,
        link: &mut Link,
        now: Instant,
    ) -> Result<(), LinkError> {
        let Some(notice) = self.pace.take_commit_notice(now) else { return Ok(()) };
        // The pace withholds notices only after the follower has acknowledged entries in this session.
        let quiet = true;
        self.send(link, &notice, quiet).await
    }

    /// Makes the timer fire no later than the earliest of these deadlines.
    fn wake_by(&mut self, deadlines: [Option<Instant>; 3], now: Instant) {
        let earliest = deadlines.into_iter().flatten().min().unwrap_or(now + SILENCE_MAX);
        if earliest < self.timer.deadline() || self.timer.is_elapsed() {
            self.timer.as_mut().reset(earliest);
        }
    }

    /// Sends a request of openraft. If it is a commit notice, the pace may withhold it. Entries are always sent.
    async fn send_paced(
        &mut self,
        link: &mut Link,
        request: AppendEntriesRequest<Types>,
    ) -> Result<(), LinkError> {
        let Some(request) = self.pace.pace_request(request, Instant::now()) else { return Ok(()) };
        // The first request of a session is never quiet, so its answer tells openraft what the follower has.
        let is_previous_acknowledged =
            request.prev_log_id.is_some() && request.prev_log_id == self.last_acknowledged;
        let quiet = request.entries.is_empty() && is_previous_acknowledged;
        self.send(link, &request, quiet).await
    }

    /// Sends a request, and adds it to those in flight unless it is quiet.
    async fn send(
        &mut self,
        link: &mut Link,
        request: &AppendEntriesRequest<Types>,
        quiet: bool,
    ) -> Result<(), LinkError> {
        let frame = encode(&WireAppend { quiet, ..WireAppend::from_openraft(request) });
        if quiet {
            return link.sender.send(frame).await;
        }
        if self.in_flight.is_empty() {
            // The follower owed no answer so far, so its timeout begins here.
            self.last_received = Instant::now();
        }
        self.bytes_in_flight += frame.len();
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        self.in_flight.push_back(InFlightRequest { previous, last, bytes: frame.len() });
        link.sender.send(frame).await
    }

    /// Matches an answer with the oldest request in flight, and returns its result.
    fn match_answer(&mut self, appended: WireAppended) -> Result<AppendResult<Types>, LinkError> {
        let sent = self
            .in_flight
            .pop_front()
            .ok_or_else(|| LinkError::new("the follower sent an answer without a request"))?;
        self.bytes_in_flight -= sent.bytes;
        let result = appended.result(sent.previous, sent.last)?;
        self.last_acknowledged = if result.is_ok() { sent.last } else { None };
        if let Some(entry) = self.last_acknowledged {
            self.pace.note_acknowledged(entry.index);
        }
        Ok(result)
    }
}

async fn next_request<S: futures::Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    input.as_mut()?.next().await
}
