//! Recovers the commits that SQLite had acknowledged when LiteFS was killed.
//!
//! LiteFS replicates each transaction as an *LTX file*, which has the changed pages, the byte range of the WAL that they
//! came from, and the database's new *position* (transaction id and checksum). In WAL mode, SQLite acknowledges a commit
//! as soon as it is in the WAL, but LiteFS writes the LTX file later, when the write lock is released. If LiteFS is
//! killed in between, it cuts the commit off the WAL at its next start (`syncWALToLTX`), and the application loses a
//! transaction that it was told is committed.
//!
//! So the daemon writes the missing LTX file itself, from what SQLite would find in the WAL. It does so before it starts
//! LiteFS again, and before an election asks for this node's positions.
//!
//! If another node has become primary in the meantime, the two histories differ from here on. The daemon then saves a
//! copy of the database for the operator, as it does for every database that has diverged.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::database::LitefsDatabase;
use super::inspect::ltx_name;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::durable;
use litefs_py_base::{DatabaseName, Position, Txid};
use litefs_py_logic::ltx::{EncoderV1, Header, WalSpan, lock_page, page_checksum};
use litefs_py_logic::sqlite::FrameHeader;
use litefs_py_logic::sqlite::wal::FRAME_HEADER_SIZE;
use litefs_py_store::{SqliteFile, SqliteFileError};

/// Writes the missing LTX file of each database whose WAL holds more than its last LTX file.
/// Returns these databases and their new positions. A database that cannot be finished is logged
/// and left to LiteFS.
///
/// LiteFS must not run. Each database that is finished is read as a whole, as LiteFS does when it
/// starts.
pub fn finish_litefs_commits(directory: &Path) -> Vec<(DatabaseName, Position)> {
    let Ok(listing) = fs::read_dir(directory.join("dbs")) else { return Vec::new() };
    let mut finished = Vec::new();
    for directory in listing.flatten().map(|entry| entry.path()) {
        match finish(&directory) {
            Ok(Some(done)) => finished.push(done),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot finish the commit that LiteFS left in a WAL");
            }
        }
    }
    finished
}

/// Writes the missing LTX file of the database in `directory`. Returns `None` if its WAL has no commit without one.
fn finish(directory: &Path) -> Result<Option<(DatabaseName, Position)>, SqliteFileError> {
    let Some(database) = LitefsDatabase::in_directory(directory.to_owned())? else {
        return Ok(None);
    };
    // The part of the WAL that the last LTX file was made from. Its size is 0 if that file did not come from a WAL.
    let recorded = database.wal;
    let end = recorded.offset.saturating_add(recorded.size);
    let [main, wal, journal] = database.parts();
    // Usually the WAL ends where the last LTX file does, or continues with frames from before it was last restarted.
    if recorded.size == 0 || !wal_continues(&wal, end, recorded)? {
        return Ok(None);
    }
    // Two views of the database: as of the last LTX file, and with every commit in the WAL.
    let before = SqliteFile::open_until(&main, &wal, &journal, Some(recorded))?;
    let after = SqliteFile::open_parts(&main, &wal, &journal)?;
    // Nothing is to be done unless a commit ends exactly at `end`, and a complete one follows it.
    if before.wal_end() != end || after.wal_end() <= end {
        return Ok(None);
    }
    // The checksum is the XOR of those of all pages, apart from SQLite's lock-byte page. So toggle the old version of
    // each changed or truncated page out of it, and the new version in.
    let base = database.position;
    let mut checksum = base.checksum;
    let pages = after.pages_written_after_wal_offset(end);
    let truncated = after.pages() + 1..=before.pages();
    let lock = lock_page(after.page_size());
    for pgno in pages.iter().copied().chain(truncated).filter(|pgno| *pgno != lock) {
        if pgno <= before.pages() {
            checksum = checksum.toggle(page_checksum(pgno, &before.page(pgno)?));
        }
        if pgno <= after.pages() {
            checksum = checksum.toggle(page_checksum(pgno, &after.page(pgno)?));
        }
    }
    // LiteFS does not start if an LTX file's checksum differs from the database.
    if after.checksum()? != checksum {
        let why = "the database differs from its last LTX file and its WAL".to_owned();
        return Err(SqliteFileError::Damaged { path: directory.to_owned(), why });
    }
    // All further commits in the WAL become one LTX transaction.
    let position = Position { txid: Txid(base.txid.0 + 1), checksum };
    let header = Header {
        page_size: after.page_size(),
        commit: after.pages(),
        min_txid: position.txid,
        max_txid: position.txid,
        timestamp_ms: signed_unix_ms(),
        pre_apply: base.checksum,
        node_id: 0,
        wal: WalSpan { offset: end, size: after.wal_end() - end, ..recorded },
    };
    let path = directory.join("ltx").join(ltx_name(position.txid, position.txid));
    write(&path, header, &after, &pages, position)?;
    Ok(Some((database.name, position)))
}

