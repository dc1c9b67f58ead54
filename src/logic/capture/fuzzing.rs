//! Fuzz targets for [`WalCapture`] and [`JournalCapture`], which find the commit points in SQLite's file operations.
//!
//! A *capture* sees each write of a transaction before it is carried out. It either passes the write on, or reports it
//! as the *commit point*, the write that would commit the transaction. The daemon withholds that write until the
//! cluster has committed, so a missed commit point would let readers see data that may be lost.
//!
//! `tests/fuzz` calls two targets with arbitrary bytes, which [`Operations`] reads as a sequence of file operations. A
//! panic is a finding.
//!
//! - [`wal`] keeps a simulated WAL. For each write, it compares the capture's answer with what SQLite's recovery would
//!   find committed before and after the write ([`committed`]).
//! - [`journal`] keeps no files, and checks only the list of pages that the capture reports for each commit.
//!
//! [`wal_seeds`] and [`journal_seeds`] give the fuzzer its first inputs.

#![allow(clippy::missing_panics_doc)] // a panic is what is looked for

use super::{DatabaseShape, JournalCapture, JournalEvent, WalCapture, WalEvent};
use crate::sqlite::wal::{FRAME_HEADER_SIZE, HEADER_SIZE, frame_offset, frame_size};
use crate::sqlite::{FrameHeader, Salts, WalHeader, WalTip, lock_page};

/// The maximum size of the simulated WAL, in bytes.
const MAX: usize = 1 << 17;

// The kinds of operations on a WAL.
const ARBITRARY_BYTES: u8 = 0;
const NEW_HEADER: u8 = 1;
const COMMIT_FRAME: u8 = 2;
const PLAIN_FRAME: u8 = 3;
const PAGE_WITHOUT_HEADER: u8 = 4;
const RELOCK: u8 = 5;
const WAL_KINDS: u8 = 6;

// The kinds of operations on a database with a rollback journal.
const WRITE_DATABASE: u8 = 0;
const TRUNCATE_DATABASE: u8 = 1;
const WRITE_JOURNAL: u8 = 2;
const TRUNCATE_JOURNAL: u8 = 3;
const UNLINK_JOURNAL: u8 = 4;
const JOURNAL_KINDS: u8 = 5;

/// Returns the end of the last transaction that SQLite's recovery would consider committed.
fn committed(wal: &[u8]) -> Option<WalTip> {
    let header = WalHeader::parse(wal).ok()?;
    let mut tip = header.tip();
    let mut last = header.tip();
    let size = frame_size(header.page_size) as usize;
    for frame in wal.get(HEADER_SIZE..)?.chunks_exact(size) {
        let (head, page) = frame.split_first_chunk::<FRAME_HEADER_SIZE>()?;
        let head = FrameHeader::parse(head);
        let Some(next) = tip.follow(&head, page) else { break };
        tip = next;
        if head.commit != 0 {
            last = tip;
        }
    }
    Some(last)
}

/// Whether a frame still lacks its salts and checksum, as after SQLite has *spilled* its page cache into the WAL. Its
/// writer may consider it committed, but recovery would not.
fn is_spilled(wal: &[u8], frame: u32) -> bool {
    let at = frame_offset(512, frame) as usize;
    let head = wal.get(at..).and_then(<[u8]>::first_chunk).map(FrameHeader::parse);
    head.is_some_and(|head| head.salts == Salts::default() && head.checksum == (0, 0))
}

/// Writes to a simulated file, and drops what would lie beyond [`MAX`].
fn write(file: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let start = usize::try_from(offset).unwrap_or(usize::MAX).min(MAX);
    let end = (start + data.len()).min(MAX);
    if file.len() < end {
        file.resize(end, 0);
    }
    if let Some(place) = file.get_mut(start..end) {
        for (to, from) in place.iter_mut().zip(data) {
            *to = *from;
        }
    }
}

/// Parses the fuzzer's bytes as operations, each with five bytes of arguments before its data.
struct Operations<'a>(&'a [u8]);

