//! Turns an ordinary file into a replicated database, when SQLite takes its first lock on it.
//!
//! The mount stores two kinds of things. An ordinary file is an entry of the *tree*, an internal replicated SQLite
//! database, and its writes are committed when it is closed. A database is replicated transaction by transaction. Every
//! database that is created or copied on the mount starts as an ordinary file, possibly with a `-wal`, `-journal` and
//! `-shm` beside it. These four files are its *parts*.
//!
//! The conversion waits for SQLite's first lock, because until then a copy may be incomplete: `cp -a` closes the main
//! file first, which is a valid database that lacks the transactions in its WAL. At that lock,
//! [`ToDatabase::turn_into_database`] commits this node's writes to the parts, and inspects them. There are three
//! cases:
//!
//! - **The file has SQLite's pages** ([`Step::ToDatabase`]). The node takes the *conversion lock*, a file lock that
//!   keeps the programs of all nodes away. It [`import`]s the parts as a database, and a second commit then drops
//!   their content ([`parts`]). So nothing is lost if the node dies in between.
//! - **The file is empty** ([`Step::ToEmptyDatabase`]). It becomes a database that only this node knows until its first
//!   commit ([`empty`]).
//! - **The file cannot be a database** ([`Rejection`]), or a program has a byte-range lock on it ([`FileUse::Used`]).
//!   It stays ordinary ([`Step::Stay`]).
//!
//! [`Form::step`] chooses among these from the file's content and its locks. While another conversion holds the
//! conversion lock, it returns [`Step::Wait`].
//!
//! # Rules
//!
//! - **A conversion drops no byte.** A file becomes a database together with its WAL or journal, and keeps its inode.
//!   It is converted only if no byte is dropped, and no program goes on using it as an ordinary file. Otherwise one
//!   SELECT could hide the file into which Turso, an engine with locks of its own, still commits.

mod empty;
mod import;
mod parts;
mod rejection;

use std::sync::Arc;

use super::context::Context;
use super::conversion_lock::{ConversionLocks, await_conversion, use_by_locks};
use super::error::{FileError, Result};
use super::instance::FileInstance;
use super::open::OpenFile;
use super::publish::{Cause, Publisher};
use super::queue::ChangeKind;
use super::tables::{FileId, Tables};
use super::to_file::find_node_with_user;
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::Databases;
use litefs_py_commit::{IgnoredPrograms, Usage};
use litefs_py_logic::life_cycle::{Call, Content, FileUse, Form, Step};
use parts::{PARTS, Parts, drop_parts, find_parts, versions_of};
use rejection::{IN_USE, LastRejection, Rejection, find_rejection, name_of};

/// The program that asks for SQLite's first lock.
#[derive(Clone, Copy)]
pub struct SqliteCaller {
    pub uid: u32,
    /// The id of the calling thread.
    pub thread: u32,
    /// The FUSE handle through which it locks.
    pub handle: u64,
}

/// What [`ToDatabase::inspect`] has found out about a file.
struct Inspection {
    /// What has to happen to the file before SQLite gets its lock.
    step: Step,
    rejection: Option<Rejection>,
    /// The caller owns the file, and has opened it for writing.
    is_writing_owner: bool,
    parts: Arc<Parts>,
}

/// How an attempt to convert a file has ended.
enum Outcome {
    IsDatabase,
    StaysOrdinary(Rejection),
}

