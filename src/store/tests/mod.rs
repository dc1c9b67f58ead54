//! Tests of the store against unmodified SQLite, which runs in Python processes on the plain files. Kernel locks
//! replace those of the mount.

mod apply;
mod checkpoint;
pub mod fixture;
mod kernel_locks;
mod open_files;
mod publish;
mod read_marks;
mod recovery;
mod restart;
mod rollback;
mod snapshot;
mod space;
mod sqlite_file;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kernel_locks::KernelLocks;

use super::checksums::{ChecksumTable, PageChanges};
use super::*;
use litefs_py_base::JournalMode;
use litefs_py_base::ports::{
    ByteRange, CommittedMark, DaemonLocks, LockFile, LockKind, NoKernelCache,
};
use litefs_py_base::{Checksum, DatabaseName, EntryId, Position, Txid};
use litefs_py_logic::ltx::{Encoder, Header, WalSpan, lock_page};
use litefs_py_logic::sqlite::locks;

/// A test that waits for longer than this is hanging.
const DEADLINE: Duration = Duration::from_mins(1);

/// The lock owner under which a test holds the WAL write lock or the database.
const WRITER: u64 = 2;

/// A committed mark whose sync always fails.
struct FailingMark;

impl CommittedMark for FailingMark {
    fn sync(&self) -> std::io::Result<()> {
        Err(rustix::io::Errno::IO.into())
    }
}

pub fn entry(index: u64) -> EntryId {
    EntryId { term: 1, index }
}

fn name() -> DatabaseName {
    DatabaseName::new("app.db").unwrap()
}

/// A transaction: its LTX file, and the database after it.
#[derive(Clone)]
struct Transaction {
    ltx: Vec<u8>,
    image: Arc<Vec<u8>>,
    position: Position,
}

/// The source of transactions, which is SQLite on a separate plain file.
struct Origin {
    _dir: tempfile::TempDir,
    path: PathBuf,
    connection: rusqlite::Connection,
    page_size: u32,
    /// Whether its transactions put a database into WAL mode.
    wal: bool,
    image: Arc<Vec<u8>>,
    table: ChecksumTable,
    position: Position,
}

impl Origin {
    fn wal(page_size: u32) -> Self {
        Self::new(page_size, JournalMode::Wal)
    }

    fn rollback(page_size: u32) -> Self {
        Self::new(page_size, JournalMode::Rollback)
    }

    fn new(page_size: u32, mode: JournalMode) -> Self {
        let wal = mode == JournalMode::Wal;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("origin");
        let connection = Self::connect(&path, page_size);
        Self {
            _dir: dir,
            path,
            connection,
            page_size,
            wal,
            image: Arc::default(),
            table: ChecksumTable::default(),
            position: Position::EMPTY,
        }
    }

    fn connect(path: &Path, page_size: u32) -> rusqlite::Connection {
        let connection = rusqlite::Connection::open(path).unwrap();
        connection
            .execute_batch(&format!(
                "PRAGMA page_size={page_size}; PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF;"
            ))
            .unwrap();
        connection
    }

    /// Reconnects after the file was changed without this connection.
    fn reopen(&mut self) {
        self.connection = Self::connect(&self.path, self.page_size);
    }

    /// Runs SQL as one transaction, which must change something.
    fn run(&mut self, sql: &str) -> Transaction {
        self.try_run(sql).expect("a change")
    }

    fn try_run(&mut self, sql: &str) -> Option<Transaction> {
        self.connection.execute_batch(sql).unwrap();
        let mut image = fs::read(&self.path).unwrap();
        if self.wal {
            image[18..20].copy_from_slice(&[2, 2]);
        }
        (image != *self.image).then(|| self.transaction(image))
    }

    /// The transaction that leads to an image.
    fn transaction(&mut self, image: Vec<u8>) -> Transaction {
        let size = self.page_size as usize;
        let pages = (image.len() / size) as u32;
        let mut changes = PageChanges::new(self.page_size, pages);
        let mut pages_changed = Vec::new();
        for (pgno, page) in (1..).zip(image.chunks(size)) {
            let offset = (pgno as usize - 1) * size;
            if self.image.get(offset..offset + size) != Some(page) {
                changes.add_page(pgno, page).unwrap();
                pages_changed.push((pgno, page));
            }
        }
        let txid = Txid(self.position.txid.0 + 1);
        let preview = self.table.preview(&changes, self.position, txid);
        let ltx = self.encode(pages, &pages_changed, preview.position);
        self.table.adopt(&preview);
        self.position = preview.position;
        self.image = Arc::new(image);
        Transaction { ltx, image: self.image.clone(), position: self.position }
    }

    fn encode(&self, commit: u32, pages: &[(u32, &[u8])], to: Position) -> Vec<u8> {
        let header = Header {
            page_size: self.page_size,
            commit,
            min_txid: to.txid,
            max_txid: to.txid,
            timestamp_ms: 0,
            pre_apply: self.position.checksum,
            node_id: 1,
            wal: WalSpan::default(),
        };
        let mut encoder = Encoder::new(Vec::new(), header).unwrap();
        for (pgno, page) in pages {
            encoder.page(*pgno, page).unwrap();
        }
        encoder.finish(to.checksum).unwrap().0
    }
}

