//! Sending a snapshot of this node.
//!
//! The state goes first, then the databases, page by page where this node can offer them so. A
//! receiver of an older version does not know that way and gets LTX files.

use std::sync::Arc;

use openraft::type_config::alias::SnapshotOf;
use tokio::sync::mpsc;

use super::data::SnapshotData;
use super::header::DatabaseHeader;
use super::messages::{Part, Reply, Request};
use super::pages::send_pages;
use super::transfer::{PARTS_AHEAD, read_chunks, read_parts, receive, send_parts, wait_installed};
use crate::links::{LinkError, Links, Stream};
use crate::replica::{Content, Replica};
use crate::transfer_progress::DatabaseTransfers;
use crate::types::{Types, Vote};
use crate::wire::{WireMeta, WireVote, encode};
use litefs_py_mesh::Purpose;

type Snapshot = SnapshotOf<Types, SnapshotData>;

/// Sends a snapshot and waits until it is installed. Returns the receiver's vote.
pub async fn send_snapshot(
    links: &dyn Links,
    transfers: &DatabaseTransfers,
    to: u64,
    vote: &Vote,
    snapshot: Snapshot,
) -> Result<Vote, LinkError> {
    match send_by_pages(links, transfers, to, vote, &snapshot).await? {
        Some(vote) => Ok(vote),
        None => send_as_ltx(links, to, vote, snapshot).await,
    }
}

/// `None`: the other node knows only LTX files.
async fn send_by_pages(
    links: &dyn Links,
    transfers: &DatabaseTransfers,
    to: u64,
    vote: &Vote,
    snapshot: &Snapshot,
) -> Result<Option<Vote>, LinkError> {
    let data = &snapshot.snapshot;
    let Some(replica) = data.live_replica() else { return Ok(None) };
    let mut stream = links.stream(to, Purpose::Bulk).await?;
    let request = Request::SnapshotPages { vote: WireVote::of(vote), meta: meta_of(snapshot) };
    stream.sender.send(encode(&request)).await?;
    match receive(&mut *stream.receiver, "an answer to a snapshot").await {
        Ok(Reply::Ready) => {}
        Ok(Reply::Failed(why)) => return Err(LinkError::new(why)),
        // A node of an older version ends the stream.
        _ => return Ok(None),
    }
    tracing::info!(to, applied = ?data.state.applied(), "sending a snapshot");
    replica.sends_snapshot();
    let state = data.state.encode();
    let (sender, mut parts) = mpsc::channel(PARTS_AHEAD);
    read_parts(sender, None, move |give| {
        give(Part::State)?;
        read_chunks(&mut state.as_slice(), give)
    });
    send_parts(&mut *stream.sender, &mut parts).await?;
    let index = data.state.applied().index;
    // Rule 73: each database is sent as it is at its turn. The tree goes last, so that it has the files of all rows.
    let mut databases: Vec<_> = data.state.databases().collect();
    databases.sort_by_key(|(name, _)| name.is_tree());
    for (name, database) in databases {
        let incarnation = database.incarnation;
        let header = DatabaseHeader { name: name.clone(), incarnation, index };
        let progress = transfers.begin(name, to);
        if !send_pages(replica, &mut stream, &header, &progress).await? {
            send_ltx(replica, &mut stream, header).await?;
        }
    }
    stream.sender.send(encode(&Part::Done)).await?;
    wait_installed(&mut *stream.receiver).await.map(Some)
}

/// One database as an LTX file.
async fn send_ltx(
    replica: &Arc<dyn Replica>,
    stream: &mut Stream,
    wanted: DatabaseHeader,
) -> Result<(), LinkError> {
    let (sender, mut parts) = mpsc::channel(PARTS_AHEAD);
    let replica = Arc::clone(replica);
    read_parts(sender, None, move |give| {
        let mut found = replica.database(&wanted.name, wanted.incarnation, wanted.index)?;
        give(Part::Database(DatabaseHeader { index: found.index, ..wanted }))?;
        read_chunks(&mut *found.reader, give)
    });
    send_parts(&mut *stream.sender, &mut parts).await
}

/// The whole snapshot as LTX files, for a node of an older version.
async fn send_as_ltx(
    links: &dyn Links,
    to: u64,
    vote: &Vote,
    snapshot: Snapshot,
) -> Result<Vote, LinkError> {
    let Stream { mut sender, mut receiver } = links.stream(to, Purpose::Bulk).await?;
    let meta = meta_of(&snapshot);
    tracing::info!(to, applied = ?meta.applied, "sending a snapshot");
    sender.send(encode(&Request::Snapshot { vote: WireVote::of(vote), meta })).await?;
    let (give, mut parts) = mpsc::channel(PARTS_AHEAD);
    read_parts(give, Some(Part::Done), move |give| {
        let data = snapshot.snapshot;
        give(Part::State)?;
        read_chunks(&mut data.state.encode().as_slice(), give)?;
        for database in data.databases()? {
            let mut database = database?;
            give(Part::Database(DatabaseHeader {
                name: database.name,
                incarnation: database.incarnation,
                index: database.index,
            }))?;
            match &mut database.content {
                Content::Ltx(reader) => read_chunks(&mut **reader, give)?,
                Content::Pages(_) | Content::Here(_) => {
                    return Err(std::io::Error::other("a received snapshot cannot be forwarded"));
                }
            }
        }
        Ok(())
    });
    send_parts(&mut *sender, &mut parts).await?;
    wait_installed(&mut *receiver).await
}

fn meta_of(snapshot: &Snapshot) -> WireMeta {
    WireMeta::of(snapshot.meta.last_log_id.as_ref(), &snapshot.meta.last_membership)
}
