//! The *spool*: the file in the data directory that holds one draft, so that the draft survives a restart of the
//! daemon.
//!
//! A *draft* is an open file with the writes that only this node has so far. Its content is a list of *pieces* of
//! 64 KiB. The spool is a sparse file with four parts at fixed offsets:
//!
//! | Offset | Content |
//! |---|---|
//! | 0 | The length of the *state* (4 bytes, big-endian), and the state: the draft's encoded metadata |
//! | 512 KiB | The byte ranges that programs have written, each as its start and end (16 bytes) |
//! | 1 MiB | The id of each piece (8 bytes), which says whether the cluster or this spool has its bytes |
//! | After the ids of the largest possible file | The content that only this node has, at its offsets in the file |
//!
//! Its name is `draft2-FILE-INSTANCE-SERIAL`. The first two numbers identify the open file, which gets a new draft with
//! the next `SERIAL` after each commit. That draft normally creates a new spool, and writes the state last, so a spool
//! without a state is incomplete.
//!
//! The draft of a large file reuses the old spool instead. It writes its state, which has the committed version that the
//! draft begins with, its *base version*. Then it renames the spool, and adds that same version to the name. So
//! `draft2-5-0-0` becomes `draft2-5-0-1-70`, and then `draft2-5-0-2-71`. Neither step is synced, so a power loss can keep
//! the new name with the old state. After a reboot, the loader discards a spool in which the two versions differ.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::instance::FileInstance;
use crate::old_formats::draft::SMALL_SPOOL;
use crate::tables::{FILE_BYTES_MAX, HOLE, PIECE_BYTES, PieceId, from_bytes, to_bytes};
use litefs_py_base::durable;
use litefs_py_store::read_or_zeros;

const PREFIX: &str = "draft2-";

const RANGES_OFFSET: u64 = 1 << 19;
const PIECES_OFFSET: u64 = 1 << 20;

/// How many written ranges a spool has room for, each with two numbers.
pub const RANGES_MAX: usize = (PIECES_OFFSET - RANGES_OFFSET) as usize / 16;

/// How many ids of pieces fit into one page (4 KiB) of the spool.
pub const IDS_PER_PAGE: usize = 512;

fn name_of(FileInstance { file, number }: FileInstance, serial: u64) -> String {
    format!("{PREFIX}{file}-{number}-{serial}")
}

/// An open spool file.
pub struct Spool {
    file: File,
    path: PathBuf,
    /// The size of the largest file for whose piece ids it has room. That is less in spools of old releases.
    file_bytes_max: u64,
    /// Whether the file may survive a power loss: this daemon has tried to sync it, or has found it at its start.
    may_have_been_synced: bool,
}

impl Spool {
    pub fn create(directory: &Path, instance: FileInstance, serial: u64) -> io::Result<Self> {
        let path = directory.join(name_of(instance, serial));
        let file =
            File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        Ok(Self { file, path, file_bytes_max: FILE_BYTES_MAX, may_have_been_synced: false })
    }

