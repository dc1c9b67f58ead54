//! Receiving a snapshot from the leader.
//!
//! Everything is written to files first. Only a complete snapshot is installed.

use std::future::Future;

use super::data::SnapshotData;
use super::messages::{Part, Reply};
use super::pages::{ReceivePermit, receive_pages};
use super::transfer::{DATABASES_MAX, keep_alive, receive, receive_state};
use crate::links::{LinkError, Receiver, Sender, Stream};
use crate::snapshot::pages::inbox::Inbox;
use crate::types::Vote;
use crate::wire::{WireVote, encode};
use litefs_py_mesh::LogThrottle;

/// Limits how often the warning is logged, because the leader keeps retrying.
static FAILED_SNAPSHOTS: LogThrottle = LogThrottle::new();

/// Receives a snapshot from the leader `from`, passes it to `install`, and sends the leader the result. This cancels an
/// earlier snapshot that is still arriving.
pub async fn receive_snapshot<F>(
    inbox: &Inbox,
    from: u64,
    mut stream: Stream,
    install: impl FnOnce(SnapshotData) -> F,
) -> Result<(), LinkError>
where
    F: Future<Output = Result<Vote, LinkError>>,
{
    let installed = inbox.permits.supersede(|permit| async {
        let Stream { sender, receiver } = &mut stream;
        sender.send(encode(&Reply::Ready)).await?;
        let data = receive_items(inbox, from, permit, &mut **sender, &mut **receiver).await?;
        keep_alive(&mut **sender, install(data)).await?
    });
    let installed = installed.await;
    match &installed {
        Ok(_) => inbox.transfers.note_success(None),
        Err(error) if error.unreachable => {}
        Err(error) => {
            inbox.transfers.note_failure(None, error.to_string());
            if let Some(others) = FAILED_SNAPSHOTS.may_log() {
                tracing::warn!(%error, others, "this node cannot catch up");
            }
        }
    }
    answer(stream.sender, installed).await
}

/// Sends the leader the outcome of its snapshot, and closes the stream.
async fn answer(
    mut sender: Box<dyn Sender>,
    installed: Result<Vote, LinkError>,
) -> Result<(), LinkError> {
    let reply = match installed {
        Ok(vote) => Reply::Installed(WireVote::from_openraft(&vote)),
        Err(error) => Reply::Failed(error.to_string()),
    };
    sender.send(encode(&reply)).await?;
    sender.close().await
}

/// Receives the state and all databases.
async fn receive_items(
    inbox: &Inbox,
    from: u64,
    permit: ReceivePermit,
    sender: &mut dyn Sender,
    receiver: &mut dyn Receiver,
) -> Result<SnapshotData, LinkError> {
    let mut state = None;
    let mut databases = Vec::new();
    loop {
        match receive(receiver, "a part of a snapshot").await? {
            Part::State if state.is_none() => state = Some(receive_state(receiver).await?),
            Part::Offer(offer) if databases.len() < DATABASES_MAX => {
                databases.push(receive_pages(inbox, from, &permit, sender, receiver, offer).await?);
            }
            Part::Done => break,
            Part::Failed(why) => return Err(LinkError::new(why)),
            _ => return Err(LinkError::new("the parts of the snapshot are out of order")),
        }
    }
    let state = state.ok_or_else(|| LinkError::new("the snapshot has no state"))?;
    Ok(SnapshotData::received(state, databases))
}
