//! Tests of checkpoints with concurrent readers, and of the kernel's cache.

use std::sync::{Mutex, Weak};

use super::*;
use litefs_py_base::ports::{CommittedMark, KernelCache};
use litefs_py_logic::sqlite::wal_index;

/// readers-go-on: a reader's pages are not overwritten. The WAL restarts after the reader has finished.
#[test]
fn a_reader_holds_its_snapshot_through_checkpoints() {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.append(&origin.run("INSERT INTO t VALUES(1)")).unwrap();
    let mut reader = node.client();
    reader.run("BEGIN");
    assert_eq!(reader.run("SELECT sum(v) FROM t"), "1");
    let pinned = node.database.wal_tip().unwrap().unwrap().frame;
    // Everything is backfilled, but the WAL does not restart while the reader uses it.
    assert_eq!(
        node.database.checkpoints().run(CheckpointMode::Passive).unwrap().backfilled,
        pinned
    );
    for v in 2..10 {
        node.append(&origin.run(&format!("INSERT INTO t VALUES({v})"))).unwrap();
        let done = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
        assert_eq!(done.backfilled, pinned);
        assert_eq!(node.database.wal_tip().unwrap().unwrap().frame, done.frames);
        assert!(done.frames > pinned);
        assert_eq!(reader.run("SELECT sum(v) FROM t"), "1");
    }
    assert!(node.database.checkpoints().run(CheckpointMode::Truncate).unwrap().busy);
    assert_eq!(reader.run("COMMIT"), "");
    assert_eq!(reader.run("SELECT sum(v) FROM t"), "45");
    let done = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    assert_eq!(done.frames, done.backfilled);
    node.check_file(&origin.image);
    node.append(&origin.run("INSERT INTO t VALUES(10)")).unwrap();
    assert!(node.database.wal_tip().unwrap().unwrap().frame < done.frames);
    assert_eq!(reader.run("SELECT sum(v) FROM t"), "55");
}

/// A reader that uses only the database file blocks checkpoints, but the WAL can still grow.
#[test]
fn a_reader_of_the_file_stops_the_checkpoint() {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    let mut reader = node.client();
    reader.run("BEGIN");
    assert_eq!(reader.run("SELECT count(*) FROM t"), "0");
    node.append(&origin.run("INSERT INTO t VALUES(1)")).unwrap();
    let done = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    assert_eq!(done.backfilled, 0);
    assert_eq!(reader.run("SELECT count(*) FROM t"), "0");
    reader.run("COMMIT");
    assert_eq!(reader.run("SELECT count(*) FROM t"), "1");
}

/// bounded-answer: a thread of an application holds a read mark's lock exclusively. It cannot release the lock, because
/// it is frozen or because another of its threads waits for this checkpoint. SQLite alone would retry for ten seconds
/// and then fail. The entries still become durable.
#[test]
fn a_checkpoint_that_cannot_begin_gives_up_soon() {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    let last = origin.run("INSERT INTO t VALUES(1)");
    node.append(&last).unwrap();
    let marks =
        ByteRange { start: locks::READ0 + 1, end: locks::READ0 + locks::READERS as u64 - 1 };
    assert!(node.database.services().locks().lock(
        WRITER,
        LockFile::Shm,
        marks,
        LockKind::Exclusive
    ));
    let done = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    assert!(done.busy);
    node.database.checkpoints().make_durable(entry(2), 1 << 30).unwrap();
    node.database.services().locks().lock(WRITER, LockFile::Shm, marks, LockKind::Unlock);
    let done = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    assert_eq!((done.busy, done.frames), (false, done.backfilled));
    node.check_file(&origin.image);
}

