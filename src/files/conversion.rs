//! Turns a file into a database, and a database into a file.
//!
//! Each way takes two entries of the log. The copy is made first and the original ended second, and meanwhile the database
//! hides the file. So a node may die between the two.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::open::{Change, Instance, LOCAL};
use super::state::Files;
use super::tables::{Entry, FileId, PIECE_BYTES, ROOT, Tables, check_size};
use super::tree::check_room;
use super::unpack::write_out;
use crate::commit::door::{DatabaseFiles, Databases};
use crate::core::DatabaseName;
use crate::core::transfer::TransferError;
use crate::store::{SqliteFile, SqliteFileError, beside, find_corruption, play_back};

/// The files that make a database together, by their suffixes.
const PARTS: [&str; 3] = ["", "-wal", "-journal"];

/// The size of a `-pos` that was copied along with its database.
const POSITION_BYTES: u64 = 34;

/// A journal that names a super-journal ends with this (`writeSuperJournal`, pager.c).
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];

/// The kernel reports a last close after `close` has returned. So long is waited for it.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a copy waits for what is being applied, and how often it is made if the database moves on.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPTS: u32 = 3;

fn unfit(name: impl std::fmt::Display, why: impl std::fmt::Display) -> FileError {
    FileError::refused(libc::ENOLCK, format!("SQLite cannot use {name} on the mount: {why}"))
}

fn part(tables: &Tables<'_>, name: &DatabaseName, suffix: &str) -> Result<Option<Entry>> {
    Ok(tables.at(format!("{name}{suffix}").as_bytes())?.filter(Entry::is_file))
}

impl Files {
    /// Rule 35: SQLite has asked for a lock in this file. Returns the database that it is from now on.
    pub fn turn_into_database(&self, instance: Instance) -> Result<DatabaseName> {
        let open = self.open_file(instance)?;
        if open.draft.lock().state.change == Change::Emptied {
            self.publish(&open)?;
        }
        let _alone = open.writer.lock();
        if let Some(name) =
            self.database_at(&self.tree.read(|tables| tables.path(instance.file))?)?
        {
            return Ok(name);
        }
        let path = String::from_utf8(self.tree.change(|tables| tables.path(instance.file))?);
        let path =
            path.map_err(|error| unfit(error.as_bytes().escape_ascii(), "its path is not UTF-8"))?;
        let name = DatabaseName::of_path(&path).map_err(|why| unfit(&path, why))?;
        if let Some(node) =
            self.tree.databases.user_of(&name, |usage| usage.is_written_as_file, None)?
        {
            let why = format!(
                "a program on {node} is writing {name} without SQLite; let it close the file"
            );
            return Err(FileError::refused(libc::EAGAIN, why));
        }
        let parts = self.tree.change(|tables| {
            PARTS.iter().map(|suffix| part(tables, &name, suffix)).collect::<Result<Vec<_>>>()
        })?;
        if self.database_at(path.as_bytes())?.is_some() {
            return Ok(name);
        }
        match &parts[0] {
            Some(main) if main.id == instance.file && main.size == 0 => {
                self.tree.databases.create(&name).map_err(|errno| FileError::Errno(errno.0))?;
            }
            Some(main) if main.id == instance.file => match self.import(&name, &parts) {
                // Another node was quicker, and tidies up.
                Err(_) if self.database_at(path.as_bytes())?.is_some() => return Ok(name),
                imported => imported?,
            },
            _ => return Err(FileError::Errno(libc::EAGAIN)),
        }
        self.tree.change(|tables| self.drop_parts(tables, &name, &parts))?;
        Ok(name)
    }

    /// Whether a program on this node is in the middle of copying this database.
    pub(super) fn is_written(&self, name: &DatabaseName) -> bool {
        let entries = PARTS
            .iter()
            .filter_map(|suffix| self.tree.read(|tables| part(tables, name, suffix)).ok()?);
        entries.flat_map(|entry| self.instances(entry.id)).any(|open| {
            let state = &open.draft.lock().state;
            state.is_unpublished() && !state.is_fenced
        })
    }

    fn import(&self, name: &DatabaseName, parts: &[Option<Entry>]) -> Result<()> {
        let version = parts.iter().flatten().map(|entry| entry.version).max().unwrap_or_default();
        if let (known, why) = &*self.unfit.lock()
            && *known == version
        {
            return Err(FileError::refused(libc::ENOLCK, why));
        }
        // Two copies here, the transaction, and the database.
        check_room(
            &self.scratch(),
            4 * parts.iter().flatten().map(|entry| entry.size).sum::<u64>(),
        )?;
        let folder = self.scratch().join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir(&folder)?;
        let copied = self.copy_out(name, parts, &folder.join("database"));
        let imported = copied.and_then(|file| Ok(self.tree.databases.import_file(name, &file)?));
        if let Err(FileError::Refused { errno: libc::ENOLCK, why }) = &imported {
            *self.unfit.lock() = (version, why.clone());
        }
        fs::remove_dir_all(&folder)?;
        imported
    }

