//! Reads and writes whole databases in the data directory of a LiteFS that is not running.
//!
//! `litefs-py convert` uses this to move data between LiteFS and the built-in engine: [`LitefsDatabase`] reads a
//! database, and [`make_for_litefs`] writes one.
//!
//! LiteFS keeps each database in `dbs/<name>/`, with one *LTX file* (the changed pages) for each transaction. The last
//! LTX file states the database's *position*: its transaction id, and the checksum that its pages must have. A LiteFS
//! that was killed may leave a database that differs from that. LiteFS repairs it when it starts again, and until then
//! it is refused here, unless the difference is only further transactions in its WAL.

use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::inspect::{last_ltx, ltx_name};
use litefs_py_base::{Checksum, DatabaseName, Position, Txid, durable};
use litefs_py_logic::ltx::{EncoderV1, Header, WalSpan};
use litefs_py_store::{SqliteFile, SqliteFileError};

/// A database in LiteFS's data directory.
pub struct LitefsDatabase {
    pub name: DatabaseName,
    /// The position in its last LTX file.
    pub position: Position,
    /// The part of the WAL that the last LTX file was made from.
    pub(super) wal: WalSpan,
    directory: PathBuf,
}

impl LitefsDatabase {
    /// Lists the databases that are not empty, sorted by name.
    ///
    /// # Errors
    /// `directory` is not a data directory of LiteFS, or it cannot be read.
    pub fn list(directory: &Path) -> Result<Vec<Self>, SqliteFileError> {
        let dbs = directory.join("dbs");
        let listing = match fs::read_dir(&dbs) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let why = "it is not a data directory of LiteFS: it has no dbs".to_owned();
                return Err(SqliteFileError::Damaged { path: directory.to_owned(), why });
            }
            listing => listing.map_err(SqliteFileError::io("list", &dbs))?,
        };
        let mut found = Vec::new();
        for entry in listing {
            let directory = entry.map_err(SqliteFileError::io("list", &dbs))?.path();
            found.extend(Self::in_directory(directory)?);
        }
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    /// Reads the database in `dbs/<name>`. Returns `None` if it was deleted, or nothing was ever committed to it.
    pub(super) fn in_directory(directory: PathBuf) -> Result<Option<Self>, SqliteFileError> {
        let damaged = |why: String| SqliteFileError::Damaged { path: directory.clone(), why };
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        let name = DatabaseName::new(name).map_err(|error| damaged(error.to_string()))?;
        let Some(last) = last_ltx(&directory.join("ltx"))? else {
            let database = directory.join("database");
            let empty = fs::metadata(&database).map_or(true, |metadata| metadata.len() == 0);
            let why = "it has no LTX file, so it is damaged or was not written by LiteFS";
            return if empty { Ok(None) } else { Err(damaged(why.to_owned())) };
        };
        // `commit` is the size in pages after the transaction, and LiteFS records a deletion as size 0.
        if last.commit == 0 {
            return Ok(None);
        }
        Ok(Some(Self { name, position: last.position, wal: last.wal, directory }))
    }

    /// The paths of the database file, its WAL and its journal. Not all of them need exist.
    pub(super) fn parts(&self) -> [PathBuf; 3] {
        ["database", "wal", "journal"].map(|name| self.directory.join(name))
    }

    /// Opens the database and compares its checksum with the last LTX file. Transactions in the WAL
    /// that have no LTX file are left out ([`SqliteFile::has_wal_limit`]).
    ///
    /// # Errors
    /// The checksums differ, or the database cannot be read.
    pub fn open(&self) -> Result<SqliteFile, SqliteFileError> {
        let [database, wal, journal] = self.parts();
        let file = SqliteFile::open_parts(&database, &wal, &journal)?;
        let expected = self.position.checksum;
        let found = file.checksum()?;
        if found == expected {
            return Ok(file);
        }
        // A LiteFS that is stopped while an application uses the database can leave a transaction
        // in the WAL without an LTX file. When LiteFS starts again, it cuts the WAL where the last
        // LTX file ends.
        let file = SqliteFile::open_until(&database, &wal, &journal, Some(self.wal))?;
        if file.checksum()? == expected {
            return Ok(file);
        }
        let why = format!(
            "its checksum is {:016x}, but its last LTX file says {:016x}: start LiteFS with this data \
             directory once, so that it repairs the database; stop it with SIGTERM, and try again",
            found.0, expected.0
        );
        Err(SqliteFileError::Damaged { path: self.directory.clone(), why })
    }
}

