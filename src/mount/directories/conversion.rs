//! Turns a database back into an ordinary file when a program turns out to use it without SQLite.
//!
//! A name has one of three *forms*: an ordinary file, a database, or an *empty database*. The last is an empty file that
//! SQLite has locked but not committed to, so the other nodes still see the file. The pure state machine in
//! [`life_cycle`] says which [`Step`] a lock or a write on the main file requires. For example, SQLCipher writes a header
//! that is not SQLite's, and Turso takes a lock that SQLite never takes. Both need an ordinary file.
//!
//! This module carries out the steps that begin at a database. `routing` asks [`keeps_form`] on its fast path, and
//! otherwise [`Call::follow_life_cycle`] runs before the request is handled. Here, `known.files` are the database's
//! files, and `self.files` is the *tree*, the replicated store of ordinary files. The tree keeps the *entry* of the
//! original file beneath each database.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::time::Duration;

use super::call::{Answer, Call, Result, errno};
use super::databases::ReopenedFile;
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use crate::nodes::table::KnownDatabase;
use litefs_py_commit::Except;
use litefs_py_commit::file_api::life_cycle::{self, DatabaseUse, FileUse, Form, Step};
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{Entry, FileError, Instance, Opener, Writing};
use litefs_py_fuse::Operation;

/// The number of bytes of an unfinished transaction that are copied into the file at once.
const CHUNK_BYTES: u32 = 1 << 20;

/// A lock that waits for the connections of a database to close is tried again after this time.
const RETRY_DELAY: Duration = Duration::from_millis(100);

const SHARED_USE: &str = "one program uses this file as a database, and another as an ordinary file; let one of them close it";

/// Translates a request on a main file into the state machine's input. Returns `None` if it cannot change the form.
pub(super) fn call_of(operation: &Operation<'_>) -> Option<life_cycle::Call> {
    match operation {
        Operation::SetLock(asked) if !asked.is_flock => {
            let (kind, range) = crate::locks::kind_and_range(asked).ok()?;
            life_cycle::Call::of_lock(kind, range)
        }
        Operation::Write { offset, data, .. } => Some(life_cycle::Call::of_write(*offset, data)),
        Operation::SetAttributes(wanted) if wanted.size.is_some() => Some(life_cycle::Call::Change),
        Operation::Allocate { .. } => Some(life_cycle::Call::Change),
        _ => None,
    }
}

/// Whether it is certain, without reading the tree, that a request leaves the database's form as it is. For an empty
/// database, it assumes that other nodes use the file.
pub(super) fn keeps_form(known: &KnownDatabase, operation: &Operation<'_>) -> bool {
    call_of(operation).is_none_or(|call| {
        let used = known.files.database_use();
        let form = if known.files.is_only_here() {
            Form::EmptyDatabase(FileUse::Used, used)
        } else {
            Form::Database(used)
        };
        form.step(call) == Step::Stay
    })
}

