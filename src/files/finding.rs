//! Decides whether a name stands for a database, for a file beside one, or for an entry of the tree.

use super::error::Result;
use super::hiding::COMPANIONS;
use super::tables::{Action, Entry, FileId, Name, Tables, join};
use super::tree::Tree;
use crate::tables::Expected;
use litefs_py_base::DatabaseName;

/// The mount shows a database's position under this name, unless an ordinary file has it.
pub const POSITION: &str = "-pos";

/// What a name stands for.
pub enum Found {
    Database(DatabaseName),
    /// A file that belongs to a database, whether it is there or not: the database, and the suffix.
    Companion(DatabaseName, &'static str),
    Entry(Entry),
    Nothing,
}

/// `entry` reads the entry of this path. The databases of the root directory are found without it.
pub fn find_at(
    tree: &Tree,
    path: &[u8],
    entry: impl Fn() -> Result<Option<Entry>>,
) -> Result<Found> {
    let entry = || entry().map(|entry| entry.filter(|entry| !entry.is_tombstone()));
    Ok(match find_database(tree, path)? {
        Some(found @ Found::Companion(_, POSITION)) => {
            entry().ok().flatten().map_or(found, Found::Entry)
        }
        Some(found) => found,
        None => entry()?.map_or(Found::Nothing, Found::Entry),
    })
}

fn find_database(tree: &Tree, path: &[u8]) -> Result<Option<Found>> {
    Ok(match split_companion(path) {
        Some((base, suffix)) => tree.database_at(base)?.map(|name| Found::Companion(name, suffix)),
        None => tree.database_at(path)?.map(Found::Database),
    })
}

/// The path of the database that this would be a companion of, and the suffix.
fn split_companion(path: &[u8]) -> Option<(&[u8], &'static str)> {
    let base = |suffix: &'static str| Some((path.strip_suffix(suffix.as_bytes())?, suffix));
    COMPANIONS.into_iter().chain([POSITION]).find_map(base)
}

fn find_in(tree: &Tree, tables: &Tables<'_>, parent: FileId, name: &[u8]) -> Result<Found> {
    find_at(tree, &join(&tables.entries().path(parent)?, name), || {
        tables.entries().child(parent, name)
    })
}

/// What a name stands for, in a transaction that may take the name.
pub fn find_to_change(
    tree: &Tree,
    tables: &Tables<'_>,
    parent: FileId,
    name: &[u8],
) -> Result<Found> {
    tree.check_grant_of_name(tables, parent, name)?;
    match find_in(tree, tables, parent, name)? {
        Found::Nothing | Found::Companion(_, POSITION) => {
            if let Some(tombstone) = tables.entries().child(parent, name)? {
                remove_entry(tables, &tombstone, Expected::File)?;
            }
            Ok(Found::Nothing)
        }
        found => Ok(found),
    }
}

/// The file that is gone if this name is removed.
pub fn last_name_of(entry: &Entry) -> Option<FileId> {
    (entry.hard_links == 0).then_some(entry.id)
}

pub fn remove_entry(tables: &Tables<'_>, entry: &Entry, expected: Expected) -> Result<()> {
    tables.perform(Action::Remove { name: Name::of(entry), expected, last_of: last_name_of(entry) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::ROOT;
    use crate::tables::fixtures::{FILE, on, tree};

    #[test]
    fn only_the_last_suffix_makes_a_companion() {
        assert_eq!(split_companion(b"a/db-wal-pos"), Some((&b"a/db-wal"[..], POSITION)));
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
            remove_entry(&tables, &tables.entries().existing(&name).unwrap(), Expected::File)
                .unwrap();
            assert_eq!(
                tables.take_performed(),
                [Action::Remove { name, expected: Expected::File, last_of }]
            );
        }
    }
}
