//! Turns an ordinary file into a database, when its life cycle says so (database-is-a-file).
//!
//! That takes two entries of the log. The database is made first and the file's content is dropped second. The database
//! hides the file meanwhile, so a node may die between the two.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::conversion_lock::{ConversionLocks, await_conversion, use_by_locks};
use super::database_entries::part;
use super::error::{FileError, Result};
use super::hiding::is_filled;
use super::instance::Instance;
use super::kernel::Notifier;
use super::leases::Leases;
use super::open::OpenFile;
use super::open_files::OpenFiles;
use super::pool::Pool;
use super::publish::{Cause, Publisher};
use super::queue::{CommitQueue, Kind};
use super::space::check_room;
use super::tables::{Entry, FileId, HOLE, PIECE_BYTES, ROOT, Tables};
use super::to_file::{POLL_INTERVAL, lasting_user};
use super::tree::Tree;
use super::tree_copy::write_out;
use super::unfit::LastUnfit;
use crate::tables::Expected;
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

/// The size of a `-pos` that was copied along with its database.
const POSITION_BYTES: u64 = 34;

/// A journal that names a super-journal ends with this (`writeSuperJournal`, pager.c).
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];

/// The entries of [`PARTS`].
type Parts = Vec<Option<Entry>>;

/// The program that asks for SQLite's first lock.
#[derive(Clone, Copy)]
pub struct Caller {
    pub uid: u32,
    pub thread: u32,
    pub handle: u64,
}

/// Why a file cannot be a database. SQLite then uses it as an ordinary file, and gives its own answers.
struct Unfit(String);

/// A conversion drops no byte. One wrong bit in the header can put most of a database after its "last" page.
const UNEVEN_END: &str = "it does not end with the last page that its header names";
const IN_USE: &str = "another program or connection has locked it as an ordinary file";

/// What a transaction of the tree has found of a file.
struct Found {
    step: Step,
    unfit: Option<Unfit>,
    /// The caller owns the file, and has opened it for writing.
    is_own: bool,
    parts: Arc<Parts>,
}

fn name_of(path: &[u8]) -> std::result::Result<DatabaseName, Unfit> {
    let Ok(path) = str::from_utf8(path) else {
        return Err(Unfit("its path is not UTF-8".to_owned()));
    };
    DatabaseName::of_path(path).map_err(|why| Unfit(why.to_string()))
}

fn parts(tables: &Tables<'_>, name: &DatabaseName) -> Result<Parts> {
    PARTS.iter().map(|suffix| tables.entries().at(format!("{name}{suffix}").as_bytes())).collect()
}

fn versions_of(parts: &Parts) -> Vec<i64> {
    parts.iter().flatten().map(|entry| entry.version).collect()
}

/// `None`: the file is removed.
fn path_of(tables: &Tables<'_>, file: FileId) -> Result<Option<Vec<u8>>> {
    tables.entries().named(file)?.map(|_| tables.entries().path(file)).transpose()
}

