//! The leader's side of replication: sends openraft's append requests to one follower, and yields the answers.
//!
//! Each call of openraft's `stream_append` is a [`Session`]. It uses one *link*, a two-way [`Stream`] of frames, which
//! is kept from one session to the next. Several requests are in flight at once, and the answers come in the same
//! order. A follower that first has to fetch the separate file of a large transaction sends keep-alives meanwhile. If
//! it is silent, the link is given up.
//!
//! After each commit, the leader sends a *commit notice*: a request without entries that has the new commit index. The
//! answer would tell nothing new about the follower's log. So the request is marked as *quiet*, which means that the
//! follower does not answer, and openraft gets no result for it.
//!
//! Two helpers sit between openraft and the link:
//! - The [`ProbeShortcut`] knows which entries the follower had when the link was opened. For a moment after that, it
//!   answers requests that have only such entries itself, or removes those entries from a request.
//! - The [`FollowerPace`] batches while entries come in quick succession, in two ways. It *pauses* the reading of
//!   openraft's requests, so that entries accumulate. And it *withholds* a commit notice, which the session takes back
//!   and sends when it is due. Both last a few milliseconds.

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

use super::client::Network;
use super::pace::FollowerPace;
use super::shortcut::ProbeShortcut;
use crate::links::{LinkError, Stream};
use crate::types::{LogId, Types};
use crate::wire::{WireAppend, WireAppended, WireVote, decode, encode, rpc_error};
use litefs_py_base::NodeId;

/// The most requests that are in flight at once.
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
    /// The follower is still fetching a file that the oldest request needs.
    KeepAlive,
}

/// What openraft gets for one request. The outer error is a failure of the network, and the inner one a refusal by the
/// follower.
type RequestOutcome = Result<AppendResult<Types>, RPCError<Types>>;

/// What ends a call of [`Session::send_until_answer`].
enum Progress {
    /// The follower, or the shortcut in its place, has accepted or refused the oldest request.
    Answer(AppendResult<Types>),
    /// openraft has no more requests, and all are answered.
    Finished,
}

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
    /// Where the link is kept for the next session, if this one ends cleanly.
    idle_link: &'s mut Option<Stream>,
    /// The link, or `None` once the session is over.
    link: Option<Stream>,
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
    /// The one timer for all deadlines of [`Self::send_until_answer`]. It may fire too early, which does no harm.
    timer: Pin<Box<Sleep>>,
}

/// Starts a session that sends the requests of `input` to node `to`. The result yields the answers, in the same order.
///
/// If there is no `idle_link` from an earlier session, this opens one.
pub async fn session<'s, S>(
    network: &Network,
    to: u64,
    idle_link: &'s mut Option<Stream>,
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

/// Opens a link to node `to`, and primes the shortcut. Fails if the two logs differ in committed entries, as they can
/// if a machine was restored from a copy.
async fn open_link(
    network: &Network,
    to: u64,
    shortcut: &mut ProbeShortcut,
    first: &AppendEntriesRequest<Types>,
) -> Result<Stream, LinkError> {
    let mut link = network.spare_streams.open(to).await?;
    // Priming changes nothing on the follower, so it need not wait for the comparison, and both share one round trip.
    let compare_logs = network.history.compare(NodeId(to), WireVote::from_openraft(&first.vote));
    futures::future::try_join(compare_logs, prime_shortcut(&mut link, shortcut, first)).await?;
    Ok(link)
}

/// Asks the follower whether it has the shortcut's `candidates`, a few recent entries that the shortcut has picked from
/// the leader's log. Each question is an append request without entries that names the candidate as its previous entry.
async fn prime_shortcut(
    link: &mut Stream,
    shortcut: &mut ProbeShortcut,
    first: &AppendEntriesRequest<Types>,
) -> Result<(), LinkError> {
    // A request with a single entry is as cheap as these questions, so they would save nothing.
    let [first_entry, _second_entry, ..] = first.entries.as_slice() else { return Ok(()) };
    let vote = WireVote::from_openraft(&first.vote);
    // A candidate before the request's entries could not shorten it.
    let mut candidates = shortcut.candidates.clone();
    candidates.retain(|candidate| candidate.index >= first_entry.log_id.index);
    for previous in candidates.iter().copied().map(Some) {
        let request =
            WireAppend { vote, previous, commit: None, entries: Vec::new(), quiet: false };
        link.sender.send(encode(&request)).await?;
    }
    for candidate in candidates {
        let frame = timeout(SILENCE_MAX, link.receiver.receive()).await.map_err(|_| silent())?;
        if let AppendReply::Appended(WireAppended::Success) = decode_reply(frame?)? {
            shortcut.note_acknowledged(candidate, Instant::now());
        }
    }
    Ok(())
}