/// Whether the WAL has a frame at this offset with the salts of `recorded`. SQLite changes the salts whenever it restarts
/// the WAL, so a frame with other salts does not continue that span.
fn wal_continues(wal: &Path, offset: u64, recorded: WalSpan) -> Result<bool, SqliteFileError> {
    let file = match fs::File::open(wal) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        file => file.map_err(SqliteFileError::io("open", wal))?,
    };
    let mut head = [0; FRAME_HEADER_SIZE];
    match file.read_exact_at(&mut head, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
        read => read.map_err(SqliteFileError::io("read", wal))?,
    }
    Ok(FrameHeader::parse(&head).salts.0 == recorded.salts())
}

/// Writes the LTX file atomically, with the content that `pages` have in `after`.
fn write(
    path: &Path,
    header: Header,
    after: &SqliteFile,
    pages: &[u32],
    position: Position,
) -> Result<(), SqliteFileError> {
    let produce = |file: &mut fs::File| {
        let mut file = EncoderV1::new(BufWriter::new(file), header).map_err(io::Error::other)?;
        for pgno in pages {
            let page = after.page(*pgno).map_err(io::Error::other)?;
            file.page(*pgno, &page).map_err(io::Error::other)?;
        }
        let (mut file, _) = file.finish(position.checksum).map_err(io::Error::other)?;
        file.flush()
    };
    durable::write_with(path, produce).map_err(SqliteFileError::io("write", path))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use rusqlite::Connection;

    use super::*;
    use crate::data::litefs_positions;

    /// A data directory of LiteFS, and an SQLite connection to a plain copy of the same database.
    struct Fixture {
        dir: tempfile::TempDir,
        sqlite: Connection,
    }

    impl Fixture {
        /// Creates a database with one LTX file, which ends where the WAL does.
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir_all(dir.path().join("data/dbs/a.db/ltx")).unwrap();
            let sqlite = Connection::open(dir.path().join("plain")).unwrap();
            let mode: String =
                sqlite.query_row("PRAGMA journal_mode = wal", [], |row| row.get(0)).unwrap();
            assert_eq!(mode, "wal");
            let place = Self { dir, sqlite };
            place.run("CREATE TABLE t(x); INSERT INTO t VALUES (zeroblob(20000))");
            place.copy();
            place.make_first_ltx();
            place
        }

        fn run(&self, sql: &str) {
            self.sqlite.execute_batch(sql).unwrap();
        }

        fn directory(&self) -> PathBuf {
            self.dir.path().join("data/dbs/a.db")
        }

        fn copy(&self) {
            for (name, to) in [("plain", "database"), ("plain-wal", "wal")] {
                fs::copy(self.dir.path().join(name), self.directory().join(to)).unwrap();
            }
        }

        fn opened(&self) -> SqliteFile {
            let part = |name: &str| self.directory().join(name);
            SqliteFile::open_parts(&part("database"), &part("wal"), &part("journal")).unwrap()
        }

        fn make_first_ltx(&self) {
            let now = self.opened();
            let mut salts = [0; 8];
            fs::File::open(self.directory().join("wal"))
                .unwrap()
                .read_exact_at(&mut salts, 16)
                .unwrap();
            let number = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().unwrap());
            let wal = WalSpan {
                offset: 32,
                size: now.wal_end() - 32,
                salt1: number(&salts[..4]),
                salt2: number(&salts[4..]),
            };
            let header = Header {
                page_size: now.page_size(),
                commit: now.pages(),
                min_txid: Txid(1),
                max_txid: Txid(1),
                timestamp_ms: 0,
                pre_apply: litefs_py_base::Checksum(0),
                node_id: 0,
                wal,
            };
            let position = Position { txid: Txid(1), checksum: now.checksum().unwrap() };
            let pages: Vec<u32> = (1..=now.pages()).collect();
            let path = self.directory().join("ltx/0000000000000001-0000000000000001.ltx");
            write(&path, header, &now, &pages, position).unwrap();
        }

        fn finish(&self) -> Vec<(DatabaseName, Position)> {
            finish_litefs_commits(&self.dir.path().join("data"))
        }

        /// The position in the last LTX file. Asserts that the database with its whole WAL has that checksum.
        fn position(&self) -> Position {
            let position = litefs_positions(&self.dir.path().join("data")).unwrap()["a.db"];
            assert_eq!(self.opened().checksum().unwrap(), position.checksum);
            position
        }
    }

    /// This holds whether the commit grows or shrinks the database.
    #[test]
    fn an_acknowledged_commit_gets_its_ltx_file() {
        let place = Fixture::new();
        assert_eq!(place.finish(), [], "there is nothing to finish");
        let commits = [
            "INSERT INTO t VALUES (1)",
            "INSERT INTO t VALUES (zeroblob(100000))",
            "PRAGMA auto_vacuum = 1; DELETE FROM t WHERE length(x) > 10; VACUUM",
            "BEGIN; INSERT INTO t VALUES (2); UPDATE t SET x = 3; COMMIT",
        ];
        for (txid, commit) in (2..).zip(commits) {
            place.run(commit);
            place.copy();
            let finished = place.finish();
            assert_eq!(finished.len(), 1, "{commit}");
            assert_eq!(finished[0].1.txid, Txid(txid), "{commit}");
            assert_eq!(place.position(), finished[0].1, "{commit}");
            assert_eq!(place.finish(), [], "once");
        }
        let all = LitefsDatabase::list(&place.dir.path().join("data")).unwrap();
        all[0].open().unwrap();
    }

    #[test]
    fn an_uncommitted_transaction_gets_no_ltx_file() {
        let place = Fixture::new();
        place.run("PRAGMA cache_size = 1; BEGIN; INSERT INTO t VALUES (zeroblob(300000))");
        place.copy();
        assert!(
            place.directory().join("wal").metadata().unwrap().len() > 300_000,
            "it was spilled"
        );
        assert_eq!(place.finish(), []);
        place.run("COMMIT");
        place.copy();
        let wal = fs::OpenOptions::new().write(true).open(place.directory().join("wal")).unwrap();
        let len = wal.metadata().unwrap().len();
        wal.set_len(len - 1).unwrap();
        assert_eq!(place.finish(), [], "its last frame is not whole");
    }

    /// A damaged database is not declared sound.
    #[test]
    fn a_restarted_wal_or_a_wrong_checksum_gets_no_ltx_file() {
        let place = Fixture::new();
        place.run("PRAGMA wal_checkpoint; INSERT INTO t VALUES (1)");
        // The WAL has restarted from its beginning, with new salts.
        place.copy();
        assert_eq!(place.finish(), []);
        let place = Fixture::new();
        place.run("INSERT INTO t VALUES (1)");
        place.copy();
        let path = place.directory().join("ltx/0000000000000001-0000000000000001.ltx");
        let mut ltx = fs::read(&path).unwrap();
        let at = ltx.len() - 16;
        ltx[at + 7] ^= 1;
        fs::write(&path, ltx).unwrap();
        assert_eq!(place.finish(), []);
    }
}
