//! Copies one file, symbolic link or special file for a [`Mirror`], which copies the directory `from` to `to` in
//! repeated *passes* while it is in use. Paths named `relative` are relative to both directories. The mirror's `copied`
//! lists the entries that the copy has from earlier passes, with a hash of each block of a file.
//!
//! The copy is often on the replicated mount, where each write is a commit of the cluster. So only differences are
//! written: [`Mirror::copy_entry`] writes the blocks whose hashes have changed (`copy_blocks`), and then sets the
//! extended attributes, and the owner, mode and time if those differ (`copy_metadata`).

use std::fs::{self, File, Metadata};
use std::hash::BuildHasher;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, lchown, symlink};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

use super::Mirror;
use litefs_py_guard::tree::{BLOCK_BYTES, join, unless_removed};

/// How much of a file is read at once. A *block* of [`BLOCK_BYTES`] is the unit in which files are compared and written.
const BUFFER_BYTES: usize = 16 * BLOCK_BYTES;

/// The longest list of the names of extended attributes, and the longest value (xattr(7)).
const XATTR_BYTES_MAX: usize = 64 << 10;

impl Mirror {
    /// Copies a file, a symbolic link or a special file. Returns the hashes of its blocks, or `None` if the original
    /// has been removed meanwhile. `advance` reports progress, and is called with the size of each piece that was read.
    pub(super) fn copy_entry(
        &self,
        relative: &Path,
        metadata: &Metadata,
        advance: &dyn Fn(u64),
    ) -> io::Result<Option<Vec<u64>>> {
        let from = join(&self.from, relative);
        let to = join(&self.to, relative);
        let mut hashes = Vec::new();
        if metadata.is_symlink() {
            let Some(target) = unless_removed(fs::read_link(&from))? else { return Ok(None) };
            symlink(target, &to)?;
        } else if metadata.is_file() {
            // The relative path is empty for `from` itself, which alone may be a symbolic link to follow. The flags
            // guard against an entry that has become a link or a FIFO since it was listed.
            let no_follow = if relative == Path::new("") { 0 } else { libc::O_NOFOLLOW };
            let opened =
                File::options().read(true).custom_flags(no_follow | libc::O_NONBLOCK).open(&from);
            let Some(source) = unless_removed(opened)? else { return Ok(None) };
            hashes = self.copy_blocks(&source, relative, metadata, advance)?;
        } else {
            let mode = Mode::from_raw_mode(metadata.mode());
            rustix::fs::mknodat(
                CWD,
                &to,
                FileType::from_raw_mode(metadata.mode()),
                mode,
                metadata.rdev(),
            )?;
        }
        self.copy_metadata(relative, metadata).map(|()| Some(hashes))
    }

