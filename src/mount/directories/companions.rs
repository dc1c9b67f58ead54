//! Handles what programs do to the *companions* of a database: its `-journal`, `-wal`, `-shm` and the generated `-pos`.
//!
//! While SQLite uses the database on this node, only SQLite may change a companion, and its requests are passed on to the
//! handlers for databases ([`Answer::PassToDatabase`]). A closed database acts as one complete file. If a program such as
//! `cp` then creates or overwrites a companion, the database first turns into an ordinary file. No handle of it is open on
//! this node then, so none has to be moved to the file.
//!
//! The handlers are methods of [`Call`], which is one FUSE `request` with the mount's inode table (`shared.inodes`) and
//! its ordinary files (`tree`). A [`KnownDatabase`] is that table's entry for a database. The handlers end like this:
//!
//! | Result | Meaning |
//! |---|---|
//! | [`Answer::PassToDatabase`] | The handlers for databases answer the request. |
//! | [`Answer::PassToDatabaseAt`] | The same, and they also get the companion's path. |
//! | [`Answer::Done`] | The request succeeds, with an empty reply. |
//! | [`Call::retry_open`], [`reroute`] | The database has become a file. An ESTALE makes the request run again on it. |

use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::call::{Answer, Call, Result, errno};
use super::retries::reroute;
use crate::nodes::database::KnownDatabase;
use crate::nodes::names::Part;
use crate::process;
use litefs_py_base::DatabaseName;
use litefs_py_commit::IgnoredPrograms;
use litefs_py_files::{CLOSE_TIMEOUT, FileError};
use litefs_py_fuse::OpenFlags;

/// How often [`Call::wait_until_closed`] looks whether a database is still open.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The argument of `turn_into_files` with which no empty companion files are created beside the converted file.
pub const NO_COMPANIONS: &[&str] = &[];

/// Returns the path of one of a database's files from the root of the mount.
pub fn path_of(name: &DatabaseName, suffix: &str) -> Vec<u8> {
    format!("{name}{suffix}").into_bytes()
}

/// Whether the `-wal` and the `-shm` of a database are visible. They are while SQLite uses the database. In the root
/// directory they also stay afterwards, until a program removes them.
pub fn shows_wal(database: &KnownDatabase) -> bool {
    let (directory, _) = database.name.split();
    let is_in_root = directory.is_empty();
    database.storage.is_used_by_sqlite()
        || (is_in_root && !database.is_wal_removed.load(Ordering::Relaxed))
}

