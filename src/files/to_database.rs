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
//! - **The file has SQLite's pages.** The node takes the *conversion lock*, a file lock that keeps the programs of all
//!   nodes away. It recovers a copy of the parts as SQLite would, and imports the result as a database (`import`). A
//!   second entry of the Raft log then drops the parts' content (`drop_parts`). The main file's entry stays in the
//!   tree, hidden *beneath* the database of the same path, so nothing is lost if the node dies between the two entries.
//! - **The file is empty.** It becomes an *empty database*, which only this node knows until its first commit. The
//!   other nodes still see the empty file, and may use it. [`ToDatabase::prepare_call_on_empty`] deals with that.
//! - **The file cannot be converted** ([`Rejection`]), and stays ordinary.
//!
//! [`Form::step`] is the table that chooses among the cases, and this file carries out the resulting [`Step`].
//!
//! # Rules
//!
//! - **A conversion drops no byte.** A file becomes a database together with its WAL or journal, and keeps its inode.
//!   It is converted only if no byte is dropped, and no program goes on using it as an ordinary file. Otherwise one
//!   SELECT could hide the file into which Turso, an engine with locks of its own, still commits.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::context::Context;
use super::conversion_lock::{ConversionLocks, await_conversion, use_by_locks};
use super::database_entries::file_of_database;
use super::error::{FileError, Result};
use super::finding::is_filled;
use super::instance::FileInstance;
use super::open::OpenFile;
use super::publish::{Cause, Publisher};
use super::queue::ChangeKind;
use super::space::check_room;
use super::tables::{Entry, ExpectedKind, FileId, HOLE, PIECE_BYTES, ROOT, Tables};
use super::to_file::{POLL_INTERVAL, lasting_user};
use super::tree::Tree;
use super::tree_copy::write_out;
use litefs_py_base::engine::WorkStage;
use litefs_py_base::{DatabaseName, SQLITE_MAGIC};
use litefs_py_commit::file_api::{DatabaseFiles, Databases};
use litefs_py_commit::{IgnoredUsers, Usage};
use litefs_py_logic::life_cycle::{Call, Content, DatabaseUse, FileUse, Form, Step};
use litefs_py_store::{
    DatabaseHeader, SqliteFile, SqliteFileError, beside, play_back, read_schema,
};

/// The files that make a database together, by their suffixes.
const PARTS: [&str; 4] = ["", "-wal", "-journal", "-shm"];

/// The size of a `-pos` file, in which the mount shows a database's position, and which `cp` copies along with it.
const POSITION_BYTES: u64 = 34;

/// A journal that names a super-journal ends with this (`writeSuperJournal`, pager.c).
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];

/// The tree's entry for each of [`PARTS`], or `None` where that part does not exist.
type Parts = Vec<Option<Entry>>;

/// The program that asks for SQLite's first lock.
#[derive(Clone, Copy)]
pub struct SqliteCaller {
    pub uid: u32,
    /// The id of the calling thread.
    pub thread: u32,
    /// The FUSE handle through which it locks.
    pub handle: u64,
}

/// Why a file cannot be a database. SQLite then uses it as an ordinary file, and gives its own answers.
struct Rejection(String);

/// The reason for a file with bytes after its last page, which a conversion would drop. One wrong bit in the header can
/// put most of a database there.
const UNEVEN_END: &str = "it does not end with the last page that its header names";
/// The reason for a file that a conversion would take away from its other users.
const IN_USE: &str = "another program or connection has locked it as an ordinary file";

/// What [`ToDatabase::inspect`] has found out about a file.
struct Inspection {
    /// What has to happen to the file before SQLite gets its lock.
    step: Step,
    rejection: Option<Rejection>,
    /// The caller owns the file, and has opened it for writing.
    is_writing_owner: bool,
    parts: Arc<Parts>,
}

/// Returns the name of the database at this path, if the path is allowed for one.
fn name_of(path: &[u8]) -> std::result::Result<DatabaseName, Rejection> {
    let Ok(path) = str::from_utf8(path) else {
        return Err(Rejection("its path is not UTF-8".to_owned()));
    };
    DatabaseName::from_path(path).map_err(|why| Rejection(why.to_string()))
}