/// Operators, and `is_full` in `commit`, rely on a full disk always being reported in the same words.
#[test]
fn a_checkpoint_reports_a_full_disk_like_any_other_write() {
    let mut origin = Origin::wal(4096);
    let node = Node::from(&origin.run("CREATE TABLE t(v)"));
    let of = |code| rusqlite::Error::SqliteFailure(rusqlite::ffi::Error::new(code), None);
    let full =
        node.database.checkpoints().checkpoint_failed(of(rusqlite::ffi::SQLITE_FULL)).to_string();
    assert!(full.contains("No space left on device") && full.contains("/database"), "{full}");
    let other =
        node.database.checkpoints().checkpoint_failed(of(rusqlite::ffi::SQLITE_IOERR)).to_string();
    assert!(!other.contains("No space left"), "{other}");
}

/// What was backfilled when each range was invalidated.
struct Watch {
    database: Weak<Database>,
    calls: Mutex<Vec<(u64, u64, u32)>>,
    /// Each end of the file that the kernel was told, with the number of ranges that were invalidated before it.
    ends: Mutex<Vec<(u64, usize)>>,
}

impl KernelCache for Watch {
    fn invalidate(&self, offset: u64, len: u64) {
        let database = self.database.upgrade().unwrap();
        let view = database.wal().view().unwrap();
        let backfill = wal_index::checkpoint_info(&view).unwrap().backfill;
        self.calls.lock().unwrap().push((offset, len, backfill));
    }

    fn announce_growth(&self, offset: u64, bytes: &[u8]) {
        let database = self.database.upgrade().unwrap();
        let mut there = vec![0; bytes.len()];
        database.handles().read_database(offset, &mut there).unwrap();
        assert_eq!(bytes, there, "the kernel is given what is in the file");
        let end = offset + bytes.len() as u64;
        let calls = self.calls.lock().unwrap().len();
        self.ends.lock().unwrap().push((end, calls));
    }
}

/// Every page written is invalidated, and the file's end, before `nBackfill` says that
/// readers may take them from the file.
#[test]
fn pages_are_invalidated_before_they_are_reachable() {
    let mut origin = Origin::wal(4096);
    let first = origin.run("CREATE TABLE t(v)");
    let mut node = Node::from(&first);
    node.append(&origin.run("INSERT INTO t VALUES(randomblob(50000))")).unwrap();
    node.append(&origin.run("DELETE FROM t")).unwrap();
    node.append(&origin.run("VACUUM")).unwrap();
    let watch = Arc::new(Watch {
        database: Arc::downgrade(&node.database),
        calls: Mutex::default(),
        ends: Mutex::default(),
    });
    node.database.services().connect(node.locks.clone(), watch.clone());
    let done = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    assert_eq!((done.backfilled, done.busy), (done.frames, false));
    let calls = std::mem::take(&mut *watch.calls.lock().unwrap());
    assert!(calls.iter().all(|(_, _, backfill)| *backfill == 0));
    assert!(calls.iter().any(|(offset, len, _)| *offset == 0 && *len >= 4096), "{calls:?}");

    // The file gets shorter.
    node.append(&origin.run("INSERT INTO t VALUES(randomblob(90000))")).unwrap();
    watch.calls.lock().unwrap().clear();
    watch.ends.lock().unwrap().clear();
    node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    // The file grew. The kernel learned the new size before any page was invalidated.
    assert_eq!(*watch.ends.lock().unwrap(), [(origin.image.len() as u64, 0)]);
    node.append(&origin.run("DELETE FROM t; ")).unwrap();
    node.append(&origin.run("VACUUM")).unwrap();
    watch.calls.lock().unwrap().clear();
    node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    let calls = std::mem::take(&mut *watch.calls.lock().unwrap());
    let end = origin.image.len() as u64;
    assert!(calls.contains(&(end, 0, 0)), "{calls:?}");
    node.check_file(&origin.image);
}

