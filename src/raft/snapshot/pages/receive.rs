//! Receives a SQLite database from another node, as a part of a snapshot or to replace a damaged copy.
//!
//! The transfer has *rounds*. In each, the sender *offers* the database at one *position* (the state after one
//! transaction) with a checksum of each page. This node answers with the pages that it lacks, and writes those into a
//! [`PartialFile`]. The sender's database is in use, so rounds repeat until the sender marks one as the last.
//!
//! All transfers into a node share its [`Inbox`], and only one at a time may write files ([`ReceivePermits`]).

use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use super::PageSet;
use super::partial::{self, PartialFile};
use crate::blocking::blocking;
use crate::links::{LinkError, Receiver, Sender};
use crate::replica::{Content, IncomingDatabase, Replica};
use crate::snapshot::messages::{Offer, Part, Reply};
use crate::snapshot::transfer::{keep_alive, receive, receive_chunk};
use crate::transfer_progress::DatabaseTransfers;
use crate::wire::encode;

/// What a node needs to receive databases: where their files go, and which transfer may write them.
pub struct Inbox {
    pub directory: PathBuf,
    /// This node's databases. Pages that they already have need not be sent.
    pub replica: Arc<dyn Replica>,
    pub transfers: Arc<DatabaseTransfers>,
    pub permits: ReceivePermits,
}

impl Inbox {
    pub fn new(
        directory: &Path,
        replica: Arc<dyn Replica>,
        transfers: Arc<DatabaseTransfers>,
    ) -> Self {
        let permits = ReceivePermits::default();
        Self { directory: directory.to_owned(), replica, transfers, permits }
    }
}

/// The right to write into the files in which databases are received. A transfer keeps it for as long as it writes.
pub type ReceivePermit = Arc<OwnedMutexGuard<()>>;

/// Lets one transfer at a time have the [`ReceivePermit`].
pub struct ReceivePermits {
    busy: Arc<Mutex<()>>,
    /// The number of the newest snapshot that has begun to arrive.
    latest: watch::Sender<u64>,
}

impl Default for ReceivePermits {
    fn default() -> Self {
        Self { busy: Arc::default(), latest: watch::Sender::new(0) }
    }
}

impl ReceivePermits {
    /// Waits until the current transfer is over, and takes the permit.
    pub async fn wait(&self) -> ReceivePermit {
        Arc::new(Arc::clone(&self.busy).lock_owned().await)
    }

    /// Takes the permit, and runs `work`, which receives a snapshot. If this is called for another snapshot meanwhile,
    /// the earlier `work` is cancelled, and the earlier call fails.
    pub async fn run_until_superseded<T, F>(
        &self,
        work: impl FnOnce(ReceivePermit) -> F,
    ) -> Result<T, LinkError>
    where
        F: Future<Output = Result<T, LinkError>>,
    {
        let mut own_number = 0;
        self.latest.send_modify(|latest| {
            *latest += 1;
            own_number = *latest;
        });
        let mut latest = self.latest.subscribe();
        let receiving = async {
            let permit = self.wait().await;
            work(permit).await
        };
        tokio::select! {
            outcome = receiving => outcome,
            _ = latest.wait_for(|number| *number != own_number) => {
                Err(LinkError::new("another snapshot has begun to arrive"))
            }
        }
    }
}

/// Bytes of the set of missing pages in one frame.
const FRAME_BYTES: usize = 256 << 10;