/// Looks up the parts of the database `name`. The main file comes first.
fn parts(tables: &Tables<'_>, name: &DatabaseName) -> Result<Parts> {
    PARTS.iter().map(|suffix| tables.entries().at(format!("{name}{suffix}").as_bytes())).collect()
}

fn versions_of(parts: &Parts) -> Vec<i64> {
    parts.iter().flatten().map(|entry| entry.version).collect()
}

/// Returns the path of a file, or `None` if it is removed.
fn path_of(tables: &Tables<'_>, file: FileId) -> Result<Option<Vec<u8>>> {
    if tables.entries().named(file)?.is_none() {
        return Ok(None);
    }
    tables.entries().path(file).map(Some)
}

/// Returns what keeps these files from being one database, as far as that can be told without copying them.
///
/// A conversion recovers and removes the files beside the main one. The daemon does that only for a caller, the user
/// `uid`, whose own SQLite would be allowed to. `writes` says whether the caller has opened the main file for writing.
fn find_rejection(
    tables: &Tables<'_>,
    main: &Entry,
    parts: &Parts,
    uid: u32,
    writes: bool,
) -> Result<Option<Rejection>> {
    if main.hard_links > 0 {
        return Ok(Some(Rejection("it has several names".to_owned())));
    }
    for (suffix, entry) in PARTS.iter().zip(parts).skip(1) {
        let Some(entry) = entry else { continue };
        // SQLite gives these files the permissions of the main file, which the caller was allowed to open.
        let has_main_permissions = entry.permissions == main.permissions;
        let has_rights = has_main_permissions || entry.permissions.uid == uid || uid == 0;
        if !writes || !entry.is_file() || !has_rights {
            return Ok(Some(Rejection(format!(
                "it has a {suffix} that this connection may not remove"
            ))));
        }
    }
    // Content is stored in pieces of 64 KiB. A file without any is empty, and can become a database.
    let pieces = tables.entries().pieces(main.id)?;
    let Some(first_id) = pieces.first() else { return Ok(None) };
    let first_piece = tables.pieces().read(*first_id)?;
    if !first_piece.starts_with(SQLITE_MAGIC) {
        return Ok(Some(Rejection("it is encrypted, or not a database".to_owned())));
    }
    // With a WAL or a journal beside it, the main file's header may be outdated, so the size proves nothing.
    let is_alone = parts.iter().flatten().count() == 1;
    let is_uneven = is_alone && size_in_header(&first_piece).is_some_and(|size| size != main.size);
    Ok(is_uneven.then(|| Rejection(UNEVEN_END.to_owned())))
}

