//! The *spool*: the file in the data directory that holds one draft, so that the draft survives a restart of the
//! daemon.
//!
//! A *draft* is an open file with the writes that only this node has so far. Its content is a list of *pieces* of
//! 64 KiB. The spool is a sparse file with four parts at fixed offsets:
//!
//! | Offset | Content |
//! |---|---|
//! | 0 | The length of the encoded state (4 bytes, big-endian), and that state |
//! | 512 KiB | The written ranges, 16 bytes each |
//! | 1 MiB | The id of each piece, 8 bytes each |
//! | After the ids of the largest possible file | The bytes that only this node has, at their offsets in the file |
//!
//! Its name is `draft2-FILE-INSTANCE-SERIAL`, where the instance tells the open versions of one file apart. After a
//! commit, the next draft gets a spool with a higher serial number, whose state is written last. Or it reuses the
//! spool, whose name then ends with `-VERSION`, the version of the file that this draft began with.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::instance::Instance;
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
pub const PIECES_A_PAGE: usize = 512;

fn name_of(Instance { file, number }: Instance, serial: u64) -> String {
    format!("{PREFIX}{file}-{number}-{serial}")
}

/// An open spool file.
pub struct Spool {
    file: File,
    path: PathBuf,
    /// The size of the largest file for whose piece ids it has room. That is less in spools of old releases.
    file_bytes_max: u64,
    /// This daemon has synced it, or an earlier one may have.
    is_durable: bool,
}

impl Spool {
    pub fn create(directory: &Path, instance: Instance, serial: u64) -> io::Result<Self> {
        let path = directory.join(name_of(instance, serial));
        let file =
            File::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        Ok(Self { file, path, file_bytes_max: FILE_BYTES_MAX, is_durable: false })
    }