    /// Writes the blocks of `source` that differ from the previous pass, and returns the hashes of all its blocks.
    ///
    /// If the original has holes, new blocks of zeros become holes. Other files get none, because a program may take a
    /// file with holes for unfinished (`monitor.c` of `minidlna`).
    fn copy_blocks(
        &self,
        source: &File,
        relative: &Path,
        metadata: &Metadata,
        advance: &dyn Fn(u64),
    ) -> io::Result<Vec<u64>> {
        let previous_hashes = self.copied.get(relative).map(|previous| &previous.block_hashes[..]);
        let is_new_file = previous_hashes.is_none();
        let open = || {
            File::options()
                .write(true)
                .create(is_new_file)
                .mode(metadata.mode() & 0o777)
                .open(join(&self.to, relative))
        };
        // An existing copy is opened only once a block differs.
        let mut target = if is_new_file { Some(open()?) } else { None };
        // stat(2) counts in units of 512 bytes.
        let has_holes = metadata.blocks() * 512 < metadata.len();
        let mut hashes = Vec::new();
        let mut buffer = Vec::with_capacity(BUFFER_BYTES.min(metadata.len() as usize + 1));
        let mut offset = 0;
        while fill_buffer(source, &mut buffer)? > 0 {
            for block in buffer.chunks(BLOCK_BYTES) {
                let hash = self.hasher.hash_one(block);
                let block_number = hashes.len();
                let needs_write =
                    match previous_hashes.and_then(|previous| previous.get(block_number)) {
                        Some(previous_hash) => *previous_hash != hash,
                        None => !has_holes || block.iter().any(|byte| *byte != 0),
                    };
                if needs_write {
                    let file = match &target {
                        Some(file) => file,
                        None => target.insert(open()?),
                    };
                    file.write_all_at(block, offset)?;
                }
                hashes.push(hash);
                offset += block.len() as u64;
            }
            advance(buffer.len() as u64);
            // Stop after a short read. If the file grows meanwhile, more data would no longer be aligned to blocks.
            if buffer.len() < BUFFER_BYTES {
                break;
            }
        }

        // Set the length, which can change without any write: the original may have shrunk, or have grown by a hole.
        let is_new_or_written = target.is_some();
        if is_new_or_written || previous_hashes != Some(&hashes[..]) {
            let file = target.map_or_else(open, Ok)?;
            if file.metadata()?.len() != offset {
                file.set_len(offset)?;
            }
            // The mount replicates a file when it is synced or closed. Only the sync reports an error of that, because
            // dropping a `File` ignores one.
            file.sync_all()?;
        }
        Ok(hashes)
    }

    /// Gives an entry of the copy the extended attributes, the owner, the mode and the time of the original.
    pub(super) fn copy_metadata(&self, relative: &Path, metadata: &Metadata) -> io::Result<()> {
        let to = join(&self.to, relative);
        copy_xattrs(&join(&self.from, relative), &to);
        copy_owner_mode_and_time(metadata, &to)
    }
}

/// Copies the extended attributes, except those that the destination's file system refuses.
fn copy_xattrs(from: &Path, to: &Path) {
    // With an empty buffer, the call only returns the size of the list. Most files have no attributes.
    if !rustix::fs::llistxattr(from, &mut [0_u8; 0][..]).is_ok_and(|len| len > 0) {
        return;
    }
    let mut names = vec![0_u8; XATTR_BYTES_MAX];
    let mut value = vec![0_u8; XATTR_BYTES_MAX];
    let len = rustix::fs::llistxattr(from, &mut names[..]).unwrap_or(0);
    for name in names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if let Ok(len) = rustix::fs::lgetxattr(from, name, &mut value[..]) {
            let _ = rustix::fs::lsetxattr(to, name, &value[..len], XattrFlags::empty());
        }
    }
}

/// Gives `to` the owner, the mode and the modification time of `metadata`. It makes only the calls that change something,
/// because each is a replicated commit on the mount.
pub(in crate::definition) fn copy_owner_mode_and_time(
    metadata: &Metadata,
    to: &Path,
) -> io::Result<()> {
    let present = to.symlink_metadata()?;
    let changes_owner = (present.uid(), present.gid()) != (metadata.uid(), metadata.gid())
        && rustix::process::geteuid().is_root();
    if changes_owner {
        lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    }
    // A new owner clears the set-ID bits (chown(2)).
    if !metadata.is_symlink()
        && (present.mode() != metadata.mode() || (changes_owner && metadata.mode() & 0o6000 != 0))
    {
        fs::set_permissions(to, metadata.permissions())?;
    }
    if (present.mtime(), present.mtime_nsec()) != (metadata.mtime(), metadata.mtime_nsec()) {
        let time = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
        let times = Timestamps { last_access: time, last_modification: time };
        rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Reads the next [`BUFFER_BYTES`] into `buffer`, or fewer if the file ends first. Returns how many it has read.
fn fill_buffer(file: &File, buffer: &mut Vec<u8>) -> io::Result<usize> {
    buffer.clear();
    file.take(BUFFER_BYTES as u64).read_to_end(buffer)
}
