//! Sending a snapshot of this node.
//!
//! The state goes first, then the databases, page by page.

use openraft::type_config::alias::SnapshotOf;
use tokio::sync::mpsc;

use super::data::SnapshotData;
use super::header::DatabaseHeader;
use super::messages::{Part, Reply, Request};
use super::pages::send_pages;
use super::transfer::{PARTS_AHEAD, read_chunks, read_parts, receive, send_parts, wait_installed};
use crate::links::{LinkError, Links};
use crate::transfer_progress::DatabaseTransfers;
use crate::types::{Types, Vote};
use crate::wire::{WireMeta, WireVote, encode};
use litefs_py_mesh::Purpose;

type Snapshot = SnapshotOf<Types, SnapshotData>;

/// Sends this node's snapshot to node `to`, and waits until it is installed there. Returns the receiver's vote.
pub async fn send_snapshot(
    links: &dyn Links,
    transfers: &DatabaseTransfers,
    to: u64,
    vote: &Vote,
    snapshot: Snapshot,
) -> Result<Vote, LinkError> {
    let data = &snapshot.snapshot;
    let not_own = || LinkError::new("a received snapshot cannot be forwarded");
    let replica = data.live_replica().ok_or_else(not_own)?;
    let mut stream = links.stream(to, Purpose::Bulk).await?;
    let meta =
        WireMeta::from_openraft(snapshot.meta.last_log_id.as_ref(), &snapshot.meta.last_membership);
    let request = Request::Snapshot { vote: WireVote::from_openraft(vote), meta };
    stream.sender.send(encode(&request)).await?;
    match receive(&mut *stream.receiver, "an answer to a snapshot").await? {
        Reply::Ready => {}
        Reply::Failed(why) => return Err(LinkError::new(why)),
        _ => return Err(LinkError::new("the other node sent an unexpected answer")),
    }
    tracing::info!(to, applied = ?data.state.applied(), "sending a snapshot");
    replica.sends_snapshot();
    let state = data.state.encode();
    let (sender, mut parts) = mpsc::channel(PARTS_AHEAD);
    read_parts(sender, None, move |emit| {
        emit(Part::State)?;
        read_chunks(&mut state.as_slice(), emit)
    });
    send_parts(&mut *stream.sender, &mut parts).await?;
    let index = data.state.applied().index;
    // Each database is sent as it is when its turn comes. The tree goes last, so that it has every file that a row of the
    // other databases names.
    let mut databases: Vec<_> = data.state.databases().collect();
    databases.sort_by_key(|(name, _)| name.is_tree());
    for (name, database) in databases {
        let incarnation = database.incarnation;
        let header = DatabaseHeader { name: name.clone(), incarnation, index };
        let progress = transfers.begin(name, to);
        send_pages(replica, &mut stream, &header, &progress).await?;
    }
    stream.sender.send(encode(&Part::Done)).await?;
    wait_installed(&mut *stream.receiver).await
}