/// The size of the buffer for writing an LTX file, in bytes.
const WRITE_BUFFER: usize = 1 << 20;

/// Writes a database into `directory` as LiteFS expects it: the database file, and one LTX file with all its pages that
/// ends at `position`. Returns the checksum of the database file that was written.
///
/// # Errors
/// A file could not be written, or, if `check` is set, SQLite found the database damaged.
pub fn make_for_litefs(
    database: &SqliteFile,
    directory: &Path,
    position: Position,
    timestamp_ms: i64,
    check: bool,
) -> Result<Checksum, SqliteFileError> {
    let ltx = directory.join("ltx");
    fs::create_dir_all(&ltx).map_err(SqliteFileError::io("create", &ltx))?;
    let checksum = database.copy_to(&directory.join("database"), position.checksum, check)?;
    // An LTX file that begins at transaction 1 is a snapshot. It has all pages, and no checksum from before it.
    let path = ltx.join(ltx_name(Txid(1), position.txid));
    let failed = |source| SqliteFileError::Ltx { path: path.clone(), source };
    let header = Header {
        page_size: database.page_size(),
        commit: database.pages(),
        min_txid: Txid(1),
        max_txid: position.txid,
        timestamp_ms,
        pre_apply: Checksum(0),
        node_id: 0,
        wal: WalSpan::default(),
    };
    let file = File::create_new(&path).map_err(SqliteFileError::io("create", &path))?;
    let mut snapshot =
        EncoderV1::new(BufWriter::with_capacity(WRITE_BUFFER, file), header).map_err(failed)?;
    database.each_page(|pgno, page| snapshot.page(pgno, page).map_err(failed))?;
    let (file, _) = snapshot.finish(position.checksum).map_err(failed)?;
    let file = file
        .into_inner()
        .map_err(|error| SqliteFileError::io("write", &path)(error.into_error()))?;
    file.sync_all().map_err(SqliteFileError::io("sync", &path))?;
    for changed in [&ltx, directory] {
        durable::sync_directory(changed).map_err(SqliteFileError::io("sync", changed))?;
    }
    Ok(checksum)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use litefs_py_logic::ltx::Header;

    /// If LiteFS is stopped under a running application, the WAL can hold a transaction that has no LTX file. LiteFS
    /// discards it, so it is left out here too, and `has_wal_limit` reports that.
    #[test]
    fn wal_frames_after_the_last_ltx_file_are_ignored() {
        let place = tempfile::tempdir().unwrap();
        let directory = place.path().join("dbs/a.db");
        fs::create_dir_all(directory.join("ltx")).unwrap();
        let made = place.path().join("made");
        let connection = rusqlite::Connection::open(&made).unwrap();
        let run = |sql: &str| connection.execute_batch(sql).unwrap();
        run("PRAGMA journal_mode = wal; PRAGMA wal_autocheckpoint = 0; CREATE TABLE t(a);");
        run("PRAGMA wal_checkpoint(TRUNCATE); INSERT INTO t VALUES (1);");
        let wal = litefs_py_store::beside(&made, "-wal");
        let first = fs::read(&wal).unwrap();
        let none = place.path().join("none");
        let sum = SqliteFile::open_parts(&made, &wal, &none).unwrap().checksum().unwrap();
        run("INSERT INTO t VALUES (2);");
        fs::copy(&made, directory.join("database")).unwrap();
        fs::copy(&wal, directory.join("wal")).unwrap();
        let mut ltx = b"LTX1".to_vec();
        for number in [1_u32, 4096, 2] {
            ltx.extend(number.to_be_bytes());
        }
        for number in [2_u64, 2, 0, 0, 32, first.len() as u64 - 32] {
            ltx.extend(number.to_be_bytes());
        }
        ltx.extend(&first[16..24]);
        ltx.resize(Header::SIZE, 0);
        ltx.extend(sum.0.to_be_bytes());
        ltx.extend([0; 8]);
        let file = directory.join(format!("ltx/{:016x}-{:016x}.ltx", 2, 2));
        fs::write(&file, &ltx).unwrap();
        let open = || LitefsDatabase::list(place.path()).unwrap().remove(0).open();
        let opened = open().unwrap();
        assert!(opened.has_wal_limit() && opened.checksum().unwrap() == sum);
        // With another salt, no frame of the WAL counts, and then the checksum is wrong.
        ltx[64] ^= 1;
        fs::write(&file, &ltx).unwrap();
        assert!(matches!(open(), Err(SqliteFileError::Damaged { .. })));
    }
}