/// One operation of the fuzzer. Each target gives the fields its own meaning.
struct Operation<'a> {
    kind: u8,
    /// The one free argument, from which an operation derives whatever it needs: a page number, a size, a salt or a fill byte.
    small: u8,
    offset: u64,
    data: &'a [u8],
}

impl<'a> Iterator for Operations<'a> {
    type Item = Operation<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let (&[kind, small, high, low, len], rest) = self.0.split_first_chunk::<5>()?;
        let (data, rest) = rest.split_at(rest.len().min(len.into()));
        self.0 = rest;
        Some(Operation { kind, small, offset: u64::from(u16::from_be_bytes([high, low])), data })
    }
}

/// Runs writes to a WAL, some of them like SQLite's. Checks that nobody could read a transaction before the cluster has
/// committed it (invisible-until-committed): no write that the capture passes on commits anything, and a write that it
/// withholds commits exactly the reported transaction.
pub fn wal(bytes: &[u8]) {
    let mut file: Vec<u8> = Vec::new();
    let mut capture = WalCapture::begin(None);
    // The end of the valid frames, where the next valid one is appended.
    let mut end: Option<WalTip> = None;
    let mut headers = 0;
    for Operation { kind, small, offset, data } in Operations(bytes).take(300) {
        // First turn the operation into one write to the WAL.
        let kind = kind % WAL_KINDS;
        let (offset, data): (u64, Vec<u8>) = match kind {
            // These leave the header alone, because changing it could make old frames valid again.
            ARBITRARY_BYTES => (offset + HEADER_SIZE as u64, data.to_vec()),
            // This restarts the WAL.
            NEW_HEADER => {
                // Salts are never reused.
                headers += 1;
                let [high, low] = u16::to_be_bytes(headers);
                let salts = Salts([small, 2, 3, 4, 5, 6, high, low]);
                let big_endian = small & 1 == 1;
                let header = WalHeader { big_endian, page_size: 512, sequence: 0, salts };
                end = Some(header.tip());
                (0, header.encode().to_vec())
            }
            COMMIT_FRAME | PLAIN_FRAME | PAGE_WITHOUT_HEADER => {
                let Some(tip) = end else { continue };
                let commit = if kind == COMMIT_FRAME { u32::from(small) } else { 0 };
                let mut page = data.to_vec();
                page.resize(512, small);
                let Some((head, next)) = tip.append(u32::from(small) + 1, commit, &page) else {
                    continue;
                };
                let at = HEADER_SIZE as u64 + u64::from(tip.frame) * frame_size(512);
                let frame = [&head.encode()[..], &page].concat();
                // A page without its header lands where the header belongs, and leaves an invalid frame.
                let part = if kind == PAGE_WITHOUT_HEADER { FRAME_HEADER_SIZE } else { 0 };
                if part == 0 {
                    end = Some(next);
                }
                (at, frame.get(part..).unwrap_or_default().to_vec())
            }
            // `RELOCK`: the write lock is released and taken again.
            _ => {
                let tip = committed(&file);
                capture = WalCapture::begin(tip);
                end = tip.or(end);
                continue;
            }
        };
        if offset as usize + data.len() > MAX {
            return;
        }
        // Then ask the capture, and count the committed frames before and after the write. A write that the capture
        // refuses is not carried out.
        let before = committed(&file).map_or(0, |tip| tip.frame);
        let event = capture.on_write(&file.as_slice(), offset, &data);
        let Ok(event) = event else { continue };
        let mut after = file.clone();
        write(&mut after, offset, &data);
        let frames = committed(&after).map_or(0, |tip| tip.frame);
        match event {
            // Readers would *see* a write that makes recovery find more committed frames.
            WalEvent::Pass => assert!(frames <= before, "a write that is seen was passed on"),
            // The write only repeats or pads what was committed.
            WalEvent::Repeat => {}
            WalEvent::CommitPoint(transaction) => {
                let seen = frames >= transaction.last_frame;
                let spilled = is_spilled(&after, transaction.last_frame);
                assert!(seen || spilled, "withheld, and not a commit");
                assert!(transaction.first_frame <= transaction.last_frame);
                assert!(transaction.latest_frames.is_sorted_by(|a, b| a.0 < b.0));
                for (page, frame) in &transaction.latest_frames {
                    assert!(*page <= transaction.database_pages && *page != lock_page(512));
                    assert!((transaction.first_frame..=transaction.last_frame).contains(frame));
                }
            }
        }
        file = after;
    }
}

