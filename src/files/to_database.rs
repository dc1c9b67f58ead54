//! Turns an ordinary file into a replicated database, when SQLite takes its first lock on it.
//!
//! The mount has two forms of storage. Ordinary files are entries of the *tree*, an internal SQLite database, and are
//! committed when they are closed. Databases are replicated transaction by transaction. A database that is created or
//! copied on the mount starts as an ordinary file, possibly with a `-wal`, `-journal` and `-shm` beside it: its
//! *parts*. [`litefs_py_logic::life_cycle`] decides what each call does to such a file, and [`ToDatabase`] carries that
//! out.
//!
//! An empty file becomes an *empty database*, which only this node knows until its first commit. For a file with
//! content, the node takes the *conversion lock*, which keeps programs on all nodes away, recovers a copy of the parts
//! as SQLite would, and imports it. The parts' content is dropped in a second entry of the Raft log. The database hides
//! the file meanwhile, so a node may die between the two. A file that cannot be converted stays ordinary
//! ([`Rejection`]).
//!
//! # Rules
//!
//! - **A conversion drops no byte.** A file becomes a database at SQLite's first lock, together with its WAL or
//!   journal, and keeps its inode. A name changes its form only if no byte is dropped, and nobody goes on using the old
//!   form. Without it, `cp -a` closes the main file first, which is then a valid database that lacks its last
//!   transactions. Or one SELECT hides the file into which Turso commits.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::context::Context;
use super::conversion_lock::{ConversionLocks, await_conversion, use_by_locks};
use super::database_entries::part;
use super::error::{FileError, Result};
use super::finding::is_filled;
use super::instance::Instance;
use super::open::OpenFile;
use super::publish::{Cause, Publisher};
use super::queue::ChangeKind;
use super::space::check_room;
use super::tables::{Entry, Expected, FileId, HOLE, PIECE_BYTES, ROOT, Tables};
use super::to_file::{POLL_INTERVAL, lasting_user};
use super::tree::Tree;
use super::tree_copy::write_out;
use litefs_py_base::engine::WorkStage;
use litefs_py_base::{DatabaseName, SQLITE_MAGIC};
use litefs_py_commit::file_api::{DatabaseFiles, Databases};
use litefs_py_commit::{Except, Usage};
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
// RENAME Caller -> SqliteCaller
pub struct Caller {
    pub uid: u32,
    pub thread: u32,
    pub handle: u64,
}

/// Why a file cannot be a database. SQLite then uses it as an ordinary file, and gives its own answers.
struct Rejection(String);

/// The reason for a file with bytes after its last page, which a conversion would drop. One wrong bit in the header can
/// put most of a database there.
const UNEVEN_END: &str = "it does not end with the last page that its header names";
const IN_USE: &str = "another program or connection has locked it as an ordinary file";

/// What a transaction of the tree has found of a file.
struct Inspection {
    /// What the life cycle prescribes for SQLite's lock.
    step: Step,
    rejection: Option<Rejection>,
    /// The caller owns the file, and has opened it for writing.
    is_own: bool,
    parts: Arc<Parts>,
}

/// Returns the name of the database at this path, if the path is allowed for one.
fn name_of(path: &[u8]) -> std::result::Result<DatabaseName, Rejection> {
    let Ok(path) = str::from_utf8(path) else {
        return Err(Rejection("its path is not UTF-8".to_owned()));
    };
    DatabaseName::of_path(path).map_err(|why| Rejection(why.to_string()))
}

fn parts(tables: &Tables<'_>, name: &DatabaseName) -> Result<Parts> {
    PARTS.iter().map(|suffix| tables.entries().at(format!("{name}{suffix}").as_bytes())).collect()
}

fn versions_of(parts: &Parts) -> Vec<i64> {
    parts.iter().flatten().map(|entry| entry.version).collect()
}

/// Returns the path of a file, or `None` if it is removed.
fn path_of(tables: &Tables<'_>, file: FileId) -> Result<Option<Vec<u8>>> {
    tables.entries().named(file)?.map(|_| tables.entries().path(file)).transpose()
}

