//! The block files on this node's disk. All calls block the calling thread.
//!
//! A *block* is an immutable file with up to 4 MiB of a large file. It is checksummed and read in *pieces* of 64 KiB,
//! and is held in memory and written in *chunks* of 1 MiB. The store writes blocks durably, and remembers which ones a
//! read has found damaged, so that they are fetched again. It does not know which blocks are in use: the *tree*, the
//! replicated database of all ordinary files, has a row for each of those.
//!
//! The file of a block is `<group>/<id>-<first half of its SHA-256>`, where a *group* is a directory for [`GROUP_IDS`]
//! consecutive ids. It begins with a header of 4 KiB, which has the checksum of each piece (8 bytes, big-endian). The
//! content follows, and may be padded with zeros to a multiple of 4 KiB.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{OFlags, fcntl_setfl};

use super::block::{
    Block, BlockId, CHUNK_BYTES, Content, PIECE_BYTES, into_chunks, piece_checksum,
};
use super::error::BlockError;
use litefs_py_base::durable;

/// This many consecutive ids share a directory.
pub const GROUP_IDS: i64 = 1 << 16;

/// The alignment of direct writes. `O_DIRECT` needs offsets, lengths and addresses that are multiples of the disk's
/// sector (open(2)).
const ALIGNMENT: usize = 4096;

const HEADER_BYTES: usize = ALIGNMENT;

/// No block is stored while the disk has less free space than this. The tree's own reserve is smaller, so a node that has
/// no room for blocks can still apply the changes of the tree.
pub const RESERVE_BYTES: u64 = 640 << 20;

/// The name of a file that is being written begins with this.
const UNFINISHED: &str = "new";

/// How many buffers for `O_DIRECT` are kept.
const BUFFERS_MAX: usize = 4;

/// A directory of block files.
pub struct BlockStore {
    directory: PathBuf,
    /// A random number that distinguishes the unfinished files of this process from those of earlier ones.
    process_token: u64,
    /// The groups whose directories are known to be durable.
    durable_groups: Mutex<BTreeSet<i64>>,
    /// The blocks that were found damaged, and are not repaired yet.
    damaged: Mutex<BTreeSet<BlockId>>,
    /// Spare buffers of [`Self::write_aligned`], which are reused.
    buffers: Mutex<Vec<Vec<u8>>>,
}

/// Returns how much of a reserve a disk of this size keeps free. A disk below 2 GiB keeps a proportional share.
pub fn reserve_on(disk_bytes: u64, reserve_bytes: u64) -> u64 {
    const FULL_RESERVE_FROM_MIB: u64 = 2048;
    let disk_mib = disk_bytes >> 20;
    reserve_bytes * disk_mib.min(FULL_RESERVE_FROM_MIB) / FULL_RESERVE_FROM_MIB
}

/// Returns a function that adds this path to an I/O error.
pub(super) fn failed(path: &Path) -> impl Fn(io::Error) -> BlockError {
    |source| BlockError::Io { path: path.to_owned(), source }
}

/// Returns the sorted names in a directory. A missing directory has none.
pub(super) fn names_in(directory: &Path) -> Result<Vec<String>, BlockError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(failed(directory))?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry.map_err(failed(directory))?.file_name().into_string());
    }
    names.sort_unstable();
    Ok(names)
}

