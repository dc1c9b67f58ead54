//! Receiving a snapshot from the leader.
//!
//! Everything is written to files first. Only a complete snapshot is installed.

use std::future::Future;
use std::io;
use std::sync::Arc;

use super::data::{Received, ReceivedContent, SnapshotData};
use super::messages::{Part, Reply};
use super::pages::{ReceivePermit, receive_pages};
use super::transfer::{DATABASES_MAX, keep_alive, receive, receive_ltx, receive_state};
use crate::links::{LinkError, Receiver, Sender, Stream};
use crate::snapshot::pages::inbox::Inbox;
use crate::types::Vote;
use crate::wire::{WireVote, encode};
use litefs_py_mesh::LogThrottle;

/// Limits how often the warning is logged, because the leader keeps retrying.
static FAILED_SNAPSHOTS: LogThrottle = LogThrottle::new();

/// Receives a snapshot page by page, installs it and answers. It replaces a snapshot that is still
/// arriving.
pub async fn receive_by_pages<F>(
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
        let pages = ByPages { from, permit, sender: &mut **sender };
        let data = receive_items(inbox, &mut **receiver, Some(pages)).await?;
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

/// Receives a snapshot of LTX files from a leader of an older version, installs it and answers.
pub async fn receive_as_ltx<F>(
    inbox: &Inbox,
    stream: Stream,
    install: impl FnOnce(SnapshotData) -> F,
) -> Result<(), LinkError>
where
    F: Future<Output = Result<Vote, LinkError>>,
{
    let Stream { mut sender, mut receiver } = stream;
    let installed = async {
        let data = receive_items(inbox, &mut *receiver, None).await?;
        install(data).await
    };
    let installed = keep_alive(&mut *sender, installed).await?;
    answer(sender, installed).await
}

async fn answer(
    mut sender: Box<dyn Sender>,
    installed: Result<Vote, LinkError>,
) -> Result<(), LinkError> {
    let reply = match installed {
        Ok(vote) => Reply::Installed(WireVote::of(&vote)),
        Err(error) => Reply::Failed(error.to_string()),
    };
    sender.send(encode(&reply)).await?;
    sender.close().await
}

/// What is needed to receive a database page by page.
struct ByPages<'a> {
    from: u64,
    permit: ReceivePermit,
    sender: &'a mut dyn Sender,
}

/// Receives the state and all databases. Databases come as LTX files, and page by page only with
/// `pages`.
async fn receive_items(
    inbox: &Inbox,
    receiver: &mut dyn Receiver,
    mut pages: Option<ByPages<'_>>,
) -> Result<SnapshotData, LinkError> {
    let failed = |error: io::Error| LinkError::new(format!("cannot store a snapshot: {error}"));
    let spool = inbox.spool().map_err(failed)?;
    let mut state = None;
    let mut databases: Vec<Received> = Vec::new();
    loop {
        match (receive(receiver, "a part of a snapshot").await?, &mut pages) {
            (Part::State, _) if state.is_none() => state = Some(receive_state(receiver).await?),
            (Part::Offer(offer), Some(pages)) if databases.len() < DATABASES_MAX => {
                let ByPages { from, permit, sender } = pages;
                let received = receive_pages(inbox, *from, permit, &mut **sender, receiver, offer);
                let (offer, pages) = received.await?;
                let content = match pages {
                    Some(pages) => ReceivedContent::Pages(Arc::new(pages)),
                    None => ReceivedContent::Here(offer.position),
                };
                databases.push(Received { header: offer.header, content });
            }
            (Part::Database(header), _) if databases.len() < DATABASES_MAX => {
                let file = spool.path(databases.len() as u64);
                receive_ltx(receiver, &file).await?;
                databases.push(Received { header, content: ReceivedContent::Ltx(file) });
            }
            (Part::Done, _) => break,
            (Part::Failed(why), _) => return Err(LinkError::new(why)),
            _ => return Err(LinkError::new("the parts of the snapshot are out of order")),
        }
    }
    let state = state.ok_or_else(|| LinkError::new("the snapshot has no state"))?;
    Ok(SnapshotData::received(state, spool, databases))
}
