//! One database, for a node whose own copy is damaged, and must be neither served nor spread (Rule 13, converges).
//!
//! It comes page by page if the other node knows that way, otherwise as an LTX file, and is handed
//! on only when it has arrived completely.

use std::fs::File;
use std::io::{self, BufReader};
use std::sync::Arc;

use tokio::sync::mpsc;

use super::header::DatabaseHeader;
use super::messages::{Part, Request};
use super::pages::{receive_pages, send_pages};
use super::transfer::{PARTS_AHEAD, read_chunks, read_parts, receive, receive_ltx, send_parts};
use crate::links::{LinkError, Links, Receiver, Stream};
use crate::replica::{Content, IncomingDatabase, Replica};
use crate::snapshot::pages::inbox::Inbox;
use crate::wire::encode;
use litefs_py_mesh::Purpose;

/// Sends this node's database as an LTX file.
pub async fn send_as_ltx(
    replica: &Arc<dyn Replica>,
    wanted: DatabaseHeader,
    stream: Stream,
) -> Result<(), LinkError> {
    let (sender, mut parts) = mpsc::channel(PARTS_AHEAD);
    let replica = Arc::clone(replica);
    read_parts(sender, Some(Part::Done), move |give| {
        let mut database = replica.database(&wanted.name, wanted.incarnation, wanted.index)?;
        give(Part::Database(DatabaseHeader {
            name: database.name,
            incarnation: database.incarnation,
            index: database.index,
        }))?;
        read_chunks(&mut *database.reader, give)
    });
    let Stream { mut sender, .. } = stream;
    send_parts(&mut *sender, &mut parts).await?;
    sender.close().await
}

/// Sends this node's database page by page, or as an LTX file if it cannot be offered so.
pub async fn send_by_pages(
    inbox: &Inbox,
    from: u64,
    wanted: DatabaseHeader,
    mut stream: Stream,
) -> Result<(), LinkError> {
    let progress = inbox.transfers.begin(&wanted.name, from);
    if send_pages(&inbox.replica, &mut stream, &wanted, &progress).await? {
        stream.sender.close().await
    } else {
        send_as_ltx(&inbox.replica, wanted, stream).await
    }
}

/// Fetches a database from another node.
pub async fn fetch(
    links: &dyn Links,
    inbox: &Inbox,
    from: u64,
    wanted: DatabaseHeader,
) -> Result<IncomingDatabase, LinkError> {
    let Stream { mut sender, mut receiver } = links.stream(from, Purpose::Bulk).await?;
    sender.send(encode(&Request::DatabasePages(wanted.clone()))).await?;
    match receive(&mut *receiver, "a database").await {
        Ok(Part::Offer(offer)) if offer.header.satisfies(&wanted) => {
            let permit = inbox.permits.wait().await;
            let received = receive_pages(inbox, from, &permit, &mut *sender, &mut *receiver, offer);
            let (offer, pages) = received.await?;
            let content = match pages {
                Some(pages) => Content::Pages(Arc::new(pages)),
                None => Content::Here(offer.position),
            };
            Ok(incoming(offer.header, content))
        }
        Ok(Part::Database(header)) if header.satisfies(&wanted) => {
            fetch_ltx(inbox, &mut *receiver, header).await
        }
        Ok(Part::Offer(_) | Part::Database(_)) => Err(wrong_database()),
        Ok(Part::Failed(why)) => Err(LinkError::new(why)),
        // A node of an older version ends the stream.
        _ => fetch_as_ltx(links, inbox, from, wanted).await,
    }
}

fn incoming(header: DatabaseHeader, content: Content) -> IncomingDatabase {
    let DatabaseHeader { name, incarnation, index } = header;
    IncomingDatabase { name, incarnation, index, content }
}

fn wrong_database() -> LinkError {
    LinkError::new("the other node sent another database than the one asked for")
}

/// Fetches a database from a node of an older version.
async fn fetch_as_ltx(
    links: &dyn Links,
    inbox: &Inbox,
    from: u64,
    wanted: DatabaseHeader,
) -> Result<IncomingDatabase, LinkError> {
    let Stream { mut sender, mut receiver } = links.stream(from, Purpose::Bulk).await?;
    sender.send(encode(&Request::Database(wanted.clone()))).await?;
    match receive(&mut *receiver, "a database").await? {
        Part::Database(header) if header.satisfies(&wanted) => {
            fetch_ltx(inbox, &mut *receiver, header).await
        }
        Part::Database(_) => Err(wrong_database()),
        Part::Failed(why) => Err(LinkError::new(why)),
        _ => Err(LinkError::new("the other node did not send a database")),
    }
}

async fn fetch_ltx(
    inbox: &Inbox,
    receiver: &mut dyn Receiver,
    header: DatabaseHeader,
) -> Result<IncomingDatabase, LinkError> {
    let failed =
        |error: io::Error| LinkError::new(format!("cannot store a received database: {error}"));
    let spool = inbox.spool().map_err(failed)?;
    let path = spool.path(0);
    receive_ltx(receiver, &path).await?;
    match receive(receiver, "the end of a database").await? {
        Part::Done => {}
        Part::Failed(why) => return Err(LinkError::new(why)),
        _ => return Err(LinkError::new("the database has no end mark")),
    }
    // The open file stays readable after the spool has been removed.
    let reader = BufReader::new(File::open(&path).map_err(failed)?);
    Ok(incoming(header, Content::Ltx(Box::new(reader))))
}