impl BlockStore {
    /// Opens the store without touching the disk. The directory is made with the first block.
    pub fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            process_token: rand::random(),
            durable_groups: Mutex::default(),
            damaged: Mutex::default(),
            buffers: Mutex::default(),
        }
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    fn directory_of(&self, group: i64) -> PathBuf {
        self.directory.join(format!("{group:x}"))
    }

    pub(super) fn path_of(&self, block: &Block) -> PathBuf {
        self.directory_of(block.id / GROUP_IDS).join(block.file_name())
    }

    /// Whether the block is here, and no read has found it damaged.
    pub fn has(&self, block: &Block) -> bool {
        !self.damaged.lock().contains(&block.id) && self.path_of(block).exists()
    }

    /// The blocks that reads have found damaged, and that are not repaired yet.
    pub fn damaged(&self) -> Vec<BlockId> {
        self.damaged.lock().iter().copied().collect()
    }

    /// Converts the error of a read. A block that is absent or damaged gives [`BlockError::Missing`], and a damaged one is
    /// also added to the list of those. Its file stays until a good copy replaces it, because its intact pieces may be
    /// the last copies.
    fn note_read_error(&self, block: &Block, error: io::Error) -> BlockError {
        let is_damage = error.raw_os_error() == Some(libc::EIO)
            || matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData);
        if !is_damage && error.kind() != io::ErrorKind::NotFound {
            return failed(&self.path_of(block))(error);
        }
        if is_damage && self.damaged.lock().insert(block.id) {
            let path = self.path_of(block);
            tracing::warn!(path = %path.display(), %error, "a block is damaged, and is fetched again");
        }
        BlockError::Missing(*block)
    }

    /// Reads one piece, and verifies its checksum. A piece beyond the end of the block is empty.
    pub fn read_piece(&self, block: &Block, index: usize) -> Result<Vec<u8>, BlockError> {
        if index >= block.pieces() {
            return Ok(Vec::new());
        }
        let offset = index as u64 * PIECE_BYTES;
        let read = || {
            let file = File::open(self.path_of(block))?;
            let mut sum = [0; 8];
            let mut piece = vec![0; PIECE_BYTES.min(block.bytes - offset) as usize];
            file.read_exact_at(&mut sum, index as u64 * 8)?;
            file.read_exact_at(&mut piece, HEADER_BYTES as u64 + offset)?;
            let is_sound = u64::from_be_bytes(sum) == piece_checksum(&block.sha256, index, &piece);
            if is_sound { Ok(piece) } else { Err(wrong_checksum()) }
        };
        read().map_err(|error| self.note_read_error(block, error))
    }

    /// Reads a whole block, and verifies its checksums. Unlike [`Self::read`], it neither notes nor logs damage.
    pub(super) fn read_without_noting_damage(&self, block: &Block) -> io::Result<Content> {
        let file = File::open(self.path_of(block))?;
        let mut sums = vec![0; block.pieces() * 8];
        let mut bytes = vec![0; block.bytes as usize];
        file.read_exact_at(&mut sums, 0)?;
        file.read_exact_at(&mut bytes, HEADER_BYTES as u64)?;
        let sums = sums.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
        let content = Content { sha256: block.sha256, chunks: into_chunks(bytes.into()), sums };
        if content.matches_block(block) { Ok(content) } else { Err(wrong_checksum()) }
    }

    /// Reads a whole block, and verifies its checksums. A damaged block counts as [`BlockError::Missing`].
    pub fn read(&self, block: &Block) -> Result<Content, BlockError> {
        let content = self
            .read_without_noting_damage(block)
            .map_err(|error| self.note_read_error(block, error))?;
        // An operator may have copied a good file into its place.
        self.forget_damage(block.id);
        Ok(content)
    }

    /// Reads a block by its id alone. That is needed when no file uses the block any more, and the tree has deleted its
    /// row with the hash and the size.
    ///
    /// Returns `None` if the file is missing or damaged, or if several files have this id. A restored or recovered cluster
    /// gives out ids again, so that can happen.
    pub fn read_by_id(&self, id: BlockId) -> Result<Option<Content>, BlockError> {
        let directory = self.directory_of(id / GROUP_IDS);
        let mut names = names_in(&directory)?;
        names.retain(|name| Block::id_in(name) == Some(id));
        let [name] = names.as_slice() else { return Ok(None) };
        let path = directory.join(name);
        let file = fs::read(&path).map_err(failed(&path))?;
        let content = unpadded(name, &file).map(|bytes| Content::from_bytes(bytes.to_vec()));
        // The file's name has a part of the hash, so the content is intact if it gives the same name.
        Ok(content.filter(|content| {
            Block { id, sha256: content.sha256, bytes: content.bytes() }.file_name() == *name
        }))
    }

    /// Verifies a block that should be here. If it is damaged or gone, it is added to the [`Self::damaged`] ones, which is
    /// no error.
    pub fn scrub(&self, block: &Block) -> Result<(), BlockError> {
        match self.read(block) {
            Err(BlockError::Missing(_)) => _ = self.damaged.lock().insert(block.id),
            read => _ = read?,
        }
        Ok(())
    }

    /// Takes a block off the list of damaged ones, for example because the tree has dropped it.
    pub fn forget_damage(&self, id: BlockId) {
        self.damaged.lock().remove(&id);
    }

    /// Succeeds only if this node has the block, undamaged and durably. It syncs the directory, because an earlier
    /// process may have been killed in [`Self::put`] between the rename and the directory's sync.
    pub fn confirm(&self, block: &Block) -> Result<(), BlockError> {
        self.read(block)?;
        let directory = self.durable_directory_of(block)?;
        durable::sync_directory(&directory).map_err(failed(&directory))
    }

    /// Returns the directory of the block's group, and first makes it durably if that is needed.
    pub(super) fn durable_directory_of(&self, block: &Block) -> Result<PathBuf, BlockError> {
        let group = block.id / GROUP_IDS;
        let directory = self.directory_of(block.id / GROUP_IDS);
        if !self.durable_groups.lock().contains(&group) || !directory.exists() {
            durable::make_directory(&self.directory).map_err(failed(&self.directory))?;
            durable::make_directory(&directory).map_err(failed(&directory))?;
            self.durable_groups.lock().insert(group);
        }
        Ok(directory)
    }

    /// Fails if the disk has less free space than its reserve.
    pub fn check_room(&self) -> Result<(), BlockError> {
        // The store's own directory does not exist before the first block.
        let existing =
            self.directory.ancestors().find(|path| path.exists()).unwrap_or(&self.directory);
        let disk = rustix::fs::statvfs(existing).map_err(|error| failed(existing)(error.into()))?;
        let [disk_bytes, free_bytes] =
            [disk.f_blocks, disk.f_bavail].map(|count| count.saturating_mul(disk.f_frsize));
        if free_bytes < reserve_on(disk_bytes, RESERVE_BYTES) {
            return Err(BlockError::NoRoom(self.directory.clone()));
        }
        Ok(())
    }

    /// Stores a block durably, and replaces a damaged copy if there is one. The caller has checked the content.
    pub fn put(&self, block: &Block, content: &Content) -> Result<(), BlockError> {
        self.check_room()?;
        let directory = self.durable_directory_of(block)?;
        let path = self.path_of(block);
        let unfinished = directory.join(format!(
            "{UNFINISHED}.{:x}.{:x}",
            self.process_token,
            rand::random::<u64>()
        ));
        let write = || {
            let file = File::create_new(&unfinished)?;
            self.write(&file, content)?;
            file.sync_data()?;
            fs::rename(&unfinished, &path)?;
            durable::sync_directory(&directory)
        };
        write().map_err(failed(&path)).inspect_err(|_| {
            // If this fails too, `list_and_clean` removes the file after the next restart.
            let _ = fs::remove_file(&unfinished);
        })?;
        self.damaged.lock().remove(&block.id);
        Ok(())
    }

    /// Writes the header and the content. Large blocks bypass the page cache if the file system allows that: the mount
    /// has its own cache of the content, and a node that only stores a copy would push its databases out of memory.
    fn write(&self, file: &File, content: &Content) -> io::Result<()> {
        let mut header: Vec<u8> = content.sums.iter().flat_map(|sum| sum.to_be_bytes()).collect();
        header.resize(HEADER_BYTES, 0);
        if content.bytes() >= CHUNK_BYTES && fcntl_setfl(file, OFlags::DIRECT).is_ok() {
            match self.write_aligned(file, &header, content) {
                // `EINVAL`: the disk's sectors are larger than the alignment. The ordinary writes below are used instead.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
                written => return written,
            }
            fcntl_setfl(file, OFlags::empty())?;
        }
        file.write_all_at(&header, 0)?;
        let offsets = (HEADER_BYTES as u64..).step_by(CHUNK_BYTES as usize);
        content.chunks.iter().zip(offsets).try_for_each(|(chunk, at)| file.write_all_at(chunk, at))
    }

    /// Writes the block chunk by chunk through an aligned buffer, for `O_DIRECT`. The header goes with the first chunk.
    fn write_aligned(&self, file: &File, header: &[u8], content: &Content) -> io::Result<()> {
        let spare = self.buffers.lock().pop();
        // The buffer has room for a chunk, for the header, and for moving its start up to an aligned address.
        let mut buffer =
            spare.unwrap_or_else(|| vec![0; CHUNK_BYTES as usize + HEADER_BYTES + ALIGNMENT]);
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        let aligned = &mut buffer[start..];
        let mut offset = 0;
        // What precedes the chunk in the buffer: the header for the first chunk, and nothing for the others.
        let mut prefix = header;
        for chunk in &content.chunks {
            // Only the last chunk can be short, and need padding.
            let end = prefix.len() + chunk.len();
            let padded_end = end.next_multiple_of(ALIGNMENT);
            aligned[..prefix.len()].copy_from_slice(prefix);
            aligned[prefix.len()..end].copy_from_slice(chunk);
            aligned[end..padded_end].fill(0);
            file.write_all_at(&aligned[..padded_end], offset)?;
            offset += end as u64;
            prefix = &[];
        }
        let mut buffers = self.buffers.lock();
        if buffers.len() < BUFFERS_MAX {
            buffers.push(buffer);
        }
        Ok(())
    }

    /// Returns the groups that have a directory. The group of a block is its id divided by [`GROUP_IDS`].
    pub fn groups(&self) -> Result<Vec<i64>, BlockError> {
        let names = names_in(&self.directory)?;
        Ok(names.iter().filter_map(|name| i64::from_str_radix(name, 16).ok()).collect())
    }

    /// Returns the file names of the blocks in a group. It also removes what earlier processes have left unfinished.
    pub fn list_and_clean(&self, group: i64) -> Result<Vec<String>, BlockError> {
        let mut names = names_in(&self.directory_of(group))?;
        let own_prefix = format!("{UNFINISHED}.{:x}.", self.process_token);
        for name in names.extract_if(.., |name| Block::id_in(name).is_none()) {
            if name.starts_with(UNFINISHED) && !name.starts_with(&own_prefix) {
                self.remove(group, &name)?;
            }
        }
        Ok(names)
    }

    pub fn remove(&self, group: i64, file_name: &str) -> Result<(), BlockError> {
        let path = self.directory_of(group).join(file_name);
        fs::remove_file(&path).map_err(failed(&path))
    }
}

