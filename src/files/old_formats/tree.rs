//! Upgrades an old tree, the SQLite database of all ordinary files, to the newest format.
//!
//! The rows of the formats 1 and 2 mean the same as in the newest one, so these formats only lack tables. `BLOCKS`,
//! `PATCHES` and `MARKS_AND_WAITERS` are the SQL that creates them. Format 1 lacks all three, and format 2 needs only
//! the last two. The format's number is stored in the table `totals`.
//!
//! A node calls [`upgrade`] at the start of each transaction, so the result is stored with its next commit. A read-only
//! copy from a backup gets temporary tables instead ([`view_as_current_schema`]).

use rusqlite::Connection;

use crate::error::Result;
use crate::tables::schema::{BLOCKS, FORMAT, MARKS_AND_WAITERS, PATCHES, format_of};

/// Returns the statements that add the tables which a reader of this format lacks.
fn upgrade_statements(format: u32) -> String {
    let blocks = if format == 1 { BLOCKS } else { "" };
    format!("{blocks}{PATCHES}UPDATE totals SET format = {FORMAT};")
}

/// Gives the tree the newest format, in the open transaction. That includes `MARKS_AND_WAITERS`, which only a running
/// node needs.
pub fn upgrade(sql: &Connection) -> Result<()> {
    match format_of(sql)? {
        FORMAT => Ok(()),
        format => Ok(sql.execute_batch(&(upgrade_statements(format) + MARKS_AND_WAITERS))?),
    }
}

/// Lets this connection read a tree that it cannot write as one of the newest format. Temporary tables hide those of
/// the same name, and their indexes are temporary too (`lang_naming.html`, `sqlite3CreateIndex`).
pub fn view_as_current_schema(sql: &Connection) -> Result<()> {
    let format = format_of(sql)?;
    if format == FORMAT {
        return Ok(());
    }
    // The upgrade writes the number of the format into `totals`, so that table needs a copy.
    sql.execute_batch(
        "PRAGMA temp_store = MEMORY; CREATE TEMP TABLE totals AS SELECT * FROM main.totals",
    )?;
    if format == 1 {
        // `BLOCKS` creates the index of hard links, without which each entry that is read would take a scan of all.
        // Only a temporary table can get a temporary index, so `entries` needs a copy too.
        let query = "SELECT sql FROM sqlite_schema WHERE name = 'entries'";
        let entries: String = sql.query_row(query, [], |row| row.get(0))?;
        sql.execute_batch(&temporary(&entries))?;
        sql.execute_batch("INSERT INTO temp.entries SELECT * FROM main.entries")?;
    }
    Ok(sql.execute_batch(&temporary(&upgrade_statements(format)))?)
}

/// Rewrites statements so that they create temporary tables.
fn temporary(statements: &str) -> String {
    statements.replace("CREATE TABLE", "CREATE TEMP TABLE")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::tables::fixtures::{on, tree};
    use crate::tree_copy::TreeCopy;

    const RECORDED: &str =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/files-v1/tree");

    /// A copy of the recorded tree, in this format.
    fn old_tree(path: &Path, format: u32) -> Connection {
        std::fs::copy(RECORDED, path).unwrap();
        let sql = Connection::open(path).unwrap();
        sql.execute_batch("PRAGMA journal_mode = delete").unwrap();
        if format == 2 {
            sql.execute_batch(&format!("{BLOCKS}UPDATE totals SET format = 2")).unwrap();
        }
        assert_eq!(format_of(&sql).unwrap(), format);
        sql
    }

    fn tables_of(sql: &Connection) -> String {
        let query = "SELECT group_concat(name ORDER BY name) FROM sqlite_schema";
        sql.query_row(query, [], |row| row.get(0)).unwrap()
    }

    #[test]
    fn an_old_tree_shows_the_same_files_before_and_after_it_is_raised() {
        for format in [1, 2] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("tree");
            let sql = old_tree(&path, format);
            let read = || {
                let copy = TreeCopy::open(&path, Box::new(|_| panic!("it has no blocks"))).unwrap();
                let all = copy.below(Path::new("")).unwrap().into_iter();
                let content = |entry| {
                    let extents = copy.extents(entry).unwrap();
                    extents.iter().map(|extent| copy.read(extent).unwrap()).collect::<Vec<_>>()
                };
                let all: Vec<_> = all.collect();
                let shown = all.iter().map(|(path, entry)| {
                    format!(
                        "{path:?} {entry:?} {:?} {:?}",
                        copy.xattrs(entry).unwrap(),
                        content(entry)
                    )
                });
                shown.collect::<Vec<_>>()
            };
            let before = read();
            assert!(before.len() > 2 && TreeCopy::used_blocks(&path).unwrap().is_empty());
            assert_eq!(format_of(&sql).unwrap(), format, "reading a copy does not change it");
            upgrade(&sql).unwrap();
            upgrade(&sql).unwrap();
            assert_eq!((format_of(&sql).unwrap(), tables_of(&sql)), (FORMAT, tables_of(&tree())));
            assert_eq!(read(), before);
        }
    }

    #[test]
    fn a_tree_that_began_in_format_one_has_files_to_pack_and_shrinks_only_after_a_rebuild() {
        let directory = tempfile::tempdir().unwrap();
        let sql = old_tree(&directory.path().join("tree"), 1);
        upgrade(&sql).unwrap();
        let tables = on(&sql, 1, 0);
        assert!(tables.loose_files().unexamined_up_to().unwrap() > 0);
        tables.transaction().begin().unwrap();
        assert!(!tables.pages().can_shrink().unwrap());
        tables.pages().rebuild().unwrap();
        assert!(tables.pages().can_shrink().unwrap());
    }

    #[test]
    fn a_later_format_is_refused() {
        let sql = tree();
        sql.execute_batch("UPDATE totals SET format = format + 1").unwrap();
        assert_eq!(upgrade(&sql).unwrap_err().errno(), libc::EIO);
        assert!(view_as_current_schema(&sql).is_err());
    }
}