/// Returns what keeps these files from being one database, as far as that can be told without copying them.
///
/// The daemon absorbs the files beside the main one, so the caller, the user `uid`, must be one whose SQLite would
/// recover them. `writes` says whether it has opened the main file for writing.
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
        // SQLite gives them the mode of the main file, through which the caller has got its rights.
        let is_as_main = entry.permissions == main.permissions;
        if !writes || !entry.is_file() || !(is_as_main || entry.permissions.uid == uid || uid == 0)
        {
            return Ok(Some(Rejection(format!(
                "it has a {suffix} that this connection may not remove"
            ))));
        }
    }
    let first = tables
        .entries()
        .pieces(main.id)?
        .first()
        .map(|id| tables.pieces().read(*id))
        .transpose()?;
    let Some(first) = first else { return Ok(None) };
    if !first.starts_with(SQLITE_MAGIC) {
        return Ok(Some(Rejection("it is encrypted, or not a database".to_owned())));
    }
    // With a WAL or a journal beside it, the main file's header may be outdated, so the size proves nothing.
    let is_alone = parts.iter().flatten().count() == 1;
    let is_uneven = is_alone && size_in_header(&first).is_some_and(|size| size != main.size);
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
    ///
    /// The conversion waits for this request, because at any earlier moment, a copy of a database may still lack its
    /// WAL.
    pub async fn turn_into_database(
        self: &Arc<Self>,
        instance: Instance,
        caller: Caller,
    ) -> Result<Option<DatabaseName>> {
        let open = self.context.open_files.get(instance)?;
        let file = instance.file;
        // A file that programs have locked as an ordinary file stays one. This node's tree may lag, but not for its own
        // locks, so that case needs no commit.
        if self.context.leases.held().has_lock(|locker, _| locker.file == file && !locker.is_flock)
            && self.context.tree.read(|tables| use_by_locks(tables, file))? == FileUse::Used
        {
            return Ok(None);
        }
        self.publish(&open, caller).await?;
        if let Some(name) = self.database_of(file)? {
            return Ok(Some(name));
        }
        let find =
            move |tables: &Tables<'_>| Ok((path_of(tables, file)?, use_by_locks(tables, file)?));
        let (Some(path), used) = self.context.queue.submit(ChangeKind::Small, find).await? else {
            return Ok(None);
        };
        // Only the node that runs an application changes its files. A reader elsewhere uses the file as it is.
        if self.context.tree.check_grant(&path).is_err() {
            return Ok(None);
        }
        let name = match name_of(&path) {
            Ok(name) => name,
            Err(rejection) => return Ok(self.leave_ordinary(file, &path, &rejection)),
        };
        if used == FileUse::Unused {
            self.publish_parts(&name, caller).await?;
        }
        let _writer = open.writer.lock().await;
        let writes = open.draft.lock().state.handles.get(&caller.handle) == Some(&true);
        loop {
            let Some(found) = self.inspect(file, &name, caller.uid, writes).await? else {
                return Ok(Some(name));
            };
            match found.step {
                Step::Wait => await_conversion(&self.context.tree, file, libc::EAGAIN).await?,
                Step::ToEmptyDatabase => {
                    self.context
                        .tree
                        .databases
                        .create(&name)
                        .map_err(|errno| FileError::Errno(errno.0))?;
                    return Ok(Some(name));
                }
                Step::ToDatabase => {
                    let find = move |tables: &Tables<'_>| use_by_locks(tables, file);
                    if self.conversion_locks.take(file, find).await? != FileUse::Unused {
                        continue;
                    }
                    let rejection = self.convert(&name, found).await;
                    self.conversion_locks.release(file).await;
                    return Ok(match rejection? {
                        None => Some(name),
                        Some(rejection) => self.leave_ordinary(file, &path, &rejection),
                    });
                }
                Step::Stay | Step::Refuse | Step::ToFile => {
                    let rejection = found.rejection.unwrap_or_else(|| Rejection(IN_USE.to_owned()));
                    return Ok(self.leave_ordinary(file, &path, &rejection));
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
            let Some(main) = parts[0].clone().filter(|main| main.id == file) else {
                return Err(FileError::Errno(libc::EAGAIN));
            };
            if this.context.tree.database_at(name.as_str().as_bytes())?.is_some() {
                return Ok(None);
            }
            this.context.tree.check_grant_of(tables, file)?;
            let rejection = find_rejection(tables, &main, &parts, uid, writes)?
                .or_else(|| this.rejection.reason_for(&versions_of(&parts)).map(Rejection));
            let content = match (&rejection, main.size) {
                (Some(_), _) => Content::Other,
                (None, 0) => Content::Empty,
                (None, _) => Content::Pages,
            };
            let step = Form::File(content, use_by_locks(tables, file)?).step(Call::SqliteLock);
            let is_own = writes && uid == main.permissions.uid;
            if step == Step::ToEmptyDatabase {
                drop_parts(&this.context.tree, tables, &name, &parts, is_own)?;
            }
            Ok(Some(Inspection { step, rejection, is_own, parts: Arc::new(parts) }))
        };
        self.context.queue.change(ChangeKind::Small, inspect).await
    }

    /// Imports the database, and then drops the content of its parts. Returns the reason if they cannot be a database.
    async fn convert(
        self: &Arc<Self>,
        name: &DatabaseName,
        found: Inspection,
    ) -> Result<Option<Rejection>> {
        let Inspection { is_own, parts, .. } = found;
        let imported = name.clone();
        let taken = Arc::clone(&parts);
        let this = Arc::clone(self);
        match self.context.slow_pool.try_run(move || this.import(&imported, &taken)).await {
            Ok(Some(rejection)) => return Ok(Some(rejection)),
            // The error does not count if another node has imported the database first.
            Err(error) if self.context.tree.database_at(name.as_str().as_bytes())?.is_none() => {
                return Err(error);
            }
            _ => {}
        }
        let dropped = name.clone();
        let tree = Arc::clone(&self.context.tree);
        let tidy_up = move |tables: &Tables<'_>| match tree.databases.find(&dropped) {
            Some(_) => drop_parts(&tree, tables, &dropped, &parts, is_own),
            None => Ok(()),
        };
        self.context.queue.change(ChangeKind::Small, tidy_up).await.map(|()| None)
    }

    /// Decides what a call does to an empty database, given whether the file beneath it was used meanwhile.
    ///
    /// If the call is to make it a database on all nodes, this takes the conversion lock, which is then held until the
    /// first transaction has ended.
    pub async fn step_of_empty(
        self: &Arc<Self>,
        name: &DatabaseName,
        used: DatabaseUse,
        call: Call,
    ) -> Result<Step> {
        let step = |beneath| Form::EmptyDatabase(beneath, used).step(call);
        let Some(file) =
            self.context.tree.read(|tables| part(tables, name, ""))?.map(|entry| entry.id)
        else {
            return Ok(step(FileUse::Unused));
        };
        if call == Call::SqliteHeader && self.conversion_locks.is_held(file) {
            return Ok(Step::Stay);
        }
        let path = name.as_str().as_bytes().to_vec();
        let find = move |tables: &Tables<'_>| {
            if is_filled(tables, &path)? { Ok(FileUse::Used) } else { use_by_locks(tables, file) }
        };
        let mut beneath = self.context.tree.read(&find)?;
        loop {
            match step(beneath) {
                Step::Wait => await_conversion(&self.context.tree, file, libc::EAGAIN).await?,
                Step::ToDatabase => {}
                step => return Ok(step),
            }
            beneath = self.conversion_locks.take(file, find.clone()).await?;
            if beneath == FileUse::Unused {
                let ended = Arc::clone(self).end_first_transaction(name.clone(), file);
                self.context.tree.databases.cluster().runtime().spawn(ended);
                return Ok(Step::ToDatabase);
            }
        }
    }

    /// Releases the conversion lock when the first transaction of an empty database is committed or given up.
    async fn end_first_transaction(self: Arc<Self>, name: DatabaseName, file: FileId) {
        while self.context.tree.databases.find(&name).is_some_and(|database| {
            database.state().incarnation().is_none()
                && (database.database_use() == DatabaseUse::Locked || !database.is_only_here())
        }) {
            self.context.tree.sleep(POLL_INTERVAL).await;
        }
        self.conversion_locks.release(file).await;
    }

    /// Commits the local writes to an open file, including those that other handles have stored through a mapping.
    async fn publish(&self, open: &Arc<OpenFile>, caller: Caller) -> Result<()> {
        let may_be_mapped = {
            let mut openers = open.draft.lock().state.users.openers.clone().into_iter();
            openers.any(|(handle, opener)| opener.may_map && handle != caller.handle)
        };
        if may_be_mapped {
            self.context.notifier.drop_cache(open).await?;
        }
        self.publisher.publish(open, Cause::Call(caller.thread)).await
    }

    /// Commits what programs on this node have written to the parts. Fails while a program on any node goes on writing
    /// them.
    async fn publish_parts(&self, name: &DatabaseName, caller: Caller) -> Result<()> {
        for entry in self.context.tree.read(|tables| parts(tables, name))?.into_iter().flatten() {
            for open in self.context.open_files.of_file(entry.id) {
                self.publish(&open, caller).await?;
            }
        }
        let writes = |usage: Usage| usage.is_written_as_file;
        let writer =
            lasting_user(&self.context.tree, &self.context.slow_pool, name, writes, Except::Nobody);
        let Some(node) = writer.await? else { return Ok(()) };
        let why =
            format!("a program on {node} is writing {name} without SQLite; let it close the file");
        Err(FileError::refused(libc::EAGAIN, why))
    }

    /// Logs why a file stays ordinary, unless the last such message was about the same file. It always returns `None`.
    fn leave_ordinary(
        &self,
        file: FileId,
        path: &[u8],
        Rejection(why): &Rejection,
    ) -> Option<DatabaseName> {
        if self.rejection.is_warning_due(file) {
            let path = String::from_utf8_lossy(path);
            tracing::warn!(%path, "SQLite uses this file as an ordinary file, which is slow: {why}");
        }
        None
    }

    /// Whether a program on this node is in the middle of copying this database, or has a file beside it open for
    /// writing.
    pub(super) fn is_written(&self, name: &DatabaseName) -> bool {
        let entries = self.context.tree.read(|tables| parts(tables, name)).unwrap_or_default();
        let mut entries = PARTS.iter().zip(entries).filter_map(|(suffix, it)| Some((suffix, it?)));
        entries.any(|(suffix, entry)| {
            self.context.open_files.of_file(entry.id).iter().any(|open| {
                let state = &open.draft.lock().state;
                let is_kept_open = !suffix.is_empty() && state.has_writer();
                (state.is_unpublished() || is_kept_open) && !state.stage.is_fenced()
            })
        })
    }

    /// Imports the parts as a database, or returns why they are not one. Blocks the calling thread.
    fn import(&self, name: &DatabaseName, parts: &Parts) -> Result<Option<Rejection>> {
        // The content needs room four times: for a copy here, the transaction, its pages while they are checked, and
        // the database.
        check_room(
            &self.context.tree.scratch(),
            4 * parts.iter().flatten().map(|entry| entry.size).sum::<u64>(),
        )?;
        let directory = self.context.tree.scratch().join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir(&directory)?;
        let imported = match self.copy_out(name, parts, &directory.join("database")) {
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

    /// Copies the parts to `path`, and recovers them into one file, as SQLite would after a crash. The inner error says
    /// why they are no database.
    fn copy_out(
        &self,
        name: &DatabaseName,
        parts: &Parts,
        path: &Path,
    ) -> Result<std::result::Result<SqliteFile, Rejection>> {
        let job = self.context.tree.databases.shared().work.begin(name);
        for (suffix, entry) in PARTS.iter().zip(parts).filter(|(suffix, _)| **suffix != "-shm") {
            let Some(entry) = entry else { continue };
            // The hold keeps the content from being deleted early if another node replaces it during the copy.
            let _hold = self.context.tree.holds.take();
            let pieces =
                self.context.tree.read(|tables| match tables.entries().get(entry.id)? {
                    Some(now) if now.version == entry.version => tables.entries().pieces(entry.id),
                    _ => Err(FileError::Errno(libc::EAGAIN)),
                })?;
            let file = File::create_new(beside(path, suffix))?;
            let mut end = [0; 8];
            let bytes = pieces.iter().filter(|id| **id != HOLE).count() as u64 * PIECE_BYTES;
            let done = Cell::new(0);
            write_out(&file, entry.size, &pieces, |id| {
                job.report(WorkStage::Reading, done.replace(done.get() + PIECE_BYTES), bytes)?;
                self.context.tree.fetch_piece(id)
            })?;
            file.read_at(&mut end, entry.size.saturating_sub(8))?;
            // The daemon's SQLite would open and delete whatever path that is (`pager_delsuper`).
            if *suffix == "-journal" && end == JOURNAL_MAGIC {
                return Ok(Err(Rejection("its journal names a super-journal".to_owned())));
            }
        }
        let merge = || {
            play_back(path)?;
            let file = SqliteFile::open(path)?;
            if !file.ends_with_last_page()? {
                let why = UNEVEN_END.to_owned();
                return Err(SqliteFileError::Damaged { path: path.to_owned(), why });
            }
            let file = file.absorb_wal()?;
            read_schema(path).map(|()| file)
        };
        Ok(match merge() {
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

/// Removes the parts that the new database has absorbed, given as they were `taken`. A part that was written since is
/// kept in `lost+found`.
///
/// The main file's entry stays without content, for the database's mode, owner, times and inode number. `is_own` says
/// that the caller owns the file, and has opened it for writing.
fn drop_parts(
    tree: &Tree,
    tables: &Tables<'_>,
    name: &DatabaseName,
    taken: &Parts,
    is_own: bool,
) -> Result<()> {
    let id = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.id);
    let last_commit = tree.databases.find(name).and_then(|database| database.commit_time());
    if id(&part(tables, name, "")?) != id(&taken[0]) {
        return Ok(());
    }
    for (suffix, taken) in PARTS.iter().zip(taken) {
        let Some(mut entry) = part(tables, name, suffix)? else { continue };
        let is_newer = taken.as_ref().is_none_or(|taken| taken.version != entry.version);
        // The database is already being turned back into a file, and this version is its copy. Such a copy has the time
        // of the last commit as its stamp.
        if is_newer
            && suffix.is_empty()
            && last_commit.is_some_and(|time| time.unix_ms == entry.stamp)
        {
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
        if !suffix.is_empty() {
            tables.entries().remove(&entry, Expected::File)?;
        } else if entry.size > 0 {
            // With the time of the import as its stamp, the entry's own modification time stays valid.
            if let Some(import) = last_commit.filter(|time| time.is_copy) {
                entry.stamp = import.unix_ms;
            }
            let ctime_ns = entry.ctime_ns;
            tables.contents().set(&mut entry, &[], 0)?;
            tables.entries().set_ctime(entry.id, ctime_ns)?;
        } else if is_own && !is_newer && entry.parent == ROOT && entry.ctime_ns == entry.mtime_ns {
            // The file is new, and nobody has run chmod or chown on it, so the mount's settings may apply.
            let permissions = entry.permissions.for_new_database(tree.defaults);
            if permissions != entry.permissions {
                tables.entries().update(&mut Entry { permissions, ..entry })?;
            }
        }
    }
    // A copied `-pos` would hide the database's real position.
    let owner = taken[0].as_ref().map(|main| main.permissions.uid);
    match part(tables, name, "-pos")? {
        Some(entry)
            if is_own && Some(entry.permissions.uid) == owner && is_position(tables, &entry)? =>
        {
            tables.entries().remove(&entry, Expected::File)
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

    /// Whether a warning about this file is due, because the last one was about another file.
    fn is_warning_due(&self, file: FileId) -> bool {
        std::mem::replace(&mut *self.logged.lock(), file) != file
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