/// Returns the content in the file of a block whose size is unknown, without the header and the padding. `name` is the
/// file's name, and `file` its bytes.
///
/// Zeros at the end may be padding or content. So this tries each possible amount of padding until the checksum of the
/// last piece matches, and returns `None` if none does.
fn unpadded<'a>(name: &str, file: &'a [u8]) -> Option<&'a [u8]> {
    let (header, padded) = file.split_at_checked(HEADER_BYTES)?;
    let (index, last_piece) = padded.chunks(PIECE_BYTES as usize).enumerate().next_back()?;
    let stored_sum = u64::from_be_bytes(*header.as_chunks().0.get(index)?);
    // A piece's checksum is seeded with the first eight bytes of the block's hash, which the file's name has.
    let mut sha256 = [0; 32];
    let hash_digits = name.split_once('-')?.1.get(..16)?;
    sha256[..8].copy_from_slice(&u64::from_str_radix(hash_digits, 16).ok()?.to_be_bytes());
    let zeros = last_piece.iter().rev().take(ALIGNMENT).take_while(|byte| **byte == 0).count();
    let matches_sum = |padding: &usize| {
        piece_checksum(&sha256, index, &last_piece[..last_piece.len() - padding]) == stored_sum
    };
    // The likeliest cases come first: no padding, and then all the zeros.
    let padding = [0].into_iter().chain((1..=zeros).rev()).find(matches_sum)?;
    Some(&padded[..padded.len() - padding])
}

