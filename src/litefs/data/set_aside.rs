//! Saves a copy of a database before LiteFS overwrites it, so that no transaction is silently lost.
//!
//! The daemon calls this when a replica's database has diverged from that of a new primary, or when LiteFS cannot open
//! it. The copy is *set aside*: it goes into a directory from which the operator can list and export it. It has the
//! database, its WAL, and its LTX files (LiteFS's record of each transaction).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use litefs_py_base::durable;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_store::{FileStamp, ForeignDatabase, roll_back_hot_journal};

/// Durably copies a database from LiteFS's data `directory` into a new directory below `aside`, and returns that one.
/// Returns `None` if a copy at this `position` (transaction id and checksum) exists already. No transaction may be
/// committed during the copy. The reason `why` and the Unix time `seconds` are stored with it.
///
/// # Errors
/// A file could not be copied, or changed during the copy. Nothing is left in `aside` then.
pub fn set_database_aside(
    directory: &Path,
    database: &DatabaseName,
    position: Position,
    aside: &Path,
    why: &str,
    seconds: u64,
) -> io::Result<Option<PathBuf>> {
    let from = directory.join("dbs").join(database.as_str());
    let foreign = ForeignDatabase { name: database, position, why, seconds };
    foreign.set_aside(aside, |to| {
        // LiteFS checkpoints the WAL and rolls the journal back when it starts and when its role changes (`DB.recover`,
        // db.go). A database from before that, beside an emptied WAL, would lack all transactions of the WAL.
        let before = stamps(&from)?;
        copy(&from.join("database"), &to.join("database"))?;
        copy(&from.join("wal"), &to.join("database-wal"))?;
        // An open transaction may be half written into the database. The journal rolls it back.
        copy(&from.join("journal"), &to.join("database-journal"))?;
        if stamps(&from)? != before {
            return Err(io::Error::other("its WAL or journal changed during the copy"));
        }
        if let Err(error) = roll_back_hot_journal(&to.join("database")) {
            tracing::warn!(%database, %error, "cannot play back the journal; it is kept beside the copy");
        }
        fs::create_dir(to.join("ltx"))?;
        for entry in fs::read_dir(from.join("ltx"))? {
            let name = entry?.file_name();
            copy(&from.join("ltx").join(&name), &to.join("ltx").join(&name))?;
        }
        durable::sync_directory(&to.join("ltx"))
    })
}

/// Returns the [`FileStamp`]s of the WAL and the journal: file metadata that shows whether they have changed. An empty file
/// counts as missing, because readers create and remove empty WALs all the time.
fn stamps(directory: &Path) -> io::Result<[Option<FileStamp>; 2]> {
    let stamps = [
        FileStamp::for_path(&directory.join("wal"))?,
        FileStamp::for_path(&directory.join("journal"))?,
    ];
    Ok(stamps.map(|stamp| stamp.filter(|stamp| stamp.bytes > 0)))
}

/// Copies a file, if it exists, and syncs the copy.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    match fs::copy(from, to) {
        Ok(_) => File::open(to)?.sync_all(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{LitefsDatabase, fixture};
    use litefs_py_base::Txid;
    use litefs_py_store::{SqliteFile, Store};

    /// nothing-discarded: the copy is listed with its reason and has the same content. A position is copied only once.
    #[test]
    fn a_database_that_was_set_aside_is_listed_and_opens() {
        let place = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(place.path(), std::time::SystemTime::now()).unwrap();
        let aside = place.path().join("aside");
        let directory = fixture();
        let database = LitefsDatabase::list(&directory).unwrap().remove(0);
        let name = &database.name;
        let position = database.position;
        let set =
            |position| set_database_aside(&directory, name, position, &aside, "n2", 1_764_300_000);
        let kept = set(position).unwrap().unwrap();
        assert!(kept.ends_with(format!("{name}-0-1764300000")), "{}", kept.display());
        assert_eq!(set(position).unwrap(), None);
        let later = Position { txid: Txid(position.txid.0 + 1), ..position };
        assert!(set(later).unwrap().is_some(), "another position gets its own copy");
        let listed = store.aside_groups().unwrap();
        assert_eq!(listed.len(), 2);
        assert_eq!((listed[0].why.as_str(), listed[0].since), ("n2", 1_764_300_000));
        let record = listed[0].databases[0].metadata.clone().unwrap();
        assert_eq!((&record.name, record.position), (name, position));
        assert!(kept.join("ltx").read_dir().unwrap().count() > 0);
        let parts = ["database", "database-wal", "none"].map(|part| kept.join(part));
        let outside = SqliteFile::open_parts(&parts[0], &parts[1], &parts[2]).unwrap();
        assert_eq!(outside.checksum().unwrap(), database.open().unwrap().checksum().unwrap());
    }

    /// nothing-discarded: if a writer was in the middle of a transaction, the copy has the state before it.
    #[test]
    fn an_open_transaction_is_rolled_back_in_the_copy() {
        let place = tempfile::tempdir().unwrap();
        let directory = place.path().join("dbs/a.db");
        fs::create_dir_all(directory.join("ltx")).unwrap();
        let made = place.path().join("made");
        let connection = rusqlite::Connection::open(&made).unwrap();
        let run = |sql: &str| connection.execute_batch(sql).unwrap();
        run("PRAGMA cache_size = 1; CREATE TABLE t(a); INSERT INTO t VALUES (1);");
        let whole = fs::read(&made).unwrap();
        run("BEGIN; UPDATE t SET a = 2; CREATE TABLE u(a); \
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) \
             INSERT INTO u SELECT randomblob(3000) FROM n;");
        assert_ne!(fs::read(&made).unwrap(), whole, "it is half in the file");
        fs::copy(&made, directory.join("database")).unwrap();
        fs::copy(litefs_py_store::beside(&made, "-journal"), directory.join("journal")).unwrap();
        let aside = place.path().join("aside");
        fs::create_dir(&aside).unwrap();
        let name = DatabaseName::new("a.db").unwrap();
        let kept = set_database_aside(place.path(), &name, Position::EMPTY, &aside, "n2", 1);
        let kept = kept.unwrap().unwrap();
        assert_eq!(fs::read(kept.join("database")).unwrap(), whole);
        assert!(!kept.join("database-journal").exists());
    }
}
