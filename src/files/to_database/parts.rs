//! Finds the ordinary files that make up a database, and cleans them up once the database has been made from them.
//!
//! A database that is created or copied on the mount begins as ordinary files, its *parts*: the main file and any
//! `-wal`, `-journal` and `-shm` beside it. Each is an [`Entry`], a row of the *tree*, which is the internal database
//! of all ordinary files. [`Tables`] gives access to the tree within one transaction.
//!
//! At SQLite's first lock, the caller looks the parts up ([`find_parts`]) and *imports* them: it makes a replicated
//! database of their content. An empty file needs no import. [`drop_parts`] then cleans up:
//!
//! 1. The main file is emptied. Its entry stays, hidden by the database, for which it holds the mode, owner, times and
//!    inode number. If it was empty before, the database is new, and may get the default permissions of databases.
//! 2. The other parts are removed.
//! 3. A copied `-pos` file is removed. The mount shows such a file beside each database, with its *position*
//!    (transaction number and checksum), so `cp` may have copied it along.
//!
//! A database shows the time of its last commit as its modification time, and the import is a commit too. So that the
//! file keeps its own time, the entry's time is *pinned* to that commit: the database shows the entry's time for as
//! long as that commit is its last one.

use crate::attributes::{is_mtime_pinned, pin_mtime};
use crate::database_entries::{file_of_database, find_main_entry};
use crate::error::Result;
use crate::tables::{Entry, ExpectedKind, ROOT, Tables};
use crate::tree::Tree;
use litefs_py_base::DatabaseName;

/// The files that make a database together, by their suffixes.
pub const PARTS: [&str; 4] = ["", "-wal", "-journal", "-shm"];

/// The size of a `-pos` file.
const POSITION_BYTES: u64 = 34;

/// The tree's entry for each of [`PARTS`], or `None` where that part does not exist.
pub type Parts = Vec<Option<Entry>>;

/// Looks up the parts of the database `name`. The main file comes first.
pub fn find_parts(tables: &Tables<'_>, name: &DatabaseName) -> Result<Parts> {
    PARTS.iter().map(|suffix| tables.entries().at(format!("{name}{suffix}").as_bytes())).collect()
}

pub fn main_file_of(parts: &Parts) -> Option<&Entry> {
    parts[0].as_ref()
}

pub fn versions_of(parts: &Parts) -> Vec<i64> {
    parts.iter().flatten().map(|entry| entry.version).collect()
}

/// Drops the parts of a new database. `imported` has their entries as they were when it was made from them. A part that
/// was written since is kept in `lost+found`.
///
/// `is_writing_owner` says that the program whose lock has caused the conversion has the main file open for writing,
/// and that its user owns that file. The permissions and `-pos` are the owner's, so they are changed only then.
pub fn drop_parts(
    tree: &Tree,
    tables: &Tables<'_>,
    name: &DatabaseName,
    imported: &Parts,
    is_writing_owner: bool,
) -> Result<()> {
    let last_commit = tree.databases.find(name).and_then(|database| database.commit_time());
    let imported_main = main_file_of(imported);
    // Do nothing if the path has another main file by now.
    if find_main_entry(tables, name)?.map(|main| main.id) != imported_main.map(|main| main.id) {
        return Ok(());
    }
    if let Some(main) = file_of_database(tables, name, "")? {
        let is_changed = is_changed_since_import(&main, imported_main);
        // The database may already be turning back into an ordinary file (`crate::to_file`). That conversion copies the
        // database's content into the main file, and pins the file's time to the last commit. So a changed file with
        // such a pin holds the database's content, and must not be emptied.
        if is_changed && last_commit.is_some_and(|commit| is_mtime_pinned(&main, commit.unix_ms)) {
            return Ok(());
        }
        if main.size > 0 {
            if is_changed {
                keep_in_lost_and_found(tree, tables, name, &main)?;
            }
            // If the last commit is still the import (`is_copy`), no program has written to the database since.
            let import_ms =
                last_commit.filter(|commit| commit.is_copy).map(|commit| commit.unix_ms);
            empty_main_file(tables, main, import_ms)?;
        } else if is_writing_owner && !is_changed {
            give_default_permissions(tree, tables, main)?;
        }
    }
    remove_other_parts(tree, tables, name, imported)?;
    let owner = imported_main.map(|main| main.permissions.uid);
    remove_copied_pos_file(tables, name, owner, is_writing_owner)
}

/// Whether a part has another version than the imported one, or did not exist at the import.
fn is_changed_since_import(part: &Entry, imported: Option<&Entry>) -> bool {
    imported.is_none_or(|imported| imported.version != part.version)
}

/// Removes all parts but the main file.
fn remove_other_parts(
    tree: &Tree,
    tables: &Tables<'_>,
    name: &DatabaseName,
    imported: &Parts,
) -> Result<()> {
    for (suffix, imported_part) in PARTS.iter().zip(imported).skip(1) {
        let Some(part) = file_of_database(tables, name, suffix)? else { continue };
        // The `-shm` is only an index of the WAL, and never worth keeping.
        let has_data = part.size > 0 && *suffix != "-shm";
        if has_data && is_changed_since_import(&part, imported_part.as_ref()) {
            keep_in_lost_and_found(tree, tables, name, &part)?;
        }
        tables.entries().remove(&part, ExpectedKind::File)?;
    }
    Ok(())
}

fn keep_in_lost_and_found(
    tree: &Tree,
    tables: &Tables<'_>,
    name: &DatabaseName,
    entry: &Entry,
) -> Result<()> {
    let path = tables.contents().set_aside(
        entry,
        &tables.entries().pieces(entry.id)?,
        &tables.entries().path(entry.id)?,
        tree.defaults,
    )?;
    tracing::warn!(database = %name, kept = path, "a file was written while it became a database, and is set aside");
    Ok(())
}

/// Empties the main file, and keeps its times. `import_ms` is the time of the import, if that is still the database's
/// last commit. The database then goes on showing the file's modification time.
fn empty_main_file(tables: &Tables<'_>, mut entry: Entry, import_ms: Option<i64>) -> Result<()> {
    if let Some(import_ms) = import_ms {
        pin_mtime(&mut entry, import_ms);
    }
    let ctime_ns = entry.ctime_ns;
    tables.contents().set_new_version(&mut entry, &[], 0)?;
    tables.entries().set_ctime(entry.id, ctime_ns)?;
    Ok(())
}

/// Gives a new, empty database in the root directory the permissions that the mount's settings have for databases,
/// unless a program has run chmod or chown on it, which makes its two times differ.
fn give_default_permissions(tree: &Tree, tables: &Tables<'_>, entry: Entry) -> Result<()> {
    if entry.parent == ROOT && entry.ctime_ns == entry.mtime_ns {
        let permissions = entry.permissions.for_new_database(tree.defaults);
        if permissions != entry.permissions {
            tables.entries().update(&mut Entry { permissions, ..entry })?;
        }
    }
    Ok(())
}

/// Removes a `-pos` that `cp` has copied along from another database, because it would hide this one's real position.
/// It must belong to the main file's `owner`.
fn remove_copied_pos_file(
    tables: &Tables<'_>,
    name: &DatabaseName,
    owner: Option<u32>,
    is_writing_owner: bool,
) -> Result<()> {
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
