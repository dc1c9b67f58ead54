//! The sender's side.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::page_set::PageSet;
use crate::blocking::blocking;
use crate::links::{LinkError, Stream};
use crate::page_source::Offered;
use crate::replica::Replica;
use crate::snapshot::header::DatabaseHeader;
use crate::snapshot::messages::{Part, Reply};
use crate::snapshot::offer::Offer;
use crate::snapshot::transfer::{Give, PARTS_AHEAD, read_parts, receive, send_parts};
use crate::transfer_progress::{Stage, Transferring};
use crate::wire::encode;
use litefs_py_logic::ltx::{lock_page, pack, page_checksum};

/// If at most this many bytes are missing, they are read at one position, in the last round.
const LAST_ROUND_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 64 << 20 };
/// After this many rounds the position is held in any case: writers change pages faster than they
/// can be sent.
const ROUNDS_MAX: u32 = 6;
/// Bytes of pages in one frame, before compression.
const FRAME_BYTES: usize = 256 << 10;
/// Except in the last round, the position is released after reading this many bytes.
const HELD_BYTES_MAX: u64 = 8 << 20;

/// Sends a database that is at least as current as `wanted`.
pub async fn send_pages(
    replica: &Arc<dyn Replica>,
    stream: &mut Stream,
    wanted: &DatabaseHeader,
    progress: &Arc<Transferring>,
) -> Result<(), LinkError> {
    for round in 1.. {
        let replica = Arc::clone(replica);
        let header = wanted.clone();
        let offered =
            blocking(move || replica.offer(&header.name, header.incarnation, header.index)).await;
        let mut offered = match offered {
            Ok(offered) => offered,
            Err(error) => {
                stream.sender.send(encode(&Part::Failed(error.to_string()))).await?;
                return Err(LinkError::new(error.to_string()));
            }
        };
        let offer = Offer {
            header: DatabaseHeader { index: offered.index, ..wanted.clone() },
            page_size: offered.page_size,
            pages: u32::try_from(offered.sums.len()).unwrap_or(u32::MAX),
            position: offered.position,
        };
        let short = round > 1 || offer.bytes() <= LAST_ROUND_BYTES;
        if !short {
            offered.pages.let_go();
        }
        send_offer(stream, &offer, &offered.sums).await?;
        let missing = receive_missing(stream, offer.pages).await?;
        let bytes = missing.len() * u64::from(offer.page_size);
        progress.compared(offer.bytes(), offer.bytes().saturating_sub(bytes), Stage::Sending);
        let last = bytes == 0 || short && bytes <= LAST_ROUND_BYTES || round >= ROUNDS_MAX;
        stream.sender.send(encode(&Part::Round { last })).await?;
        let (sender, mut parts) = mpsc::channel(PARTS_AHEAD);
        let counted = Arc::clone(progress);
        read_parts(sender, Some(Part::End), move |give| {
            read_missing(offered, &offer, &missing, last, &counted, give)
        });
        send_parts(&mut *stream.sender, &mut parts).await?;
        wait_round_received(stream).await?;
        if last {
            break;
        }
    }
    Ok(())
}

async fn send_offer(stream: &mut Stream, offer: &Offer, sums: &[u64]) -> Result<(), LinkError> {
    stream.sender.send(encode(&Part::Offer(offer.clone()))).await?;
    for sums in sums.chunks(FRAME_BYTES / 8) {
        let bytes: Vec<u8> = sums.iter().flat_map(|sum| sum.to_be_bytes()).collect();
        stream.sender.send(encode(&Part::Chunk(bytes.into()))).await?;
    }
    stream.sender.send(encode(&Part::End)).await
}

/// The pages that the other node lacks.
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

fn read_missing(
    mut offered: Offered,
    offer: &Offer,
    missing: &PageSet,
    last: bool,
    progress: &Transferring,
    give: Give<'_>,
) -> io::Result<()> {
    let size = offer.page_size as usize;
    let lock = lock_page(offer.page_size);
    let mut numbers = Vec::new();
    let mut bytes = Vec::with_capacity(FRAME_BYTES);
    let mut page = Vec::new();
    let mut read = 0_u64;
    if !last {
        offered.pages.hold()?;
    }
    for pgno in (1..=offer.pages).filter(|pgno| *pgno != lock && missing.contains(*pgno)) {
        // The database has become shorter; the next offer says so.
        if !offered.pages.read(pgno, &mut page)? {
            continue;
        }
        let sum = offered.sums.get(pgno as usize - 1).copied();
        if last && Some(page_checksum(pgno, &page).0) != sum {
            let name = &offer.header.name;
            return Err(io::Error::other(format!(
                "page {pgno} of {name} does not match its checksum on the sending node; a program was writing it, or it \
                 is damaged"
            )));
        }
        numbers.push(pgno);
        bytes.extend_from_slice(&page);
        read += size as u64;
        if bytes.len() + size > FRAME_BYTES {
            give_pages(&mut numbers, &mut bytes, progress, give)?;
            if !last && read >= HELD_BYTES_MAX {
                offered.pages.let_go();
                offered.pages.hold()?;
                read = 0;
            }
        }
    }
    give_pages(&mut numbers, &mut bytes, progress, give)
}

fn give_pages(
    numbers: &mut Vec<u32>,
    bytes: &mut Vec<u8>,
    progress: &Transferring,
    give: Give<'_>,
) -> io::Result<()> {
    if numbers.is_empty() {
        return Ok(());
    }
    progress.add(bytes.len() as u64);
    let lz4 = Bytes::from(pack(bytes));
    bytes.clear();
    give(Part::Pages { numbers: std::mem::take(numbers), lz4 })
}
