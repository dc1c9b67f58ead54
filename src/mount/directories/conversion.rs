//! Turns a database back into an ordinary file when a program turns out to use it without SQLite.
//!
//! SQLCipher takes SQLite's locks, and then writes a header that is not SQLite's. Turso takes a lock that SQLite never
//! takes. Such programs need an ordinary file after all. So each lock or write on a database's main file is an [`Event`]
//! for the pure state machine in `life_cycle`, and [`Call::follow_life_cycle`] carries out the [`Step`] that it demands.
//!
//! Ordinary files are *entries* of the *tree*, the replicated store of directories and files. A database is stored
//! outside the tree, and the file that it began as stays hidden *beneath* it. There are two kinds of conversion:
//!
//! - A database that has commits becomes a file on all nodes ([`Call::convert_keeping_handles`]).
//! - An *empty database* is an empty file that SQLite has locked, but not committed to. The other nodes still see the
//!   file, so this node only has to hand its state back to that ([`Call::revert_empty_database`]).

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::time::Duration;

use super::call::{Answer, Call, Result, errno, reroute};
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use crate::nodes::table::KnownDatabase;
use litefs_py_commit::IgnoredPrograms;
use litefs_py_commit::file_api::life_cycle::{Call as Event, DatabaseUse, FileUse, Form, Step};
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{Entry, FileError, FileInstance, Opener, WriteMode};
use litefs_py_fuse::Operation;

/// The number of bytes of an unfinished transaction that are copied into the file at once.
const CHUNK_BYTES: u32 = 1 << 20;

/// A lock that waits for the connections of a database to close is tried again after this time.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The reason that is logged when a conversion is refused.
const SHARED_USE: &str = "one program uses this file as a database, and another as an ordinary file; let one of them close it";

/// Translates a request on a main file into the state machine's input. Returns `None` if it cannot cause a conversion.
pub(super) fn life_cycle_event(operation: &Operation<'_>) -> Option<Event> {
    match operation {
        Operation::SetLock(lock) if !lock.is_flock => {
            let (kind, range) = crate::locks::kind_and_range(lock).ok()?;
            Event::from_lock(kind, range)
        }
        Operation::Write { offset, data, .. } => Some(Event::from_write(*offset, data)),
        Operation::SetAttributes(wanted) if wanted.size.is_some() => Some(Event::WriteOrTruncate),
        Operation::Allocate { .. } => Some(Event::WriteOrTruncate),
        _ => None,
    }
}

/// Whether it is certain, without reading the tree, that a request causes no conversion.
pub(super) fn stays_a_database(database: &KnownDatabase, operation: &Operation<'_>) -> bool {
    let Some(event) = life_cycle_event(operation) else { return true };
    let database_use = database.storage.database_use();
    let is_empty_database = database.storage.is_only_here();
    let form = if is_empty_database {
        // Only the tree knows whether programs use the file beneath, so assume the worse case, that they do.
        Form::EmptyDatabase(FileUse::Used, database_use)
    } else {
        Form::Database(database_use)
    };
    form.step(event) == Step::Stay
}

impl Call<'_> {
    /// Changes the database into a file if `event` demands it, with the results of [`Self::take_step`]. If other programs
    /// are in the way, a blocking lock request (`F_SETLKW`) keeps trying until its program gets a signal.
    pub async fn follow_life_cycle(
        &self,
        database: &KnownDatabase,
        event: Event,
    ) -> Result<Answer> {
        // The database was deleted or replaced, so there is nothing to convert.
        if !self.shared.inodes.is_current(database) {
            return Ok(Answer::PassToDatabase);
        }
        let is_blocking_lock =
            matches!(&self.request.operation, Operation::SetLock(lock) if lock.wait);
        let mut interrupt = pin!(self.context.interrupts.until_raised(self.request.number()));
        loop {
            match self.take_step(database, event).await {
                Err(error) if is_blocking_lock && error.errno() == libc::EAGAIN => {}
                answer => return answer,
            }
            let is_interrupted = tokio::time::timeout(RETRY_DELAY, &mut interrupt).await.is_ok();
            if is_interrupted {
                return errno(libc::EINTR);
            }
            if !self.shared.inodes.is_current(database) {
                return errno(libc::ESTALE);
            }
        }
    }

    /// Asks the state machine what `event` demands, and does that. The request is then passed to the database, or rerouted
    /// to the new file. It fails with EAGAIN if other programs are in the way.
    async fn take_step(&self, database: &KnownDatabase, event: Event) -> Result<Answer> {
        let is_empty_database = database.storage.is_only_here();
        let database_use = database.storage.database_use();
        let step = if is_empty_database {
            // This also looks up in the tree whether programs have used the file beneath meanwhile.
            self.tree.to_database.prepare_call_on_empty(&database.name, database_use, event).await?
        } else {
            Form::Database(database_use).step(event)
        };
        match step {
            // A step towards a database is prepared by now, and the first commit completes it.
            Step::Stay | Step::ToDatabase | Step::ToEmptyDatabase => Ok(Answer::PassToDatabase),
            Step::Wait | Step::Refuse => Err(FileError::refused(libc::EAGAIN, SHARED_USE)),
            Step::ToFile if is_empty_database => {
                self.revert_empty_database(database, database_use).await?;
                reroute()
            }
            Step::ToFile => match self.convert_keeping_handles(database).await {
                Ok(()) => reroute(),
                // A program on some node has the database open. For a lock request, that has to look like a conflict.
                Err(error) if event == Event::OtherWriteLock && error.errno() == libc::EBUSY => {
                    Err(FileError::refused(libc::EAGAIN, SHARED_USE))
                }
                Err(error) => Err(error),
            },
        }
    }

    /// Turns an empty database back into the file beneath it, even in the middle of its first transaction. The file takes
    /// over the locks, the journal, the handles and the pages written so far.
    async fn revert_empty_database(
        &self,
        database: &KnownDatabase,
        database_use: DatabaseUse,
    ) -> Result<()> {
        let entry = self.tree.entry_at(database.name.as_str().as_bytes())?;
        let entry = entry.ok_or(FileError::Errno(libc::ESTALE))?;
        // The locks come first, because a locked file cannot become a database again meanwhile.
        self.take_over_locks(database, &entry).await?;

        // Save the journal, and remove the database from its name, whoever has it open. Its main file stays readable.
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
        if let Some(journal) = journal {
            self.take_over_journal(database, &entry, &journal).await?;
        }

        // The mutex keeps other requests from giving the inode to a database while it passes to the file.
        let _binding_guard = self.context.binding_lock.lock().await;
        let file = self.reopen_as_file(database, &entry)?;
        if is_in_transaction {
            self.take_over_pages(database, file.instance).await?;
        }
        self.redirect_to_file(database, file).await
    }

    /// Gives the locks on the database's main file to the ordinary file `main`.
    async fn take_over_locks(&self, database: &KnownDatabase, main: &Entry) -> Result<()> {
        // A conversion in the other direction locks the whole file, so wait until none is under way.
        self.tree.to_file.await_end_of_import(&database.name).await?;
        for lock in database.storage.main_locks() {
            self.tree.locks.adopt(main.id, lock).await?;
        }
        Ok(())
    }

    /// Copies the pages of the unfinished transaction into the file. There can be some, because a large transaction writes
    /// other pages before the header that reveals the program.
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
        // The kernel keeps using the inode of the database's journal, so make that an alias of the new file.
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