/// Returns the path of a file, or `None` if it is removed.
fn path_of(tables: &Tables<'_>, file: FileId) -> Result<Option<Vec<u8>>> {
    if tables.entries().named(file)?.is_none() {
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
    rejection: LastRejection,
}

impl ToDatabase {
    pub(crate) fn new(context: &Arc<Context>, publisher: &Arc<Publisher>) -> Self {
        Self {
            context: Arc::clone(context),
            conversion_locks: ConversionLocks::new(&context.leases),
            publisher: Arc::clone(publisher),
            rejection: LastRejection::default(),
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
        if self.is_range_locked_here(file)? {
            return Ok(None);
        }
        self.publish(&open, caller).await?;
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
        if self.context.tree.check_grant(&path).is_err() {
            return Ok(None);
        }
        let name = match name_of(&path) {
            Ok(name) => name,
            Err(rejection) => {
                self.warn_stays_ordinary(file, &path, &rejection);
                return Ok(None);
            }
        };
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
        Ok(self.context.leases.held().has_lock(|locker, _| locker.file == file && !locker.is_flock)
            && self.context.tree.read(|tables| use_by_locks(tables, file))? == FileUse::Used)
    }

    /// Inspects the file and carries out the resulting step. It begins again if another conversion or lock came first.
    async fn convert_if_possible(
        self: &Arc<Self>,
        open: &OpenFile,
        name: &DatabaseName,
        caller: SqliteCaller,
    ) -> Result<Outcome> {
        let file = open.instance.file;
        // Keep this node's programs from writing the file until the outcome is known.
        let _writer = open.writer.lock().await;
        // `handles` says for each open handle whether it may write.
        let writes = open.draft.lock().state.handles.get(&caller.handle) == Some(&true);
        loop {
            let Some(inspection) = self.inspect(file, name, caller.uid, writes).await? else {
                // Somebody else has converted the file meanwhile.
                return Ok(Outcome::IsDatabase);
            };
            match inspection.step {
                // Another conversion is under way. The lock request fails with EAGAIN if that takes too long.
                Step::Wait => await_conversion(&self.context.tree, file, libc::EAGAIN).await?,
                Step::ToEmptyDatabase => {
                    let databases = &self.context.tree.databases;
                    databases.create(name).map_err(|errno| FileError::Errno(errno.0))?;
                    return Ok(Outcome::IsDatabase);
                }
                Step::ToDatabase => {
                    // `take` gets the lock only if it finds the file unused. Otherwise the inspection is outdated.
                    let find_use = move |tables: &Tables<'_>| use_by_locks(tables, file);
                    if self.conversion_locks.take(file, find_use).await? != FileUse::Unused {
                        continue;
                    }
                    let outcome = self.import_and_drop_parts(name, inspection).await;
                    self.conversion_locks.release(file).await;
                    return outcome;
                }
                // Only `Stay` occurs for an ordinary file.
                Step::Stay | Step::Refuse | Step::ToFile => {
                    let rejection =
                        inspection.rejection.unwrap_or_else(|| Rejection(IN_USE.to_owned()));
                    return Ok(Outcome::StaysOrdinary(rejection));
                }
            }
        }
    }

    /// Examines the file in a transaction on the newest tree. If it is empty and becomes a database, the files beside
    /// it are removed at once. `None` means that it is a database already.
    async fn inspect(
        self: &Arc<Self>,
        file: FileId,
        name: &DatabaseName,
        uid: u32,
        writes: bool,
    ) -> Result<Option<Inspection>> {
        let name = name.clone();
        let this = Arc::clone(self);
        let inspect = move |tables: &Tables<'_>| {
            let parts = find_parts(tables, &name)?;
            // The file may have been renamed or replaced since its path was read.
            let Some(main) = parts[0].clone().filter(|main| main.id == file) else {
                return Err(FileError::Errno(libc::EAGAIN));
            };
            if this.context.tree.database_at(name.as_str().as_bytes())?.is_some() {
                return Ok(None);
            }
            // This fails if the file belongs to an application that another node runs.
            this.context.tree.check_grant_of_entry(tables, file)?;
            let rejection = find_rejection(tables, &main, &parts, uid, writes)?
                .or_else(|| this.rejection.reason_for(&versions_of(&parts)).map(Rejection));
            let content = match (&rejection, main.size) {
                (Some(_), _) => Content::Other,
                (None, 0) => Content::Empty,
                (None, _) => Content::Pages,
            };
            let step = Form::File(content, use_by_locks(tables, file)?).step(Call::SqliteLock);
            let is_writing_owner = writes && uid == main.permissions.uid;
            if step == Step::ToEmptyDatabase {
                drop_parts(&this.context.tree, tables, &name, &parts, is_writing_owner)?;
            }
            Ok(Some(Inspection { step, rejection, is_writing_owner, parts: Arc::new(parts) }))
        };
        self.context.queue.submit_and_fetch(ChangeKind::Small, inspect).await
    }

    /// Imports the database, and then drops the content of its parts. The caller holds the conversion lock.
    async fn import_and_drop_parts(
        self: &Arc<Self>,
        name: &DatabaseName,
        inspection: Inspection,
    ) -> Result<Outcome> {
        let Inspection { is_writing_owner, parts, .. } = inspection;
        let name_to_import = name.clone();
        let parts_to_import = Arc::clone(&parts);
        let this = Arc::clone(self);
        let import = move || this.import(&name_to_import, &parts_to_import);
        match self.context.slow_pool.try_run(import).await {
            Ok(Outcome::StaysOrdinary(rejection)) => return Ok(Outcome::StaysOrdinary(rejection)),
            // The error does not count if another node has imported the database first.
            Err(error) if self.context.tree.database_at(name.as_str().as_bytes())?.is_none() => {
                return Err(error);
            }
            _ => {}
        }
        // Drop the parts only while the database exists, because otherwise they are the only copy.
        let owned_name = name.clone();
        let tree = Arc::clone(&self.context.tree);
        let tidy_up = move |tables: &Tables<'_>| match tree.databases.find(&owned_name) {
            Some(_) => drop_parts(&tree, tables, &owned_name, &parts, is_writing_owner),
            None => Ok(()),
        };
        self.context.queue.submit_and_fetch(ChangeKind::Small, tidy_up).await?;
        Ok(Outcome::IsDatabase)
    }

    /// Commits the local writes to an open file, including those that other handles have stored through a mapping.
    async fn publish(&self, open: &Arc<OpenFile>, caller: SqliteCaller) -> Result<()> {
        let may_be_mapped = {
            let mut openers = open.draft.lock().state.users.openers.clone().into_iter();
            openers.any(|(handle, opener)| opener.is_read_write && handle != caller.handle)
        };
        if may_be_mapped {
            // The kernel writes dirty pages back to the daemon before it drops them from its cache.
            self.context.notifier.drop_cache(open).await?;
        }
        self.publisher.publish(open, Cause::Call(caller.thread)).await
    }

    /// Commits what programs on this node have written to the parts. Fails while a program on any node goes on writing
    /// them.
    async fn publish_parts(&self, name: &DatabaseName, caller: SqliteCaller) -> Result<()> {
        for entry in
            self.context.tree.read(|tables| find_parts(tables, name))?.into_iter().flatten()
        {
            for open in self.context.open_files.of_file(entry.id) {
                self.publish(&open, caller).await?;
            }
        }
        let is_writer = |usage: Usage| usage.is_written_as_file;
        let writer = find_node_with_user(
            &self.context.tree,
            &self.context.slow_pool,
            name,
            is_writer,
            IgnoredPrograms::Nobody,
        );
        let Some(node) = writer.await? else { return Ok(()) };
        let why =
            format!("a program on {node} is writing {name} without SQLite; let it close the file");
        Err(FileError::refused(libc::EAGAIN, why))
    }

    /// Logs why a file stays ordinary, unless the last such message was about the same file.
    fn warn_stays_ordinary(&self, file: FileId, path: &[u8], Rejection(why): &Rejection) {
        let last_warned_about = self.rejection.replace_logged(file);
        if last_warned_about != file {
            let path = String::from_utf8_lossy(path);
            tracing::warn!(%path, "SQLite uses this file as an ordinary file, which is slow: {why}");
        }
    }

    /// Whether a program on this node is in the middle of copying this database, or has a file beside it open for
    /// writing.
    pub(super) fn is_written(&self, name: &DatabaseName) -> bool {
        let entries = self.context.tree.read(|tables| find_parts(tables, name)).unwrap_or_default();
        let mut entries =
            PARTS.iter().zip(entries).filter_map(|(suffix, entry)| Some((suffix, entry?)));
        entries.any(|(suffix, entry)| {
            self.context.open_files.of_file(entry.id).iter().any(|open| {
                let state = &open.draft.lock().state;
                let is_kept_open = !suffix.is_empty() && state.has_writer();
                // The writes of a fenced file will never be committed to it, for example because its program lost a
                // lock.
                (state.is_unpublished() || is_kept_open) && !state.stage.is_fenced()
            })
        })
    }
}