    /// Makes one sound file of the parts, as SQLite would find them after a crash.
    fn copy_out(
        &self,
        name: &DatabaseName,
        parts: &[Option<Entry>],
        path: &Path,
    ) -> Result<SqliteFile> {
        for (suffix, entry) in
            PARTS.iter().zip(parts).filter_map(|(suffix, entry)| Some((suffix, entry.as_ref()?)))
        {
            let pieces = self.tree.read(|tables| match tables.entry(entry.id)? {
                Some(now) if now.version == entry.version => tables.pieces(entry.id),
                _ => Err(FileError::Errno(libc::EAGAIN)),
            })?;
            let (file, mut end) = (File::create_new(beside(path, suffix))?, [0; 8]);
            write_out(&file, entry.size, &pieces, |id| self.tree.read(|tables| tables.piece(id)))?;
            file.read_at(&mut end, entry.size.saturating_sub(8))?;
            // The daemon's SQLite would open and delete whatever path that is (`pager_delsuper`).
            if *suffix == "-journal" && end == JOURNAL_MAGIC {
                return Err(unfit(
                    name,
                    "its journal names a super-journal; open it once where it came from",
                ));
            }
        }
        let whole = beside(path, "-whole");
        let merge = || {
            play_back(path)?;
            let file = SqliteFile::open(path)?;
            file.copy_to(&whole, file.checksum()?, false)?;
            SqliteFile::open(&whole)
        };
        let file = merge().map_err(|error| match error {
            SqliteFileError::Io { source, .. } => source.into(),
            SqliteFileError::NotADatabase { source, .. } => unfit(name, source),
            SqliteFileError::Damaged { why, .. } => unfit(name, why),
            error => unfit(name, error),
        })?;
        find_corruption(&whole)
            .map_or(Ok(file), |why| Err(unfit(name, format!("it is damaged or encrypted: {why}"))))
    }

