//! Sends a live SQLite database to another node, as a part of a snapshot or to replace a damaged copy.
//!
//! The transfer has *rounds*. In each, the sender *offers* the database at its present *position* (the state after one
//! transaction) with a checksum of each page. The receiver answers with the pages that it lacks, and the sender sends
//! those.
//!
//! Reading at one position means holding it, like a read transaction, which keeps the WAL from being reset. So while
//! much is missing, the sender releases the position every few megabytes, and the next round repairs the pages that
//! have changed meanwhile. Only the last round, which is normally short, is read entirely at the offered position.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::PageSet;
use crate::blocking::blocking;
use crate::links::{LinkError, Stream};
use crate::replica::{OutgoingDatabase, Replica};
use crate::snapshot::messages::{DatabaseHeader, Offer, Part, Reply};
use crate::snapshot::transfer::{PARTS_AHEAD, PartSink, receive, send_parts, spawn_part_producer};
use crate::transfer_progress::{Stage, TransferProgress};
use crate::wire::encode;
use litefs_py_logic::ltx::{lock_page, pack, page_checksum};

/// If at most this many bytes are missing, they are read at one position, in the last round.
const LAST_ROUND_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 64 << 20 };
/// The round with this number is the last, however much is missing. It is reached if applications change pages faster
/// than those can be sent.
const ROUNDS_MAX: u32 = 6;
/// Bytes of pages in one message, before compression.
const BATCH_BYTES: usize = 256 << 10;
/// Except in the last round, the position is released after reading this many bytes.
const HELD_BYTES_MAX: u64 = 8 << 20;

/// Sends the database that `wanted` names, as of its log index or a later one. Returns when the receiver has all pages.
pub async fn send_pages(
    replica: &Arc<dyn Replica>,
    stream: &mut Stream,
    wanted: &DatabaseHeader,
    progress: &Arc<TransferProgress>,
) -> Result<(), LinkError> {
    for round in 1.. {
        // Open the database at its present position, which stays held until it is released or `database` is dropped.
        let replica = Arc::clone(replica);
        let header = wanted.clone();
        let database = blocking(move || {
            replica.open_for_sending(&header.name, header.incarnation, header.index)
        })
        .await;
        let mut database = match database {
            Ok(database) => database,
            Err(error) => {
                stream.sender.send(encode(&Part::Failed(error.to_string()))).await?;
                return Err(LinkError::new(error.to_string()));
            }
        };
        let offer = Offer {
            header: DatabaseHeader { index: database.index, ..wanted.clone() },
            page_size: database.page_size,
            pages: u32::try_from(database.sums.len()).unwrap_or(u32::MAX),
            position: database.position,
        };

        // Offer it, and learn which pages are missing. The receiver's first comparison of a large database can take
        // long. So the position is released meanwhile, and that round cannot be a short last one.
        let keeps_position = round > 1 || offer.bytes() <= LAST_ROUND_BYTES;
        if !keeps_position {
            database.pages.release_position();
        }
        send_offer(stream, &offer, &database.sums).await?;
        let missing = receive_missing(stream, offer.pages).await?;
        let missing_bytes = missing.len() * u64::from(offer.page_size);
        let present_bytes = offer.bytes().saturating_sub(missing_bytes);
        progress.note_comparison(offer.bytes(), present_bytes, Stage::Sending);

        // Decide whether this round is the last.
        let is_short = keeps_position && missing_bytes <= LAST_ROUND_BYTES;
        let last = missing_bytes == 0 || is_short || round >= ROUNDS_MAX;
        stream.sender.send(encode(&Part::Round { last })).await?;

        // `read_missing` reads the missing pages on another thread, while `send_parts` sends them.
        let (queue, mut parts) = mpsc::channel(PARTS_AHEAD);
        let reader_progress = Arc::clone(progress);
        spawn_part_producer(queue, Some(Part::End), move |emit| {
            read_missing(database, &offer, &missing, last, &reader_progress, emit)
        });
        send_parts(&mut *stream.sender, &mut parts).await?;
        wait_round_received(stream).await?;
        if last {
            break;
        }
    }
    Ok(())
}

