//! Turns a database back into an ordinary file when a program turns out to use it without SQLite.
//!
//! The mount replicates a database by its transactions, and an ordinary file by its bytes. A file becomes a database
//! when a program takes SQLite's locks on it. But SQLCipher takes those locks, and then writes a header that is not
//! SQLite's. Turso takes a lock that SQLite never takes. Such programs need an ordinary file after all.
//!
//! So [`life_cycle_event`] makes an [`Event`] of each lock or write on a database's main file, for a pure state
//! machine, [`Form::step`]. Its other input is the database's [`Form`], which says two things:
//!
//! - Whether SQLite uses the database on this node (`database_use`).
//! - Whether it is an *empty database*: an empty file that SQLite has locked, but not committed to. The other nodes still
//!   see that file, so it also matters whether their programs use it ([`FileUse`]).
//!
//! [`stays_a_database`] is a quick test for the usual case. Otherwise [`Call::convert_if_needed`] carries out the
//! resulting [`Step`]. A [`Call`] is one FUSE request that is being handled, and its `tree` has the ordinary files.
//!
//! | Step | For example | The request |
//! |---|---|---|
//! | `Stay` | SQLite locks or writes | Is passed to the database |
//! | `ToDatabase` | SQLite begins the first commit of an empty database | Is passed to the database |
//! | `Wait` | Another conversion is under way | Fails with EAGAIN |
//! | `Refuse` | Turso locks while SQLite is connected | Fails with EAGAIN |
//! | `ToFile` | Another program writes while SQLite is not connected | Runs again on the new file ([`reroute`]) |

use std::pin::pin;
use std::time::Duration;

use super::call::{Answer, Call, Result, errno};
use super::retries::reroute;
use crate::nodes::database::KnownDatabase;
use litefs_py_commit::file_api::life_cycle::{Call as Event, FileUse, Form, Step};
use litefs_py_files::FileError;
use litefs_py_fuse::Operation;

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

/// Whether a database is empty, so that no other node knows of it yet.
fn is_empty(database: &KnownDatabase) -> bool {
    database.storage.is_only_here()
}

/// Whether it is certain, without looking at the ordinary files, that a request causes no conversion.
pub(super) fn stays_a_database(database: &KnownDatabase, operation: &Operation<'_>) -> bool {
    let Some(event) = life_cycle_event(operation) else { return true };
    let database_use = database.storage.database_use();
    let form = if is_empty(database) {
        // Whether programs use the file is not known here, so assume the worse case, that they do.
        Form::EmptyDatabase(FileUse::Used, database_use)
    } else {
        Form::Database(database_use)
    };
    form.step(event) == Step::Stay
}

impl Call<'_> {
    /// Turns the database into a file if `event` demands it. If other programs are in the way, a blocking lock request
    /// (`F_SETLKW`) keeps trying until its program gets a signal.
    pub async fn convert_if_needed(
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

    /// Asks the state machine what `event` demands, and does that, as the table above says.
    async fn take_step(&self, database: &KnownDatabase, event: Event) -> Result<Answer> {
        let is_empty_database = is_empty(database);
        let database_use = database.storage.database_use();
        let step = if is_empty_database {
            // This finds out the `FileUse`, and then asks the state machine. For `ToDatabase`, it also locks the file
            // against other nodes until the first commit has ended.
            self.tree.to_database.prepare_call_on_empty(&database.name, database_use, event).await?
        } else {
            Form::Database(database_use).step(event)
        };
        match step {
            // The step `ToEmptyDatabase` is only for files, and does not occur here.
            Step::Stay | Step::ToDatabase | Step::ToEmptyDatabase => Ok(Answer::PassToDatabase),
            Step::Wait | Step::Refuse => Err(FileError::refused(libc::EAGAIN, SHARED_USE)),
            // In both cases, the file takes over the database's content and its open handles.
            Step::ToFile if is_empty_database => {
                self.revert_empty_database(database, database_use).await?;
                reroute()
            }
            Step::ToFile => match self.convert_keeping_handles(database).await {
                Ok(()) => reroute(),
                // EBUSY says that a program on some node has the database open. `OtherWriteLock` is a lock that SQLite
                // never takes, such as Turso's. Its program has to see an ordinary conflict of locks, which is EAGAIN.
                Err(error) if event == Event::OtherWriteLock && error.errno() == libc::EBUSY => {
                    Err(FileError::refused(libc::EAGAIN, SHARED_USE))
                }
                Err(error) => Err(error),
            },
        }
    }
}
