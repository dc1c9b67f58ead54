//! Tests that compare `SqliteFile` with what SQLite reads.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use rusqlite::Connection;

use crate::{JournalMode, SqliteFile, SqliteFileError, beside, quick_check};
use litefs_py_base::Txid;

fn new(page_size: u32, mode: &str) -> (tempfile::TempDir, PathBuf, Connection) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a %b?#.db");
    let connection = Connection::open(&path).unwrap();
    connection
        .execute_batch(&format!(
            "PRAGMA page_size={page_size}; PRAGMA journal_mode={mode};
        CREATE TABLE t(v); INSERT INTO t SELECT hex(randomblob(300)) FROM pragma_function_list;"
        ))
        .unwrap();
    (dir, path, connection)
}

fn rows(path: &Path) -> String {
    let sql = "SELECT count(*) || ' ' || sum(length(v)) || ' ' || max(v) FROM t";
    Connection::open(path).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
}

/// The content equals what SQLite shows: with frames in the WAL, with some of them backfilled, after a truncation, and
/// with uncommitted frames at the end.
#[test]
fn a_database_is_read_together_with_its_wal() {
    for page_size in [512, 4096, 65_536] {
        let (dir, path, connection) = new(page_size, "wal");
        let steps = [
            "PRAGMA wal_autocheckpoint=0; UPDATE t SET v = hex(randomblob(200)) WHERE rowid % 3 = 0",
            "PRAGMA wal_checkpoint(PASSIVE); INSERT INTO t SELECT v || v FROM t",
            "DELETE FROM t WHERE rowid > 50; VACUUM",
            "PRAGMA wal_checkpoint(RESTART); UPDATE t SET v = 'new' WHERE rowid = 7",
        ];
        for step in steps {
            connection.execute_batch(step).unwrap();
            let outside = SqliteFile::open(&path).unwrap();
            let mut bytes = Vec::new();
            outside.reader().read_to_end(&mut bytes).unwrap();
            assert_eq!(bytes.len() as u64, outside.bytes());
            assert!(outside.is_unchanged().unwrap());
            let mut middle = vec![0; 1000];
            let read = outside.read_at(300, &mut middle).unwrap();
            assert_eq!(middle[..read], bytes[300..300 + read]);
            let copy = dir.path().join("copy");
            fs::write(&copy, &bytes).unwrap();
            quick_check(&copy).unwrap();
            assert_eq!(rows(&copy), rows(&path), "{page_size} {step}");
        }
    }
}

#[test]
fn a_write_after_opening_is_detected() {
    for wal in [false, true] {
        let (_dir, path, connection) = new(4096, if wal { "wal" } else { "delete" });
        let outside = SqliteFile::open(&path).unwrap();
        connection.execute_batch("INSERT INTO t VALUES (1)").unwrap();
        assert!(!outside.is_unchanged().unwrap(), "wal: {wal}");
    }
}

#[test]
fn a_transaction_that_was_not_ended_is_refused() {
    let (_dir, path, connection) = new(4096, "delete");
    connection
        .execute_batch("PRAGMA cache_size=1; BEGIN; UPDATE t SET v = hex(randomblob(300))")
        .unwrap();
    assert!(matches!(SqliteFile::open(&path), Err(SqliteFileError::HotJournal(_))));
    connection.execute_batch("ROLLBACK; PRAGMA journal_mode=persist; DELETE FROM t").unwrap();
    assert!(beside(&path, "-journal").exists());
    SqliteFile::open(&path).unwrap();
}

#[test]
fn a_file_that_is_not_a_database_is_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x");
    let opened = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        SqliteFile::open(&path).map(|_| ()).unwrap_err()
    };
    assert!(matches!(opened(b""), SqliteFileError::Empty(_)));
    assert!(matches!(opened(&[7; 9000]), SqliteFileError::NotADatabase { .. }));
    assert!(matches!(opened(b"SQLite format 3\0"), SqliteFileError::NotADatabase { .. }));
    let (_dir, whole, connection) = new(4096, "delete");
    drop(connection);
    let bytes = fs::read(whole).unwrap();
    assert!(matches!(opened(&bytes[..bytes.len() - 4096]), SqliteFileError::Damaged { .. }));
    let gone = SqliteFile::open(&dir.path().join("gone")).map(|_| ()).unwrap_err();
    assert!(matches!(gone, SqliteFileError::Io { .. }), "{gone}");
    assert!(matches!(SqliteFile::open(dir.path()), Err(SqliteFileError::Io { .. })));
}

#[test]
fn sqlite_finds_what_is_damaged() {
    let (_dir, path, connection) = new(4096, "delete");
    drop(connection);
    quick_check(&path).unwrap();
    let mut bytes = fs::read(&path).unwrap();
    bytes[2 * 4096..3 * 4096].fill(0x5a);
    fs::write(&path, bytes).unwrap();
    assert!(matches!(quick_check(&path), Err(SqliteFileError::Damaged { .. })));
}

/// Encoding keeps the page size and the content, and sets the requested journal mode.
#[test]
fn a_database_is_encoded_as_a_first_transaction() {
    for (wal, as_wal) in [(false, false), (false, true), (true, false)] {
        let (_dir, path, connection) = new(1024, if wal { "wal" } else { "delete" });
        connection.execute_batch("INSERT INTO t VALUES ('last')").unwrap();
        let outside = SqliteFile::open(&path).unwrap();
        let (ltx, encoded) = outside.encode(Vec::new(), 1, 0, as_wal, &|_, _| Ok(())).unwrap();
        let mut decoder = litefs_py_logic::ltx::Decoder::new(&ltx[..]).unwrap();
        let mut page = Vec::new();
        let mut first = Vec::new();
        while let Some(pgno) = decoder.next_page(&mut page).unwrap() {
            if pgno == 1 {
                first.clone_from(&page);
            }
        }
        let header = *decoder.header();
        assert_eq!(decoder.finish().unwrap().post_apply, encoded.position.checksum);
        assert_eq!(
            (header.min_txid, header.max_txid, header.commit),
            (Txid(1), Txid(1), encoded.pages)
        );
        assert_eq!(encoded.page_size, 1024);
        let version = if wal || as_wal { 2 } else { 1 };
        assert_eq!(first[18..20], [version, version]);
        assert_eq!(encoded.mode == JournalMode::Wal, wal || as_wal);
        let same = encoded.position.checksum == outside.checksum().unwrap();
        assert_eq!(same, wal == (wal || as_wal), "only the mode is another");
    }
}
