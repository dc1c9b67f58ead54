//! Turns an ordinary file into a database (database-is-a-file).
//!
//! That takes two entries of the log. The database is made first and the file's content is dropped second. The database
//! hides the file meanwhile, so a node may die between the two.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::database_entries::part;
use super::error::{FileError, Result};
use super::instance::Instance;
use super::leases::Leases;
use super::open_files::OpenFiles;
use super::pool::Pool;
use super::publish::{Cause, Publisher};
use super::queue::{CommitQueue, Kind};
use super::space::check_room;
use super::tables::{Entry, FileId, ROOT, Tables};
use super::tree::Tree;
use super::tree_copy::write_out;
use super::unfit::LastUnfit;
use litefs_py_base::{DatabaseName, SQLITE_MAGIC};
use litefs_py_commit::file_api::{Databases, is_of_sqlite};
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

fn name_of(path: &[u8]) -> std::result::Result<DatabaseName, Unfit> {
    let Ok(path) = str::from_utf8(path) else {
        return Err(Unfit("its path is not UTF-8".to_owned()));
    };
    DatabaseName::of_path(path).map_err(|why| Unfit(why.to_string()))
}

fn parts(tables: &Tables<'_>, name: &DatabaseName) -> Result<Parts> {
    PARTS.iter().map(|suffix| tables.entries().at(format!("{name}{suffix}").as_bytes())).collect()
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
    let is_padded = !writes && size_in_header(&first).is_some_and(|size| size < main.size);
    Ok(is_padded.then(|| {
        Unfit("it has bytes after its last page, which a reader may not cut off".to_owned())
    }))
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
    publisher: Arc<Publisher>,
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
        slow_pool: &Pool,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            open_files: Arc::clone(open_files),
            leases: Arc::clone(leases),
            publisher: Arc::clone(publisher),
            slow_pool: slow_pool.clone(),
            unfit: LastUnfit::default(),
        }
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
        // Some connection is using it as an ordinary file.
        let is_locked = move |tables: &Tables<'_>| {
            Ok(tables.locks().locked_ranges(file)?.into_iter().any(is_of_sqlite))
        };
        if self.leases.held().has_lock(|locker, _| locker.file == file && !locker.is_flock)
            && self.tree.read(is_locked)?
        {
            return Ok(None);
        }
        self.publisher.publish(&open, Cause::Call(caller.thread)).await?;
        let path = move |tables: &Tables<'_>| {
            tables.entries().named(file)?.map(|_| tables.entries().path(file)).transpose()
        };
        if let Some(path) = self.tree.read(path)?
            && let Some(name) = self.tree.database_at(&path)?
        {
            return Ok(Some(name));
        }
        let Some(path) = self.queue.submit(Kind::Small, path).await? else { return Ok(None) };
        // Only the node that runs an application changes its files. A reader elsewhere uses the file as it is.
        if self.tree.check_grant(&path).is_err() {
            return Ok(None);
        }
        let name = match name_of(&path) {
            Ok(name) => name,
            Err(unfit) => return Ok(self.leave_ordinary(file, &path, &unfit)),
        };
        self.publish_parts(&name, caller.thread).await?;
        let _writer = open.writer.lock().await;
        let writes = open.draft.lock().state.handles.get(&caller.handle) == Some(&true);
        let asked = name.clone();
        let tree = Arc::clone(&self.tree);
        let look = move |tables: &Tables<'_>| {
            let parts = parts(tables, &asked)?;
            let Some(main) = parts[0].clone().filter(|main| main.id == file) else {
                return Err(FileError::Errno(libc::EAGAIN));
            };
            if tree.database_at(asked.as_str().as_bytes())?.is_some() {
                return Ok(None);
            }
            tree.check_grant_of(tables, file)?;
            let in_use = is_locked(tables)?
                .then(|| Unfit("another connection is using it as an ordinary file".to_owned()));
            let unfit = in_use.or(check_fitness(tables, &main, &parts, caller.uid, writes)?);
            let is_own = writes && caller.uid == main.permissions.uid;
            if unfit.is_none() && main.size == 0 {
                drop_parts(&tree, tables, &asked, &parts, is_own)?;
            }
            Ok(Some((unfit, main.size == 0, is_own, Arc::new(parts))))
        };
        let Some((unfit, is_empty, is_own, parts)) = self.queue.change(Kind::Small, look).await?
        else {
            return Ok(Some(name));
        };
        if let Some(unfit) = unfit {
            return Ok(self.leave_ordinary(file, &path, &unfit));
        }
        if is_empty {
            self.tree.databases.create(&name).map_err(|errno| FileError::Errno(errno.0))?;
            return Ok(Some(name));
        }
        let imported = name.clone();
        let taken = Arc::clone(&parts);
        let me = Arc::clone(self);
        match self.slow_pool.try_run(move || me.import(&imported, &taken)).await {
            Ok(Some(unfit)) => return Ok(self.leave_ordinary(file, &path, &unfit)),
            // The error does not count if another node has imported the database first.
            Err(error) if self.tree.database_at(&path)?.is_none() => return Err(error),
            _ => {}
        }
        let dropped = name.clone();
        let tree = Arc::clone(&self.tree);
        let tidy_up = move |tables: &Tables<'_>| match tree.databases.find(&dropped) {
            Some(_) => drop_parts(&tree, tables, &dropped, &parts, is_own),
            None => Ok(()),
        };
        self.queue.change(Kind::Small, tidy_up).await.map(|()| Some(name))
    }

    /// Publishes what programs on this node have written to the parts. Fails while a program elsewhere copies them.
    async fn publish_parts(&self, name: &DatabaseName, thread: u32) -> Result<()> {
        for entry in self.tree.read(|tables| parts(tables, name))?.into_iter().flatten() {
            for open in self.open_files.of_file(entry.id) {
                self.publisher.publish(&open, Cause::Call(thread)).await?;
            }
        }
        let asked = name.clone();
        let tree = Arc::clone(&self.tree);
        let writer = self.slow_pool.try_run(move || {
            Ok(tree
                .databases
                .member_survey()
                .user_elsewhere(&asked, |usage| usage.is_written_as_file)?)
        });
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

    /// Whether a program on this node is in the middle of copying this database.
    pub(super) fn is_written(&self, name: &DatabaseName) -> bool {
        let entries = self.tree.read(|tables| parts(tables, name)).unwrap_or_default();
        entries.iter().flatten().flat_map(|entry| self.open_files.of_file(entry.id)).any(|open| {
            let state = &open.draft.lock().state;
            state.is_unpublished() && !state.is_fenced
        })
    }

    /// Imports the parts as a database, or says why they are not one. Blocks.
    fn import(&self, name: &DatabaseName, parts: &Parts) -> Result<Option<Unfit>> {
        let versions: Vec<_> = parts.iter().flatten().map(|entry| entry.version).collect();
        if let Some(why) = self.unfit.reason_for(&versions) {
            return Ok(Some(Unfit(why)));
        }
        // Two copies here, the transaction, and the database.
        check_room(
            &self.tree.scratch(),
            4 * parts.iter().flatten().map(|entry| entry.size).sum::<u64>(),
        )?;
        let directory = self.tree.scratch().join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir(&directory)?;
        let imported = match self.copy_out(parts, &directory.join("database")) {
            Ok(Ok(file)) => self
                .tree
                .databases
                .ordinary_files()
                .import_file(name, &file)
                .map(|()| None)
                .map_err(FileError::from),
            Ok(Err(unfit)) => {
                self.unfit.note(versions, &unfit.0);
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
        parts: &Parts,
        path: &Path,
    ) -> Result<std::result::Result<SqliteFile, Unfit>> {
        for (suffix, entry) in PARTS.iter().zip(parts).filter(|(suffix, _)| **suffix != "-shm") {
            let Some(entry) = entry else { continue };
            let pieces = self.tree.read(|tables| match tables.entries().get(entry.id)? {
                Some(now) if now.version == entry.version => tables.entries().pieces(entry.id),
                _ => Err(FileError::Errno(libc::EAGAIN)),
            })?;
            let file = File::create_new(beside(path, suffix))?;
            let mut end = [0; 8];
            write_out(&file, entry.size, &pieces, |id| self.tree.fetch_piece(id))?;
            file.read_at(&mut end, entry.size.saturating_sub(8))?;
            // The daemon's SQLite would open and delete whatever path that is (`pager_delsuper`).
            if *suffix == "-journal" && end == JOURNAL_MAGIC {
                return Ok(Err(Unfit("its journal names a super-journal".to_owned())));
            }
        }
        let whole = beside(path, "-whole");
        let merge = || {
            play_back(path)?;
            let file = SqliteFile::open(path)?;
            file.copy_to(&whole, file.checksum()?, false)?;
            read_schema(&whole)?;
            SqliteFile::open(&whole)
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
            tables.entries().remove(&entry, false)?;
        } else if entry.size > 0 {
            if let Some(import) = last_commit.filter(|time| time.is_copy) {
                entry.stamp = import.unix_ms;
            }
            let ctime_ns = entry.ctime_ns;
            tables.contents().set(&mut entry, &[], 0)?;
            tables.entries().set_ctime(entry.id, ctime_ns)?;
        } else if is_own && !is_newer && entry.parent == ROOT && entry.ctime_ns == entry.mtime_ns {
            // The settings decide on a new database of the root directory, unless somebody has run chmod or chown.
            entry.permissions = tree.defaults;
            tables.entries().update(&mut entry)?;
        }
    }
    let owner = taken[0].as_ref().map(|main| main.permissions.uid);
    match part(tables, name, "-pos")? {
        Some(entry)
            if is_own && Some(entry.permissions.uid) == owner && is_position(tables, &entry)? =>
        {
            tables.entries().remove(&entry, false)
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
        let fits = |name, bytes| is_fit(&tables, &file_with(&tables, name, bytes), true);
        assert!(fits(b"empty", b"") && fits(b"db", SQLITE_MAGIC));
        assert!(!fits(b"text", b"text") && !fits(b"\xff", SQLITE_MAGIC));
    }

    #[test]
    fn a_reader_does_not_absorb_a_wal() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let main = file_with(&tables, b"db", SQLITE_MAGIC);
        assert!(is_fit(&tables, &main, false));
        file_with(&tables, b"db-wal", b"frames");
        assert_eq!([true, false].map(|writes| is_fit(&tables, &main, writes)), [true, false]);
    }
}
