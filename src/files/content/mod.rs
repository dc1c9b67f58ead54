//! Answers the FUSE calls on open ordinary files: open, read, write, truncate, fsync, flush and release.
//!
//! A file can be open in several versions at once, each with its own inode in the kernel. Such an *instance* has a
//! [`Draft`]: the version that was opened, and what programs on this node have written since. `context.open_files` has
//! the drafts, and `context.leases` the programs' file locks. A typical file goes through these calls:
//!
//! 1. [`FileContent::open`] registers the handle. The first one loads the version from the *tree*, the replicated
//!    SQLite database of all ordinary files.
//! 2. [`FileContent::read`] and [`FileContent::write`] use only the draft ([`writing`]).
//! 3. [`FileContent::flush`] (`close`) and [`FileContent::sync`] *publish* the draft: they commit it to a quorum as the
//!    file's next version. [`FileContent::release`] publishes what is left, and removes the handle ([`closing`]).
//!
//! This file has `open`, `read` and `seek`, and answers two questions of the mount: whether an instance is outdated
//! ([`FileContent::is_superseded`]), and whether its `close` needs a request ([`FileContent::may_skip_flush`]).
//!
//! Content is addressed in *pieces* of 64 KiB. Those of large files lie in *blocks*, immutable files of up to 4 MiB,
//! which this node may first have to fetch from another one.
//!
//! A draft that must not be published, for example because its program has lost a file lock, is *fenced*, and its calls
//! fail with EIO. Only the node that runs an application may write its directory. Others get EROFS.

mod closing;
mod descriptors;
mod writing;

use std::sync::Arc;

use crate::context::Context;
use crate::error::{FileError, Result};
use crate::instance::FileInstance;
use crate::open::Opener;
use crate::open_files::CommittedVersion;
use crate::publish::Publisher;
use crate::salvage::follow_packing;
use crate::tables::{FileId, HOLE, PIECE_BYTES, PieceId};
use crate::writeback::Writeback;
use litefs_py_commit::file_api::Access;

pub use writing::WriteMode;

/// The size of a SQLite database is a multiple of this.
const SQLITE_PAGE_BYTES_MIN: u64 = 512;

/// Stands for the thread of a call if the kernel does not name one.
const UNKNOWN_THREAD: u32 = 0;

/// Answers the calls on the handles of ordinary files.
pub struct FileContent {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
    writeback: Arc<Writeback>,
}

