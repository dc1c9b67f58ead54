//! Carries out the steps of the life cycle that begin at a database (`logic::life_cycle`).

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::time::Duration;

use super::call::{Answer, Call, Result, errno};
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use crate::nodes::table::KnownDatabase;
use litefs_py_commit::Except;
use litefs_py_commit::file_api::life_cycle::{self, DatabaseUse, FileUse, Form, Step};
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{Entry, FileError, Instance, Opener, Writing};
use litefs_py_fuse::Operation;

/// So many bytes of an unfinished transaction are moved at once.
const CHUNK_BYTES: u32 = 1 << 20;

/// A lock that waits for the connections of a database to close is tried again after this time.
const RETRY_DELAY: Duration = Duration::from_millis(100);

const SHARED_USE: &str = "one program uses this file as a database, and another as an ordinary file; let one of them close it";

/// What a request means for the life cycle of the main file that it is about.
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

/// Whether it is sure, without a look at the tree, that a request leaves the database as it is.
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
    /// Takes the step that a call on the main file needs, and passes the request on.
    pub async fn follow_life_cycle(
        &self,
        known: &KnownDatabase,
        call: life_cycle::Call,
    ) -> Result<Answer> {
        if !self.shared.inodes.is_current(known) {
            return Ok(Answer::Database);
        }
        let waits = matches!(&self.request.operation, Operation::SetLock(asked) if asked.wait);
        let mut interrupt = pin!(self.directories.interrupts.until_raised(self.request.number()));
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
            Step::ToFile if is_empty => self.dissolve(known, used).await,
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

    /// Turns a database without a commit back into the file beneath it, even in the middle of its first transaction. The
    /// locks move first, so that nobody makes a database of the file again meanwhile.
    async fn dissolve(&self, known: &KnownDatabase, used: DatabaseUse) -> Result<Answer> {
        let files = self.files;
        let entry = files.entry_at(known.name.as_str().as_bytes())?;
        let entry = entry.ok_or(FileError::Errno(libc::ESTALE))?;
        files.to_file.await_conversion(&known.name).await?;
        for lock in known.files.main_locks() {
            files.locks.adopt(entry.id, lock).await?;
        }
        let is_writing = used == DatabaseUse::Locked && known.files.exists(FileKind::Journal);
        let journal = is_writing.then(|| read(known, FileKind::Journal, 0)).transpose()?;
        if !files.to_file.discard_empty(&known.name, Except::Anybody) {
            return Err(FileError::refused(
                libc::EAGAIN,
                "the database has just got its first commit",
            ));
        }
        if let Some(journal) = journal {
            self.take_over_journal(known, &entry, &journal).await?;
        }
        let _alone = self.directories.binding.lock().await;
        let (instance, handles) = self.open_beneath(known, &entry)?;
        let mut offset = 0;
        // These are the pages that a large transaction has written before its first one.
        while let Some(pages) =
            is_writing.then(|| read(known, FileKind::Database, offset)).transpose()?
            && !pages.is_empty()
        {
            self.write_at(instance, offset, &pages).await?;
            offset += pages.len() as u64;
        }
        self.route_to(known, (instance, handles)).await
    }

    /// Makes an ordinary file of the journal, to which its open handles lead from now on. The journal of an empty
    /// database has only headers.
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
        self.directories.aliases.write().extend(node.map(|node| (node, instance)));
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

fn read(known: &KnownDatabase, kind: FileKind, offset: u64) -> Result<Vec<u8>> {
    known.files.read(kind, Handle(0), offset, CHUNK_BYTES).or_else(|error| errno(error.0))
}
