//! Receives a SQLite database from another node, as a part of a snapshot or to replace a damaged copy.
//!
//! The transfer has *rounds*. In each, the sender *offers* the database at one *position* (the state after one
//! transaction) with a checksum of each page. This node answers with the pages that it lacks, and writes those into a
//! [`PartialFile`]. The sender's database is in use, so rounds repeat until the sender marks one as the last.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::PageSet;
use super::inbox::{Inbox, ReceivePermit};
use super::partial::{self, PartialFile};
use crate::blocking::blocking;
use crate::links::{LinkError, Receiver, Sender};
use crate::replica::{Content, IncomingDatabase};
use crate::snapshot::messages::{Offer, Part, Reply};
use crate::snapshot::transfer::{receive, receive_chunk, with_keep_alives};
use crate::transfer_progress::TransferProgress;
use crate::wire::encode;

/// Bytes of the set of missing pages in one frame.
const FRAME_BYTES: usize = 256 << 10;

/// Receives the database that `offer` announces, from node `from`. Returns it as a complete file that is ready to be
/// installed, or without content if this node already has the database at the offered position.
pub async fn receive_pages(
    inbox: &Inbox,
    from: u64,
    permit: &ReceivePermit,
    outgoing: &mut dyn Sender,
    incoming: &mut dyn Receiver,
    mut offer: Offer,
) -> Result<IncomingDatabase, LinkError> {
    // The header identifies the database: by its name, and by an incarnation that tells it from earlier ones of that
    // name.
    let first_header = offer.header.clone();
    let progress = inbox.transfers.begin(&first_header.name, from);
    // The file with the pages so far. The first round opens it, and it is moved into each blocking call and back.
    let mut file_so_far: Option<PartialFile> = None;
    loop {
        let sums = receive_checksums(incoming, offer.pages).await?;
        offer.check(&sums).map_err(|error| LinkError::new(error.to_string()))?;

        if inbox.replica.is_at(&first_header.name, first_header.incarnation, offer.position) {
            // This node has the database at exactly this position, so it asks for no page.
            send_missing(outgoing, &PageSet::empty(offer.pages)).await?;
            receive_empty_round(incoming).await?;
            outgoing.send(encode(&Reply::RoundReceived)).await?;
            discard_collected(inbox, &offer, file_so_far).await.map_err(not_stored)?;
            return Ok(offer.header.into_incoming(Content::AlreadyPresent(offer.position)));
        }

        let comparing = find_missing(inbox, permit, &progress, file_so_far, offer.clone(), sums);
        let (file, missing) = with_keep_alives(outgoing, comparing).await?.map_err(not_stored)?;
        send_missing(outgoing, &missing).await?;
        let is_last_round = match receive(incoming, "a round of pages").await? {
            Part::Round { last } => last,
            other => return Err(out_of_order(other)),
        };
        let file = receive_round(incoming, file, is_last_round).await?;

        if is_last_round {
            let last_offer = offer.clone();
            let finish = blocking(move || file.finish(&last_offer));
            let received = with_keep_alives(outgoing, finish).await?.map_err(not_stored)?;
            outgoing.send(encode(&Reply::RoundReceived)).await?;
            let done = progress.report();
            tracing::info!(
                database = %done.database, from, bytes = done.total,
                there_before = done.present_at_start, seconds = done.elapsed.as_secs_f32(),
                "a database came from another node"
            );
            return Ok(offer.header.into_incoming(Content::Pages(Arc::new(received))));
        }

        // The next round must offer the same database, as of the same log entry or a later one.
        file_so_far = Some(file);
        outgoing.send(encode(&Reply::RoundReceived)).await?;
        offer = match receive(incoming, "another offer").await? {
            Part::Offer(offer) if offer.header.is_same_or_later_than(&first_header) => offer,
            other => return Err(out_of_order(other)),
        };
    }
}

fn not_stored(error: impl std::fmt::Display) -> LinkError {
    LinkError::new(format!("cannot store a received database: {error}"))
}

