//! The follower's side of replication: answers the append requests of the leader.

use std::future::ready;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use openraft::raft::AppendResult;
use tokio::time::interval;

use super::append_sender::{AppendReply, REQUESTS_IN_FLIGHT_MAX};
use super::replication_health::ReplicationHealth;
use crate::group::joining::Joining;
use crate::links::{LinkError, Stream};
use crate::snapshot::staged::StagedTransfer;
use crate::state::machine::Raft;
use crate::types::Types;
use crate::wire::{WireAppend, WireAppended, WireVote, decode, encode};

/// While a staged file is fetched, the follower says so this often.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// A node may vote and append only in its own name.
pub fn check_sender(from: u64, vote: WireVote) -> Result<(), LinkError> {
    if vote.node == from {
        return Ok(());
    }
    Err(LinkError::new(format!("node {from} sent a request in the name of node {}", vote.node)))
}

pub struct AppendReceiver<'a> {
    pub raft: &'a Raft,
    pub joining: &'a Arc<Joining>,
    pub health: &'a ReplicationHealth,
    pub staged: &'a StagedTransfer,
}

impl AppendReceiver<'_> {
    /// Answers the requests of one leader until the stream ends.
    pub async fn serve(&self, from: u64, mut stream: Stream) -> Result<(), LinkError> {
        let text = |error: &dyn std::fmt::Display| LinkError::new(error.to_string());
        let mut appends: FuturesOrdered<BoxFuture<'_, _>> = FuturesOrdered::new();
        loop {
            tokio::select! {
                biased;
                Some((quiet, appended)) = appends.next(), if !appends.is_empty() => {
                    let appended: Result<AppendResult<Types>, _> = appended;
                    let appended = appended.map_err(|error| text(&error))?;
                    match (quiet, appended.is_ok()) {
                        (false, _) => {
                            let reply = AppendReply::Appended(WireAppended::of(&appended));
                            send(&mut stream, &reply).await?;
                        }
                        (true, true) => {}
                        // The leader gets the reason with the first answer of its next session.
                        (true, false) => return Err(text(&"a quiet append request failed")),
                    }
                }
                frame = stream.receiver.receive(), if appends.len() < REQUESTS_IN_FLIGHT_MAX => {
                    let Some(frame) = frame? else { return Ok(()) };
                    let append: WireAppend =
                        decode("an append request", &frame).map_err(|error| text(&error))?;
                    drop(frame);
                    check_sender(from, append.vote)?;
                    self.joining.may_append(append.vote.term)?;
                    self.health.note_committed(append.commit);
                    self.fetch_staged(from, &append, &mut stream).await?;
                    let quiet = append.quiet;
                    let request = append.request().map_err(|error| text(&error))?;
                    let raft = self.raft.clone();
                    let mut append: BoxFuture<'_, _> =
                        Box::pin(async move { (quiet, raft.append_entries(request).await) });
                    // The first poll hands the request to openraft, so that it gets them in order.
                    match futures::poll!(&mut append) {
                        Poll::Ready(done) => appends.push_back(Box::pin(ready(done))),
                        Poll::Pending => appends.push_back(append),
                    }
                }
            }
        }
    }

    /// Fetches the staged files that the entries name, before openraft gets the entries (Rule 19).
    async fn fetch_staged(
        &self,
        from: u64,
        append: &WireAppend,
        stream: &mut Stream,
    ) -> Result<(), LinkError> {
        let missing = self.staged.missing(&append.entries);
        if missing.is_empty() {
            return Ok(());
        }
        let fetch = self.staged.fetch(from, missing);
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
