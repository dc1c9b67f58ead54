//! Which entries of the tree the databases hide.

use super::error::Result;
use super::tables::{Entry, Tables};
use super::tree::Tree;
use litefs_py_base::DatabaseName;
use litefs_py_commit::Except;
use litefs_py_commit::file_api::DatabaseFiles;
use litefs_py_logic::life_cycle::CONVERSION_LOCK;

/// The suffixes of the files that SQLite keeps beside a database.
pub const COMPANIONS: [&str; 3] = ["-journal", "-wal", "-shm"];

/// Until the first commit of a database, the other nodes see an empty file. Returns whether they have filled that, have
/// linked it, or have put a file beside it.
pub fn is_filled(tables: &Tables<'_>, path: &[u8]) -> Result<bool> {
    for suffix in COMPANIONS {
        if tables.entries().at(&[path, suffix.as_bytes()].concat())?.is_some() {
            return Ok(true);
        }
    }
    Ok(tables.entries().file_at(path)?.is_some_and(|entry| entry.size > 0 || entry.hard_links > 0))
}

/// The path of the main file, if this is the path of a file beside one.
pub fn main_path_of(path: &[u8]) -> Option<&[u8]> {
    COMPANIONS.iter().find_map(|suffix| path.strip_suffix(suffix.as_bytes()))
}

impl Tree {
    /// Rule 35: whether a database has taken the place of this file or of the one that it belongs to, or is about to.
    /// Nobody would find what is written to it.
    pub fn is_hidden(&self, tables: &Tables<'_>, entry: &Entry, path: &[u8]) -> Result<bool> {
        let main_path = main_path_of(path);
        if entry.is_tombstone() || self.database_at(main_path.unwrap_or(path))?.is_some() {
            return Ok(true);
        }
        let main = match main_path {
            Some(path) => tables.entries().file_at(path)?.map(|main| main.id),
            None => Some(entry.id),
        };
        let Some(main) = main else { return Ok(false) };
        Ok(tables.locks().locked_ranges(main)?.contains(&CONVERSION_LOCK))
    }

    /// The database that hides this path.
    pub fn database_at(&self, path: &[u8]) -> Result<Option<DatabaseName>> {
        let name = str::from_utf8(path).ok().and_then(|path| DatabaseName::of_path(path).ok());
        let Some(database) =
            name.filter(|name| !name.is_tree()).and_then(|name| self.databases.find(&name))
        else {
            return Ok(None);
        };
        let has_changed = |tables: &Tables<'_>| {
            Ok(is_filled(tables, path)?
                || tables.entries().file_at(path)?.is_none_or(|entry| entry.is_tombstone()))
        };
        let is_outdated = database.state().incarnation().is_none()
            && !database.is_open()
            && self.read(has_changed)?
            && self.databases.ordinary_files().discard_empty(&database.name, Except::Nobody);
        Ok((!is_outdated).then(|| database.name.clone()))
    }

    /// Rule 50: whether the entry has gone with its database, and must not show as an empty file.
    pub fn is_deleted(&self, tables: &Tables<'_>, entry: &Entry) -> Result<bool> {
        Ok(entry.is_tombstone() && self.database_at(&tables.entries().path(entry.id)?)?.is_none())
    }

    /// The databases in this directory, and in the directories below it.
    pub fn databases_below(&self, directory: &[u8]) -> Result<Vec<DatabaseName>> {
        let Ok(directory) = str::from_utf8(directory) else { return Ok(Vec::new()) };
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let names = self.databases.names_with(&prefix);
        names
            .iter()
            .filter_map(|name| self.database_at(name.as_str().as_bytes()).transpose())
            .collect()
    }
}