/// Receives the database that `offer` announces, from node `from`. Returns it as a complete file that is ready to be
/// installed, or without content if this node already has the database at the offered position.
pub async fn receive_pages(
    inbox: &Inbox,
    from: u64,
    permit: &ReceivePermit,
    sender: &mut dyn Sender,
    receiver: &mut dyn Receiver,
    mut offer: Offer,
) -> Result<IncomingDatabase, LinkError> {
    let failed =
        |error: io::Error| LinkError::new(format!("cannot store a received database: {error}"));
    // The header identifies the database: by its name, and by an incarnation that tells it from earlier ones of that
    // name.
    let first_header = offer.header.clone();
    let progress = inbox.transfers.begin(&first_header.name, from);
    // The file with the pages so far. The first round opens it, and it is moved into each blocking call and back.
    let mut file_from_last_round: Option<PartialFile> = None;
    loop {
        let sums = receive_checksums(receiver, offer.pages).await?;
        offer.check(&sums).map_err(|error| LinkError::new(error.to_string()))?;

        // If this node has the database at exactly this position, it asks for no page, and drops what it has collected.
        if inbox.replica.is_at(&first_header.name, first_header.incarnation, offer.position) {
            send_missing(sender, &PageSet::empty(offer.pages)).await?;
            receive_empty_round(receiver).await?;
            sender.send(encode(&Reply::RoundReceived)).await?;
            let directory = inbox.directory.clone();
            let incarnation = first_header.incarnation;
            // Freeing the blocks of a large file takes a while, so it is closed and removed on a blocking thread.
            blocking(move || {
                drop(file_from_last_round);
                partial::forget(&directory, incarnation);
                Ok(())
            })
            .await
            .map_err(failed)?;
            return Ok(offer.header.with(Content::AlreadyPresent(offer.position)));
        }

        // Find the missing pages, and ask for them.
        let replica = Arc::clone(&inbox.replica);
        let offered = offer.clone();
        let directory = inbox.directory.clone();
        let permit = Arc::clone(permit);
        let file_progress = Arc::clone(&progress);
        let compare = blocking(move || {
            let mut file = match file_from_last_round {
                Some(file) => file,
                None => PartialFile::open(
                    &directory,
                    offered.header.incarnation,
                    file_progress,
                    permit,
                )?,
            };
            let mut local_database = replica.open_local_pages(&offered.header.name);
            let compared = file.compare(&offered, sums, local_database.as_mut());
            discard_if_full(file, compared)
        });
        let (mut file, missing) = keep_alive(sender, compare).await?.map_err(failed)?;
        send_missing(sender, &missing).await?;

        // Receive the pages. Those of the last round must have the offered checksums.
        let is_last_round = match receive(receiver, "a round of pages").await? {
            Part::Round { last } => last,
            other => return Err(out_of_order(other)),
        };
        loop {
            match receive(receiver, "pages").await? {
                Part::Pages { numbers, lz4 } => {
                    let write = blocking(move || {
                        let written = file.write(&numbers, &lz4, is_last_round);
                        discard_if_full(file, written)
                    });
                    (file, ()) = write.await.map_err(failed)?;
                }
                Part::End => break,
                other => return Err(out_of_order(other)),
            }
        }

        if is_last_round {
            let last_offer = offer.clone();
            let finish = blocking(move || file.finish(&last_offer));
            let received = keep_alive(sender, finish).await?.map_err(failed)?;
            sender.send(encode(&Reply::RoundReceived)).await?;
            let done = progress.now();
            tracing::info!(
                database = %done.database, from, bytes = done.total,
                there_before = done.present_at_start, seconds = done.since.as_secs_f32(),
                "a database came from another node"
            );
            return Ok(offer.header.with(Content::Pages(Arc::new(received))));
        }

        // The next round must offer the same database, as of the same log entry or a later one.
        file_from_last_round = Some(file);
        sender.send(encode(&Reply::RoundReceived)).await?;
        offer = match receive(receiver, "another offer").await? {
            Part::Offer(offer) if offer.header.satisfies(&first_header) => offer,
            other => return Err(out_of_order(other)),
        };
    }
}

/// Tells the sender which pages this node lacks.
async fn send_missing(sender: &mut dyn Sender, missing: &PageSet) -> Result<(), LinkError> {
    for bytes in missing.as_bytes().chunks(FRAME_BYTES) {
        let missing = Reply::Missing(Bytes::copy_from_slice(bytes));
        sender.send(encode(&missing)).await?;
    }
    Ok(())
}

/// Receives the last round without pages, which the sender sends if no page is missing.
async fn receive_empty_round(receiver: &mut dyn Receiver) -> Result<(), LinkError> {
    match receive(receiver, "a round of pages").await? {
        Part::Round { last: true } => {}
        other => return Err(out_of_order(other)),
    }
    match receive(receiver, "the end of a round").await? {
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
async fn receive_checksums(receiver: &mut dyn Receiver, pages: u32) -> Result<Vec<u64>, LinkError> {
    let mut sums = Vec::new();
    while let Some(bytes) = receive_chunk(receiver).await? {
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