    /// Opens the spools in a directory. Each comes with its instance and its serial number.
    pub fn open_all(directory: &Path) -> io::Result<Vec<(FileInstance, u64, Self)>> {
        let parse_name = |name: &str| {
            // A spool of an old release has another prefix, and room for fewer ids.
            let mut formats = [(PREFIX, FILE_BYTES_MAX), SMALL_SPOOL].into_iter();
            let (_, file_bytes_max) = formats.find(|(prefix, _)| name.starts_with(prefix))?;
            let mut numbers = name.split('-').skip(1);
            let instance = FileInstance {
                file: numbers.next()?.parse().ok()?,
                number: numbers.next()?.parse().ok()?,
            };
            let serial = numbers.next()?.parse().ok()?;
            Some((instance, serial, file_bytes_max))
        };
        let mut spools = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let parsed = path.file_name().and_then(|name| parse_name(name.to_str()?));
            if let Some((instance, serial, file_bytes_max)) = parsed {
                let file = File::options().read(true).write(true).open(&path)?;
                let spool = Self { file, path, file_bytes_max, may_have_been_synced: true };
                spools.push((instance, serial, spool));
            }
        }
        Ok(spools)
    }

    /// Returns the base version in the name `draft2-FILE-INSTANCE-SERIAL-VERSION`, or `None` if the name has none.
    pub fn base_version(&self) -> Option<i64> {
        self.path.file_name()?.to_str()?.split('-').nth(4)?.parse().ok()
    }

    /// Renames a reused spool for its new draft. Call it after [`Self::write_state`].
    pub fn add_version_to_name(
        &mut self,
        instance: FileInstance,
        serial: u64,
        base_version: i64,
    ) -> io::Result<()> {
        self.rename(&format!("{}-{base_version}", name_of(instance, serial)))
    }

    /// Removes the base version from the name, if it has one. Call it when a spool is loaded. Otherwise a valid draft
    /// could be discarded:
    ///
    /// 1. A daemon is killed between writing a new state and renaming, so the name has the previous draft's version.
    /// 2. The next daemon accepts the spool, because it compares the two versions only after a reboot, and writes to it.
    /// 3. The machine reboots, and the loader finds that the versions differ.
    pub fn remove_version_from_name(
        &mut self,
        instance: FileInstance,
        serial: u64,
    ) -> io::Result<()> {
        if self.base_version().is_some() {
            self.rename(&name_of(instance, serial))?;
        }
        Ok(())
    }

    fn rename(&mut self, name: &str) -> io::Result<()> {
        let path = self.path.with_file_name(name);
        fs::rename(&self.path, &path)?;
        self.path = path;
        Ok(())
    }

    pub fn may_have_been_synced(&self) -> bool {
        self.may_have_been_synced
    }

    pub fn write_state(&self, state: &[u8]) -> io::Result<()> {
        // The state lists the open handles, so it grows with their number.
        if state.len() as u64 + 4 > RANGES_OFFSET {
            return Err(io::Error::other("the file is open too many times"));
        }
        self.file.write_all_at(&[&(state.len() as u32).to_be_bytes(), state].concat(), 0)
    }

    /// Reads the encoded state. It is empty if none was written.
    pub fn state(&self) -> io::Result<Vec<u8>> {
        let mut len = [0; 4];
        read_or_zeros(&self.file, &mut len, 0)?;
        // This loose limit only keeps a damaged length from causing a huge allocation.
        let mut state = vec![0; PIECES_OFFSET.min(u32::from_be_bytes(len).into()) as usize];
        read_or_zeros(&self.file, &mut state, 4).map(|()| state)
    }

    /// Stores a written range at this index of the list.
    pub fn write_range(&self, index: usize, range: &Range<u64>) -> io::Result<()> {
        let bytes = to_bytes(&[range.start.cast_signed(), range.end.cast_signed()]);
        self.file.write_all_at(&bytes, RANGES_OFFSET + index as u64 * 16)
    }

    /// Reads the first `count` written ranges. The count is a part of the state.
    pub fn ranges(&self, count: usize) -> io::Result<Vec<Range<u64>>> {
        let mut bytes = vec![0; count.min(RANGES_MAX) * 16];
        read_or_zeros(&self.file, &mut bytes, RANGES_OFFSET)?;
        let range = |[start, end]: &[i64; 2]| start.cast_unsigned()..end.cast_unsigned();
        Ok(from_bytes(&bytes).as_chunks().0.iter().map(range).collect())
    }

    /// Stores the ids of the pieces from the index `first` on.
    pub fn write_piece_ids(&self, first: usize, pieces: &[PieceId]) -> io::Result<()> {
        if (first + pieces.len()) as u64 > self.file_bytes_max / PIECE_BYTES {
            return Err(io::Error::from_raw_os_error(libc::EFBIG));
        }
        self.file.write_all_at(&to_bytes(pieces), PIECES_OFFSET + first as u64 * 8)
    }

    /// Replaces the ids `old`, which the spool has now, by `new`. It writes only the pages that differ. A page that was
    /// never written reads as zeros, and zero is the id [`HOLE`].
    pub fn change_piece_ids(&self, old: &[PieceId], new: &[PieceId]) -> io::Result<()> {
        let mut old_pages = old.chunks(IDS_PER_PAGE);
        for (first, new_page) in (0..).step_by(IDS_PER_PAGE).zip(new.chunks(IDS_PER_PAGE)) {
            let old_page = old_pages.next().unwrap_or(&[HOLE; IDS_PER_PAGE][..new_page.len()]);
            if new_page != old_page {
                self.write_piece_ids(first, new_page)?;
            }
        }
        Ok(())
    }

    /// Reads the piece ids of a file of this size.
    pub fn piece_ids(&self, size: u64) -> io::Result<Vec<PieceId>> {
        let mut bytes = vec![0; size.min(self.file_bytes_max).div_ceil(PIECE_BYTES) as usize * 8];
        read_or_zeros(&self.file, &mut bytes, PIECES_OFFSET).map(|()| from_bytes(&bytes))
    }

    fn content_offset(&self) -> u64 {
        PIECES_OFFSET + self.file_bytes_max / PIECE_BYTES * 8
    }

    /// Writes content. Here, in [`Self::read`] and in [`Self::truncate`], offsets and sizes are those of the program's file.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.content_offset() + offset)
    }

    pub fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        read_or_zeros(&self.file, into, self.content_offset() + offset)
    }

    pub fn truncate(&self, size: u64) -> io::Result<()> {
        self.file.set_len(self.content_offset() + size)
    }

    /// Drops all content, and keeps the state, the ranges and the ids.
    pub fn drop_written_bytes(&self) -> io::Result<()> {
        self.truncate(0)
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.may_have_been_synced = true;
        self.file.sync_all().and_then(|()| durable::sync_parent(&self.path))
    }

    /// Removes the file. If it was synced, so is its removal, so that it does not come back after a power loss.
    pub fn remove(&self) {
        let removed = fs::remove_file(&self.path).and_then(|()| {
            if self.may_have_been_synced { durable::sync_parent(&self.path) } else { Ok(()) }
        });
        if let Err(error) = removed {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the local copy of replicated writes from the data directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spool_from_a_tree_of_format_one_keeps_its_content_and_its_limit() {
        let directory = tempfile::tempdir().unwrap();
        let released = File::create(directory.path().join("draft-5-0-2")).unwrap();
        released.write_all_at(b"content", 3 << 20).unwrap();
        let (instance, serial, spool) = Spool::open_all(directory.path()).unwrap().remove(0);
        assert_eq!((instance.file, serial), (5, 2));
        let beyond = spool.write_piece_ids(1 << 18, &[7]).unwrap_err();
        assert_eq!(beyond.raw_os_error(), Some(libc::EFBIG));
        let mut content = [0; 7];
        spool.read(0, &mut content).unwrap();
        assert_eq!(&content, b"content");
    }
}
