//! A sender and a receiver over a stream in memory, which breaks after a given number of frames.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::inbox::Inbox;
use super::inbox::ReceivePermits;
use super::{PageSet, *};
use crate::links::{LinkError, Stream};
use crate::replica::{OutgoingDatabase, PageReader, Replica};
use crate::snapshot::messages::{DatabaseHeader, Offer, OfferError, Part};
use crate::snapshot::transfer::receive;
use crate::testing::streams;
use crate::transfer_progress::{DatabaseTransfer, DatabaseTransfers};
use crate::{Applied, Content, IncomingDatabase};
use litefs_py_base::{Checksum, DatabaseName, EntryId, Incarnation, Position, Txid};
use litefs_py_logic::cluster::State;
use litefs_py_logic::ltx::page_checksum;

const SIZE: usize = 512;
type Image = Vec<[u8; SIZE]>;

fn sums(image: &Image) -> Vec<u64> {
    (1..).zip(image).map(|(pgno, page)| page_checksum(pgno, page).0).collect()
}

fn position(image: &Image, txid: u64) -> Position {
    let total = sums(image).into_iter().fold(Checksum(0), |sum, page| sum.toggle(Checksum(page)));
    Position { txid: Txid(txid), checksum: total }
}

/// A node with one database. Each time that a position is held, the database changes to the next image.
#[derive(Default)]
struct Node {
    images: Vec<Image>,
    holds: Arc<AtomicUsize>,
    here: Option<Image>,
}

struct Held {
    images: Vec<Image>,
    holds: Arc<AtomicUsize>,
    now: Option<Image>,
}

impl Held {
    fn present(&self) -> (usize, Image) {
        let at = self.holds.load(Ordering::SeqCst).min(self.images.len() - 1);
        (at, self.images[at].clone())
    }
}

impl PageReader for Held {
    fn page_size(&self) -> u32 {
        SIZE as u32
    }

    fn read(&mut self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool> {
        let now = self.now.as_ref().ok_or_else(|| io::Error::other("nothing is held"))?;
        let Some(found) = now.get(pgno as usize - 1) else { return Ok(false) };
        page.clear();
        page.extend_from_slice(found);
        Ok(true)
    }

    fn hold_newest_position(&mut self) -> io::Result<()> {
        self.holds.fetch_add(1, Ordering::SeqCst);
        self.now = Some(self.present().1);
        Ok(())
    }

    fn release_position(&mut self) {
        self.now = None;
    }
}

impl Replica for Node {
    fn on_replay_start(&self, _: &State) -> io::Result<()> {
        Ok(())
    }

    fn applied(&self, _: Applied) {}

    fn make_durable(&self, _: EntryId) -> io::Result<()> {
        Ok(())
    }

