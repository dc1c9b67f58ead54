//! Reads and writes the header of SQLite's wal-index, the shared memory (`-shm` file) of a database in WAL mode.
//!
//! The header has two copies of the WAL's state, followed by the state of checkpoints and readers (SQLite's "WAL-mode
//! File Format", sections 2.1 to 2.2). The daemon writes it as SQLite would, while applications have it mapped: to show
//! them the transactions of other nodes, to record its checkpoints, and to repair it after a writer has died.
//!
//! | 32-bit words | Content |
//! |---|---|
//! | 0 to 11, and again 12 to 23 | The two copies of the [`IndexHeader`] |
//! | 24 to 29 | `nBackfill`, and the five read marks ([`CheckpointInfo`]) |
//! | 30 and 31 | The lock bytes 120 to 127, which are only locked and never written |
//! | 32 | `nBackfillAttempted` |
//!
//! [`IndexMemory`] gives atomic access to the file, by region and word. The header is in region 0, which is the first
//! argument of each `load` and `store` here.
//!
//! Nothing here takes a lock. Each function says which lock byte its caller holds: 120 is the write lock, and 121 the
//! checkpoint lock. Names in parentheses are those in SQLite's wal.c.

use super::locks::READERS;
use super::wal::{Checksum, Salts, WalTip, checksum};
use super::wal_index::{IndexError, IndexMemory};

/// The size of one copy of the header, in 32-bit words.
const HEADER_WORDS: usize = 12;

/// The number of words that the header's checksum covers.
const CHECKED_WORDS: usize = 10;

/// The offset of `nBackfill` in words. The read marks follow it.
const BACKFILL: usize = 24;

/// The offset of `nBackfillAttempted` in words. It follows the lock bytes.
const BACKFILL_ATTEMPTED: usize = 32;

/// The only version of the wal-index there is.
const VERSION: u32 = 3_007_000;

/// A version that SQLite will never use, which marks a closed wal-index.
const CLOSED: u32 = u32::MAX;

/// A read mark that no reader uses.
pub const READ_MARK_NOT_USED: u32 = u32::MAX;

/// One copy of the header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexHeader {
    /// Every transaction increments this (`iChange`), which tells readers that their cache is stale.
    pub change: u32,
    /// Whether checksums in the WAL read 32-bit words big-endian.
    pub big_endian: bool,
    /// The page size in bytes. It is 0 in an index that was initialised while the WAL was empty.
    pub page_size: u32,
    /// The last committed frame (`mxFrame`).
    pub max_frame: u32,
    /// The size of the database, in pages.
    pub pages: u32,
    /// The checksum of the last committed frame. It is meaningless while `max_frame` is 0.
    pub frame_checksum: Checksum,
    pub salts: Salts,
}

/// One of the two copies of the header. Writers write the second before the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderCopy {
    First,
    Second,
}

impl IndexHeader {
    /// Creates the header of a wal-index whose WAL ends at `tip`.
    pub fn from_tip(tip: &WalTip, change: u32) -> Self {
        Self {
            change,
            big_endian: tip.big_endian,
            page_size: tip.page_size,
            max_frame: tip.frame,
            pages: tip.pages,
            frame_checksum: tip.checksum,
            salts: tip.salts,
        }
    }

    /// Returns the end of the WAL. Frames may be appended there if the header was read under the write lock, because
    /// nobody can restart the WAL then. It is `None` if the WAL has no committed frame, and the next writer then begins
    /// with a new WAL header.
    pub fn tip(&self) -> Option<WalTip> {
        (self.max_frame != 0).then_some(WalTip {
            page_size: self.page_size,
            frame: self.max_frame,
            checksum: self.frame_checksum,
            salts: self.salts,
            big_endian: self.big_endian,
            pages: self.pages,
        })
    }

    /// Encodes one copy of the header, in the layout of SQLite's `WalIndexHdr`.
    fn encode(&self) -> [u32; HEADER_WORDS] {
        // The page size has only 16 bits, so 65536 is stored as 1 (`walFrames`, szPage).
        let [size_0, size_1] =
            (((self.page_size & 0xff00) | (self.page_size >> 16)) as u16).to_ne_bytes();
        let (salts, _) = self.salts.0.as_chunks::<4>();
        let salt = |n: usize| salts.get(n).copied().map_or(0, u32::from_ne_bytes);
        let mut words = [
            VERSION,
            0, // unused
            self.change,
            // The first byte is `isInit`.
            u32::from_ne_bytes([1, u8::from(self.big_endian), size_0, size_1]),
            self.max_frame,
            self.pages,
            self.frame_checksum.0,
            self.frame_checksum.1,
            salt(0),
            salt(1),
            // The header's own checksum, which is filled in below.
            0,
            0,
        ];
        let (s0, s1) = words_checksum(&words);
        words[CHECKED_WORDS] = s0;
        words[CHECKED_WORDS + 1] = s1;
        words
    }

