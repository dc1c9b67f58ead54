//! One file in the data directory for all open files that no program has changed, so that the next daemon finds them.
//!
//! Each has a slot, which is overwritten in place. A [spool](super::spool) of its own would have to be created and
//! removed for every `open`, which takes longer than all the rest and wears the disk. The slots matter only while the
//! mount exists, so they are never synced.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::state::Start;
use crate::tables::{FileId, PieceId};

const NAME: &str = "open-files";

/// A slot lies within one page, so a killed daemon has written it completely or not at all.
const SLOT_BYTES: usize = 1024;

/// The content of a slot: the same facts that a spool has in its file name and its content.
#[derive(Serialize, Deserialize)]
pub struct SlotContent {
    pub file: FileId,
    pub number: u16,
    pub serial: u64,
    /// It is always true, and only part of the stored format.
    pub has_blocks: bool,
    pub state: Vec<u8>,
    pub pieces: Vec<PieceId>,
}

/// The file with the slots of all unchanged drafts.
pub struct Slots {
    file: File,
    free: Mutex<FreeSlots>,
}

struct FreeSlots {
    /// The slots that were cleared, and can be used again.
    reusable: Vec<u64>,
    /// The number of all slots, which is also the index of the next new one.
    count: u64,
}

impl Slots {
    /// Opens the file. For a resumed mount, it also returns what the previous daemon has saved, each with its slot.
    pub fn load(directory: &Path, start: Start) -> io::Result<(Self, Vec<(u64, SlotContent)>)> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(start == Start::NewMount);
        let mut file = options.open(directory.join(NAME))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let mut saved = Vec::new();
        let mut free = Vec::new();
        for (slot, bytes) in (0..).zip(bytes.chunks(SLOT_BYTES)) {
            match postcard::from_bytes(bytes) {
                Ok(Some(content)) => saved.push((slot, content)),
                _ => free.push(slot),
            }
        }
        let count = bytes.len().div_ceil(SLOT_BYTES) as u64;
        Ok((Self { file, free: Mutex::new(FreeSlots { reusable: free, count }) }, saved))
    }

    /// Writes into the slot, and takes one if there is none. Returns false if the content is too large for a slot.
    pub fn write(&self, slot: &mut Option<u64>, content: &SlotContent) -> io::Result<bool> {
        let mut buffer = [0; SLOT_BYTES];
        let Ok(bytes) = postcard::to_slice(&Some(content), &mut buffer) else { return Ok(false) };
        let slot = slot.get_or_insert_with(|| {
            let FreeSlots { reusable, count } = &mut *self.free.lock();
            reusable.pop().unwrap_or_else(|| std::mem::replace(count, *count + 1))
        });
        self.file.write_all_at(bytes, *slot * SLOT_BYTES as u64).map(|()| true)
    }

    pub fn clear(&self, slot: u64) {
        // postcard encodes `None` as a zero.
        if let Err(error) = self.file.write_all_at(&[0], slot * SLOT_BYTES as u64) {
            tracing::debug!(%error, "the next daemon may take a closed file for open");
        }
        self.free.lock().reusable.push(slot);
    }
}
