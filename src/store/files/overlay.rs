//! A copy-on-write layer over a file, which holds the writes of a transaction until it is committed.
//!
//! The database file must only ever have committed pages, so that a dead writer leaves nothing in it to roll back.
//! Writes and truncations therefore go into an [`Overlay`], in blocks of 4 KiB. These are kept in memory, or in a
//! temporary file if there are many. Reads take a block from there, or from the file if the block has not changed.
//! [`Overlay::flush_into`] applies the changes to the file, and dropping the overlay discards them.
//!
//! The overlay does not own the file. Each method gets it as the parameter `below`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::bytes::read_or_zeros;
use crate::Progress;

/// Bytes of a block.
const BLOCK: usize = 4096;

/// When the blocks exceed this many bytes, they move to a temporary file.
const MEMORY_MAX: usize = 8 << 20;

/// Adjacent blocks are written together, up to this many bytes.
const WRITE_MAX: usize = 1 << 20;

/// The changed blocks of a file.
pub struct Overlay {
    /// Size of the file with these writes, in bytes.
    size: u64,
    /// How many bytes of the file below still count: its size, or the lowest size to which it was truncated since.
    /// Outside the changed blocks, bytes before this offset are read from the file, and later ones are zeros.
    valid_base_len: u64,
    /// Size of the file below, in bytes.
    original_size: u64,
    /// The index in `storage` of each changed block, by block number.
    blocks: BTreeMap<u64, u32>,
    /// The next free index. Indexes of truncated blocks are not used again.
    next_index: u32,
    storage: Storage,
}

/// Where the changed blocks are, one after the other.
enum Storage {
    Memory(Vec<u8>),
    Spilled(File),
}

impl Overlay {
    /// Creates an empty overlay for a file of `size` bytes.
    pub fn new(size: u64) -> Self {
        let blocks = BTreeMap::new();
        let storage = Storage::Memory(Vec::new());
        Self { size, valid_base_len: size, original_size: size, blocks, next_index: 0, storage }
    }

    /// Size of the file with these writes, in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Writes at `offset`. A temporary file, if one is needed, is made in `directory`.
    pub fn write(
        &mut self,
        below: &File,
        directory: &Path,
        offset: u64,
        data: &[u8],
    ) -> io::Result<()> {
        let end = offset
            .checked_add(data.len() as u64)
            .ok_or_else(|| io::Error::from(io::ErrorKind::FileTooLarge))?;
        let mut position = offset;
        let mut rest = data;
        while !rest.is_empty() {
            let within = (position % BLOCK as u64) as usize;
            let (piece, remaining) = rest.split_at(rest.len().min(BLOCK - within));
            let mut block = [0; BLOCK];
            // A write of part of a block keeps the rest of it.
            if piece.len() < BLOCK {
                self.read_block(below, position / BLOCK as u64, &mut block)?;
            }
            if let Some(part) = block.get_mut(within..within + piece.len()) {
                part.copy_from_slice(piece);
            }
            self.store_block(directory, position / BLOCK as u64, &block)?;
            position += piece.len() as u64;
            rest = remaining;
        }
        if !data.is_empty() {
            self.size = self.size.max(end);
        }
        Ok(())
    }

    /// Truncates the file, or extends it with zeros.
    pub fn truncate(&mut self, below: &File, directory: &Path, len: u64) -> io::Result<()> {
        if len < self.size {
            // `edge` is the block in which the file now ends. Drop the changed blocks after it, and zero its end.
            let edge = len / BLOCK as u64;
            let within = (len % BLOCK as u64) as usize;
            drop(self.blocks.split_off(&(edge + 1)));
            if within == 0 {
                self.blocks.remove(&edge);
            } else if self.blocks.contains_key(&edge) {
                let mut block = [0; BLOCK];
                self.read_block(below, edge, &mut block)?;
                block.iter_mut().skip(within).for_each(|byte| *byte = 0);
                self.store_block(directory, edge, &block)?;
            }
            self.valid_base_len = self.valid_base_len.min(len);
        }
        self.size = len;
        Ok(())
    }