    /// The main file's entry stays, for the database's mode, owner and inode number.
    fn drop_parts(
        &self,
        tables: &Tables<'_>,
        name: &DatabaseName,
        taken: &[Option<Entry>],
    ) -> Result<()> {
        let id = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.id);
        if id(&part(tables, name, "")?) != id(&taken[0]) {
            return Ok(());
        }
        for (suffix, taken) in PARTS.iter().zip(taken) {
            let Some(mut entry) = part(tables, name, suffix)? else { continue };
            if entry.size > 0 && taken.as_ref().is_none_or(|taken| taken.version != entry.version) {
                let kept = tables.set_aside(&entry, &tables.pieces(entry.id)?, self.defaults)?;
                tracing::warn!(database = %name, kept, "a file was written while it became a database, and is set aside");
            }
            if !suffix.is_empty() {
                tables.remove(&entry, false)?;
            } else if entry.size > 0 {
                tables.set_content(&mut entry, &[], 0)?;
            } else if entry.parent == ROOT && entry.ctime_ns == entry.mtime_ns {
                // The settings decide on a new database of the top folder, unless somebody has run chmod or chown.
                entry.permissions = self.defaults;
                tables.update(&mut entry)?;
            }
        }
        let position = part(tables, name, "-pos")?.filter(|entry| entry.size == POSITION_BYTES);
        part(tables, name, "-shm")?
            .iter()
            .chain(&position)
            .try_for_each(|entry| tables.remove(entry, false))
    }

    /// Gives up the instance that is the database from now on: `preferred`, or else the newest one that is open. `take`
    /// gets it with its handles, and with whether each may write.
    pub fn hand_over(
        &self,
        entry: &Entry,
        preferred: Option<Instance>,
        is_taken: impl Fn(Instance) -> bool,
        take: impl FnOnce(Instance, &BTreeMap<u64, bool>) -> Result<()>,
    ) -> Result<Instance> {
        let mut all = self.open.lock();
        let unchanged =
            all.values().filter(|open| open.instance.file == entry.id).filter_map(|open| {
                let draft = open.draft.lock();
                (draft.state.change == Change::None).then_some(draft)
            });
        let newest = unchanged
            .max_by_key(|draft| (Some(draft.instance()) == preferred, draft.state.entry.version));
        let handed = newest.map(|mut draft| {
            draft.discard();
            (draft.instance(), std::mem::take(&mut draft.state.handles))
        });
        let mut others = (0..=u16::MAX).map(|number| Instance { file: entry.id, number });
        let free = || {
            Some((
                others.find(|instance| !is_taken(*instance) && !all.contains_key(instance))?,
                BTreeMap::new(),
            ))
        };
        let (instance, handles) = handed.or_else(free).ok_or(FileError::Errno(libc::ENFILE))?;
        all.remove(&instance);
        take(instance, &handles).map(|()| instance)
    }

    /// The entry that a database hides. One that was imported, or is older than the tree, gets it now.
    pub(super) fn entry_beneath(
        &self,
        tables: &Tables<'_>,
        database: &DatabaseName,
    ) -> Result<Entry> {
        if let Some(entry) = part(tables, database, "")? {
            return Ok(entry);
        }
        let (folder, name) = database.split();
        let folder = tables.make_folders(folder.as_bytes(), self.folder_defaults())?;
        tables.insert(folder, name.as_bytes(), self.defaults, b"")
    }

    /// The id by which all nodes `flock` a database.
    pub fn id_of(&self, database: &DatabaseName) -> Result<FileId> {
        match self.tree.read(|tables| part(tables, database, ""))? {
            Some(entry) => Ok(entry.id),
            None => self.tree.change(|tables| Ok(self.entry_beneath(tables, database)?.id)),
        }
    }

    /// Rule 36: fails if a program on any node has the database open, except for the process that moves it.
    pub fn check_unused(&self, name: &DatabaseName, mover: Option<u32>) -> Result<()> {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while let Some(node) = self.tree.databases.user_of(name, |usage| usage.is_open, mover)? {
            if Instant::now() >= deadline {
                let why = format!(
                    "a program on {node} has the database {name} open; stop it, or use SQLite's .backup and .restore"
                );
                return Err(FileError::refused(libc::EBUSY, why));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Makes ordinary files of databases that are about to be renamed or overwritten.
    pub fn turn_into_files(&self, names: &[DatabaseName], mover: Option<u32>) -> Result<()> {
        names.iter().try_for_each(|name| self.check_unused(name, mover))?;
        names.iter().try_for_each(|name| {
            for _ in 0..ATTEMPTS {
                if self.turn_into_file(name, mover)? {
                    return Ok(());
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(FileError::refused(
                libc::EBUSY,
                format!("the database {name} keeps changing; stop the programs that use it"),
            ))
        })
    }

    /// Returns false if the database has moved on meanwhile.
    fn turn_into_file(&self, name: &DatabaseName, mover: Option<u32>) -> Result<bool> {
        let databases = &self.tree.databases;
        let Some(database) = databases.find(name) else { return Ok(true) };
        let Some(incarnation) = database.incarnation() else {
            return Ok(databases.discard_empty(name));
        };
        let mut export = match databases.export(name, &self.scratch(), EXPORT_TIMEOUT) {
            Err(TransferError::Missing(_)) => return Ok(false),
            export => export?,
        };
        let (position, size) = (export.position.unwrap_or_default(), export.bytes);
        check_size(size)?;
        let read = move |_| {
            let mut piece = Vec::new();
            export.file.by_ref().take(PIECE_BYTES).read_to_end(&mut piece)?;
            Ok(piece)
        };
        let is_copied = self.send_pieces(
            vec![LOCAL; size.div_ceil(PIECE_BYTES) as usize],
            read,
            |tables, pieces| {
                if database.is_deleted()
                    || !database.shows(u64::MAX)
                    || database.store().position() != position
                {
                    return Ok(false);
                }
                // A new id: kernels know the old one as the database. And SQLite must find no old WAL beside the file.
                let old = self.entry_beneath(tables, name)?;
                for suffix in PARTS {
                    part(tables, name, suffix)?
                        .map_or(Ok(()), |entry| tables.remove(&entry, false))?;
                }
                // A program that moves its open database has seen a WAL in the folder, and moves that next.
                if database.is_open() {
                    tables.insert(
                        old.parent,
                        &[&old.name, &b"-wal"[..]].concat(),
                        old.permissions,
                        b"",
                    )?;
                }
                let mut entry = tables.insert(old.parent, &old.name, old.permissions, b"")?;
                tables.set_content(&mut entry, &pieces, size).map(|()| true)
            },
        )?;
        self.check_unused(name, mover)?;
        Ok(is_copied && databases.delete_at(name, incarnation, position)?)
    }
}