/// Encodes one operation for a seed.
fn operation(kind: u8, small: u8, offset: u16, data: &[u8]) -> Vec<u8> {
    let [high, low] = offset.to_be_bytes();
    [&[kind, small, high, low, data.len() as u8], data].concat()
}

/// Returns the seeds for [`wal`].
pub fn wal_seeds() -> Vec<Vec<u8>> {
    vec![
        [
            operation(NEW_HEADER, 4, 0, &[]),
            operation(PLAIN_FRAME, 1, 0, b"one"),
            operation(COMMIT_FRAME, 2, 0, b"two"),
            operation(RELOCK, 0, 0, &[]),
            operation(PAGE_WITHOUT_HEADER, 3, 0, b"spilled"),
            operation(ARBITRARY_BYTES, 0, 40, b"damage"),
            operation(COMMIT_FRAME, 2, 0, b"three"),
        ]
        .concat(),
    ]
}

/// Runs arbitrary operations on a database and its journal, and checks that the pages of each commit are in order and
/// within the database. The first two bytes give the database's page size and its number of pages.
pub fn journal(bytes: &[u8]) {
    let Some((&[size, pages], rest)) = bytes.split_first_chunk::<2>() else { return };
    // The page size is unknown, as in an empty database, or one of 512 to 65,536 bytes.
    let page_size = (size % 9).checked_sub(1).map(|shift| 512_u32 << shift);
    let shape = DatabaseShape { page_size, pages: pages.into() };
    let mut capture = JournalCapture::begin(shape, &[]);
    for Operation { kind, small, offset, data } in Operations(rest) {
        // The shift lets an offset of 16 bits reach far beyond any real database.
        let far = offset << (small % 48);
        let event = match kind % JOURNAL_KINDS {
            WRITE_DATABASE => capture.db_write(far, data),
            TRUNCATE_DATABASE => capture.db_truncate(far),
            WRITE_JOURNAL => capture.journal_write(offset, data),
            TRUNCATE_JOURNAL => capture.journal_truncate(offset),
            _ => capture.journal_unlink(),
        };
        if let JournalEvent::CommitPoint(commit) = event {
            assert!(commit.dirty.is_sorted_by(|a, b| a < b), "pages that do not rise");
            // `dirty` has the pages that were written. `changed` lists the pages to replicate if the database has
            // `pages` pages after the commit, so several sizes are tried.
            for pages in [0, 1, commit.pages_before, 70_000] {
                let changed: Vec<u32> = commit.changed(pages).take(1000).collect();
                assert!(changed.is_sorted_by(|a, b| a < b));
                assert!(changed.iter().all(|page| (1..=pages).contains(page)));
                assert!(!changed.contains(&lock_page(commit.page_size)));
            }
        }
    }
}

/// Returns the seeds for [`journal`]: one transaction that removes its journal, and one that zeroes the header.
pub fn journal_seeds() -> Vec<Vec<u8>> {
    let header = crate::sqlite::JournalHeader {
        records: Some(1),
        nonce: 77,
        original_pages: 2,
        sector_size: 512,
        page_size: 512,
    };
    let head = header.encode();
    let all = [
        vec![1, 2],
        operation(WRITE_JOURNAL, 0, 0, &head),
        operation(WRITE_DATABASE, 0, 600, b"a page"),
        operation(TRUNCATE_DATABASE, 0, 512, &[]),
        operation(UNLINK_JOURNAL, 0, 0, &[]),
    ];
    let zeroed = [
        vec![0, 0],
        operation(WRITE_JOURNAL, 0, 0, &head),
        operation(WRITE_JOURNAL, 0, 0, &[0; 28]),
    ];
    vec![all.concat(), zeroed.concat()]
}