    /// Checks one copy of the header, and reverses [`Self::encode`].
    fn decode(words: &[u32; HEADER_WORDS]) -> Result<Self, IndexError> {
        let [initialised, big_endian, size_0, size_1] = words[3].to_ne_bytes();
        if initialised == 0 {
            return Err(IndexError::NotInitialised);
        }
        if words_checksum(words) != (words[CHECKED_WORDS], words[CHECKED_WORDS + 1]) {
            return Err(IndexError::HeaderChecksum);
        }
        if words[0] != VERSION {
            return Err(IndexError::Version(words[0]));
        }
        let size = u32::from(u16::from_ne_bytes([size_0, size_1]));
        let mut salts = Salts::default();
        salts.0[..4].copy_from_slice(&words[8].to_ne_bytes());
        salts.0[4..].copy_from_slice(&words[9].to_ne_bytes());
        Ok(Self {
            change: words[2],
            big_endian: big_endian != 0,
            // A stored 1 means 65536.
            page_size: (size & 0xfe00) | ((size & 1) << 16),
            max_frame: words[4],
            pages: words[5],
            frame_checksum: (words[6], words[7]),
            salts,
        })
    }
}

/// Returns both copies of a header that closes a wal-index permanently. Its checksum is valid, but no SQLite knows its
/// version. A connection that still has it mapped gets `SQLITE_CANTOPEN` at its next read, without asking for a lock
/// (`walIndexReadHdr`).
#[must_use]
pub fn closed_header_bytes() -> Vec<u8> {
    let mut words = IndexHeader::default().encode();
    words[0] = CLOSED;
    let (s0, s1) = words_checksum(&words);
    words[CHECKED_WORDS] = s0;
    words[CHECKED_WORDS + 1] = s1;
    words.iter().chain(&words).flat_map(|word| word.to_ne_bytes()).collect()
}

/// Computes the checksum of a header's first [`CHECKED_WORDS`], in the machine's own byte order.
fn words_checksum(words: &[u32; HEADER_WORDS]) -> Checksum {
    let mut bytes = [0; CHECKED_WORDS * 4];
    for (to, word) in bytes.as_chunks_mut::<4>().0.iter_mut().zip(words) {
        *to = word.to_ne_bytes();
    }
    checksum(&bytes, (0, 0), cfg!(target_endian = "big"))
}

/// Loads one copy of the header.
fn load_copy(mem: &impl IndexMemory, copy: HeaderCopy) -> [u32; HEADER_WORDS] {
    let first = match copy {
        HeaderCopy::First => 0,
        HeaderCopy::Second => HEADER_WORDS,
    };
    std::array::from_fn(|word| mem.load(0, first + word))
}

/// Stores one copy of the header.
fn store_copy(mem: &impl IndexMemory, copy: HeaderCopy, words: &[u32; HEADER_WORDS]) {
    let first = match copy {
        HeaderCopy::First => 0,
        HeaderCopy::Second => HEADER_WORDS,
    };
    for (at, word) in words.iter().enumerate() {
        mem.store(0, first + at, *word);
    }
}

/// Reads the header. Like SQLite's readers (`walIndexTryHdr`), it requires that both copies are equal and have a
/// correct checksum. So it fails for a moment while a writer is between the two copies.
pub fn read_header(mem: &impl IndexMemory) -> Result<IndexHeader, IndexError> {
    need_region_0(mem)?;
    let first = load_copy(mem, HeaderCopy::First);
    mem.barrier();
    if first != load_copy(mem, HeaderCopy::Second) {
        return Err(IndexError::HeaderCopiesDiffer);
    }
    IndexHeader::decode(&first)
}

/// Writes both copies of the header: the second, a barrier, the first (`walIndexWriteHdr`). The caller holds byte 120.
/// This is what makes a transaction visible to new readers.
pub fn write_header(mem: &impl IndexMemory, header: &IndexHeader) -> Result<(), IndexError> {
    need_region_0(mem)?;
    let words = header.encode();
    // The appended entries must be visible before the header that announces them.
    mem.barrier();
    store_copy(mem, HeaderCopy::Second, &words);
    mem.barrier();
    store_copy(mem, HeaderCopy::First, &words);
    mem.barrier();
    Ok(())
}

