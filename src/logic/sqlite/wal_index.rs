//! Reads and extends SQLite's wal-index (the `-shm` file), which says which frame of the WAL holds which page
//! ("WAL-mode File Format", section 2).
//!
//! When the daemon appends another node's transaction to a WAL, it has to enter the frames here exactly as SQLite
//! would, while applications are reading the same memory. Names in parentheses are those in SQLite's wal.c.
//!
//! The file consists of regions of 32 KiB, each for 4096 frames. The first half of a region is an array with the page
//! number of each frame. An *entry* is a frame's position in that array, counted from 1. The second half is a hash
//! table, keyed by page number, whose *slots* each hold an entry, or 0 if they are free. In the first region, the
//! header takes the place of the first 34 page numbers.

pub use super::index_header::{
    checkpoint_info, closed_header_bytes, initialise, read_header, repair_header, set_backfill,
    set_backfill_attempted, set_read_mark, write_header,
};

/// The size of a region, in bytes.
pub const REGION_SIZE: usize = 32_768;

/// The number of frames that each region after the first describes.
const REGION_FRAMES: u32 = 4096;

/// The number of frames that the first region describes.
const REGION_0_FRAMES: u32 = REGION_FRAMES - HEADER_WORDS as u32;

/// The number of 32-bit words that the header takes in the first region.
const HEADER_WORDS: usize = 34;

/// Where the hash table begins in a region, in 32-bit words.
const HASH_WORD: usize = REGION_FRAMES as usize;

/// The number of slots in a region's hash table. Each has 16 bits.
pub const SLOTS: usize = 8192;

/// What a page number is multiplied by to find its slot.
const HASH_FACTOR: u32 = 383;

/// Why a wal-index cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    #[error("the wal-index has no region {0}: the file has to grow first")]
    Region(usize),
    #[error("the wal-index is not initialised")]
    NotInitialised,
    #[error("the two headers of the wal-index differ: a writer is between them, or died there")]
    HeaderCopiesDiffer,
    #[error("the checksum of the wal-index header is wrong, so the wal-index has to be rebuilt")]
    HeaderChecksum,
    #[error("the wal-index has format version {0}, which is not known")]
    Version(u32),
    #[error("a hash table of the wal-index (region {0}) is damaged: it is full of invalid entries")]
    HashFull(usize),
    #[error("there is no reader {0}: read marks are 0 to 4")]
    Reader(usize),
    #[error("frames are numbered from 1 to 4294967295")]
    Frame,
}

/// The bytes of a wal-index: a live one, shared with SQLite in other processes, or a test's.
///
/// All numbers are in the machine's byte order. Loads and stores are atomic, and are not reordered across
/// [`barrier`](Self::barrier). Outside the existing regions, loads return 0 and stores do nothing, so the functions of
/// this module check [`regions`](Self::regions) first.
pub trait IndexMemory {
    /// Returns how many regions of [`REGION_SIZE`] bytes are mapped.
    fn regions(&self) -> usize;

    /// Loads the 32-bit word at byte `4 * word` of the region.
    fn load(&self, region: usize, word: usize) -> u32;

    fn store(&self, region: usize, word: usize, value: u32);

    /// Loads a slot (below [`SLOTS`]) of the region's hash table: the 16 bits at byte `16384 + 2 * slot` of the region
    /// ([`slot_offset`]).
    fn load_u16(&self, region: usize, slot: usize) -> u16;

    /// Stores into a slot, after all stores before it.
    fn store_u16(&self, region: usize, slot: usize, value: u16);

    /// Issues a full memory barrier.
    fn barrier(&self);
}

/// Returns the offset of a hash table slot in its region, in bytes.
pub fn slot_offset(slot: usize) -> usize {
    HASH_WORD * 4 + slot * 2
}

/// Returns how many regions an index needs for the frames up to `frame`. Even an empty one has the first.
pub fn regions_for(frame: u32) -> usize {
    region_of(frame.max(1)) + 1
}

/// Returns the region that holds the entry of a frame (`walFramePage`). `frame` must not be 0.
fn region_of(frame: u32) -> usize {
    match frame.checked_sub(REGION_0_FRAMES + 1) {
        None => 0,
        Some(beyond) => (beyond / REGION_FRAMES) as usize + 1,
    }
}

/// The location of one region's array of page numbers, and of its hash table (`WalHashLoc`).
#[derive(Clone, Copy)]
struct Region {
    number: usize,
    /// The frame before the region's first one (`iZero`). A frame's number is this plus its entry.
    base_frame: u32,
    /// The word at which the array of page numbers begins.
    first_word: usize,
}

impl Region {
    fn new(mem: &impl IndexMemory, number: usize) -> Result<Self, IndexError> {
        if number >= mem.regions() {
            return Err(IndexError::Region(number));
        }
        let (base_frame, first_word) = match number.checked_sub(1) {
            None => (0, HEADER_WORDS),
            Some(full_regions) => {
                (REGION_0_FRAMES.saturating_add(full_regions as u32 * REGION_FRAMES), 0)
            }
        };
        Ok(Self { number, base_frame, first_word })
    }

    fn for_frame(mem: &impl IndexMemory, frame: u32) -> Result<Self, IndexError> {
        if frame == 0 {
            return Err(IndexError::Frame);
        }
        Self::new(mem, region_of(frame))
    }