impl FileContent {
    pub(crate) fn new(
        context: &Arc<Context>,
        publisher: &Arc<Publisher>,
        writeback: &Arc<Writeback>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            publisher: Arc::clone(publisher),
            writeback: Arc::clone(writeback),
        }
    }

    /// Whether a program that looked the name up again would get another instance: because the file was removed, the
    /// draft is fenced, or the tree has a newer version and the draft has no writes.
    pub fn is_superseded(&self, instance: FileInstance) -> Result<bool> {
        let Some(entry) = self.context.tree.get_unless_removed(instance.file)? else {
            return Ok(true);
        };
        Ok(self.context.open_files.get(instance).is_ok_and(|open| {
            let state = &open.draft.lock().state;
            state.stage.is_fenced()
                || (!state.is_unpublished() && state.entry.version < entry.version)
        }))
    }

    /// Registers a new handle of an instance. It fails with [`FileError::IsDatabase`] if the file has become a
    /// database, and with EROFS if the handle would write and this node may not write the file.
    pub fn open(
        &self,
        instance: FileInstance,
        handle: u64,
        access: Access,
        opener: Opener,
    ) -> Result<()> {
        let writes = access == Access::Write;
        if writes {
            self.context.tree.check_writable()?;
        }
        let load = || self.load_committed_version(instance.file, writes);
        self.context.open_files.open(instance, handle, writes, opener, load)
    }

    /// Loads the tree's present version of a file, and checks that it may be opened. `None` means that the tree does
    /// not have the file any more.
    fn load_committed_version(
        &self,
        file: FileId,
        writes: bool,
    ) -> Result<Option<CommittedVersion>> {
        let tree = &self.context.tree;
        let Some((entry, pieces)) = tree.entry_with_pieces(file)? else { return Ok(None) };
        if entry.is_removed() {
            return Ok(Some(CommittedVersion { entry, pieces, path: None }));
        }
        let path = tree.path_of(&entry)?;
        if let Some(name) = tree.database_at(&path)? {
            return Err(FileError::IsDatabase(name));
        }
        if writes {
            tree.check_path_writable(&path)?;
            // Another name of the file may lie in an application's directory.
            if entry.extra_names > 0 {
                tree.read(|tables| tree.check_entry_writable(tables, entry.id))?;
            }
        }
        Ok(Some(CommittedVersion { entry, pieces, path: Some(path) }))
    }

    /// Whether the kernel may omit the FLUSH at each `close` of a read-only handle of this file.
    ///
    /// For such a handle, a FLUSH only has to release the process's `fcntl` locks. Without it, a lock that the program
    /// takes later ends only with the RELEASE, which the kernel sends after `close` has returned. So all this must hold:
    ///
    /// 1. The file cannot be a database.
    /// 2. No other node can write in the file's directory. A conflicting request for the lock on this node waits for
    ///    the RELEASE, but a request on another node could not.
    /// 3. The file has no lock now.
    ///
    /// `may_be_sqlite` says that the file was opened with flags like SQLite's.
    pub fn may_skip_flush(&self, file: FileId, may_be_sqlite: bool) -> bool {
        let Ok(Some((entry, _))) = self.context.tree.entry_with_pieces(file) else { return false };
        // If the file becomes a database, this handle stays open. SQLite relies on `close` releasing its locks at once.
        let may_be_database = may_be_sqlite && entry.size.is_multiple_of(SQLITE_PAGE_BYTES_MIN);
        !may_be_database
            && self.context.tree.is_sole_writer(entry.parent)
            && !self.context.leases.local_locks().any_held_or_lost(|locker, _| locker.file == file)
    }

    /// Reads from the draft. It returns fewer than `len` bytes only at the end of the file.
    pub async fn read(&self, instance: FileInstance, offset: u64, len: u32) -> Result<Vec<u8>> {
        let open = self.context.leases.unfenced_file(instance)?;
        let len = u64::from(len);
        let mut fetched = Vec::new();
        // `unread_changes` are the bytes that were merged into the draft from another node's version. A write over them
        // is refused, because the program may have computed it from the older bytes. Once the program has read them,
        // as it does here, it may overwrite them.
        open.draft.lock().unread_changes.forget(&(offset..offset.saturating_add(len)));
        // The leader moves pieces into blocks in the background ("packing"), and the old pieces then expire. If one is
        // gone, the draft switches to the block, and the read is tried once more.
        let mut may_follow_packing = true;
        loop {
            let reads_blocks = open.draft.lock().reads_blocks(offset, len);
            let read = if reads_blocks {
                // The disk may take long, so read on another thread. The FUSE workers are needed for commits.
                let open = Arc::clone(&open);
                let tree = Arc::clone(&self.context.tree);
                self.context
                    .tree
                    .block_pool
                    .run(move || open.draft.lock().read(&tree, offset, len))
                    .await?
            } else {
                open.draft.lock().read(&self.context.tree, offset, len)
            };
            match read {
                Err(FileError::PieceGone) if std::mem::take(&mut may_follow_packing) => {
                    // This lock keeps writes and publishing away while the draft switches.
                    let writer = open.writer.lock().await;
                    follow_packing(&self.context.tree, &writer, &open)?;
                }
                Err(error) => {
                    // This fetches the block if the error names a missing one, and returns any other error.
                    Box::pin(self.context.tree.fetch_block_or_fail(error, &mut fetched)).await?;
                }
                read => return read,
            }
        }
    }

    /// lseek(2): finds the next hole or the next data from `offset` on. The end of the file counts as a hole.
    pub async fn seek(&self, instance: FileInstance, offset: u64, wants_hole: bool) -> Result<u64> {
        let open = self.context.leases.unfenced_file(instance)?;
        let may_have_filled_holes = {
            let draft = open.draft.lock();
            draft.state.may_be_mapped() && draft.pieces.contains(&HOLE)
        };
        if may_have_filled_holes {
            // What programs have just stored through `mmap` is only in the kernel's cache. Dropping that cache writes it
            // back, so that a program like `cp` does not skip the new data as a hole.
            self.context.notifier.drop_cache(&open).await?;
        }
        let draft = open.draft.lock();
        let size = draft.state.entry.size;
        seek_in(&draft.pieces, size, offset, wants_hole).ok_or(FileError::Errno(libc::ENXIO))
    }
}

/// Returns the offset of the next hole or the next data from `offset` on, or `None` if there is none.
fn seek_in(pieces: &[PieceId], size: u64, offset: u64, wants_hole: bool) -> Option<u64> {
    if offset >= size {
        return None;
    }
    let mut rest = pieces.iter().enumerate().skip((offset / PIECE_BYTES) as usize);
    rest.find(|(_, id)| (**id == HOLE) == wants_hole)
        .map(|(index, _)| offset.max(index as u64 * PIECE_BYTES))
        .or(wants_hole.then_some(size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_file_is_a_hole_and_nothing_follows_it() {
        let size = 2 * PIECE_BYTES + 9;
        let seek = |wants_hole| {
            [7, PIECE_BYTES + 7, size - 1, size]
                .map(|at| seek_in(&[5, HOLE, 6], size, at, wants_hole))
        };
        assert_eq!(seek(true), [Some(PIECE_BYTES), Some(PIECE_BYTES + 7), Some(size), None]);
        assert_eq!(seek(false), [Some(7), Some(2 * PIECE_BYTES), Some(size - 1), None]);
    }
}
