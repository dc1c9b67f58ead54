//! Stock SQLite on the mount.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::fixture::{Fixture, Python, until};
use litefs_py_base::ports::KernelCache;
use litefs_py_commit::file_api::{DatabaseFiles, Errno};
use litefs_py_commit::testing::name;

const MODES: [&str; 4] = ["wal", "delete", "truncate", "persist"];

#[test]
fn every_journal_mode_writes_and_reads_with_and_without_passthrough() {
    for fixture in Fixture::both() {
        for mode in MODES {
            let name = format!("{mode}.db");
            let set = format!("PRAGMA journal_mode={mode}");
            assert_eq!(fixture.sql(&name, &set), mode);
            fixture.sql(
                &name,
                &format!("{set}; CREATE TABLE t(a); BEGIN; INSERT INTO t VALUES(1),(2); COMMIT;"),
            );
            fixture.sql(&name, &format!("{set}; BEGIN; INSERT INTO t VALUES(9); ROLLBACK;"));
            assert_eq!(fixture.sql(&name, "SELECT sum(a) FROM t"), "3");
            assert_eq!(fixture.sql(&name, "PRAGMA integrity_check"), "ok");
        }
    }
}

#[test]
fn two_processes_write_to_one_database() {
    for fixture in Fixture::both() {
        for mode in ["wal", "delete"] {
            let name = format!("two-{mode}.db");
            fixture.sql(&name, &format!("PRAGMA journal_mode={mode}; CREATE TABLE t(who, n);"));
            let mut writers = [Python::start(), Python::start()];
            for (who, writer) in writers.iter_mut().enumerate() {
                let connect = format!(
                    "c = sqlite3.connect('{}', timeout=20, isolation_level=None)",
                    fixture.file(&name)
                );
                assert_eq!(writer.run(&connect), "");
                writer.send(&format!(
                    "for n in range(60): c.execute('insert into t values(?,?)', ({who}, n))"
                ));
            }
            for writer in &mut writers {
                assert_eq!(writer.answer(), "");
            }
            let counted = "SELECT count(*), count(DISTINCT who), max(n) FROM t";
            assert_eq!(fixture.sql(&name, counted), "120|2|59");
            assert_eq!(fixture.sql(&name, "PRAGMA integrity_check"), "ok");
        }
    }
}

/// A reader of one process sees what another commits: the wal-index is shared, and no page of the
/// WAL is cached.
#[test]
fn a_commit_is_seen_by_open_readers_at_once() {
    for fixture in Fixture::both() {
        fixture
            .sql("app.db", "PRAGMA journal_mode=wal; CREATE TABLE t(n); INSERT INTO t VALUES(0)");
        let connect =
            format!("c = sqlite3.connect('{}', isolation_level=None)", fixture.file("app.db"));
        let mut writer = Python::start();
        let mut reader = Python::start();
        writer.run(&connect);
        reader.run(&connect);
        for n in 1..=50 {
            assert_eq!(writer.run("c.execute('update t set n = n + 1') and None"), "");
            assert_eq!(
                reader.run("print(c.execute('select n from t').fetchone()[0])"),
                n.to_string()
            );
        }
    }
}

#[test]
fn the_daemon_has_the_shm_before_any_application() {
    let fixture = Fixture::without_passthrough();
    assert!(!fixture.node.mount.as_ref().unwrap().passthrough());
    fixture.sql("app.db", "PRAGMA journal_mode=wal; CREATE TABLE t(n);");
    let connect = format!(
        "c = sqlite3.connect('{}', isolation_level=None); c.execute('insert into t values(1)')",
        fixture.file("app.db")
    );
    let mut readers = [Python::start(), Python::start(), Python::start()];
    for reader in &mut readers {
        reader.send(&connect);
    }
    for reader in &mut readers {
        assert_eq!(reader.answer(), "");
    }
    assert!(!fixture.probes.is_shm_opened_early.load(Ordering::SeqCst));
    // The daemon has read the wal-index that the applications map.
    assert_eq!(fixture.sql("app.db", "SELECT count(*) FROM t"), "3");
}

#[test]
fn with_passthrough_the_backing_file_is_the_live_wal_index() {
    let fixture = Fixture::start();
    let has_passthrough = fixture.node.mount.as_ref().unwrap().passthrough();
    assert!(has_passthrough, "this test needs FUSE passthrough (Linux 6.9)");
    let mut writer = Python::start();
    let connect =
        format!("c = sqlite3.connect('{}', isolation_level=None)", fixture.file("app.db"));
    writer.run(&connect);
    writer.run("c.execute('pragma journal_mode=wal'); c.execute('create table t(n)')");
    let backing = fixture.node.databases.find(&name("app.db")).unwrap().shm_backing().unwrap();
    let frames = || {
        // wal.c, WalIndexHdr: mxFrame.
        let mut count = [0; 4];
        backing.file.read_exact_at(&mut count, 16).unwrap();
        u32::from_ne_bytes(count)
    };
    let before = frames();
    assert_eq!(writer.run("c.execute('insert into t values(1)') and None"), "");
    assert!(frames() > before);
}