/// What keeps these files from being one database, as far as that can be told without copying them. The daemon absorbs
/// the files beside the main one, so the caller must be one whose SQLite would recover them. `writes`: it has opened
/// the main file for writing.
fn check_fitness(
    tables: &Tables<'_>,
    main: &Entry,
    parts: &Parts,
    uid: u32,
    writes: bool,
) -> Result<Option<Unfit>> {
    if main.hard_links > 0 {
        return Ok(Some(Unfit("it has several names".to_owned())));
    }
    for (suffix, entry) in PARTS.iter().zip(parts).skip(1) {
        let Some(entry) = entry else { continue };
        // SQLite gives them the mode of the main file, through which the caller has got its rights.
        let is_as_main = entry.permissions == main.permissions;
        if !writes || !entry.is_file() || !(is_as_main || entry.permissions.uid == uid || uid == 0)
        {
            return Ok(Some(Unfit(format!(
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
        return Ok(Some(Unfit("it is encrypted, or not a database".to_owned())));
    }
    // A WAL or a journal may have another header.
    let is_alone = parts.iter().flatten().count() == 1;
    let is_uneven = is_alone && size_in_header(&first).is_some_and(|size| size != main.size);
    Ok(is_uneven.then(|| Unfit(UNEVEN_END.to_owned())))
}

/// The size of the database in bytes, if its header has a valid one.
fn size_in_header(first_page: &[u8]) -> Option<u64> {
    let header = DatabaseHeader::parse(first_page).ok()?;
    Some(u64::from(header.pages?) * u64::from(header.page_size))
}

/// Makes a database of a file when SQLite first locks it, and remembers the last file that cannot be one.
pub struct ToDatabase {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    open_files: Arc<OpenFiles>,
    leases: Arc<Leases>,
    conversion_locks: ConversionLocks,
    publisher: Arc<Publisher>,
    notifier: Arc<Notifier>,
    slow_pool: Pool,
    unfit: LastUnfit,
}

impl ToDatabase {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        open_files: &Arc<OpenFiles>,
        leases: &Arc<Leases>,
        publisher: &Arc<Publisher>,
        notifier: &Arc<Notifier>,
        slow_pool: &Pool,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            open_files: Arc::clone(open_files),
            leases: Arc::clone(leases),
            conversion_locks: ConversionLocks::new(leases),
            publisher: Arc::clone(publisher),
            notifier: Arc::clone(notifier),
            slow_pool: slow_pool.clone(),
            unfit: LastUnfit::default(),
        }
    }

    /// The database that has taken the place of this file.
    pub fn database_of(&self, file: FileId) -> Result<Option<DatabaseName>> {
        let path = self.tree.read(|tables| path_of(tables, file))?;
        path.map_or(Ok(None), |path| self.tree.database_at(&path))
    }

    /// Rule 35: SQLite has asked for a lock in this file. At an earlier moment, a copy of a database may still lack its
    /// WAL. Returns the database that it is from now on. `None`: it stays an ordinary file.
    pub async fn turn_into_database(
        self: &Arc<Self>,
        instance: Instance,
        caller: Caller,
    ) -> Result<Option<DatabaseName>> {
        let open = self.open_files.get(instance)?;
        let file = instance.file;
        // This node's tree may be behind, but not for its own locks.
        if self.leases.held().has_lock(|locker, _| locker.file == file && !locker.is_flock)
            && self.tree.read(|tables| use_by_locks(tables, file))? == FileUse::Used
        {
            return Ok(None);
        }
        self.publish(&open, caller).await?;
        if let Some(name) = self.database_of(file)? {
            return Ok(Some(name));
        }
        let find =
            move |tables: &Tables<'_>| Ok((path_of(tables, file)?, use_by_locks(tables, file)?));
        let (Some(path), used) = self.queue.submit(Kind::Small, find).await? else {
            return Ok(None);
        };
        // Only the node that runs an application changes its files. A reader elsewhere uses the file as it is.
        if self.tree.check_grant(&path).is_err() {
            return Ok(None);
        }
        let name = match name_of(&path) {
            Ok(name) => name,
            Err(unfit) => return Ok(self.leave_ordinary(file, &path, &unfit)),
        };
        if used == FileUse::Unused {
            self.publish_parts(&name, caller).await?;
        }
        let _writer = open.writer.lock().await;
        let writes = open.draft.lock().state.handles.get(&caller.handle) == Some(&true);
        loop {
            let Some(found) = self.look(file, &name, caller.uid, writes).await? else {
                return Ok(Some(name));
            };
            match found.step {
                Step::Wait => await_conversion(&self.tree, file, libc::EAGAIN).await?,
                Step::ToEmptyDatabase => {
                    self.tree.databases.create(&name).map_err(|errno| FileError::Errno(errno.0))?;
                    return Ok(Some(name));
                }
                Step::ToDatabase => {
                    let find = move |tables: &Tables<'_>| use_by_locks(tables, file);
                    if self.conversion_locks.take(file, find).await? != FileUse::Unused {
                        continue;
                    }
                    let unfit = self.convert(&name, found).await;
                    self.conversion_locks.release(file).await;
                    return Ok(
                        unfit?.map_or(Some(name), |it| self.leave_ordinary(file, &path, &it))
                    );
                }
                Step::Stay | Step::Refuse | Step::ToFile => {
                    let unfit = found.unfit.unwrap_or_else(|| Unfit(IN_USE.to_owned()));
                    return Ok(self.leave_ordinary(file, &path, &unfit));
                }
            }
        }
    }

    /// Decides on the newest tree. The files beside an empty one go at once. `None`: it is a database already.
    async fn look(
        self: &Arc<Self>,
        file: FileId,
        name: &DatabaseName,
        uid: u32,
        writes: bool,
    ) -> Result<Option<Found>> {
        let name = name.clone();
        let me = Arc::clone(self);
        let look = move |tables: &Tables<'_>| {
            let parts = parts(tables, &name)?;
            let Some(main) = parts[0].clone().filter(|main| main.id == file) else {
                return Err(FileError::Errno(libc::EAGAIN));
            };
            if me.tree.database_at(name.as_str().as_bytes())?.is_some() {
                return Ok(None);
            }
            me.tree.check_grant_of(tables, file)?;
            let unfit = check_fitness(tables, &main, &parts, uid, writes)?
                .or_else(|| me.unfit.reason_for(&versions_of(&parts)).map(Unfit));
            let content = match (&unfit, main.size) {
                (Some(_), _) => Content::Other,
                (None, 0) => Content::Empty,
                (None, _) => Content::Pages,
            };
            let step = Form::File(content, use_by_locks(tables, file)?).step(Call::SqliteLock);
            let is_own = writes && uid == main.permissions.uid;
            if step == Step::ToEmptyDatabase {
                drop_parts(&me.tree, tables, &name, &parts, is_own)?;
            }
            Ok(Some(Found { step, unfit, is_own, parts: Arc::new(parts) }))
        };
        self.queue.change(Kind::Small, look).await
    }

    /// Makes the database, and then drops the content of the files. Returns why they are no database, if they are none.
    async fn convert(self: &Arc<Self>, name: &DatabaseName, found: Found) -> Result<Option<Unfit>> {
        let Found { is_own, parts, .. } = found;
        let imported = name.clone();
        let taken = Arc::clone(&parts);
        let me = Arc::clone(self);
        match self.slow_pool.try_run(move || me.import(&imported, &taken)).await {
            Ok(Some(unfit)) => return Ok(Some(unfit)),
            // The error does not count if another node has imported the database first.
            Err(error) if self.tree.database_at(name.as_str().as_bytes())?.is_none() => {
                return Err(error);
            }
            _ => {}
        }
        let dropped = name.clone();
        let tree = Arc::clone(&self.tree);
        let tidy_up = move |tables: &Tables<'_>| match tree.databases.find(&dropped) {
            Some(_) => drop_parts(&tree, tables, &dropped, &parts, is_own),
            None => Ok(()),
        };
        self.queue.change(Kind::Small, tidy_up).await.map(|()| None)
    }

    /// Decides what a call on a database without a commit needs. If that is the conversion lock, it is held from now on
    /// until the transaction has ended.
    pub async fn step_of_empty(
        self: &Arc<Self>,
        name: &DatabaseName,
        used: DatabaseUse,
        call: Call,
    ) -> Result<Step> {
        let step = |beneath| Form::EmptyDatabase(beneath, used).step(call);
        let Some(file) = self.tree.read(|tables| part(tables, name, ""))?.map(|entry| entry.id)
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
        let mut beneath = self.tree.read(&find)?;
        loop {
            match step(beneath) {
                Step::Wait => await_conversion(&self.tree, file, libc::EAGAIN).await?,
                Step::ToDatabase => {}
                step => return Ok(step),
            }
            beneath = self.conversion_locks.take(file, find.clone()).await?;
            if beneath == FileUse::Unused {
                let ended = Arc::clone(self).end_first_transaction(name.clone(), file);
                self.tree.databases.cluster().runtime().spawn(ended);
                return Ok(Step::ToDatabase);
            }
        }
    }

    async fn end_first_transaction(self: Arc<Self>, name: DatabaseName, file: FileId) {
        while self.tree.databases.find(&name).is_some_and(|database| {
            database.state().incarnation().is_none()
                && (database.database_use() == DatabaseUse::Locked || !database.is_only_here())
        }) {
            self.tree.sleep(POLL_INTERVAL).await;
        }
        self.conversion_locks.release(file).await;
    }

    /// Publishes a draft, with what other handles than the caller's have stored through a mapping.
    async fn publish(&self, open: &Arc<OpenFile>, caller: Caller) -> Result<()> {
        let may_be_mapped = {
            let mut openers = open.draft.lock().state.users.openers.clone().into_iter();
            openers.any(|(handle, opener)| opener.may_map && handle != caller.handle)
        };
        if may_be_mapped {
            self.notifier.drop_cache(open).await?;
        }
        self.publisher.publish(open, Cause::Call(caller.thread)).await
    }

    /// Publishes what programs on this node have written to the parts. Fails while a program on any node goes on writing
    /// them.
    async fn publish_parts(&self, name: &DatabaseName, caller: Caller) -> Result<()> {
        for entry in self.tree.read(|tables| parts(tables, name))?.into_iter().flatten() {
            for open in self.open_files.of_file(entry.id) {
                self.publish(&open, caller).await?;
            }
        }
        let writes = |usage: Usage| usage.is_written_as_file;
        let writer = lasting_user(&self.tree, &self.slow_pool, name, writes, Except::Nobody);
        let Some(node) = writer.await? else { return Ok(()) };
        let why =
            format!("a program on {node} is writing {name} without SQLite; let it close the file");
        Err(FileError::refused(libc::EAGAIN, why))
    }

    fn leave_ordinary(
        &self,
        file: FileId,
        path: &[u8],
        Unfit(why): &Unfit,
    ) -> Option<DatabaseName> {
        if self.unfit.is_news(file) {
            let path = String::from_utf8_lossy(path);
            tracing::warn!(%path, "SQLite uses this file as an ordinary file, which is slow: {why}");
        }
        None
    }

    /// Whether a program on this node is in the middle of copying this database, or has a file beside it open for writing.
    pub(super) fn is_written(&self, name: &DatabaseName) -> bool {
        let entries = self.tree.read(|tables| parts(tables, name)).unwrap_or_default();
        let mut entries = PARTS.iter().zip(entries).filter_map(|(suffix, it)| Some((suffix, it?)));
        entries.any(|(suffix, entry)| {
            self.open_files.of_file(entry.id).iter().any(|open| {
                let state = &open.draft.lock().state;
                let is_kept_open = !suffix.is_empty() && state.has_writer();
                (state.is_unpublished() || is_kept_open) && !state.stage.is_fenced()
            })
        })
    }

    /// Imports the parts as a database, or says why they are not one. Blocks.
    fn import(&self, name: &DatabaseName, parts: &Parts) -> Result<Option<Unfit>> {
        // A copy here, the transaction, its pages while they are checked, and the database.
        check_room(
            &self.tree.scratch(),
            4 * parts.iter().flatten().map(|entry| entry.size).sum::<u64>(),
        )?;
        let directory = self.tree.scratch().join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir(&directory)?;
        let imported = match self.copy_out(name, parts, &directory.join("database")) {
            Ok(Ok(file)) => self
                .tree
                .databases
                .ordinary_files()
                .import_file(name, &file)
                .map(|()| None)
                .map_err(FileError::from),
            Ok(Err(unfit)) => {
                self.unfit.note(versions_of(parts), &unfit.0);
                Ok(Some(unfit))
            }
            Err(error) => Err(error),
        };
        fs::remove_dir_all(&directory)?;
        imported
    }

    /// Makes one file of the parts, as SQLite would find them after a crash.
    fn copy_out(
        &self,
        name: &DatabaseName,
        parts: &Parts,
        path: &Path,
    ) -> Result<std::result::Result<SqliteFile, Unfit>> {
        let job = self.tree.databases.shared().work.begin(name);
        for (suffix, entry) in PARTS.iter().zip(parts).filter(|(suffix, _)| **suffix != "-shm") {
            let Some(entry) = entry else { continue };
            let _hold = self.tree.holds.take();
            let pieces = self.tree.read(|tables| match tables.entries().get(entry.id)? {
                Some(now) if now.version == entry.version => tables.entries().pieces(entry.id),
                _ => Err(FileError::Errno(libc::EAGAIN)),
            })?;
            let file = File::create_new(beside(path, suffix))?;
            let mut end = [0; 8];
            let bytes = pieces.iter().filter(|id| **id != HOLE).count() as u64 * PIECE_BYTES;
            let done = Cell::new(0);
            write_out(&file, entry.size, &pieces, |id| {
                job.report(WorkStage::Reading, done.replace(done.get() + PIECE_BYTES), bytes)?;
                self.tree.fetch_piece(id)
            })?;
            file.read_at(&mut end, entry.size.saturating_sub(8))?;
            // The daemon's SQLite would open and delete whatever path that is (`pager_delsuper`).
            if *suffix == "-journal" && end == JOURNAL_MAGIC {
                return Ok(Err(Unfit("its journal names a super-journal".to_owned())));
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
            Err(SqliteFileError::NotADatabase { source, .. }) => Err(Unfit(source.to_string())),
            Err(SqliteFileError::Damaged { why, .. }) => {
                Err(Unfit(format!("it is damaged or encrypted: {why}")))
            }
            Err(error) => Err(Unfit(error.to_string())),
        })
    }
}

/// The main file's entry stays, for the database's mode, owner, times and inode number. `is_own`: the caller owns
/// the file, and has opened it for writing.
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
        // The database is about to be a file again, and this is its copy.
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
            if let Some(import) = last_commit.filter(|time| time.is_copy) {
                entry.stamp = import.unix_ms;
            }
            let ctime_ns = entry.ctime_ns;
            tables.contents().set(&mut entry, &[], 0)?;
            tables.entries().set_ctime(entry.id, ctime_ns)?;
        } else if is_own && !is_newer && entry.parent == ROOT && entry.ctime_ns == entry.mtime_ns {
            // Nobody has run chmod or chown on it.
            let permissions = entry.permissions.for_new_database(tree.defaults);
            if permissions != entry.permissions {
                tables.entries().update(&mut Entry { permissions, ..entry })?;
            }
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, on, tree};

    fn file_with(tables: &Tables<'_>, name: &[u8], bytes: &[u8]) -> Entry {
        let mut file = tables.entries().insert(ROOT, name, FILE, b"").unwrap();
        tables.contents().append(&mut file, bytes, (1, bytes.len() as u64)).unwrap();
        file
    }

    fn is_fit(tables: &Tables<'_>, main: &Entry, writes: bool) -> bool {
        let Ok(name) = name_of(&main.name) else { return false };
        let parts = parts(tables, &name).unwrap();
        check_fitness(tables, main, &parts, 1000, writes).unwrap().is_none()
    }

    #[test]
    fn only_an_empty_file_or_one_of_sqlite_becomes_a_database() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let writes = true;
        let fits = |name, bytes| is_fit(&tables, &file_with(&tables, name, bytes), writes);
        assert!(fits(b"empty", b"") && fits(b"db", SQLITE_MAGIC));
        assert!(!fits(b"text", b"text") && !fits(b"\xff", SQLITE_MAGIC));
    }

    #[test]
    fn a_reader_does_not_absorb_a_wal() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let main = file_with(&tables, b"db", SQLITE_MAGIC);
        let writes = false;
        assert!(is_fit(&tables, &main, writes));
        file_with(&tables, b"db-wal", b"frames");
        assert_eq!([true, false].map(|writes| is_fit(&tables, &main, writes)), [true, false]);
    }
}
