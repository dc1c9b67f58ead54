//! The follower's side of replication: answers the append requests of the leader.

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

/// Serves a stream of append requests.
pub async fn serve_appends(services: &Services, from: u64, stream: Stream) {
    if let Err(error) = AppendReceiver(services).serve(from, stream).await {
        tracing::debug!(from, %error, "a stream of append requests ended");
        services.health.note_failure(error.to_string());
    }
}

struct AppendReceiver<'a>(&'a Services);

impl AppendReceiver<'_> {
    /// Answers the requests of one leader until the stream ends.
    async fn serve(&self, from: u64, mut stream: Stream) -> Result<(), LinkError> {
        let text = |error: &dyn std::fmt::Display| LinkError::new(error.to_string());
        let raft = self.0.raft()?;
        let mut appends: FuturesOrdered<BoxFuture<'_, (bool, Result<WireAppended, LinkError>)>> =
            FuturesOrdered::new();
        // The log does not show entries at once that were handed to openraft.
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
                    // The leader may not have compared the histories before it sends a request without entries.
                    let previous = append.previous.filter(|_| !append.entries.is_empty());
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
                            Ok(result) => Ok(WireAppended::of(&result)),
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

    /// Whether this node has another entry than the one that the request continues. openraft then gets only the leader's vote.
    ///
    /// Rule 103: it would drop the log from there on at once (`ensure_log_consecutive` in
    /// `engine/handler/following_handler/mod.rs`, 0.10.2), before the leader's search has reached a fork. The last entries
    /// of a log may have been acknowledged, although the committed mark does not say so yet.
    fn conflicts(&self, append: &WireAppend) -> bool {
        let Some(previous) = append.previous else { return false };
        match self.0.log.id_at(previous.index) {
            Some(own) => own != previous,
            None => self.0.log.find_fork(append.vote.term, [previous]).is_some(),
        }
    }

    /// Fetches the staged files that the entries name, before openraft gets the entries. So this node never has an
    /// entry without its pages (Rule 19).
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