impl Call<'_> {
    /// Takes the step that a call on the main file needs. A blocking lock request repeats a step that fails with EAGAIN,
    /// until its program gets a signal.
    pub async fn follow_life_cycle(
        &self,
        known: &KnownDatabase,
        call: life_cycle::Call,
    ) -> Result<Answer> {
        if !self.shared.inodes.is_current(known) {
            return Ok(Answer::Database);
        }
        let waits = matches!(&self.request.operation, Operation::SetLock(asked) if asked.wait);
        let mut interrupt = pin!(self.context.interrupts.until_raised(self.request.number()));
        loop {
            match self.take_step(known, call).await {
                Err(error) if waits && error.errno() == libc::EAGAIN => {}
                answer => return answer,
            }
            if tokio::time::timeout(RETRY_DELAY, &mut interrupt).await.is_ok() {
                return errno(libc::EINTR);
            }
            if !self.shared.inodes.is_current(known) {
                return errno(libc::ESTALE);
            }
        }
    }

    /// Returns [`Answer::Database`] if the database's handlers can answer the request, and ESTALE if the database has
    /// become a file, so that the request has to be routed again.
    async fn take_step(&self, known: &KnownDatabase, call: life_cycle::Call) -> Result<Answer> {
        let is_empty = known.files.is_only_here();
        let used = known.files.database_use();
        let step = if is_empty {
            self.files.to_database.step_of_empty(&known.name, used, call).await?
        } else {
            Form::Database(used).step(call)
        };
        match step {
            Step::Stay | Step::ToDatabase | Step::ToEmptyDatabase => Ok(Answer::Database),
            Step::Wait | Step::Refuse => Err(FileError::refused(libc::EAGAIN, SHARED_USE)),
            Step::ToFile if is_empty => self.revert_empty_database(known, used).await,
            Step::ToFile => match self.unbind(known).await {
                Err(error)
                    if call == life_cycle::Call::OtherWriteLock && error.errno() == libc::EBUSY =>
                {
                    Err(FileError::refused(libc::EAGAIN, SHARED_USE))
                }
                answer => answer,
            },
        }
    }

    /// Turns an empty database back into the file beneath it, even in the middle of its first transaction. The file takes
    /// over the locks, the journal, the handles and the pages written so far. The locks move first, so that nobody makes
    /// a database of the file again meanwhile.
    async fn revert_empty_database(
        &self,
        known: &KnownDatabase,
        used: DatabaseUse,
    ) -> Result<Answer> {
        let files = self.files;
        let entry = files.entry_at(known.name.as_str().as_bytes())?;
        let entry = entry.ok_or(FileError::Errno(libc::ESTALE))?;
        files.to_file.await_conversion(&known.name).await?;
        for lock in known.files.main_locks() {
            files.locks.adopt(entry.id, lock).await?;
        }
        let is_writing = used == DatabaseUse::Locked && known.files.exists(FileKind::Journal);
        let journal = if is_writing { Some(read(known, FileKind::Journal, 0)?) } else { None };
        if !files.to_file.discard_empty(&known.name, Except::Anybody) {
            return Err(FileError::refused(
                libc::EAGAIN,
                "the database has just got its first commit",
            ));
        }
        if let Some(journal) = journal {
            self.take_over_journal(known, &entry, &journal).await?;
        }
        let _binding_guard = self.context.binding.lock().await;
        let ReopenedFile { instance, handles } = self.open_beneath(known, &entry)?;
        if is_writing {
            // A large transaction may have written other pages before it writes page 1, which has the header.
            let mut offset = 0;
            loop {
                let pages = read(known, FileKind::Database, offset)?;
                if pages.is_empty() {
                    break;
                }
                self.write_at(instance, offset, &pages).await?;
                offset += pages.len() as u64;
            }
        }
        self.route_to(known, ReopenedFile { instance, handles }).await
    }

    /// Creates an ordinary file with the journal's `bytes`, and leads the journal's inode and open handles to that file.
    /// The journal of an empty database has only headers, so it fits into one chunk.
    async fn take_over_journal(
        &self,
        known: &KnownDatabase,
        main: &Entry,
        bytes: &[u8],
    ) -> Result<()> {
        let name = [&main.name, Part::Journal.suffix().as_bytes()].concat();
        let mode = main.permissions.mode;
        let (instance, _) =
            self.make(main.parent, OsStr::from_bytes(&name), mode, "".as_ref()).await?;
        let opener =
            Opener { pid: crate::process::of_thread(self.request.thread), ..Opener::default() };
        let handles = known.files.handles_of(FileKind::Journal);
        for handle in &handles {
            self.files.content.open(instance, handle.0, Access::Write, opener)?;
        }
        self.write_at(instance, 0, bytes).await?;
        let node = Inode::Part { slot: known.slot, part: Part::Journal }.number();
        self.context.aliases.write().extend(node.map(|node| (node, instance)));
        for handle in handles {
            known.files.release(FileKind::Journal, handle, None);
        }
        Ok(())
    }

    async fn write_at(&self, instance: Instance, offset: u64, bytes: &[u8]) -> Result<()> {
        let thread = self.request.thread;
        self.files.content.write(instance, offset, bytes, Writing::AtOffset, thread).await
    }
}

/// Reads one chunk of a file of the database.
fn read(known: &KnownDatabase, kind: FileKind, offset: u64) -> Result<Vec<u8>> {
    known.files.read(kind, Handle(0), offset, CHUNK_BYTES).or_else(|error| errno(error.0))
}
