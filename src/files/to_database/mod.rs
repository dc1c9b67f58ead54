//! Turns an ordinary file into a replicated database, when SQLite takes its first lock on it.
//!
//! The mount stores two kinds of things. An ordinary file is an entry of the *tree*, an internal replicated SQLite
//! database, and its writes are committed when it is closed. A database is replicated transaction by transaction. Every
//! database that is created or copied on the mount starts as an ordinary file, possibly with a `-wal`, `-journal` and
//! `-shm` beside it. These four files are its *parts*.
//!
//! The conversion waits for SQLite's first lock, because until then a copy may be incomplete: `cp -a` closes the main
//! file first, which is a valid database that lacks the transactions in its WAL. At that lock,
//! [`ToDatabase::turn_into_database`] takes three steps:
//!
//! 1. It *publishes* (commits) the writes to the parts that only this node has ([`local_writes`]).
//! 2. It leaves early in the cases that are cheap to recognise. SQLite asks again with each transaction on a file that
//!    stays ordinary.
//! 3. It inspects the parts in one transaction, which has the last word, and converts them if it can ([`convert`]).
//!
//! # Rules
//!
//! - **A conversion drops no byte.** A file becomes a database together with its WAL or journal, and keeps its inode.
//!   It is converted only if no byte is dropped, and no program goes on using it as an ordinary file. Otherwise one
//!   SELECT could turn a file into a database while Turso, an engine with locks of its own, still commits to the file.
//!   Nobody would see those commits.

mod convert;
mod empty;
mod import;
mod local_writes;
mod parts;
mod rejection;

use std::sync::Arc;

use super::context::Context;
use super::conversion_lock::{ConversionLocks, use_by_locks};
use super::error::Result;
use super::instance::FileInstance;
use super::publish::Publisher;
use super::queue::ChangeKind;
use super::tables::{FileId, Tables};
use litefs_py_base::DatabaseName;
use litefs_py_logic::life_cycle::FileUse;
use rejection::{LastRejection, Rejection, name_of};

/// The program that asks for SQLite's first lock.
#[derive(Clone, Copy)]
pub struct SqliteCaller {
    pub uid: u32,
    /// The id of the calling thread.
    pub thread: u32,
    /// The FUSE handle through which it locks.
    pub handle: u64,
}

/// How an attempt to convert a file has ended.
enum Outcome {
    IsDatabase,
    StaysOrdinary(Rejection),
}

/// Returns the path of a file, or `None` if it is removed.
fn path_of(tables: &Tables<'_>, file: FileId) -> Result<Option<Vec<u8>>> {
    if tables.entries().get_unless_removed(file)?.is_none() {
        return Ok(None);
    }
    tables.entries().path(file).map(Some)
}

/// Makes a database of a file when SQLite first locks it, and remembers the last file that cannot be one.
pub struct ToDatabase {
    context: Arc<Context>,
    conversion_locks: ConversionLocks,
    /// Commits the writes to an open file that only this node has so far.
    publisher: Arc<Publisher>,
    last_rejection: LastRejection,
}

impl ToDatabase {
    pub(crate) fn new(context: &Arc<Context>, publisher: &Arc<Publisher>) -> Self {
        Self {
            context: Arc::clone(context),
            conversion_locks: ConversionLocks::new(&context.leases),
            publisher: Arc::clone(publisher),
            last_rejection: LastRejection::default(),
        }
    }

    /// Returns the database that has taken the place of this file, if one has.
    pub fn database_of(&self, file: FileId) -> Result<Option<DatabaseName>> {
        let path = self.context.tree.read(|tables| path_of(tables, file))?;
        path.map_or(Ok(None), |path| self.context.tree.database_at(&path))
    }

    /// Handles SQLite's request for a lock in an ordinary file. Returns the database that the file is from now on, or
    /// `None` if it stays an ordinary file.
    pub async fn turn_into_database(
        self: &Arc<Self>,
        instance: FileInstance,
        caller: SqliteCaller,
    ) -> Result<Option<DatabaseName>> {
        let open = self.context.open_files.get(instance)?;
        let file = instance.file;
        // A file with a byte-range lock is in use as an ordinary file, and stays one.
        if self.is_range_locked_here(file)? {
            return Ok(None);
        }
        self.publish_file(&open, caller).await?;
        if let Some(name) = self.database_of(file)? {
            return Ok(Some(name));
        }
        // Read the path and the locks of all nodes. The commit queue runs this on the newest tree.
        let find =
            move |tables: &Tables<'_>| Ok((path_of(tables, file)?, use_by_locks(tables, file)?));
        let (path, file_use) = self.context.queue.submit(ChangeKind::Small, find).await?;
        let Some(path) = path else { return Ok(None) };
        // In an application's directory, only the node that runs the application may change files. A reader on another
        // node uses the file as it is.
        if self.context.tree.check_path_writable(&path).is_err() {
            return Ok(None);
        }
        let name = match name_of(&path) {
            Ok(name) => name,
            Err(rejection) => {
                self.warn_stays_ordinary(file, &path, &rejection);
                return Ok(None);
            }
        };
        // Only an unused file is about to be imported, which needs all its parts. For any other, the inspection gives
        // the reason why it stays ordinary, or waits for the conversion that is under way.
        if file_use == FileUse::Unused {
            self.publish_parts(&name, caller).await?;
        }
        match self.convert_if_possible(&open, &name, caller).await? {
            Outcome::IsDatabase => Ok(Some(name)),
            Outcome::StaysOrdinary(rejection) => {
                self.warn_stays_ordinary(file, &path, &rejection);
                Ok(None)
            }
        }
    }

    /// Whether a program of this node holds a byte-range lock on the file. This node's copy of the tree may lag, but it
    /// always has the node's own locks, so a local read is enough.
    fn is_range_locked_here(&self, file: FileId) -> Result<bool> {
        Ok(self
            .context
            .leases
            .local_locks()
            .any_held_or_lost(|locker, _| locker.file == file && !locker.is_flock)
            && self.context.tree.read(|tables| use_by_locks(tables, file))? == FileUse::Used)
    }

    /// Logs why a file stays ordinary, unless the last such message was about the same file.
    fn warn_stays_ordinary(&self, file: FileId, path: &[u8], Rejection(why): &Rejection) {
        let last_warned_about = self.last_rejection.replace_logged(file);
        if last_warned_about != file {
            let path = String::from_utf8_lossy(path);
            tracing::warn!(%path, "SQLite uses this file as an ordinary file, which is slow: {why}");
        }
    }
}