    /// Opens the spools in a directory. Each comes with its instance and its serial number.
    pub fn open_all(directory: &Path) -> io::Result<Vec<(Instance, u64, Self)>> {
        let parse = |name: &str| {
            let mut kinds = [(PREFIX, FILE_BYTES_MAX), SMALL_SPOOL].into_iter();
            let (_, file_bytes_max) = kinds.find(|(prefix, _)| name.starts_with(prefix))?;
            let mut parts = name.split('-').skip(1);
            let instance =
                Instance { file: parts.next()?.parse().ok()?, number: parts.next()?.parse().ok()? };
            Some((instance, parts.next()?.parse().ok()?, file_bytes_max))
        };
        let mut found = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| parse(name.to_str()?));
            if let Some((instance, serial, file_bytes_max)) = name {
                let file = File::options().read(true).write(true).open(&path)?;
                found.push((
                    instance,
                    serial,
                    Self { file, path, file_bytes_max, is_durable: true },
                ));
            }
        }
        Ok(found)
    }

    /// Returns the version at the end of the name, or `None` if the spool was not reused.
    pub fn version(&self) -> Option<i64> {
        self.path.file_name()?.to_str()?.split('-').nth(4)?.parse().ok()
    }

    /// Renames a reused spool for its new draft, which began with this `version`.
    pub fn name_version(
        &mut self,
        instance: Instance,
        serial: u64,
        version: i64,
    ) -> io::Result<()> {
        self.rename(&format!("{}-{version}", name_of(instance, serial)))
    }

    /// Removes the version from the name. A killed daemon may have left that of the previous draft there.
    pub fn forget_version(&mut self, instance: Instance, serial: u64) -> io::Result<()> {
        self.version().map_or(Ok(()), |_| self.rename(&name_of(instance, serial)))
    }

    fn rename(&mut self, name: &str) -> io::Result<()> {
        let path = self.path.with_file_name(name);
        fs::rename(&self.path, &path).map(|()| self.path = path)
    }

    pub fn is_durable(&self) -> bool {
        self.is_durable
    }

    pub fn write_state(&self, state: &[u8]) -> io::Result<()> {
        if state.len() as u64 + 4 > RANGES_OFFSET {
            return Err(io::Error::other("the file is open too many times"));
        }
        self.file.write_all_at(&[&(state.len() as u32).to_be_bytes(), state].concat(), 0)
    }

    /// Reads the encoded state. It is empty if none was written.
    pub fn state(&self) -> io::Result<Vec<u8>> {
        let mut len = [0; 4];
        read_or_zeros(&self.file, &mut len, 0)?;
        let mut state = vec![0; PIECES_OFFSET.min(u32::from_be_bytes(len).into()) as usize];
        read_or_zeros(&self.file, &mut state, 4).map(|()| state)
    }

    pub fn write_range(&self, index: usize, range: &Range<u64>) -> io::Result<()> {
        let bytes = to_bytes(&[range.start.cast_signed(), range.end.cast_signed()]);
        self.file.write_all_at(&bytes, RANGES_OFFSET + index as u64 * 16)
    }

    pub fn ranges(&self, count: usize) -> io::Result<Vec<Range<u64>>> {
        let mut bytes = vec![0; count.min(RANGES_MAX) * 16];
        read_or_zeros(&self.file, &mut bytes, RANGES_OFFSET)?;
        let range = |[start, end]: &[i64; 2]| start.cast_unsigned()..end.cast_unsigned();
        Ok(from_bytes(&bytes).as_chunks().0.iter().map(range).collect())
    }

    pub fn write_pieces(&self, first: usize, pieces: &[PieceId]) -> io::Result<()> {
        if (first + pieces.len()) as u64 > self.file_bytes_max / PIECE_BYTES {
            return Err(io::Error::from_raw_os_error(libc::EFBIG));
        }
        self.file.write_all_at(&to_bytes(pieces), PIECES_OFFSET + first as u64 * 8)
    }

    /// Writes only those pages of ids in which `pieces` differ from `earlier`, the ids that the spool has. Beyond the
    /// end of `earlier`, the spool reads as holes.
    pub fn change_pieces(&self, earlier: &[PieceId], pieces: &[PieceId]) -> io::Result<()> {
        let mut earlier = earlier.chunks(PIECES_A_PAGE);
        for (first, page) in (0..).step_by(PIECES_A_PAGE).zip(pieces.chunks(PIECES_A_PAGE)) {
            if page != earlier.next().unwrap_or(&[HOLE; PIECES_A_PAGE][..page.len()]) {
                self.write_pieces(first, page)?;
            }
        }
        Ok(())
    }

    /// Reads the piece ids of a file of this size.
    pub fn pieces(&self, size: u64) -> io::Result<Vec<PieceId>> {
        let mut bytes = vec![0; size.min(self.file_bytes_max).div_ceil(PIECE_BYTES) as usize * 8];
        read_or_zeros(&self.file, &mut bytes, PIECES_OFFSET).map(|()| from_bytes(&bytes))
    }

    fn content_offset(&self) -> u64 {
        PIECES_OFFSET + self.file_bytes_max / PIECE_BYTES * 8
    }

    pub fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.content_offset() + offset)
    }

    pub fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        read_or_zeros(&self.file, into, self.content_offset() + offset)
    }

    pub fn truncate(&self, size: u64) -> io::Result<()> {
        self.file.set_len(self.content_offset() + size)
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.is_durable = true;
        self.file.sync_all().and_then(|()| durable::sync_parent(&self.path))
    }

    /// Removes the file. If it was synced, so is its removal, so that it does not come back after a power loss.
    pub fn remove(&self) {
        let removed = fs::remove_file(&self.path)
            .and_then(|()| if self.is_durable { durable::sync_parent(&self.path) } else { Ok(()) });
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
        let beyond = spool.write_pieces(1 << 18, &[7]).unwrap_err();
        assert_eq!(beyond.raw_os_error(), Some(libc::EFBIG));
        let mut content = [0; 7];
        spool.read(0, &mut content).unwrap();
        assert_eq!(&content, b"content");
    }
}