impl Call<'_> {
    /// Answers the lookup of a companion. A `-wal` or `-shm` is found only if [`shows_wal`] says so. The exception is
    /// the daemon's own thread that opens the `-shm` through the mount, in order to share it with the applications.
    pub fn find_companion(&self, name: &DatabaseName, suffix: &str) -> Result<Answer> {
        let is_wal_or_shm = [Part::Wal.suffix(), Part::Shm.suffix()].contains(&suffix);
        let is_hidden = |database: Arc<KnownDatabase>| {
            !database.shm.is_daemon_thread(self.request.thread) && !shows_wal(&database)
        };
        if is_wal_or_shm && self.shared.inodes.find(name).is_none_or(is_hidden) {
            return errno(libc::ENOENT);
        }
        Ok(Answer::PassToDatabaseAt(path_of(name, suffix)))
    }

    /// Handles the unlink of a companion. It always succeeds for a program other than SQLite, because `rm -r` may get to a
    /// companion before the main file. But it removes only a `-journal`, and at most hides the others.
    pub async fn unlink_companion(&self, name: &DatabaseName, suffix: &str) -> Result<Answer> {
        let database = self.find_database(name)?;
        // SQLite commits a transaction by removing the journal.
        if suffix == Part::Journal.suffix() {
            return Ok(Answer::PassToDatabaseAt(path_of(name, suffix)));
        }
        let is_closed = self.wait_until_closed(&database).await;
        if !is_closed {
            // If the caller uses the database exclusively, this is SQLite ending its WAL, which has to take effect.
            // Otherwise the file stays until the main file is removed.
            let is_from_sqlite =
                database.storage.is_used_exclusively_by(process::of_thread(self.request.thread));
            return Ok(if is_from_sqlite {
                Answer::PassToDatabaseAt(path_of(name, suffix))
            } else {
                Answer::Done
            });
        }
        // The main file of a closed database reads as if the WAL were checkpointed, so hiding `-wal` and `-shm` is
        // enough.
        if suffix != Part::Position.suffix() {
            database.is_wal_removed.store(true, Ordering::Relaxed);
        }
        Ok(Answer::Done)
    }

    /// Prepares the OPEN of a companion. If the program means to overwrite it, a closed database becomes an ordinary
    /// file first.
    pub async fn open_companion(
        &self,
        database: &KnownDatabase,
        part: Part,
        flags: OpenFlags,
    ) -> Result<Answer> {
        // `O_RDWR` does not count as overwriting, because such a program may only want the file's locks.
        let is_write_only = flags.writes() && !flags.reads_and_writes();
        let overwrites = flags.truncates() || is_write_only;
        if overwrites && part != Part::Position && self.wait_until_closed(database).await {
            self.convert_with_empty_companion(database, part).await?;
            return self.retry_open();
        }
        if flags.truncates() {
            let why = "only SQLite writes the files beside a database that is open; close the database first";
            return Err(FileError::refused(libc::EPERM, why));
        }
        Ok(Answer::PassToDatabase)
    }

    /// Prepares the truncation of a companion. If the database is closed, that cannot be SQLite's, and the database
    /// becomes an ordinary file. The kernel then looks the name up again (`do_sys_truncate`).
    pub async fn truncate_companion(&self, database: &KnownDatabase, part: Part) -> Result<Answer> {
        if !self.wait_until_closed(database).await {
            return Ok(Answer::PassToDatabase);
        }
        self.convert_with_empty_companion(database, part).await?;
        reroute()
    }

    /// Prepares the creation of a companion file. Turns the database into an ordinary file if it is closed, and returns
    /// whether it did. Unlike [`Self::convert_with_empty_companion`], it leaves the creation to the caller.
    pub async fn turn_into_file_if_closed(&self, name: &DatabaseName) -> Result<bool> {
        let is_closed = self.wait_until_closed(&*self.find_database(name)?).await;
        if is_closed {
            self.tree
                .to_file
                .turn_into_files(from_ref(name), IgnoredPrograms::Nobody, NO_COMPANIONS)
                .await?;
        }
        Ok(is_closed)
    }

    /// Turns the database into an ordinary file, and this companion into an empty ordinary file.
    async fn convert_with_empty_companion(
        &self,
        database: &KnownDatabase,
        part: Part,
    ) -> Result<()> {
        let companions: &[&str] = match part {
            Part::Journal => &["-journal"],
            Part::Wal => &["-wal"],
            Part::Shm => &["-shm"],
            Part::Main | Part::Position => NO_COMPANIONS,
        };
        self.tree
            .to_file
            .turn_into_files(from_ref(&database.name), IgnoredPrograms::Nobody, companions)
            .await
    }

    /// Waits until no program on this node has the database open. Returns false if it stays open, or was deleted or
    /// replaced.
    ///
    /// The kernel reports a last close a moment after `close` has returned, so the wait lasts up to [`CLOSE_TIMEOUT`]. If
    /// SQLite uses one of the handles, it ends at once.
    async fn wait_until_closed(&self, database: &KnownDatabase) -> bool {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while database.storage.has_open_handles() {
            let is_used_by_sqlite = database.storage.is_used_by_sqlite();
            if is_used_by_sqlite || Instant::now() >= deadline {
                return false;
            }
            self.tree.sleep(POLL_INTERVAL).await;
        }
        self.shared.inodes.is_current(database)
    }
}