fn wrong_checksum() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its checksum is wrong")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BLOCK_BYTES;

    fn sample(id: BlockId, bytes: u64) -> (Block, Content) {
        let content = Content::from_bytes((0..bytes).map(|at| (at % 251) as u8).collect());
        (Block { id, sha256: content.sha256, bytes }, content)
    }

    #[test]
    fn blocks_of_every_size_are_read_as_they_were_written() {
        let directory = tempfile::tempdir().unwrap();
        let store = BlockStore::new(directory.path().join("blocks"));
        for (id, bytes) in (1..).zip([1, PIECE_BYTES + 1, CHUNK_BYTES + 7, BLOCK_BYTES]) {
            let (block, content) = sample(id * 40_000, bytes);
            assert!(matches!(store.read(&block), Err(BlockError::Missing(_))));
            store.put(&block, &content).unwrap();
            assert_eq!(store.read(&block).unwrap().chunks, content.chunks);
            assert_eq!(store.read_by_id(block.id).unwrap().unwrap().chunks, content.chunks);
            for index in [0, block.pieces() - 1, block.pieces()] {
                assert_eq!(store.read_piece(&block, index).unwrap(), content.piece(index));
            }
        }
        assert_eq!(store.groups().unwrap(), [0, 1, 2]);
        assert_eq!(store.list_and_clean(1).unwrap().len(), 2);
    }

    #[test]
    fn a_block_that_is_copied_into_place_counts_again() {
        let directory = tempfile::tempdir().unwrap();
        let [store, operator] = [(); 2].map(|()| BlockStore::new(directory.path().to_owned()));
        let (block, content) = sample(5, 9);
        store.scrub(&block).unwrap();
        operator.put(&block, &content).unwrap();
        assert!(store.read(&block).is_ok() && store.has(&block));
    }

    #[test]
    fn a_damaged_piece_is_refused_and_the_others_stay_readable() {
        let directory = tempfile::tempdir().unwrap();
        let store = BlockStore::new(directory.path().to_owned());
        let (block, content) = sample(5, 3 * PIECE_BYTES);
        store.put(&block, &content).unwrap();
        let file = File::options().write(true).open(store.path_of(&block)).unwrap();
        file.write_all_at(b"??", HEADER_BYTES as u64 + PIECE_BYTES).unwrap();
        assert!(matches!(store.read_piece(&block, 1), Err(BlockError::Missing(_))));
        assert!(store.confirm(&block).is_err() && !store.has(&block));
        assert!(store.read_by_id(block.id).unwrap().is_none());
        assert_eq!(store.read_piece(&block, 2).unwrap(), content.piece(2));
        store.put(&block, &content).unwrap();
        assert!(store.confirm(&block).is_ok() && store.damaged().is_empty());
    }
}