/// An application opens the database for the first time while a checkpoint runs, and reads page 1 before that
/// is written.
#[test]
fn an_application_that_opens_during_a_checkpoint_reads_no_stale_pages() {
    struct FirstOpen(Weak<Database>, Arc<KernelLocks>, Arc<Watch>);
    impl CommittedMark for FirstOpen {
        fn sync(&self) -> std::io::Result<()> {
            self.0.upgrade().unwrap().services().connect(self.1.clone(), self.2.clone());
            Ok(())
        }
    }
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.append(&origin.run("INSERT INTO t VALUES(1)")).unwrap();
    let database = Arc::downgrade(&node.database);
    let watch =
        Watch { database: database.clone(), calls: Mutex::default(), ends: Mutex::default() };
    let watch = Arc::new(watch);
    let mark = FirstOpen(database, node.locks.clone(), watch.clone());
    node.database.services().use_mark(Arc::new(mark));
    node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    let calls = watch.calls.lock().unwrap();
    assert!(calls.iter().any(|(offset, len, _)| *offset == 0 && *len >= 4096), "{calls:?}");
}

/// The Raft log's mark is synced after a checkpoint has chosen its frames, and before it writes the first page. If
/// the sync fails, no page is written.
#[test]
fn the_mark_is_durable_before_the_file_changes() {
    struct Log(Mutex<Vec<Vec<u8>>>, Weak<Database>, bool);
    impl CommittedMark for Log {
        fn sync(&self) -> std::io::Result<()> {
            let database = self.1.upgrade().unwrap();
            let mut file = vec![0; 1 << 20];
            let len = database.handles().read_database(0, &mut file).unwrap();
            file.truncate(len);
            self.0.lock().unwrap().push(file);
            if self.2 { Ok(()) } else { Err(std::io::Error::other("the disk failed")) }
        }
    }
    cov_mark::check!(mark_is_synced_before_pages);
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.append(&origin.run("INSERT INTO t VALUES(randomblob(50000))")).unwrap();
    let mut before = vec![0; 1 << 20];
    let len = node.database.handles().read_database(0, &mut before).unwrap();
    before.truncate(len);
    let log = |good| Arc::new(Log(Mutex::default(), Arc::downgrade(&node.database), good));
    let failing = log(false);
    node.database.services().use_mark(failing.clone());
    assert!(node.database.checkpoints().run(CheckpointMode::Passive).is_err());
    assert_eq!(*failing.0.lock().unwrap(), [before.clone()]);
    let good = log(true);
    node.database.services().use_mark(good.clone());
    node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    assert_eq!(*good.0.lock().unwrap(), [before], "once, and nothing was written before it");
    node.check_file(&origin.image);
}

/// Space is reserved for the frames and the wal-index entries of a transaction.
#[test]
fn space_is_reserved() {
    let mut origin = Origin::wal(4096);
    let node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.database.reserve(4096, 9000, 9000).unwrap();
    let view = node.database.wal().view().unwrap();
    assert_eq!(litefs_py_logic::sqlite::IndexMemory::regions(&view), 3);
    let files = node.database.files().unwrap();
    let blocks = std::os::unix::fs::MetadataExt::blocks(&files.wal().metadata().unwrap());
    assert!(blocks * 512 >= 9000 * 4120);
    assert_eq!(node.database.sizes().unwrap().wal, 0);
}

/// An application with exclusive use removes the WAL without having copied any of it.
#[test]
fn the_end_of_a_wal_leaves_the_database_whole() {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.append(&origin.run("INSERT INTO t VALUES (randomblob(30000))")).unwrap();
    node.append(&origin.run("UPDATE t SET v = randomblob(20000)")).unwrap();
    assert!(node.database.exclusive_use().on_unlink().unwrap());
    assert_eq!(
        (
            node.database.wal().frames_and_backfilled().unwrap(),
            node.database.handles().wal_len().unwrap()
        ),
        ((0, 0), 0)
    );
    assert!(node.database.scrubber().scrub(&|| ()).unwrap().corrupt_pages.is_empty());
    assert!(!node.database.exclusive_use().on_unlink().unwrap(), "nothing is left to copy");
}