/// The size of the database in bytes, if its header has a valid one.
fn size_in_header(first_page: &[u8]) -> Option<u64> {
    let header = DatabaseHeader::parse(first_page).ok()?;
    Some(u64::from(header.pages?) * u64::from(header.page_size))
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
        // A file on which a program of this node holds a byte-range lock stays ordinary. This node's copy of the tree
        // may lag, but it always has the node's own locks, so a local read is enough to decide that.
        if self.context.leases.held().has_lock(|locker, _| locker.file == file && !locker.is_flock)
            && self.context.tree.read(|tables| use_by_locks(tables, file))? == FileUse::Used
        {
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
        // Keep this node's programs from writing the file until the outcome is known.
        let _writer = open.writer.lock().await;
        // `handles` says for each open handle whether it may write.
        let writes = open.draft.lock().state.handles.get(&caller.handle) == Some(&true);
        loop {
            let Some(inspection) = self.inspect(file, &name, caller.uid, writes).await? else {
                // Somebody else has converted the file meanwhile.
                return Ok(Some(name));
            };
            match inspection.step {
                // Another conversion is under way. The lock request fails with EAGAIN if that takes too long.
                Step::Wait => await_conversion(&self.context.tree, file, libc::EAGAIN).await?,
                Step::ToEmptyDatabase => {
                    let databases = &self.context.tree.databases;
                    databases.create(&name).map_err(|errno| FileError::Errno(errno.0))?;
                    return Ok(Some(name));
                }
                Step::ToDatabase => {
                    // `take` gets the lock only if it finds the file unused. Otherwise the inspection is outdated.
                    let find_use = move |tables: &Tables<'_>| use_by_locks(tables, file);
                    if self.conversion_locks.take(file, find_use).await? != FileUse::Unused {
                        continue;
                    }
                    let outcome = self.convert(&name, inspection).await;
                    self.conversion_locks.release(file).await;
                    let Some(rejection) = outcome? else { return Ok(Some(name)) };
                    self.warn_stays_ordinary(file, &path, &rejection);
                    return Ok(None);
                }
                Step::Stay | Step::Refuse | Step::ToFile => {
                    let rejection =
                        inspection.rejection.unwrap_or_else(|| Rejection(IN_USE.to_owned()));
                    self.warn_stays_ordinary(file, &path, &rejection);
                    return Ok(None);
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
            let parts = parts(tables, &name)?;
            // The file may have been renamed or replaced since its path was read.
            let Some(main) = parts[0].clone().filter(|main| main.id == file) else {
                return Err(FileError::Errno(libc::EAGAIN));
            };
            if this.context.tree.database_at(name.as_str().as_bytes())?.is_some() {
                return Ok(None);
            }
            // This fails if the file belongs to an application that another node runs.
            this.context.tree.check_grant_of(tables, file)?;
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

    /// Imports the database, and then drops the content of its parts. Returns the reason if they cannot be a database.
    async fn convert(
        self: &Arc<Self>,
        name: &DatabaseName,
        inspection: Inspection,
    ) -> Result<Option<Rejection>> {
        let Inspection { is_writing_owner, parts, .. } = inspection;
        let name_to_import = name.clone();
        let parts_to_import = Arc::clone(&parts);
        let this = Arc::clone(self);
        let import = move || this.import(&name_to_import, &parts_to_import);
        match self.context.slow_pool.try_run(import).await {
            Ok(Some(rejection)) => return Ok(Some(rejection)),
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
        self.context.queue.submit_and_fetch(ChangeKind::Small, tidy_up).await.map(|()| None)
    }

    /// Returns the step that has to precede a program's `call` (a lock or a write) on an empty database. `used` says
    /// how this node's programs use the database. The step also depends on whether any node has used the file beneath
    /// it.
    ///
    /// When SQLite writes the header, its first transaction is about to make the database known to all nodes. This
    /// method then takes the conversion lock, and starts a task that releases the lock when that transaction has ended.
    pub async fn prepare_call_on_empty(
        self: &Arc<Self>,
        name: &DatabaseName,
        used: DatabaseUse,
        call: Call,
    ) -> Result<Step> {
        let step = |file_use| Form::EmptyDatabase(file_use, used).step(call);
        // The part with the empty suffix is the main file.
        let Some(file) = self
            .context
            .tree
            .read(|tables| file_of_database(tables, name, ""))?
            .map(|entry| entry.id)
        else {
            return Ok(step(FileUse::Unused));
        };
        // An earlier write of the header has taken the lock already.
        if call == Call::SqliteHeader && self.conversion_locks.is_held(file) {
            return Ok(Step::Stay);
        }
        let path = name.as_str().as_bytes().to_vec();
        // `is_filled` says that the file has got content, a second name, or a WAL or journal beside it.
        let find_use = move |tables: &Tables<'_>| {
            if is_filled(tables, &path)? { Ok(FileUse::Used) } else { use_by_locks(tables, file) }
        };
        let mut file_use = self.context.tree.read(&find_use)?;
        loop {
            match step(file_use) {
                Step::Wait => await_conversion(&self.context.tree, file, libc::EAGAIN).await?,
                Step::ToDatabase => {}
                step => return Ok(step),
            }
            // `take` checks the use again on the newest tree, and gets the lock only if the file is unused.
            file_use = self.conversion_locks.take(file, find_use.clone()).await?;
            if file_use == FileUse::Unused {
                let release = Arc::clone(self).unlock_after_first_transaction(name.clone(), file);
                self.context.tree.databases.cluster().runtime().spawn(release);
                return Ok(Step::ToDatabase);
            }
        }
    }

    /// Releases the conversion lock when the first transaction of an empty database is committed or given up.
    async fn unlock_after_first_transaction(self: Arc<Self>, name: DatabaseName, file: FileId) {
        // A database gets its incarnation (the id of this life of its name) with its first commit. Without one, the
        // transaction is still open if SQLite holds a lock, or if it was proposed to the log (`!is_only_here`).
        while self.context.tree.databases.find(&name).is_some_and(|database| {
            database.state().incarnation().is_none()
                && (database.database_use() == DatabaseUse::Locked || !database.is_only_here())
        }) {
            self.context.tree.sleep(POLL_INTERVAL).await;
        }
        self.conversion_locks.release(file).await;
    }

    /// Commits the local writes to an open file, including those that other handles have stored through a mapping.
    async fn publish(&self, open: &Arc<OpenFile>, caller: SqliteCaller) -> Result<()> {
        let may_be_mapped = {
            let mut openers = open.draft.lock().state.users.openers.clone().into_iter();
            openers.any(|(handle, opener)| opener.may_map && handle != caller.handle)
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
        for entry in self.context.tree.read(|tables| parts(tables, name))?.into_iter().flatten() {
            for open in self.context.open_files.of_file(entry.id) {
                self.publish(&open, caller).await?;
            }
        }
        let is_writer = |usage: Usage| usage.is_written_as_file;
        let writer = lasting_user(
            &self.context.tree,
            &self.context.slow_pool,
            name,
            is_writer,
            IgnoredUsers::Nobody,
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
        let entries = self.context.tree.read(|tables| parts(tables, name)).unwrap_or_default();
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

    /// Imports the parts as a database, or returns why they are not one. Blocks the calling thread.
    fn import(&self, name: &DatabaseName, parts: &Parts) -> Result<Option<Rejection>> {
        // The content needs room four times: for the scratch copy, for the transaction that imports it, for the pages
        // of that transaction while they are checked, and for the database.
        check_room(
            &self.context.tree.scratch(),
            4 * parts.iter().flatten().map(|entry| entry.size).sum::<u64>(),
        )?;
        let directory = self.context.tree.scratch().join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir(&directory)?;
        // An error is returned only after the directory has been removed.
        let imported = match self.copy_and_recover(name, parts, &directory.join("database")) {
            Ok(Ok(file)) => self
                .context
                .tree
                .databases
                .ordinary_files()
                .import_file(name, &file)
                .map(|()| None)
                .map_err(FileError::from),
            Ok(Err(rejection)) => {
                self.rejection.note(versions_of(parts), &rejection.0);
                Ok(Some(rejection))
            }
            Err(error) => Err(error),
        };
        fs::remove_dir_all(&directory)?;
        imported
    }

    /// Copies the parts to `path`, and recovers them into one file, as SQLite would after a crash. The outer error is a
    /// failure of this attempt, and the inner one says why the parts are no database.
    fn copy_and_recover(
        &self,
        name: &DatabaseName,
        parts: &Parts,
        path: &Path,
    ) -> Result<std::result::Result<SqliteFile, Rejection>> {
        // `job` reports the progress of the copy. The `-shm` is left out, because it is only an index of the WAL.
        let job = self.context.tree.databases.shared().work.begin(name);
        for (suffix, entry) in PARTS.iter().zip(parts).filter(|(suffix, _)| **suffix != "-shm") {
            let Some(entry) = entry else { continue };
            // The hold keeps the content from being deleted early if another node replaces it during the copy.
            let _hold = self.context.tree.holds.take();
            let pieces =
                self.context.tree.read(|tables| match tables.entries().get(entry.id)? {
                    Some(current) if current.version == entry.version => {
                        tables.entries().pieces(entry.id)
                    }
                    // The part has changed since the inspection.
                    _ => Err(FileError::Errno(libc::EAGAIN)),
                })?;
            let file = File::create_new(beside(path, suffix))?;
            let total_bytes = pieces.iter().filter(|id| **id != HOLE).count() as u64 * PIECE_BYTES;
            let copied_bytes = Cell::new(0);
            write_out(&file, entry.size, &pieces, |id| {
                job.report(WorkStage::Reading, copied_bytes.get(), total_bytes)?;
                copied_bytes.set(copied_bytes.get() + PIECE_BYTES);
                self.context.tree.fetch_piece(id)
            })?;
            // A journal can end with the path of a super-journal. The daemon's SQLite would open and delete whatever
            // file that path names (`pager_delsuper`).
            let mut last_bytes = [0; 8];
            file.read_at(&mut last_bytes, entry.size.saturating_sub(8))?;
            if *suffix == "-journal" && last_bytes == JOURNAL_MAGIC {
                return Ok(Err(Rejection("its journal names a super-journal".to_owned())));
            }
        }
        // Roll the journal back, merge the WAL into the main file, and check that SQLite can read the schema.
        let recover = || {
            play_back(path)?;
            let file = SqliteFile::open(path)?;
            if !file.ends_with_last_page()? {
                let why = UNEVEN_END.to_owned();
                return Err(SqliteFileError::Damaged { path: path.to_owned(), why });
            }
            let file = file.absorb_wal()?;
            read_schema(path).map(|()| file)
        };
        Ok(match recover() {
            Ok(file) => Ok(file),
            Err(SqliteFileError::Io { source, .. }) => return Err(source.into()),
            Err(SqliteFileError::NotADatabase { source, .. }) => Err(Rejection(source.to_string())),
            Err(SqliteFileError::Damaged { why, .. }) => {
                Err(Rejection(format!("it is damaged or encrypted: {why}")))
            }
            Err(error) => Err(Rejection(error.to_string())),
        })
    }
}

/// Removes the parts that the new database has absorbed. `absorbed` has their entries as they were imported. A part
/// that was written since is kept in `lost+found`.
///
/// The main file's entry stays without content, for the database's mode, owner, times and inode number.
/// `is_writing_owner` says that the caller owns the file, and has opened it for writing.
///
/// A database shows the time of its last commit as its modification time. It shows the `mtime` of its entry instead if
/// the entry's field `stamp` equals the time of that commit.
fn drop_parts(
    tree: &Tree,
    tables: &Tables<'_>,
    name: &DatabaseName,
    absorbed: &Parts,
    is_writing_owner: bool,
) -> Result<()> {
    let id = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.id);
    let last_commit = tree.databases.find(name).and_then(|database| database.commit_time());
    // Do nothing if the path has another main file by now.
    if id(&file_of_database(tables, name, "")?) != id(&absorbed[0]) {
        return Ok(());
    }
    for (suffix, absorbed_entry) in PARTS.iter().zip(absorbed) {
        let Some(mut entry) = file_of_database(tables, name, suffix)? else { continue };
        let is_main = suffix.is_empty();
        let is_newer = absorbed_entry.as_ref().is_none_or(|old| old.version != entry.version);
        // The database may already be on its way back to an ordinary file. Its content is then copied into this entry,
        // with the time of the last commit as the stamp, and must stay.
        if is_newer && is_main && last_commit.is_some_and(|time| time.unix_ms == entry.stamp) {
            return Ok(());
        }
        if entry.size > 0 && is_newer && *suffix != "-shm" {
            let path = tables.contents().set_aside(
                &entry,
                &tables.entries().pieces(entry.id)?,
                &tables.entries().path(entry.id)?,
                tree.defaults,
            )?;
            tracing::warn!(database = %name, kept = path, "a file was written while it became a database, and is set aside");
        }
        if !is_main {
            tables.entries().remove(&entry, ExpectedKind::File)?;
        } else if entry.size > 0 {
            // Empty the main file, and keep its times. `is_copy` says that the last commit is still the import.
            if let Some(import) = last_commit.filter(|time| time.is_copy) {
                entry.stamp = import.unix_ms;
            }
            let ctime_ns = entry.ctime_ns;
            tables.contents().set(&mut entry, &[], 0)?;
            tables.entries().set_ctime(entry.id, ctime_ns)?;
        } else if is_writing_owner
            && !is_newer
            && entry.parent == ROOT
            && entry.ctime_ns == entry.mtime_ns
        {
            // The main file is new and empty, and the equal times show that nobody has run chmod or chown on it. So it
            // gets the permissions that the mount's settings give to new databases.
            let permissions = entry.permissions.for_new_database(tree.defaults);
            if permissions != entry.permissions {
                tables.entries().update(&mut Entry { permissions, ..entry })?;
            }
        }
    }
    // `cp` may have copied the `-pos` of another database along. That file would hide this database's real position.
    let owner = absorbed[0].as_ref().map(|main| main.permissions.uid);
    match file_of_database(tables, name, "-pos")? {
        Some(entry)
            if is_writing_owner
                && Some(entry.permissions.uid) == owner
                && is_position(tables, &entry)? =>
        {
            tables.entries().remove(&entry, ExpectedKind::File)
        }
        _ => Ok(()),
    }
}

/// Whether a file is a copy of the `-pos` that the mount shows: two numbers of 16 digits, with a slash between them.
fn is_position(tables: &Tables<'_>, entry: &Entry) -> Result<bool> {
    let [piece] = tables.entries().pieces(entry.id)?[..] else { return Ok(false) };
    Ok(entry.size == POSITION_BYTES && tables.pieces().read(piece)?.get(16) == Some(&b'/'))
}

/// Why certain versions of a file's parts are no database.
struct RejectedVersions {
    versions: Vec<i64>,
    why: String,
}

/// Remembers the last file that was found to be no database, because SQLite asks again with each transaction.
#[derive(Default)]
struct LastRejection {
    rejected: Mutex<Option<RejectedVersions>>,
    /// The file about which the last warning was logged.
    logged: Mutex<FileId>,
}

impl LastRejection {
    /// Returns the remembered reason, if the parts still have these versions.
    fn reason_for(&self, versions: &[i64]) -> Option<String> {
        match &*self.rejected.lock() {
            Some(rejected) if rejected.versions == versions => Some(rejected.why.clone()),
            _ => None,
        }
    }

    fn note(&self, versions: Vec<i64>, why: &str) {
        *self.rejected.lock() = Some(RejectedVersions { versions, why: why.to_owned() });
    }

    /// Notes that the last warning is about this file. Returns the file that the previous one was about.
    fn replace_logged(&self, file: FileId) -> FileId {
        std::mem::replace(&mut *self.logged.lock(), file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, on, tree};

    fn file_with(tables: &Tables<'_>, name: &[u8], bytes: &[u8]) -> Entry {
        let mut file = tables.entries().insert(ROOT, name, FILE, b"").unwrap();
        tables.contents().append(&mut file, bytes, (1, bytes.len() as u64)).unwrap();
        file
    }

    fn is_convertible(tables: &Tables<'_>, main: &Entry, writes: bool) -> bool {
        let Ok(name) = name_of(&main.name) else { return false };
        let parts = parts(tables, &name).unwrap();
        find_rejection(tables, main, &parts, 1000, writes).unwrap().is_none()
    }

    #[test]
    fn only_an_empty_file_or_one_of_sqlite_becomes_a_database() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let writes = true;
        let converts =
            |name, bytes| is_convertible(&tables, &file_with(&tables, name, bytes), writes);
        assert!(converts(b"empty", b"") && converts(b"db", SQLITE_MAGIC));
        assert!(!converts(b"text", b"text") && !converts(b"\xff", SQLITE_MAGIC));
    }

    #[test]
    fn a_reader_does_not_absorb_a_wal() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let main = file_with(&tables, b"db", SQLITE_MAGIC);
        let writes = false;
        assert!(is_convertible(&tables, &main, writes));
        file_with(&tables, b"db-wal", b"frames");
        assert_eq!(
            [true, false].map(|writes| is_convertible(&tables, &main, writes)),
            [true, false]
        );
    }
}