/// Decodes a frame from the follower. The end of the stream is an error.
fn decode_reply(frame: Option<Bytes>) -> Result<AppendReply, LinkError> {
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
    /// Returns the outcome of the next request, or `None` when the session is over. The session goes on only if this
    /// puts the link back into `self.link`.
    async fn next_outcome(&mut self) -> Option<RequestOutcome> {
        let mut link = self.link.take()?;
        match self.send_until_answer(&mut link).await {
            Ok(Progress::Finished) => {
                *self.idle_link = Some(link);
                None
            }
            Ok(Progress::Answer(answer)) => {
                // A refusal ends the session. The link can then be used again only if no further answer is on its way.
                let is_accepted = answer.is_ok();
                if is_accepted {
                    self.link = Some(link);
                } else if self.in_flight.is_empty() {
                    *self.idle_link = Some(link);
                }
                Some(Ok(answer))
            }
            // The link is dropped: the fate of the requests in flight is unknown.
            Err(error) => Some(Err(rpc_error(&error))),
        }
    }

    /// Sends requests until there is an answer for openraft, or nothing is left to do.
    async fn send_until_answer(&mut self, link: &mut Stream) -> Result<Progress, LinkError> {
        while self.input.is_some() || !self.in_flight.is_empty() {
            let now = Instant::now();
            self.send_withheld_notice_if_due(link, now).await?;

            let pause_ends = self.pace.pause_ends(now);
            let notice_due = self.pace.commit_notice_deadline(now);
            let answer_deadline = self.in_flight.front().map(|_| self.last_received + SILENCE_MAX);
            self.wake_by([pause_ends, notice_due, answer_deadline], now);

            let may_send = pause_ends.is_none()
                && self.in_flight.len() < REQUESTS_IN_FLIGHT_MAX
                && self.bytes_in_flight < BYTES_IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                frame = link.receiver.receive() => {
                    self.last_received = Instant::now();
                    match decode_reply(frame?)? {
                        AppendReply::Appended(answer) => return self.match_answer(answer).map(Progress::Answer),
                        AppendReply::KeepAlive => {}
                    }
                }
                request = next_request(&mut self.input), if may_send && self.input.is_some() => {
                    let Some(mut request) = request else {
                        self.input = None;
                        continue;
                    };
                    // The shortcut ends with the first request that it does not answer, so it overtakes none in flight.
                    if let Some(last_entry) = self.shortcut.answer_or_trim(&mut request, Instant::now()) {
                        let accepted = Ok(Some(last_entry));
                        return Ok(Progress::Answer(accepted));
                    }
                    self.send_paced(link, request).await?;
                }
                // The pace has changed its deadlines, so they are computed again.
                () = self.pace.woken() => {}
                () = &mut self.timer => {
                    if answer_deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                        return Err(silent());
                    }
                }
            }
        }
        Ok(Progress::Finished)
    }

    async fn send_withheld_notice_if_due(
        &mut self,
        link: &mut Stream,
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
        link: &mut Stream,
        request: AppendEntriesRequest<Types>,
    ) -> Result<(), LinkError> {
        let Some(request) = self.pace.pace_request(request, Instant::now()) else { return Ok(()) };
        // A request without entries is quiet if the follower has already acknowledged its previous entry. So the first
        // request of a session never is, and its answer tells openraft what the follower has.
        let has_previous =
            request.prev_log_id.is_some() && request.prev_log_id == self.last_acknowledged;
        let quiet = request.entries.is_empty() && has_previous;
        self.send(link, &request, quiet).await
    }

    /// Sends a request, and adds it to those in flight unless it is quiet.
    async fn send(
        &mut self,
        link: &mut Stream,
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
