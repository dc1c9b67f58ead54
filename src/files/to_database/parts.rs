//! Finds the ordinary files that make up a database, and drops them once the database has been imported.
//!
//! The *parts* are the main file and any `-wal`, `-journal` and `-shm` beside it. Each is an [`Entry`] of the *tree*,
//! the internal database of all ordinary files. The main file's entry stays without content, hidden by the database,
//! for which it holds the mode, owner, times and inode number. The other parts are removed.

use crate::attributes::{is_mtime_pinned, pin_mtime};
use crate::database_entries::{file_of_database, find_main_entry};
use crate::error::Result;
use crate::tables::{Entry, ExpectedKind, ROOT, Tables};
use crate::tree::Tree;
use litefs_py_base::DatabaseName;

/// The files that make a database together, by their suffixes.
pub const PARTS: [&str; 4] = ["", "-wal", "-journal", "-shm"];

/// The size of a `-pos` file, in which the mount shows a database's position, and which `cp` copies along with it.
const POSITION_BYTES: u64 = 34;

/// The tree's entry for each of [`PARTS`], or `None` where that part does not exist.
pub type Parts = Vec<Option<Entry>>;

/// Looks up the parts of the database `name`. The main file comes first.
pub fn find_parts(tables: &Tables<'_>, name: &DatabaseName) -> Result<Parts> {
    PARTS.iter().map(|suffix| tables.entries().at(format!("{name}{suffix}").as_bytes())).collect()
}

pub fn versions_of(parts: &Parts) -> Vec<i64> {
    parts.iter().flatten().map(|entry| entry.version).collect()
}

/// Drops the parts of a new database. `imported` has their entries as they were when it was made from them. A part that
/// was written since is kept in `lost+found`. `is_writing_owner` says that the calling program's user owns the main
/// file, and has opened it for writing.
pub fn drop_parts(
    tree: &Tree,
    tables: &Tables<'_>,
    name: &DatabaseName,
    imported: &Parts,
    is_writing_owner: bool,
) -> Result<()> {
    let id = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.id);
    let last_commit = tree.databases.find(name).and_then(|database| database.commit_time());
    // Do nothing if the path has another main file by now.
    if id(&find_main_entry(tables, name)?) != id(&imported[0]) {
        return Ok(());
    }
    for (suffix, imported_entry) in PARTS.iter().zip(imported) {
        let Some(mut entry) = file_of_database(tables, name, suffix)? else { continue };
        let is_main = suffix.is_empty();
        let is_newer = imported_entry.as_ref().is_none_or(|old| old.version != entry.version);
        // The database may already be on its way back to an ordinary file (`crate::to_file`). That copies its content
        // into the main entry and pins the modification time. Such content must stay.
        if is_newer
            && is_main
            && last_commit.is_some_and(|time| is_mtime_pinned(&entry, time.unix_ms))
        {
            return Ok(());
        }
        if entry.size > 0 && is_newer && *suffix != "-shm" {
            keep_in_lost_and_found(tree, tables, name, &entry)?;
        }
        if !is_main {
            tables.entries().remove(&entry, ExpectedKind::File)?;
        } else if entry.size > 0 {
            // While the import is still the last commit, the database goes on showing the file's modification time.
            if let Some(import) = last_commit.filter(|time| time.is_copy) {
                pin_mtime(&mut entry, import.unix_ms);
            }
            drop_content(tables, entry)?;
        } else if is_writing_owner && !is_newer {
            give_default_permissions(tree, tables, entry)?;
        }
    }
    let owner = imported[0].as_ref().map(|main| main.permissions.uid);
    remove_copied_pos_file(tables, name, owner, is_writing_owner)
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

/// Empties a file, and keeps its times.
fn drop_content(tables: &Tables<'_>, mut entry: Entry) -> Result<()> {
    let ctime_ns = entry.ctime_ns;
    tables.contents().set(&mut entry, &[], 0)?;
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