    /// Reads from `offset`. Returns the number of bytes read, which is less than asked only at the
    /// end.
    pub fn read(&self, below: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let available = usize::try_from(self.size.saturating_sub(offset)).unwrap_or(usize::MAX);
        let len = buffer.len().min(available);
        let mut done = 0;
        while done < len {
            let position = offset + done as u64;
            let within = (position % BLOCK as u64) as usize;
            let mut block = [0; BLOCK];
            self.read_block(below, position / BLOCK as u64, &mut block)?;
            let part = (len - done).min(BLOCK - within);
            if let (Some(to), Some(from)) =
                (buffer.get_mut(done..done + part), block.get(within..within + part))
            {
                to.copy_from_slice(from);
            }
            done += part;
        }
        Ok(len)
    }

    /// Writes all changed blocks into the file, and sets its size.
    pub fn flush_into(&self, below: &File, progress: Progress<'_>) -> io::Result<()> {
        let truncation_size = self.truncation_size();
        if truncation_size < self.original_size {
            // Old bytes beyond a truncation must not come back when the file grows again.
            below.set_len(truncation_size)?;
        }
        // Collect adjacent blocks in `run`, which begins at the offset `start`, and write each run at once.
        let mut run: Vec<u8> = Vec::new();
        let mut start = 0;
        for (done, &number) in self.blocks.keys().enumerate() {
            progress((done * BLOCK) as u64, (self.blocks.len() * BLOCK) as u64)?;
            let offset = number * BLOCK as u64;
            if start + run.len() as u64 != offset || run.len() >= WRITE_MAX {
                below.write_all_at(&run, start)?;
                run.clear();
                start = offset;
            }
            let mut block = [0; BLOCK];
            self.read_block(below, number, &mut block)?;
            let len = usize::try_from(self.size.saturating_sub(offset)).unwrap_or(BLOCK);
            run.extend_from_slice(block.get(..len.min(BLOCK)).unwrap_or(&block));
        }
        below.write_all_at(&run, start)?;
        below.set_len(self.size)
    }

    /// The size to which the file is truncated before the blocks are written. Bytes that the blocks overwrite anyway
    /// are not cut off, because a program that finds the file empty for a moment removes the WAL
    /// (`pagerOpenWalIfPresent`, pager.c).
    fn truncation_size(&self) -> u64 {
        let mut truncation_size = self.valid_base_len;
        while self.blocks.contains_key(&(truncation_size / BLOCK as u64)) {
            truncation_size = (truncation_size / BLOCK as u64 + 1) * BLOCK as u64;
        }
        truncation_size
    }

    /// Returns the byte ranges that differ from the file, as offset and length. A length of 0 means up to the end.
    pub fn ranges(&self) -> Vec<(u64, u64)> {
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for &number in self.blocks.keys() {
            let offset = number * BLOCK as u64;
            match ranges.last_mut() {
                Some((start, len)) if *start + *len == offset => *len += BLOCK as u64,
                _ => ranges.push((offset, BLOCK as u64)),
            }
        }
        // If the file was truncated or has another size, everything from its lowest size on may differ.
        if self.valid_base_len < self.original_size || self.size != self.original_size {
            ranges.push((self.valid_base_len.min(self.size), 0));
        }
        ranges
    }

    /// Reads a block as it is with these writes.
    fn read_block(&self, below: &File, number: u64, block: &mut [u8; BLOCK]) -> io::Result<()> {
        if let Some(&index) = self.blocks.get(&number) {
            let at = index as usize * BLOCK;
            return match &self.storage {
                Storage::Memory(bytes) => {
                    if let Some(from) = bytes.get(at..at + BLOCK) {
                        block.copy_from_slice(from);
                    }
                    Ok(())
                }
                Storage::Spilled(file) => file.read_exact_at(block, at as u64),
            };
        }
        let offset = number * BLOCK as u64;
        let from_file =
            usize::try_from(self.valid_base_len.saturating_sub(offset)).unwrap_or(BLOCK).min(BLOCK);
        block.fill(0);
        read_or_zeros(below, block.get_mut(..from_file).unwrap_or_default(), offset)
    }

