//! On the leader: opens the *link* to a follower, the two-way stream of frames that carries append requests, and decodes
//! the follower's replies on it.

use std::time::Duration;

use bytes::Bytes;
use openraft::raft::AppendEntriesRequest;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::client::Network;
use super::shortcut::ProbeShortcut;
use crate::links::{LinkError, Stream};
use crate::types::Types;
use crate::wire::{WireAppend, WireAppended, WireVote, decode, encode};
use litefs_py_base::NodeId;

/// A follower that owes an answer must send something this often.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);

/// What a follower sends on the stream.
#[derive(Debug, Serialize, Deserialize)]
pub enum AppendReply {
    /// The answer to the oldest unanswered request.
    Appended(WireAppended),
    /// The follower is still fetching a file that the oldest request needs.
    KeepAlive,
}

/// Opens a link to node `to` for the request `first`, and does two things before that request is sent:
/// - It compares the two logs, and fails if they differ in committed entries, as they can if a machine was restored from
///   a copy.
/// - It *primes* the shortcut, that is, finds out for it which recent entries the follower has.
pub(super) async fn open_link(
    network: &Network,
    to: u64,
    shortcut: &mut ProbeShortcut,
    first: &AppendEntriesRequest<Types>,
) -> Result<Stream, LinkError> {
    // A stream may have been opened ahead of the election.
    let mut link = network.spare_streams.open(to).await?;
    // Priming changes nothing on the follower, so the two may share one round trip.
    let compare_logs =
        network.fork_detector.compare(NodeId(to), WireVote::from_openraft(&first.vote));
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
        let frame =
            timeout(SILENCE_MAX, link.receiver.receive()).await.map_err(|_| silence_error())?;
        if let AppendReply::Appended(WireAppended::Success) = decode_reply(frame?)? {
            shortcut.note_acknowledged(candidate, Instant::now());
        }
    }
    Ok(())
}

/// Decodes a frame from the follower. The end of the stream is an error.
pub(super) fn decode_reply(frame: Option<Bytes>) -> Result<AppendReply, LinkError> {
    let frame = frame.ok_or_else(|| LinkError::new("the follower ended the stream"))?;
    decode("an answer to an append request", &frame)
        .map_err(|error| LinkError::new(error.to_string()))
}

pub(super) fn silence_error() -> LinkError {
    LinkError::new(format!("the follower sent nothing for {SILENCE_MAX:?}"))
}