    fn install_snapshot(
        &self,
        _: &State,
        _: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()> {
        Ok(())
    }

    fn open_for_sending(
        &self,
        _: &DatabaseName,
        _: Incarnation,
        at_least: u64,
    ) -> io::Result<OutgoingDatabase> {
        let mut held =
            Held { images: self.images.clone(), holds: Arc::clone(&self.holds), now: None };
        held.hold_newest_position()?;
        let (at, image) = held.present();
        Ok(OutgoingDatabase {
            index: at_least + at as u64,
            position: position(&image, 1 + at as u64),
            page_size: SIZE as u32,
            sums: sums(&image),
            pages: Box::new(held),
        })
    }

    fn open_local_pages(&self, _: &DatabaseName) -> Option<Box<dyn PageReader>> {
        let now = Some(self.here.clone()?);
        Some(Box::new(Held { images: Vec::new(), holds: Arc::default(), now }))
    }

    fn is_at(&self, _: &DatabaseName, _: Incarnation, at: Position) -> bool {
        self.here.as_ref().is_some_and(|here| position(here, at.txid.0) == at)
    }
}

/// Returns the receiver's position and content, and the number of bytes sent. `None`: the stream
/// was cut.
async fn once(
    giver: &Arc<dyn Replica>,
    taker: &Arc<dyn Replica>,
    directory: &std::path::Path,
    frames: usize,
) -> Option<(Position, Option<Vec<u8>>, DatabaseTransferred)> {
    let (mut ours, mut theirs) = streams(frames);
    let name = DatabaseName::new("a.db").unwrap();
    let header = DatabaseHeader { name: name.clone(), incarnation: Incarnation(7), index: 20 };
    let sent = DatabaseTransfers::default().begin(&name, 2);
    let inbox = Inbox::new(directory, Arc::clone(taker), Arc::default());
    let emit = async {
        let given = send_pages(giver, &mut ours, &header, &sent).await;
        drop(ours);
        given
    };
    let progress: Mutex<Vec<DatabaseTransfer>> = Mutex::default();
    let take = async {
        let first = receive(&mut *theirs.receiver, "a database").await?;
        let Part::Offer(offer) = first else { return Err(LinkError::new("no offer")) };
        let permit = inbox.permits.wait().await;
        let Stream { sender, receiver } = &mut theirs;
        let taken =
            receive_pages(&inbox, 1, &permit, &mut **sender, &mut **receiver, offer).await?;
        progress.lock().unwrap().extend(inbox.transfers.report());
        Ok(taken)
    };
    let (given, taken) = tokio::join!(emit, take);
    let (position, bytes) = match taken.ok()?.content {
        Content::AlreadyPresent(position) => (position, None),
        Content::Pages(pages) => {
            let bytes = std::fs::read(&pages.file().path).unwrap();
            // An installation would move the file away.
            std::fs::remove_file(&pages.file().path).unwrap();
            (pages.file().position, Some(bytes))
        }
    };
    given.unwrap();
    let moved = sent.report();
    Some((position, bytes, DatabaseTransferred(moved.done - moved.present_at_start)))
}

/// Bytes of pages that were sent.
struct DatabaseTransferred(u64);

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// The pages are random, because the checksum of a database is linear: the same change in two pages cancels out.
fn image(seed: u64, pages: usize) -> Image {
    (0..pages)
        .map(|at| {
            // Every fourth page is the same in all of them, and another fourth in every second one.
            let of = match at % 4 {
                0 => 0,
                1 => seed % 2,
                _ => seed,
            };
            let mut noise = StdRng::seed_from_u64((of << 32) + at as u64);
            let mut page = [0; SIZE];
            noise.fill_bytes(&mut page);
            page
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// one-history, converges: however often the stream breaks, and whatever is written meanwhile, the
    /// complete file is the database at the reported position.
    #[test]
    fn a_received_database_matches_its_position(
        sizes in prop::collection::vec(1_usize..200, 1..12),
        here in prop::option::of((0_u64..4, 1_usize..200)),
        cuts in prop::collection::vec(1_usize..12, 0..4),
    ) {
        let images: Vec<Image> = (1..).zip(sizes).map(|(seed, pages)| image(seed, pages)).collect();
        let known: Vec<(Position, Vec<u8>)> = (1..).zip(&images)
            .map(|(txid, image)| (position(image, txid), image.concat()))
            .collect();
        let giver: Arc<dyn Replica> =
            Arc::new(Node { images, holds: Arc::default(), here: None });
        let here = here.map(|(seed, pages)| image(seed, pages));
        let taker: Arc<dyn Replica> =
            Arc::new(Node { images: Vec::new(), holds: Arc::default(), here: here.clone() });
        let directory = tempfile::tempdir().unwrap();
        runtime().block_on(async {
            for frames in cuts.into_iter().chain([usize::MAX]) {
                let Some((at, bytes, _)) = once(&giver, &taker, directory.path(), frames).await else {
                    continue;
                };
                let expected = known.iter().find(|(position, _)| *position == at);
                let expected = &expected.expect("a position that there was").1;
                // Pages that the receiver already had are not sent.
                let bytes = bytes.unwrap_or_else(|| here.clone().unwrap().concat());
                assert!(bytes == *expected);
                return;
            }
            panic!("it never came");
        });
        let left = std::fs::read_dir(directory.path()).unwrap().count();
        prop_assert_eq!(left, 0);
    }
}

/// Pages that arrived before the stream broke are not sent again, nor are those that the receiver has.
#[test]
fn only_what_is_missing_is_sent() {
    let whole = image(3, 4000);
    let giver: Arc<dyn Replica> =
        Arc::new(Node { images: vec![whole.clone()], holds: Arc::default(), here: None });
    let nothing: Arc<dyn Replica> = Arc::new(Node::default());
    let directory = tempfile::tempdir().unwrap();
    runtime().block_on(async {
        // The offer, its checksums, its end, a round, and two frames of 256 KiB of pages.
        assert!(once(&giver, &nothing, directory.path(), 6).await.is_none());
        let (_, bytes, moved) =
            once(&giver, &nothing, directory.path(), usize::MAX).await.expect("it comes");
        assert!(bytes.unwrap() == whole.concat());
        let all = (4000 * SIZE) as u64;
        assert_eq!(moved.0, all - 2 * (256 << 10));

        // This receiver has a quarter of the pages.
        let other = Node { here: Some(image(4, 4000)), ..Node::default() };
        let other: Arc<dyn Replica> = Arc::new(other);
        let (_, _, moved) = once(&giver, &other, directory.path(), usize::MAX).await.unwrap();
        assert_eq!(moved.0, all / 4 * 3);

        // This receiver has all pages, so nothing is copied.
        let same: Arc<dyn Replica> =
            Arc::new(Node { here: Some(whole.clone()), ..Node::default() });
        let (_, bytes, moved) = once(&giver, &same, directory.path(), usize::MAX).await.unwrap();
        assert!(bytes.is_none());
        assert_eq!(moved.0, 0);
    });
}

/// A page that is corrupt on the sender's disk is refused, and the error names it.
#[test]
fn checksums_that_do_not_add_up_are_refused() {
    let image = image(3, 20);
    let header = DatabaseHeader {
        name: DatabaseName::new("a.db").unwrap(),
        incarnation: Incarnation(1),
        index: 1,
    };
    let offer = Offer { header, page_size: SIZE as u32, pages: 20, position: position(&image, 4) };
    let mut sums = sums(&image);
    assert_eq!(offer.check(&sums), Ok(()));
    sums[3] ^= 1;
    assert_eq!(offer.check(&sums), Err(OfferError::Sum));
    sums.pop();
    assert_eq!(offer.check(&sums), Err(OfferError::Count { checksums: 19, pages: 20 }));
}

#[test]
fn a_page_set_has_one_bit_for_each_page() {
    let mut set = PageSet::empty(20);
    for pgno in [1, 8, 9, 20] {
        set.insert(pgno);
    }
    let again = PageSet::from_bytes(set.as_bytes().to_vec());
    let found: Vec<u32> = (1..=24).filter(|pgno| again.contains(*pgno)).collect();
    assert_eq!((found, again.len()), (vec![1, 8, 9, 20], 4));
}

/// A restarted leader sends another snapshot. The earlier transfer is aborted and releases its file.
#[tokio::test]
async fn a_later_snapshot_aborts_an_earlier_one() {
    let permits = Arc::new(ReceivePermits::default());
    let earlier = Arc::clone(&permits);
    let began = Arc::new(tokio::sync::Notify::new());
    let begun = Arc::clone(&began);
    let first = tokio::spawn(async move {
        let work = |permit| async move {
            begun.notify_one();
            let _permit: ReceivePermit = permit;
            std::future::pending::<Result<(), LinkError>>().await
        };
        earlier.run_until_superseded(work).await
    });
    began.notified().await;
    let second = permits.run_until_superseded(|_permit| async { Ok(5) }).await.unwrap();
    assert_eq!(second, 5);
    assert!(first.await.unwrap().unwrap_err().why.contains("another snapshot"));
}

/// A start keeps the received pages for the next attempt.
#[test]
fn an_incomplete_file_survives_a_start() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    std::fs::write(path("12.3.received"), "whole").unwrap();
    std::fs::write(path("13.partial"), "half").unwrap();
    std::fs::write(path("other"), "").unwrap();
    let now = std::time::SystemTime::now();
    clean(directory.path(), now).unwrap();
    assert_eq!(std::fs::read(path("12.partial")).unwrap(), b"whole");
    assert!(path("13.partial").exists());
    clean(directory.path(), now + std::time::Duration::from_hours(25)).unwrap();
    assert!(!path("13.partial").exists() && path("other").exists());
}
