//! Decides whether a name on the mount stands for a database, for a file beside one, or for an ordinary entry.
//!
//! Directories and ordinary files are entries of the *tree*, an internal SQLite database. [`Tree`] is this node's
//! access to it, and [`Tables`] are its tables within one transaction. The databases of programs are replicated
//! separately, and `Tree::databases` lists them. With a database `app.db`, [`find_at`] answers like this:
//!
//! | Name | Result |
//! |---|---|
//! | `app.db` | `Database`. It *hides* the tree's entry of the same path. |
//! | `app.db-journal`, `-wal`, `-shm` | `Companion`. The daemon serves these files, which hide entries too. |
//! | `app.db-pos`, a virtual file | The tree's `Entry` if there is one, and otherwise `Companion`. |
//! | any other | The tree's `Entry`, or `Nothing`. |
//!
//! A deleted database may leave its entry behind, marked as a *tombstone*, which counts as absent.
//!
//! The calls that make, remove or rename a name use [`find_to_change`], and [`remove_entry`] removes what they have
//! found. The methods of [`Tree`] below tell which paths belong to databases.
//!
//! A database begins as an ordinary file, which a node *converts* when SQLite uses it. Other nodes may use that file
//! until the database's first commit. A lookup here may then discard the database ([`Tree::discard_if_superseded`]).

use super::error::Result;
use super::tables::{Action, Entry, ExpectedKind, FileId, Name, Tables, join};
use super::tree::Tree;
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::DatabaseFiles;
use litefs_py_commit::{Database, IgnoredPrograms};
use litefs_py_logic::life_cycle::CONVERSION_LOCK;

/// The suffixes of the files that SQLite keeps beside a database.
pub const COMPANIONS: [&str; 3] = ["-journal", "-wal", "-shm"];

/// The mount shows a database's position (its transaction number and checksum) in a file with this suffix, unless an
/// ordinary file has that name.
pub const POS_SUFFIX: &str = "-pos";

/// What a name stands for.
pub enum Found {
    Database(DatabaseName),
    /// A companion or the `-pos` of a database, whether it is there or not: the database, and the suffix.
    Companion(DatabaseName, &'static str),
    Entry(Entry),
    Nothing,
}

/// Returns what `path` stands for. `read_entry` reads the tree's entry of that path, and is called only if it is
/// needed.
pub fn find_at(
    tree: &Tree,
    path: &[u8],
    read_entry: impl Fn() -> Result<Option<Entry>>,
) -> Result<Found> {
    let live_entry = || read_entry().map(|entry| entry.filter(|entry| !entry.is_tombstone()));
    Ok(match find_database(tree, path)? {
        // An ordinary file wins over a database's `-pos` file. If the tree cannot be read, the `-pos` file is served.
        Some(found @ Found::Companion(_, POS_SUFFIX)) => {
            live_entry().ok().flatten().map_or(found, Found::Entry)
        }
        Some(found) => found,
        None => live_entry()?.map_or(Found::Nothing, Found::Entry),
    })
}

/// Returns the database or the companion that `path` stands for, or `None` if it belongs to no database.
fn find_database(tree: &Tree, path: &[u8]) -> Result<Option<Found>> {
    Ok(match split_companion(path) {
        Some((base, suffix)) => tree.database_at(base)?.map(|name| Found::Companion(name, suffix)),
        None => tree.database_at(path)?.map(Found::Database),
    })
}

/// Splits the path of a companion or a `-pos` file into the path of its database and the suffix.
fn split_companion(path: &[u8]) -> Option<(&[u8], &'static str)> {
    let base = |suffix: &'static str| Some((path.strip_suffix(suffix.as_bytes())?, suffix));
    COMPANIONS.into_iter().chain([POS_SUFFIX]).find_map(base)
}

/// Like [`find_at`], for a name in the directory `parent`, inside a transaction.
fn find_in(tree: &Tree, tables: &Tables<'_>, parent: FileId, name: &[u8]) -> Result<Found> {
    find_at(tree, &join(&tables.entries().path(parent)?, name), || {
        tables.entries().child(parent, name)
    })
}

/// Returns what a name stands for, in a transaction that is about to make, remove or rename it.
///
/// It fails if the name belongs to an application that runs on another node. It removes a tombstone, so that the name
/// is free.
pub fn find_to_change(
    tree: &Tree,
    tables: &Tables<'_>,
    parent: FileId,
    name: &[u8],
) -> Result<Found> {
    tree.check_name_writable(tables, parent, name)?;
    match find_in(tree, tables, parent, name)? {
        // A `-pos` name is free for an ordinary file.
        Found::Nothing | Found::Companion(_, POS_SUFFIX) => {
            match tables.entries().child(parent, name)? {
                Some(tombstone) if tombstone.is_tombstone() => {
                    remove_entry(tables, &tombstone, ExpectedKind::File)?;
                    Ok(Found::Nothing)
                }
                // This is an ordinary file with a `-pos` name, which `find_at` has missed because its read failed.
                Some(file) => Ok(Found::Entry(file)),
                None => Ok(Found::Nothing),
            }
        }
        found => Ok(found),
    }
}

/// Returns the id of the entry if this is its only name, so that removing the name removes the file.
pub fn file_if_last_link(entry: &Entry) -> Option<FileId> {
    (entry.extra_names == 0).then_some(entry.id)
}

/// Removes the name under which `entry` was found. It fails if the entry is not of the `expected` kind.
pub fn remove_entry(tables: &Tables<'_>, entry: &Entry, expected: ExpectedKind) -> Result<()> {
    // An `Action` describes the change, so that other nodes can repeat it.
    tables.perform(Action::Remove {
        name: Name::from_entry(entry),
        expected,
        last_of: file_if_last_link(entry),
    })
}

/// Whether the tree's file at the `path` of a new database has been used as an ordinary file. Until the database's
/// first commit, the other nodes see an empty file there, and may have written it, linked it, or put a companion beside
/// it.
pub fn was_used_as_ordinary_file(tables: &Tables<'_>, path: &[u8]) -> Result<bool> {
    for suffix in COMPANIONS {
        if tables.entries().at(&[path, suffix.as_bytes()].concat())?.is_some() {
            return Ok(true);
        }
    }
    Ok(tables.entries().file_at(path)?.is_some_and(|entry| entry.size > 0 || entry.extra_names > 0))
}

/// Returns the path of the database file, if `path` has the suffix of a companion.
pub fn main_path_of(path: &[u8]) -> Option<&[u8]> {
    COMPANIONS.iter().find_map(|suffix| path.strip_suffix(suffix.as_bytes()))
}

impl Tree {
    /// Whether a database hides this file, as its main file or as a companion, or is about to. Writes must not be
    /// committed to such a file, because nobody would find them.
    pub fn is_hidden(&self, tables: &Tables<'_>, entry: &Entry, path: &[u8]) -> Result<bool> {
        let main_path = main_path_of(path);
        if entry.is_tombstone() || self.database_at(main_path.unwrap_or(path))?.is_some() {
            return Ok(true);
        }
        // There is no database yet. But a node may be converting the main file into one, and holds a special lock on it
        // meanwhile.
        let main = match main_path {
            Some(path) => tables.entries().file_at(path)?.map(|main| main.id),
            None => Some(entry.id),
        };
        let Some(main) = main else { return Ok(false) };
        Ok(tables.locks().locked_ranges(main)?.contains(&CONVERSION_LOCK))
    }

