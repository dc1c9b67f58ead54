//! The follower's side of replication: answers the append requests that the leader sends over one stream.
//!
//! Several requests are in flight at once. They are handed to openraft in order, and answered in order. A *quiet* request
//! only has a new commit index, and is not answered if it succeeds.
//!
//! Two things happen before openraft gets a request. It is checked for a *fork*: a leader that was restored from an older
//! copy may contradict entries that this node knows to be committed. And the *staged files* that its entries name are
//! fetched, each of which has the pages of a transaction that is too large for an entry.

use std::future::ready;
use std::task::Poll;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use tokio::time::interval;

use super::append_sender::{AppendReply, REQUESTS_IN_FLIGHT_MAX};
use super::server::Services;
use crate::links::{LinkError, Stream};
use crate::wire::{WireAppend, WireAppended, decode, encode};

/// While a staged file is fetched, the follower says so this often.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Serves a stream of append requests from node `from`, until it ends or fails.
pub async fn serve_appends(services: &Services, from: u64, stream: Stream) {
    if let Err(error) = AppendReceiver(services).serve(from, stream).await {
        tracing::debug!(from, %error, "a stream of append requests ended");
        services.health.note_failure(error.to_string());
    }
}

/// Serves one stream of append requests.
struct AppendReceiver<'a>(&'a Services);

impl AppendReceiver<'_> {
    /// Answers the requests of one leader until the stream ends.
    async fn serve(&self, from: u64, mut stream: Stream) -> Result<(), LinkError> {
        let text = |error: &dyn std::fmt::Display| LinkError::new(error.to_string());
        let raft = self.0.raft()?;
        // The requests that openraft is working on. Each yields whether it is quiet, and its answer.
        let mut appends: FuturesOrdered<BoxFuture<'_, (bool, Result<WireAppended, LinkError>)>> =
            FuturesOrdered::new();
        // Whether openraft has entries that the log may not show yet. `conflicts` cannot rely on the log then.
        let mut may_log_lag = false;
        loop {
            tokio::select! {
                biased;
                Some((quiet, appended)) = appends.next(), if !appends.is_empty() => {
                    may_log_lag &= !appends.is_empty();
                    match (quiet, appended?) {
                        (false, appended) => send(&mut stream, &AppendReply::Appended(appended)).await?,
                        (true, WireAppended::Success) => {}
                        // The leader gets the reason with the first answer of its next session.
                        (true, _) => return Err(text(&"a quiet append request failed")),
                    }
                }
                frame = stream.receiver.receive(), if appends.len() < REQUESTS_IN_FLIGHT_MAX => {
                    let Some(frame) = frame? else { return Ok(()) };
                    let mut append: WireAppend =
                        decode("an append request", &frame).map_err(|error| text(&error))?;
                    drop(frame);
                    // A request without entries is not checked for a fork. It adds nothing to the log, and the leader may
                    // send it before it has compared the two logs.
                    let previous = if append.entries.is_empty() { None } else { append.previous };
                    let entries = append.entries.iter().map(|entry| entry.id);
                    self.0.check_append(from, append.vote, previous.into_iter().chain(entries))?;
                    self.0.note_committed(append.commit);
                    let conflicts = !may_log_lag && self.conflicts(&append);
                    if conflicts {
                        append = WireAppend { previous: None, commit: None, entries: Vec::new(), ..append };
                    }
                    may_log_lag |= !append.entries.is_empty();
                    self.fetch_staged(from, &append, &mut stream).await?;
                    let quiet = append.quiet;
                    let request = append.request().map_err(|error| text(&error))?;
                    let mut append: BoxFuture<'_, _> = Box::pin(async move {
                        let appended = match raft.append_entries(request).await {
                            Ok(Ok(_)) if conflicts => Ok(WireAppended::Conflict),
                            Ok(result) => Ok(WireAppended::from_openraft(&result)),
                            Err(error) => Err(LinkError::new(error.to_string())),
                        };
                        (quiet, appended)
                    });
                    // The first poll hands the request to openraft, so that it gets them in order.
                    match futures::poll!(&mut append) {
                        Poll::Ready(done) => appends.push_back(Box::pin(ready(done))),
                        Poll::Pending => appends.push_back(append),
                    }
                }
            }
        }
    }

    /// Whether this node has another entry than the one that the request continues. The caller then answers with a
    /// conflict itself, and openraft gets only the leader's vote.
    ///
    /// openraft would drop the log from there on at once (`ensure_log_consecutive` in
    /// `engine/handler/following_handler/mod.rs`, 0.10.2), before the leader's search has reached a fork. The last
    /// entries of a log may have been acknowledged to an application, although this node's stored commit index does not
    /// say so yet.
    fn conflicts(&self, append: &WireAppend) -> bool {
        let Some(previous) = append.previous else { return false };
        match self.0.log.id_at(previous.index) {
            Some(own) => own != previous,
            None => self.0.log.find_fork(append.vote.term, [previous]).is_some(),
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
        let missing = self.0.staged.missing(&append.entries);
        if missing.is_empty() {
            return Ok(());
        }
        let fetch = self.0.staged.fetch(from, missing);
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

async fn send(stream: &mut Stream, reply: &AppendReply) -> Result<(), LinkError> {
    stream.sender.send(encode(reply)).await
}