/// Sends the offer, followed by the checksums of the pages in chunks.
async fn send_offer(stream: &mut Stream, offer: &Offer, sums: &[u64]) -> Result<(), LinkError> {
    stream.sender.send(encode(&Part::Offer(offer.clone()))).await?;
    // Each checksum has 8 bytes.
    for sums in sums.chunks(BATCH_BYTES / 8) {
        let bytes: Vec<u8> = sums.iter().flat_map(|sum| sum.to_be_bytes()).collect();
        stream.sender.send(encode(&Part::Chunk(bytes.into()))).await?;
    }
    stream.sender.send(encode(&Part::End)).await
}

/// Receives the set of the pages that the other node lacks, out of `pages` in all.
async fn receive_missing(stream: &mut Stream, pages: u32) -> Result<PageSet, LinkError> {
    let len = PageSet::bytes_for(pages);
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        match receive(&mut *stream.receiver, "the set of missing pages").await? {
            Reply::KeepAlive => {}
            Reply::Missing(more) => bytes.extend_from_slice(&more),
            other => return Err(unexpected(other)),
        }
    }
    bytes.truncate(len);
    Ok(PageSet::from_bytes(bytes))
}

/// Waits until the other node has written the pages of a round.
async fn wait_round_received(stream: &mut Stream) -> Result<(), LinkError> {
    loop {
        match receive(&mut *stream.receiver, "an answer to pages").await? {
            Reply::KeepAlive => {}
            Reply::RoundReceived => return Ok(()),
            other => return Err(unexpected(other)),
        }
    }
}

fn unexpected(reply: Reply) -> LinkError {
    match reply {
        Reply::Failed(why) => LinkError::new(why),
        _ => LinkError::new("the other node sent an unexpected answer"),
    }
}

/// Reads the missing pages of one round, and passes them to `emit` in compressed messages. SQLite's lock-byte page is
/// skipped.
///
/// In the last round, this reads at the offered position, and checks each page against its offered checksum. (If that
/// position was released, a round is the last only if no page is missing.) In any other round, this holds the
/// database's newest position, and moves on to a newer one every [`HELD_BYTES_MAX`].
fn read_missing(
    mut database: OutgoingDatabase,
    offer: &Offer,
    missing: &PageSet,
    is_last_round: bool,
    progress: &TransferProgress,
    emit: PartSink<'_>,
) -> io::Result<()> {
    let size = offer.page_size as usize;
    let lock_byte_page = lock_page(offer.page_size);
    // The page numbers and the bytes of the next message.
    let mut numbers = Vec::new();
    let mut bytes = Vec::with_capacity(BATCH_BYTES);
    let mut page = Vec::new();
    let mut bytes_read_at_position = 0_u64;
    if !is_last_round {
        database.pages.hold_newest_position()?;
    }
    for pgno in (1..=offer.pages).filter(|pgno| *pgno != lock_byte_page && missing.contains(*pgno))
    {
        let page_exists = database.pages.read(pgno, &mut page)?;
        if !page_exists {
            // The database has become shorter since the offer, and the next offer will say so.
            continue;
        }
        let offered_sum = database.sums.get(pgno as usize - 1).copied();
        if is_last_round && Some(page_checksum(pgno, &page).0) != offered_sum {
            let name = &offer.header.name;
            return Err(io::Error::other(format!(
                "page {pgno} of {name} does not match its checksum on the sending node; a program was writing it, or it \
                 is damaged"
            )));
        }
        numbers.push(pgno);
        bytes.extend_from_slice(&page);
        bytes_read_at_position += size as u64;
        let is_batch_full = bytes.len() + size > BATCH_BYTES;
        if is_batch_full {
            emit_pages(&mut numbers, &mut bytes, progress, emit)?;
            if !is_last_round && bytes_read_at_position >= HELD_BYTES_MAX {
                database.pages.release_position();
                database.pages.hold_newest_position()?;
                bytes_read_at_position = 0;
            }
        }
    }
    emit_pages(&mut numbers, &mut bytes, progress, emit)
}

/// Emits the pages that were collected as one message, and empties the two buffers.
fn emit_pages(
    numbers: &mut Vec<u32>,
    bytes: &mut Vec<u8>,
    progress: &TransferProgress,
    emit: PartSink<'_>,
) -> io::Result<()> {
    if numbers.is_empty() {
        return Ok(());
    }
    progress.add(bytes.len() as u64);
    let lz4 = Bytes::from(pack(bytes));
    bytes.clear();
    emit(Part::Pages { numbers: std::mem::take(numbers), lz4 })
}