/// The mount's part of no-lost-ack and invisible-until-committed: COMMIT returns when the write path answers, and fails
/// if that refuses it. Other programs can read meanwhile.
#[test]
fn a_held_commit_keeps_nobody_else_waiting_and_a_refused_one_fails() {
    let fixture = Fixture::start();
    fixture.sql("app.db", "PRAGMA journal_mode=wal; CREATE TABLE t(n); INSERT INTO t VALUES(1)");
    let connect =
        format!("c = sqlite3.connect('{}', isolation_level=None)", fixture.file("app.db"));
    let mut writer = Python::start();
    let mut reader = Python::start();
    writer.run(&connect);
    reader.run(&connect);
    reader.run("c.execute('select * from t').fetchall()");
    let held = &fixture.probes.held;
    for verdict in [Err(Errno(libc::EIO)), Ok(())] {
        let granted = verdict.is_ok();
        *held.lock() = Some(Vec::new());
        writer.send("c.execute('insert into t values(2)') and None");
        until("the write is held", || held.lock().as_ref().is_some_and(|held| !held.is_empty()));
        let count = "print(c.execute('select count(*) from t').fetchone()[0])";
        assert_eq!(reader.run(count), "1", "a reader goes on, and does not see it");
        assert_eq!(fixture.sql("other.db", "CREATE TABLE IF NOT EXISTS t(n); SELECT 7"), "7");
        let writes = held.lock().take();
        for write in writes.unwrap() {
            write(verdict);
        }
        let said = writer.answer();
        assert_eq!(said.contains("disk I/O error"), !granted, "{said}");
        assert_eq!(reader.run(count), if granted { "2" } else { "1" });
    }
}

#[test]
fn backup_and_vacuum_into_the_mount() {
    let fixture = Fixture::start();
    let outside = tempfile::tempdir().unwrap();
    let source = outside.path().join("source.db");
    let make = "CREATE TABLE t(b); WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n \
                WHERE i < 300) INSERT INTO t SELECT randomblob(3000) FROM n;";
    assert!(Command::new("sqlite3").arg(&source).arg(make).status().unwrap().success());
    let into = |sql: String| {
        let run = Command::new("sqlite3").arg(&source).arg(sql).output().unwrap();
        assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    };
    into(format!(".backup {}", fixture.file("backup.db")));
    into(format!("VACUUM INTO '{}'", fixture.file("vacuum.db")));
    for name in ["backup.db", "vacuum.db"] {
        assert_eq!(fixture.sql(name, "SELECT count(*) FROM t; PRAGMA integrity_check"), "300\nok");
    }
    let copied = Command::new("cp").arg(&source).arg(fixture.file("backup.db")).status().unwrap();
    assert!(copied.success());
    assert_eq!(fixture.sql("backup.db", "PRAGMA integrity_check"), "ok");
}

/// A database `raw.db` whose main file has this content, and the kernel's cache of it.
fn raw_database(fixture: &Fixture, content: Vec<u8>) -> (File, Arc<dyn KernelCache>) {
    fixture.node.commit(&name("raw.db"), "CREATE TABLE t(n)");
    *fixture.probes.content.lock() = Some(content);
    let file = File::open(fixture.file("raw.db")).unwrap();
    (file, fixture.probes.cache.lock().clone().unwrap())
}

/// The kernel drops its pages after an explicit invalidation, and only then.
#[test]
fn the_cache_of_a_database_is_dropped_when_asked_only() {
    let fixture = Fixture::start();
    let len = 1 << 20;
    let grown = (1 << 20) + (16 << 10);
    let (_, cache) = raw_database(&fixture, vec![b'a'; len]);
    let read = || std::fs::read(fixture.file("raw.db")).unwrap();
    let reads = || fixture.probes.reads.load(Ordering::SeqCst);
    assert_eq!(read().len(), len);
    let before = reads();
    // The time changes, and the kernel has to ask for it because it caches no attributes.
    let time = || std::fs::metadata(fixture.file("raw.db")).unwrap().modified().unwrap();
    let old = time();
    *fixture.probes.committed_ms.lock() = Some(1000);
    cache.invalidate(1 << 40, 1);
    assert_ne!(time(), old);
    assert_eq!(read().len(), len);
    assert_eq!(reads(), before, "read again from the cache");
    // The daemon changes the middle and grows the file.
    let mut changed = vec![b'a'; grown];
    changed[256 << 10..768 << 10].fill(b'b');
    *fixture.probes.content.lock() = Some(changed.clone());
    cache.invalidate(256 << 10, 512 << 10);
    cache.invalidate(1 << 20, 0);
    assert_eq!(read(), changed);
    cache.invalidate(u64::MAX, 1);
    cache.invalidate(0, u64::MAX);
    assert_eq!(read(), changed);
}

/// A read of the part by which a database grew is complete, even during an invalidation that makes the kernel discard
/// the size that it asked for. SQLite would take a short read for a page of zeros, and report a malformed database.
#[test]
fn a_database_that_grew_is_read_to_its_end_whatever_is_invalidated_meanwhile() {
    let fixture = Fixture::start();
    let (reader, cache) = raw_database(&fixture, vec![b'a'; 1 << 16]);
    let page = vec![b'b'; 4096];
    fixture.probes.content.lock().as_mut().unwrap().extend(&page);
    cache.grown(1 << 16, &page);
    cache.invalidate(1 << 16, 4096);
    // Another thread invalidates, because a worker must not. The worker waits for it.
    let other = Arc::clone(&cache);
    *fixture.probes.while_sizing.lock() = Some(Box::new(move || {
        std::thread::spawn(move || other.invalidate(0, 4096)).join().unwrap();
    }));
    let mut read = vec![0; 4096];
    assert_eq!(reader.read_at(&mut read, 1 << 16).unwrap(), 4096);
    assert_eq!(read, page);
}