    /// Returns the page number of an entry.
    fn page(&self, mem: &impl IndexMemory, entry: u32) -> u32 {
        match entry.checked_sub(1) {
            Some(at) => mem.load(self.number, self.first_word + at as usize),
            None => 0,
        }
    }

    fn set_page(&self, mem: &impl IndexMemory, entry: u32, page: u32) {
        if let Some(at) = entry.checked_sub(1) {
            mem.store(self.number, self.first_word + at as usize, page);
        }
    }

    /// Returns how many entries the region can hold.
    fn capacity(&self) -> u32 {
        (HASH_WORD - self.first_word) as u32
    }

    /// Removes every entry after the first `keep` (`walCleanupHash`). They were left by a writer that died or was
    /// refused in the middle of a transaction, and readers never look at them.
    fn keep_only(&self, mem: &impl IndexMemory, keep: u32) {
        for slot in 0..SLOTS {
            if u32::from(mem.load_u16(self.number, slot)) > keep {
                mem.store_u16(self.number, slot, 0);
            }
        }
        for entry in keep + 1..=self.capacity() {
            self.set_page(mem, entry, 0);
        }
    }

    /// Enters a frame and its page into the array and into the hash table, which uses linear probing.
    fn enter(&self, mem: &impl IndexMemory, frame: u32, page: u32) -> Result<(), IndexError> {
        let entry = frame - self.base_frame;
        // A writer that never committed may have left stale entries from this position on. A region's first entry
        // always clears the region, which may still have the entries from before the WAL's last restart.
        //
        // SQLite clears everything after the last *commit*, but this clears only from `entry` on. A writer that was
        // killed during its own cleanup leaves gaps, so a stale entry can turn up in the middle of an `append`.
        // Clearing back to the last commit would then remove the entries that this `append` has already made.
        if entry == 1 || self.page(mem, entry) != 0 {
            self.keep_only(mem, entry - 1);
        }
        let mut slot = hash(page);
        // The table has at most `entry - 1` occupied slots, so a free one turns up in `entry` probes unless it is
        // damaged.
        for _ in 0..entry {
            if mem.load_u16(self.number, slot) == 0 {
                self.set_page(mem, entry, page);
                mem.store_u16(self.number, slot, entry as u16);
                return Ok(());
            }
            slot = next_slot(slot);
        }
        Err(IndexError::HashFull(self.number))
    }

    /// Returns the last of the region's frames from `min` to `max` that holds the page.
    fn find(
        &self,
        mem: &impl IndexMemory,
        page: u32,
        min: u32,
        max: u32,
    ) -> Result<Option<u32>, IndexError> {
        let mut found = None;
        let mut slot = hash(page);
        // A page can be in several frames, so the search goes on to the first free slot, and keeps the newest match.
        for _ in 0..SLOTS {
            let entry = u32::from(mem.load_u16(self.number, slot));
            if entry == 0 {
                return Ok(found);
            }
            let frame = self.base_frame.saturating_add(entry);
            let is_in_range = entry <= self.capacity() && (min..=max).contains(&frame);
            if is_in_range && self.page(mem, entry) == page {
                found = found.max(Some(frame));
            }
            slot = next_slot(slot);
        }
        Err(IndexError::HashFull(self.number))
    }
}

/// Returns the slot at which the search for a page begins (`walHash`).
fn hash(page: u32) -> usize {
    page.wrapping_mul(HASH_FACTOR) as usize & (SLOTS - 1)
}

fn next_slot(slot: usize) -> usize {
    (slot + 1) & (SLOTS - 1)
}

/// Adds entries for frames with these pages, starting at `first_frame` (`walIndexAppend`). Stale entries in their way
/// are removed. Readers do not see the new ones before [`write_header`]. The caller holds the write lock, and the
/// regions must exist ([`regions_for`]).
pub fn append(mem: &impl IndexMemory, first_frame: u32, pages: &[u32]) -> Result<(), IndexError> {
    let count = u32::try_from(pages.len()).map_err(|_| IndexError::Frame)?;
    let Some(last) = count.checked_sub(1) else { return Ok(()) };
    let last_frame = first_frame.checked_add(last).ok_or(IndexError::Frame)?;
    // Check first that all regions exist, so that a failure adds nothing.
    Region::for_frame(mem, first_frame)?;
    Region::for_frame(mem, last_frame)?;
    for (frame, page) in (first_frame..=last_frame).zip(pages) {
        Region::for_frame(mem, frame)?.enter(mem, frame, *page)?;
    }
    Ok(())
}

/// Returns the last frame from `min_frame` to `max_frame` that holds the page, or `None` if the page has to be read
/// from the database file (`walFindFrame`). `max_frame` is the header's, or that of an open reader's snapshot.
pub fn lookup(
    mem: &impl IndexMemory,
    max_frame: u32,
    page: u32,
    min_frame: u32,
) -> Result<Option<u32>, IndexError> {
    if max_frame == 0 {
        return Ok(None);
    }
    let min_frame = min_frame.max(1);
    for number in (region_of(min_frame)..=region_of(max_frame)).rev() {
        let found = Region::new(mem, number)?.find(mem, page, min_frame, max_frame)?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Returns the page that a frame holds (`walFramePgno`), or 0 if the frame has no entry.
pub fn frame_page(mem: &impl IndexMemory, frame: u32) -> Result<u32, IndexError> {
    let region = Region::for_frame(mem, frame)?;
    Ok(region.page(mem, frame - region.base_frame))
}
