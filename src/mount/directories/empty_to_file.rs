//! Turns an *empty database*, an empty file that SQLite has locked but not committed to, back into that ordinary file.
//!
//! The mount replicates a database by its transactions, and an ordinary file by its bytes. It takes an empty file for a
//! database as soon as a program takes SQLite's locks on it. That guess can be wrong: `SQLCipher` takes those locks,
//! and then writes a header that is not SQLite's. The program needs an ordinary file after all, in the middle of its
//! first transaction, and must not notice the change.
//!
//! Only this node knows an empty database. The other nodes still see the empty file, which is an [`Entry`] of the
//! *tree*, the replicated store of directories and ordinary files. So [`Call::revert_empty_database`] only has to move
//! this node's state from the database to that file:
//!
//! - The source is `database.storage`, with the database's files, locks and open handles.
//! - The destination is `self.tree`. There, a [`FileInstance`] is one open version of an ordinary file.
//!
//! A [`Call`] is the FUSE request that has revealed the wrong guess, with the mount's state in its `context`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::call::{Call, Result, errno};
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use litefs_py_commit::IgnoredPrograms;
use litefs_py_commit::file_api::life_cycle::DatabaseUse;
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{Entry, FileError, FileInstance, Opener, WriteMode};

/// The number of bytes of an unfinished transaction that are copied into the file at once.
const CHUNK_BYTES: u32 = 1 << 20;

impl Call<'_> {
    /// Gives the file the locks, the journal, the handles and the pages of the database. `database_use` says whether a
    /// connection holds a lock, and so may be in the middle of the first transaction.
    pub async fn revert_empty_database(
        &self,
        database: &KnownDatabase,
        database_use: DatabaseUse,
    ) -> Result<()> {
        let entry = self.tree.entry_at(database.name.as_str().as_bytes())?;
        let entry = entry.ok_or(FileError::Errno(libc::ESTALE))?;
        // 1. Move the locks. They come first, because a locked file cannot become a database again meanwhile.
        self.take_over_locks(database, &entry).await?;

        // 2. Read the journal, and discard the database even though programs have it open. That frees its name, but the
        //    pages of its main file can still be read in step 4.
        let is_in_transaction =
            database_use == DatabaseUse::Locked && database.storage.exists(FileKind::Journal);
        let journal = if is_in_transaction {
            Some(read_chunk(database, FileKind::Journal, 0)?)
        } else {
            None
        };
        let is_discarded =
            self.tree.to_file.discard_empty(&database.name, IgnoredPrograms::Anybody);
        if !is_discarded {
            return Err(FileError::refused(
                libc::EAGAIN,
                "the database has just got its first commit",
            ));
        }
        // 3. The journal's name is free now, so it can become an ordinary file.
        if let Some(journal) = journal {
            self.take_over_journal(database, &entry, &journal).await?;
        }

        // 4. Move the handles, the pages and the inode of the main file. The mutex keeps other requests from giving the
        //    inode to a database meanwhile.
        let _binding_guard = self.context.binding_lock.lock().await;
        let file = self.reopen_as_file(database, &entry)?;
        if is_in_transaction {
            self.take_over_pages(database, file.instance).await?;
        }
        self.redirect_to_file(database, file).await
    }

    /// Gives the locks on the database's main file to the ordinary file `main`.
    async fn take_over_locks(&self, database: &KnownDatabase, main: &Entry) -> Result<()> {
        // The conversion of a file into a database (an *import*) locks the whole file, so wait until none is under way.
        self.tree.to_file.await_end_of_import(&database.name).await?;
        for lock in database.storage.main_locks() {
            self.tree.locks.adopt(main.id, lock).await?;
        }
        Ok(())
    }

    /// Copies the pages of the unfinished transaction into the file. There can be some, because a large transaction
    /// writes other pages before page 1, whose header shows that this is no SQLite database.
    async fn take_over_pages(&self, database: &KnownDatabase, file: FileInstance) -> Result<()> {
        let mut offset = 0;
        loop {
            let pages = read_chunk(database, FileKind::Database, offset)?;
            if pages.is_empty() {
                return Ok(());
            }
            self.write_at(file, offset, &pages).await?;
            offset += pages.len() as u64;
        }
    }

    /// Creates an ordinary `-journal` file with these `bytes` beside the file `main`, and redirects the inode and the
    /// open handles of the database's journal to it. The journal of an empty database has only headers, so one chunk is
    /// all of it.
    async fn take_over_journal(
        &self,
        database: &KnownDatabase,
        main: &Entry,
        bytes: &[u8],
    ) -> Result<()> {
        let name = [&main.name, Part::Journal.suffix().as_bytes()].concat();
        let mode = main.permissions.mode;
        let no_link_target = OsStr::new("");
        let (instance, _) =
            self.make(main.parent, OsStr::from_bytes(&name), mode, no_link_target).await?;
        let opener =
            Opener { pid: crate::process::of_thread(self.request.thread), ..Opener::default() };
        let handles = database.storage.handles_of(FileKind::Journal);
        for handle in &handles {
            self.tree.content.open(instance, handle.0, Access::Write, opener)?;
        }
        self.write_at(instance, 0, bytes).await?;
        // The kernel keeps using the inode of the database's journal, whose number follows from the database's `slot`.
        // An entry in `aliases` sends the requests for that inode to the new file.
        if let Some(journal_inode) =
            (Inode::Part { slot: database.slot, part: Part::Journal }).number()
        {
            self.context.aliases.write().insert(journal_inode, instance);
        }
        let lock_owner = None;
        for handle in handles {
            database.storage.release(FileKind::Journal, handle, lock_owner);
        }
        Ok(())
    }

    async fn write_at(&self, instance: FileInstance, offset: u64, bytes: &[u8]) -> Result<()> {
        let thread = self.request.thread;
        self.tree.content.write(instance, offset, bytes, WriteMode::AtOffset, thread).await
    }
}

/// Reads up to [`CHUNK_BYTES`] of a file of the database. The daemon has no handle of its own, and passes 0.
fn read_chunk(database: &KnownDatabase, kind: FileKind, offset: u64) -> Result<Vec<u8>> {
    database.storage.read(kind, Handle(0), offset, CHUNK_BYTES).or_else(|error| errno(error.0))
}