/// Removes the pages that this or an earlier transfer has collected for the offered database.
async fn discard_collected(
    inbox: &Inbox,
    offer: &Offer,
    file: Option<PartialFile>,
) -> io::Result<()> {
    let directory = inbox.directory.clone();
    let incarnation = offer.header.incarnation;
    // Freeing the blocks of a large file takes a while, so it is closed and removed on a blocking thread.
    blocking(move || {
        drop(file);
        partial::forget(&directory, incarnation);
        Ok(())
    })
    .await
}

/// Finds the offered pages that neither the file nor this node's own copy of the database has. Opens the file if this
/// is the first round.
async fn find_missing(
    inbox: &Inbox,
    permit: &ReceivePermit,
    progress: &Arc<TransferProgress>,
    file_so_far: Option<PartialFile>,
    offer: Offer,
    sums: Vec<u64>,
) -> io::Result<(PartialFile, PageSet)> {
    let replica = Arc::clone(&inbox.replica);
    let directory = inbox.directory.clone();
    let permit = Arc::clone(permit);
    let progress = Arc::clone(progress);
    blocking(move || {
        let mut file = match file_so_far {
            Some(file) => file,
            None => PartialFile::open(&directory, offer.header.incarnation, progress, permit)?,
        };
        let mut local_database = replica.open_local_pages(&offer.header.name);
        let missing = file.prepare_for_offer(&offer, sums, local_database.as_mut());
        discard_if_full(file, missing)
    })
    .await
}

/// Writes the pages of one round into the file. Those of the last round must have the offered checksums.
async fn receive_round(
    incoming: &mut dyn Receiver,
    mut file: PartialFile,
    is_last_round: bool,
) -> Result<PartialFile, LinkError> {
    loop {
        match receive(incoming, "pages").await? {
            Part::Pages { numbers, lz4 } => {
                let write = blocking(move || {
                    let written = file.write(&numbers, &lz4, is_last_round);
                    discard_if_full(file, written)
                });
                (file, ()) = write.await.map_err(not_stored)?;
            }
            Part::End => return Ok(file),
            other => return Err(out_of_order(other)),
        }
    }
}

/// Tells the sender which pages this node lacks.
async fn send_missing(outgoing: &mut dyn Sender, missing: &PageSet) -> Result<(), LinkError> {
    for bytes in missing.as_bytes().chunks(FRAME_BYTES) {
        let missing = Reply::Missing(Bytes::copy_from_slice(bytes));
        outgoing.send(encode(&missing)).await?;
    }
    Ok(())
}

/// Receives the last round without pages, which the sender sends if no page is missing.
async fn receive_empty_round(incoming: &mut dyn Receiver) -> Result<(), LinkError> {
    match receive(incoming, "a round of pages").await? {
        Part::Round { last: true } => {}
        other => return Err(out_of_order(other)),
    }
    match receive(incoming, "the end of a round").await? {
        Part::End => Ok(()),
        other => Err(out_of_order(other)),
    }
}

/// Returns the file together with the result of work on it. If the disk is full, removes the file to make room.
fn discard_if_full<T>(partial: PartialFile, done: io::Result<T>) -> io::Result<(PartialFile, T)> {
    match done {
        Ok(done) => Ok((partial, done)),
        Err(error) => {
            if error.kind() == io::ErrorKind::StorageFull {
                partial.discard();
            }
            Err(error)
        }
    }
}

/// Receives the checksums that follow an offer of so many pages.
async fn receive_checksums(incoming: &mut dyn Receiver, pages: u32) -> Result<Vec<u64>, LinkError> {
    let mut sums = Vec::new();
    while let Some(bytes) = receive_chunk(incoming).await? {
        if sums.len() + bytes.len() / 8 > pages as usize {
            return Err(LinkError::new("the offer has more checksums than pages"));
        }
        let (whole, _) = bytes.as_chunks::<8>();
        sums.extend(whole.iter().map(|bytes| u64::from_be_bytes(*bytes)));
    }
    Ok(sums)
}

/// The error for a part that is not the expected one, which may be the sender's report of its own failure.
fn out_of_order(part: Part) -> LinkError {
    match part {
        Part::Failed(why) => LinkError::new(why),
        _ => LinkError::new("the parts of a database are out of order"),
    }
}
