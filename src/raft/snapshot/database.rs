//! Copies a single database to a node whose own copy is damaged, and must be neither served nor spread.
//!
//! The database comes page by page, and is handed on only when it has arrived completely.

use super::messages::{DatabaseHeader, Part, Request};
use super::pages::Inbox;
use super::pages::{receive_pages, send_pages};
use super::transfer::receive;
use crate::links::{LinkError, Links, Stream};
use crate::replica::IncomingDatabase;
use crate::wire::encode;
use litefs_py_mesh::Purpose;

/// Sends this node's copy of a database to node `from`, which has asked for it.
pub async fn send(
    inbox: &Inbox,
    from: u64,
    wanted: DatabaseHeader,
    mut stream: Stream,
) -> Result<(), LinkError> {
    let progress = inbox.transfers.begin(&wanted.name, from);
    send_pages(&inbox.replica, &mut stream, &wanted, &progress).await?;
    stream.sender.close().await
}

/// Fetches a database from another node.
pub async fn fetch(
    links: &dyn Links,
    inbox: &Inbox,
    from: u64,
    wanted: DatabaseHeader,
) -> Result<IncomingDatabase, LinkError> {
    let Stream { mut sender, mut receiver } = links.stream(from, Purpose::Bulk).await?;
    sender.send(encode(&Request::Database(wanted.clone()))).await?;
    match receive(&mut *receiver, "a database").await? {
        Part::Offer(offer) if offer.header.is_same_or_later_than(&wanted) => {
            let permit = inbox.permits.wait().await;
            receive_pages(inbox, from, &permit, &mut *sender, &mut *receiver, offer).await
        }
        Part::Failed(why) => Err(LinkError::new(why)),
        _ => Err(LinkError::new("the other node did not send the database that was asked for")),
    }
}