/// Makes the two copies equal after their writer died between them, so that readers can start again. The second copy is
/// written first, so it wins if it is complete. Returns the copy that was used, or `None` if they were equal. The
/// caller holds byte 120.
///
/// # Errors
/// Neither copy is complete, so the wal-index has to be rebuilt.
pub fn repair_header(mem: &impl IndexMemory) -> Result<Option<HeaderCopy>, IndexError> {
    need_region_0(mem)?;
    let first = load_copy(mem, HeaderCopy::First);
    let second = load_copy(mem, HeaderCopy::Second);
    if first == second {
        return IndexHeader::decode(&first).map(|_| None);
    }
    if IndexHeader::decode(&second).is_ok() {
        store_copy(mem, HeaderCopy::First, &second);
        mem.barrier();
        return Ok(Some(HeaderCopy::Second));
    }
    IndexHeader::decode(&first)?;
    store_copy(mem, HeaderCopy::Second, &first);
    mem.barrier();
    Ok(Some(HeaderCopy::First))
}

/// The state of checkpoints and readers, which follows the two copies of the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckpointInfo {
    /// The number of frames that checkpoints have copied into the database file (`nBackfill`).
    pub backfill: u32,
    /// The number of frames that may have been copied, if a checkpoint ended midway (`nBackfillAttempted`).
    pub backfill_attempted: u32,
    /// The last frame that the readers of each read lock use, or [`READ_MARK_NOT_USED`]. The first mark is always 0.
    pub read_marks: [u32; READERS],
}

impl CheckpointInfo {
    /// Returns the state that SQLite's recovery leaves (`walIndexRecover`).
    pub fn recovered(max_frame: u32) -> Self {
        let mut read_marks = [READ_MARK_NOT_USED; READERS];
        read_marks[0] = 0;
        // The first mark is that of readers who ignore the WAL. The second is prepared for readers of the whole WAL.
        if max_frame != 0 {
            read_marks[1] = max_frame;
        }
        Self { backfill: 0, backfill_attempted: max_frame, read_marks }
    }
}

/// Reads the state of checkpoints and readers. Each number is read atomically, but they may be from different moments.
pub fn checkpoint_info(mem: &impl IndexMemory) -> Result<CheckpointInfo, IndexError> {
    need_region_0(mem)?;
    Ok(CheckpointInfo {
        backfill: mem.load(0, BACKFILL),
        backfill_attempted: mem.load(0, BACKFILL_ATTEMPTED),
        read_marks: std::array::from_fn(|mark| mem.load(0, BACKFILL + 1 + mark)),
    })
}

/// Records how many frames are in the database file. The caller holds byte 121, or byte 120 and all readers' bytes to
/// set it to 0. It must have synced the database, because the WAL may be overwritten afterwards.
pub fn set_backfill(mem: &impl IndexMemory, frames: u32) -> Result<(), IndexError> {
    need_region_0(mem)?;
    mem.store(0, BACKFILL, frames);
    Ok(())
}

/// Records how many frames a checkpoint is about to write. The caller holds byte 121.
pub fn set_backfill_attempted(mem: &impl IndexMemory, frames: u32) -> Result<(), IndexError> {
    need_region_0(mem)?;
    mem.store(0, BACKFILL_ATTEMPTED, frames);
    Ok(())
}

/// Sets a read mark. The caller holds that reader's byte exclusively.
pub fn set_read_mark(mem: &impl IndexMemory, reader: usize, frame: u32) -> Result<(), IndexError> {
    need_region_0(mem)?;
    if reader >= READERS {
        return Err(IndexError::Reader(reader));
    }
    mem.store(0, BACKFILL + 1 + reader, frame);
    Ok(())
}

/// Initialises a wal-index as the end of SQLite's recovery does (`walIndexRecover`). It writes the state of checkpoints
/// and readers, and then the header. The frames up to `header.max_frame` must have been added by
/// [`append`](super::wal_index::append). No application may have the wal-index open.
pub fn initialise(mem: &impl IndexMemory, header: &IndexHeader) -> Result<(), IndexError> {
    need_region_0(mem)?;
    let info = CheckpointInfo::recovered(header.max_frame);
    set_backfill(mem, info.backfill)?;
    set_backfill_attempted(mem, info.backfill_attempted)?;
    for (reader, mark) in info.read_marks.into_iter().enumerate() {
        set_read_mark(mem, reader, mark)?;
    }
    write_header(mem, header)
}

/// Checks that the first region, which has the header, is mapped.
fn need_region_0(mem: &impl IndexMemory) -> Result<(), IndexError> {
    if mem.regions() == 0 { Err(IndexError::Region(0)) } else { Ok(()) }
}