    /// Stores a changed block, and moves all blocks to a temporary file once they exceed [`MEMORY_MAX`].
    fn store_block(
        &mut self,
        directory: &Path,
        number: u64,
        block: &[u8; BLOCK],
    ) -> io::Result<()> {
        let index = self.blocks.get(&number).copied().unwrap_or(self.next_index);
        let at = index as usize * BLOCK;
        match &mut self.storage {
            Storage::Spilled(file) => file.write_all_at(block, at as u64)?,
            Storage::Memory(bytes) => {
                if bytes.len() < at + BLOCK {
                    bytes.resize(at + BLOCK, 0);
                }
                if let Some(to) = bytes.get_mut(at..at + BLOCK) {
                    to.copy_from_slice(block);
                }
            }
        }
        // A new block is recorded only after it was stored, so that a failed write leaves no entry without content.
        if index == self.next_index {
            self.blocks.insert(number, index);
            self.next_index += 1;
        }
        if let Storage::Memory(bytes) = &self.storage
            && bytes.len() > MEMORY_MAX
        {
            let file = temporary_file(directory)?;
            file.write_all_at(bytes, 0)?;
            self.storage = Storage::Spilled(file);
        }
        Ok(())
    }
}

/// Creates a file that disappears when it is closed.
fn temporary_file(directory: &Path) -> io::Result<File> {
    let path = directory.join("overlay");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Step {
        Write(u64, usize, u8),
        Truncate(u64),
        Read(u64, usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0_u64..60_000, 0_usize..9000, any::<u8>()).prop_map(|(a, b, c)| Step::Write(a, b, c)),
            1 => (0_u64..70_000).prop_map(Step::Truncate),
            2 => (0_u64..70_000, 0_usize..9000).prop_map(|(a, b)| Step::Read(a, b)),
        ]
    }

    fn file_of(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn content(file: &File) -> Vec<u8> {
        let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        /// Reads return what a plain file would hold. The file itself does not change before `flush_into`, and is equal
        /// to that plain file afterwards.
        #[test]
        fn an_overlay_is_like_a_file(
            len in 0_usize..50_000,
            steps in prop::collection::vec(step(), 0..40),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let before: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let below = file_of(&before);
            let model = file_of(&before);
            let mut overlay = Overlay::new(len as u64);
            for step in steps {
                match step {
                    Step::Write(offset, len, fill) => {
                        let data = vec![fill; len];
                        overlay.write(&below, dir.path(), offset, &data).unwrap();
                        model.write_all_at(&data, offset).unwrap();
                    }
                    Step::Truncate(len) => {
                        overlay.truncate(&below, dir.path(), len).unwrap();
                        model.set_len(len).unwrap();
                    }
                    Step::Read(offset, len) => {
                        let mut ours = vec![0; len];
                        let mut theirs = vec![0; len];
                        let n = overlay.read(&below, offset, &mut ours).unwrap();
                        let mut m = 0;
                        while m < len {
                            match model.read_at(&mut theirs[m..], offset + m as u64).unwrap() {
                                0 => break,
                                more => m += more,
                            }
                        }
                        prop_assert_eq!(&ours[..n], &theirs[..m]);
                    }
                }
                prop_assert_eq!(overlay.size(), model.metadata().unwrap().len());
            }
            prop_assert_eq!(content(&below), before);
            overlay.flush_into(&below, &|_, _| Ok(())).unwrap();
            prop_assert_eq!(content(&below), content(&model));
        }
    }

    #[test]
    fn a_rewritten_file_is_never_empty() {
        let dir = tempfile::tempdir().unwrap();
        let below = file_of(&[1; 3 * BLOCK]);
        let mut overlay = Overlay::new(3 * BLOCK as u64);
        overlay.truncate(&below, dir.path(), 0).unwrap();
        overlay.write(&below, dir.path(), 0, &[2; 2 * BLOCK]).unwrap();
        assert_eq!(overlay.truncation_size(), 2 * BLOCK as u64);
    }

    #[test]
    fn many_blocks_move_to_a_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let below = file_of(&[]);
        let mut overlay = Overlay::new(0);
        let data: Vec<u8> = (0..MEMORY_MAX + 3 * BLOCK + 100).map(|at| (at / 777) as u8).collect();
        for (at, part) in data.chunks(100_000).enumerate() {
            overlay.write(&below, dir.path(), at as u64 * 100_000, part).unwrap();
        }
        assert!(matches!(overlay.storage, Storage::Spilled(_)));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        let mut read = vec![0; data.len()];
        assert_eq!(overlay.read(&below, 0, &mut read).unwrap(), data.len());
        assert!(read == data);
        overlay.flush_into(&below, &|_, _| Ok(())).unwrap();
        assert!(content(&below) == data);
    }
}