/// A node's database, with its files linked to the names that SQLite expects.
struct Node {
    dir: tempfile::TempDir,
    store: Store,
    database: Arc<Database>,
    locks: Arc<KernelLocks>,
    index: u64,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (store, recovered) = Store::open(dir.path(), SystemTime::UNIX_EPOCH).unwrap();
        assert!(recovered.databases.is_empty() && recovered.set_aside.is_empty());
        let database = store.create_empty(&name()).unwrap();
        Self::with(dir, store, database)
    }

    /// Creates a node that has applied an origin's first transaction.
    fn from(first: &Transaction) -> Self {
        let mut node = Self::new();
        node.in_place(first).unwrap();
        node
    }

    fn with(dir: tempfile::TempDir, store: Store, database: Arc<Database>) -> Self {
        let directory = database.directory();
        let _opened = database.files().unwrap();
        let shm = fs::read_dir(&directory)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .find(|path| path.file_name().unwrap().to_str().unwrap().starts_with("shm-"))
            .unwrap();
        // Use hard links, because SQLite does not follow a symbolic link to the shm.
        fs::hard_link(directory.join("wal"), directory.join("database-wal")).unwrap();
        fs::hard_link(&shm, directory.join("database-shm")).unwrap();
        let locks = Arc::new(KernelLocks::new(&directory.join("database"), &shm));
        // Hold these locks as the daemon does, so that no application is ever the first or the last connection.
        let shared = |file, start, len| {
            let range = ByteRange { start, end: start + len - 1 };
            assert!(locks.lock(0, file, range, LockKind::Shared));
        };
        shared(LockFile::Shm, locks::DMS, 1);
        database.services().connect(locks.clone(), Arc::new(NoKernelCache));
        let index = database.applied().index;
        Self { dir, store, database, locks, index }
    }

    fn path(&self) -> PathBuf {
        self.database.directory().join("database")
    }

    fn lock(&self, kind: LockKind) -> bool {
        let range = ByteRange { start: locks::WRITE, end: locks::WRITE };
        self.locks.lock(WRITER, LockFile::Shm, range, kind)
    }

    /// Takes the WAL write lock, as the applier does.
    fn lock_write(&self) {
        wait(|| self.lock(LockKind::Exclusive));
    }

    fn unlock_write(&self) {
        self.database.history().publish_if_needed().unwrap();
        self.lock(LockKind::Unlock);
    }

    fn append(&mut self, transaction: &Transaction) -> Result<Position, StoreError> {
        self.lock_write();
        self.index += 1;
        let may_restart = true;
        let applied = self.database.append(&transaction.ltx[..], entry(self.index), may_restart);
        self.unlock_write();
        applied
    }

    fn in_place(&mut self, transaction: &Transaction) -> Result<Position, StoreError> {
        let all = ByteRange {
            start: locks::SHARED_FIRST,
            end: locks::SHARED_FIRST + locks::SHARED_SIZE - 1,
        };
        wait(|| self.locks.lock(WRITER, LockFile::Database, all, LockKind::Exclusive));
        self.index += 1;
        let applied = self.database.apply_in_place(&transaction.ltx[..], entry(self.index));
        self.locks.lock(WRITER, LockFile::Database, all, LockKind::Unlock);
        applied
    }

    fn client(&self) -> Client {
        Client::open(&self.path())
    }

    /// The table equals a fresh scan of the file. Everything must be backfilled.
    fn check_table(&self) {
        let database = &self.database;
        let main = &database.files().unwrap().main;
        let fresh = ChecksumTable::scan(main, database.page_size(), database.pages());
        let table = database.history().state().page_checksums.clone();
        assert_eq!(table, fresh.unwrap());
        assert_eq!(table.total(), database.position().checksum);
    }

    fn check_file(&self, image: &[u8]) {
        let mut file = vec![0; self.database.handles().database_len().unwrap() as usize];
        self.database.handles().read_database(0, &mut file).unwrap();
        // These images are too small to have a lock page, which a checkpoint of SQLite treats as zeros.
        assert!(image.len() as u64 <= u64::from(lock_page(512)) * 512);
        assert!(file == image, "the file differs from the origin's");
        self.check_table();
    }
}

/// Waits for a condition.
fn wait(mut done: impl FnMut() -> bool) {
    let start = std::time::Instant::now();
    while !done() {
        assert!(start.elapsed() < DEADLINE, "waited too long");
        std::thread::yield_now();
    }
}

/// One SQLite connection in another process, which runs the SQL that it is sent line by line.
struct Client {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

const CLIENT: &str = "
import sqlite3, sys
c = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=20)
for line in sys.stdin:
    try:
        rows = c.execute(line).fetchall()
        print(';'.join(','.join(str(v) for v in row) for row in rows))
    except sqlite3.Error as e:
        print('error:', e)
    sys.stdout.flush()
";

impl Client {
    fn open(path: &Path) -> Self {
        let mut child = Command::new("python3")
            .args(["-c", CLIENT])
            .arg(path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 runs");
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, input, output }
    }

    fn run(&mut self, sql: &str) -> String {
        writeln!(self.input, "{sql}").unwrap();
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The same position with a wrong checksum.
fn other(position: Position) -> Position {
    Position { checksum: Checksum(position.checksum.0 ^ 1), ..position }
}
