//! The follower's side of replication: answers the append requests that the leader sends over one stream.
//!
//! Several requests are in flight at once. They are handed to openraft in order, and answered in order. The leader marks
//! a request as *quiet* if it has nothing but a new commit index. Such a request gets no answer.
//!
//! Three things happen before openraft gets a request:
//! - It is checked for a *fork*: entries that contradict those which this node knows to be committed, as a leader that
//!   was restored from an older copy may send. This node then halts, and keeps its log as it is.
//! - It is checked for a *conflict*: its previous entry does not match this node's log, which is normal after a change
//!   of the leader. The conflict is reported to the leader without letting openraft truncate the log. A request that is
//!   pipelined behind entries of the same stream continues those, and is not checked.
//! - The *staged files* that its entries refer to are fetched from the leader. A staged file has the pages of a
//!   transaction that is too large for an entry.

use std::future::ready;
use std::task::Poll;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use openraft::raft::AppendEntriesRequest;
use tokio::time::interval;

use super::append_link::AppendReply;
use super::append_sender::REQUESTS_IN_FLIGHT_MAX;
use super::server::Services;
use crate::links::{LinkError, Stream};
use crate::state_machine::Raft;
use crate::types::Types;
use crate::wire::{WireAppend, WireAppended, decode, encode};

/// While a staged file is fetched, the follower says so this often.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Serves a stream of append requests from node `from`, until it ends or fails.
pub async fn serve_appends(services: &Services, from: u64, stream: Stream) {
    if let Err(error) = (AppendReceiver { services }).serve(from, stream).await {
        tracing::debug!(from, %error, "a stream of append requests ended");
        services.health.note_failure(error.to_string());
    }
}

/// Serves one stream of append requests.
struct AppendReceiver<'a> {
    /// The parts of this node that answer other nodes: openraft, the log, and the checks of requests.
    services: &'a Services,
}

impl AppendReceiver<'_> {
    /// Answers the requests of one leader until the stream ends.
    async fn serve(&self, from: u64, mut stream: Stream) -> Result<(), LinkError> {
        let link_error = |error: &dyn std::fmt::Display| LinkError::new(error.to_string());
        let raft = self.services.raft()?;
        // The requests that openraft is working on. Each yields whether it is quiet, and its answer.
        let mut pending: FuturesOrdered<BoxFuture<'_, (bool, Result<WireAppended, LinkError>)>> =
            FuturesOrdered::new();
        // Whether a pending request may have entries that openraft has not put into the log yet. `conflicts_with_log`
        // would then judge by an outdated log, so it is skipped.
        let mut has_pending_entries = false;
        loop {
            tokio::select! {
                biased;
                // openraft has finished the oldest pending request.
                Some((quiet, answer)) = pending.next(), if !pending.is_empty() => {
                    if pending.is_empty() {
                        has_pending_entries = false;
                    }
                    match answer? {
                        answer if !quiet => send(&mut stream, &AppendReply::Appended(answer)).await?,
                        WireAppended::Success => {}
                        // The leader expects no answer, so the stream is ended instead. The leader then opens a new
                        // one, and learns the reason from the answer to its first request there.
                        _ => return Err(link_error(&"a quiet append request failed")),
                    }
                }
                // The leader has sent another request.
                frame = stream.receiver.receive(), if pending.len() < REQUESTS_IN_FLIGHT_MAX => {
                    let Some(frame) = frame? else { return Ok(()) };
                    let mut append: WireAppend =
                        decode("an append request", &frame).map_err(|error| link_error(&error))?;
                    drop(frame);

                    self.check_leader_and_fork(from, &append)?;
                    self.services.note_committed(append.commit);

                    let conflicts = !has_pending_entries && self.conflicts_with_log(&append);
                    if conflicts {
                        // openraft is to see the leader's vote, but to truncate nothing.
                        append = WireAppend { previous: None, commit: None, entries: Vec::new(), ..append };
                    }
                    has_pending_entries |= !append.entries.is_empty();

                    self.fetch_staged(from, &append, &mut stream).await?;

                    let quiet = append.quiet;
                    let request = append.into_openraft().map_err(|error| link_error(&error))?;
                    let mut appending: BoxFuture<'_, _> =
                        Box::pin(async move { (quiet, submit(raft, request, conflicts).await) });
                    // The first poll hands the request to openraft. Polling here keeps the requests in order.
                    match futures::poll!(&mut appending) {
                        Poll::Ready(done) => pending.push_back(Box::pin(ready(done))),
                        Poll::Pending => pending.push_back(appending),
                    }
                }
            }
        }
    }

    /// Fails unless this node may accept entries from the sender. At a fork, this also halts the node.
    fn check_leader_and_fork(&self, from: u64, append: &WireAppend) -> Result<(), LinkError> {
        // A request without entries is not checked for a fork. It adds nothing to the log, and the leader may send it
        // before it has compared the two logs.
        let previous = if append.entries.is_empty() { None } else { append.previous };
        let entries = append.entries.iter().map(|entry| entry.id);
        self.services.check_append_or_halt(from, append.vote, previous.into_iter().chain(entries))
    }

    /// Whether this node's log contradicts `append.previous`, the entry after which the request continues the log.
    ///
    /// openraft must not see such a request, because it would at once truncate the log from that entry on
    /// (`ensure_log_consecutive` in `engine/handler/following_handler/mod.rs`, 0.10.2). That is too early: the leader
    /// is still searching for the last entry that both logs share, and the search may reveal a fork further back. The
    /// truncated entries would then be lost, although they may have been acknowledged to an application. This node
    /// cannot tell, because its stored commit index lags behind.
    fn conflicts_with_log(&self, append: &WireAppend) -> bool {
        let Some(previous) = append.previous else { return false };
        match self.services.log.id_at(previous.index) {
            Some(local_entry) => local_entry != previous,
            // The index is purged, or beyond the end of the log. It can still contradict a committed entry by its term, which
            // is the test that `find_fork` makes.
            None => self.services.log.find_fork(append.vote.term, [previous]).is_some(),
        }
    }

    /// Fetches the staged files that the entries name, and sends keep-alives meanwhile. openraft gets the entries only
    /// afterwards, so this node never has an entry without its pages.
    async fn fetch_staged(
        &self,
        from: u64,
        append: &WireAppend,
        stream: &mut Stream,
    ) -> Result<(), LinkError> {
        let missing = self.services.staged.missing(&append.entries);
        if missing.is_empty() {
            return Ok(());
        }
        let fetch = self.services.staged.fetch(from, missing);
        tokio::pin!(fetch);
        let mut due = interval(KEEP_ALIVE_INTERVAL);
        loop {
            tokio::select! {
                fetched = &mut fetch => return fetched,
                _ = due.tick() => send(stream, &AppendReply::KeepAlive).await?,
            }
        }
    }
}

/// Hands a request to openraft, and returns the answer for the leader. If the request was emptied because it
/// `conflicts`, and openraft accepts its vote, the answer is that conflict.
async fn submit(
    raft: &Raft,
    request: AppendEntriesRequest<Types>,
    conflicts: bool,
) -> Result<WireAppended, LinkError> {
    // The outer result fails if openraft has stopped, and the inner one if it refuses the request.
    match raft.append_entries(request).await {
        Ok(Ok(_)) if conflicts => Ok(WireAppended::Conflict),
        Ok(result) => Ok(WireAppended::from_openraft(&result)),
        Err(error) => Err(LinkError::new(error.to_string())),
    }
}

async fn send(stream: &mut Stream, reply: &AppendReply) -> Result<(), LinkError> {
    stream.sender.send(encode(reply)).await
}