    /// Returns the database at this path, if there is one and it is not [superseded](Self::discard_if_superseded).
    pub fn database_at(&self, path: &[u8]) -> Result<Option<DatabaseName>> {
        let name = str::from_utf8(path).ok().and_then(|path| DatabaseName::from_path(path).ok());
        let Some(database) =
            name.filter(|name| !name.is_tree()).and_then(|name| self.databases.find(&name))
        else {
            return Ok(None);
        };
        if self.discard_if_superseded(&database, path)? {
            return Ok(None);
        }
        Ok(Some(database.name.clone()))
    }

    /// Discards a database whose name the other nodes have used for an ordinary file. Returns whether it did.
    ///
    /// A database that was never committed to exists only on this node, and the others see an empty ordinary file. If
    /// they have used or removed that file, and no program here has the database open, the file wins.
    fn discard_if_superseded(&self, database: &Database, path: &[u8]) -> Result<bool> {
        let is_file_used_or_removed = |tables: &Tables<'_>| {
            Ok(was_used_as_ordinary_file(tables, path)?
                || tables.entries().file_at(path)?.is_none_or(|entry| entry.is_tombstone()))
        };
        // An *incarnation* identifies one life of a database's name. A database gets one with its first commit.
        let is_uncommitted = database.state().incarnation().is_none();
        let is_superseded =
            is_uncommitted && !database.has_open_handles() && self.read(is_file_used_or_removed)?;
        // This fails if a program has opened the database meanwhile. `Nobody` means that any open handle counts.
        Ok(is_superseded
            && self
                .databases
                .file_conversion()
                .discard_empty(&database.name, IgnoredPrograms::Nobody))
    }

    /// Whether the entry is a tombstone whose database is gone, so that it must not show as an empty file.
    pub fn is_deleted(&self, tables: &Tables<'_>, entry: &Entry) -> Result<bool> {
        Ok(entry.is_tombstone() && self.database_at(&tables.entries().path(entry.id)?)?.is_none())
    }

    /// Returns the databases in this directory, and in the directories below it.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::ROOT;
    use crate::tables::fixtures::{FILE, on, tree};

    #[test]
    fn only_the_last_suffix_makes_a_companion() {
        assert_eq!(split_companion(b"a/db-wal-pos"), Some((&b"a/db-wal"[..], POS_SUFFIX)));
        assert_eq!(split_companion(b"db-wal/a"), None);
    }

    #[test]
    fn a_record_names_a_removed_file_only_with_its_last_name() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let file = tables.entries().insert(ROOT, b"a", FILE, b"").unwrap();
        tables.entries().link(&file, tables.next_number().unwrap(), ROOT, b"b").unwrap();
        for (name, last_of) in [(b"a", None), (b"b", Some(file.id))] {
            let name = Name::new(ROOT, name);
            remove_entry(
                &tables,
                &tables.entries().existing_by_name(&name).unwrap(),
                ExpectedKind::File,
            )
            .unwrap();
            assert_eq!(
                tables.take_performed(),
                [Action::Remove { name, expected: ExpectedKind::File, last_of }]
            );
        }
    }
}
