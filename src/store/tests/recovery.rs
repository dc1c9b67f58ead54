//! Tests of recovery after a crash. They start from copies of the directory as SIGKILL would leave it.

use proptest::prelude::*;

use super::*;

/// Copies every file as it is, which is what a crash of the process leaves.
pub(super) fn copy(node: &Node) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().join("dbs/1");
    fs::create_dir_all(&to).unwrap();
    for file in fs::read_dir(node.database.directory()).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
    for link in ["database-wal", "database-shm"] {
        fs::remove_file(to.join(link)).unwrap();
    }
    dir
}

pub(super) fn open(dir: &Path) -> (Store, RecoveredDatabases) {
    Store::open(dir, SystemTime::UNIX_EPOCH + Duration::from_secs(1000)).unwrap()
}

/// Opens a copy and replays the Raft log, of which entry `i + 1` is `log[i]`.
pub(super) fn restart(dir: tempfile::TempDir, log: &[Transaction]) -> Node {
    let (store, mut recovered) = open(dir.path());
    assert!(recovered.set_aside.is_empty());
    let database =
        recovered.databases.pop().unwrap_or_else(|| store.create_empty(&name()).unwrap());
    let durable = database.metadata().applied.index;
    for (index, transaction) in (1..).zip(log).skip(durable as usize) {
        database.apply_in_place(&transaction.ltx[..], entry(index)).unwrap();
    }
    assert_eq!(database.history().finish_recovery().unwrap(), log.last().unwrap().position);
    // The local WAL and journal do not survive a start.
    assert_eq!(database.sizes().unwrap().wal, 0);
    assert!(!database.directory().join("journal").exists());
    let node = Node::with(dir, store, database);
    node.check_file(&log.last().unwrap().image);
    node
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Insert(u16),
    Delete(u16),
    Vacuum,
    Checkpoint,
    Durable,
    HoldReader,
    DropReader,
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1_u16..6000).prop_map(Step::Insert),
        3 => (0_u16..100).prop_map(Step::Delete),
        1 => Just(Step::Vacuum),
        3 => Just(Step::Checkpoint),
        3 => Just(Step::Durable),
        1 => Just(Step::HoldReader),
        1 => Just(Step::DropReader),
        2 => Just(Step::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 40, ..ProptestConfig::with_cases(10) })]

    /// Whatever was checkpointed and whenever the process dies, the metadata, the file and the Raft log after it give
    /// exactly the database (no-lost-ack).
    #[test]
    fn a_crash_loses_nothing(steps in prop::collection::vec(step(), 1..40), wal in any::<bool>()) {
        let mut origin = Origin::new(1024, if wal { JournalMode::Wal } else { JournalMode::Rollback });
        let mut log = vec![origin.run("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")];
        let mut node = Node::from(&log[0]);
        let mut reader: Option<Client> = None;
        for step in steps {
            let sql = match step {
                Step::Insert(len) => format!("INSERT INTO t(v) VALUES(randomblob({len}))"),
                Step::Delete(part) => format!("DELETE FROM t WHERE id % 100 >= {part}"),
                Step::Vacuum => "VACUUM".to_owned(),
                Step::Checkpoint => {
                    node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
                    continue;
                }
                Step::Durable => {
                    node.database.checkpoints().make_durable(node.database.applied(), 1 << 30).unwrap();
                    prop_assert_eq!(node.database.metadata().position, node.database.position());
                    continue;
                }
                Step::HoldReader if wal => {
                    let mut client = node.client();
                    client.run("BEGIN");
                    client.run("SELECT count(*) FROM t");
                    reader = Some(client);
                    continue;
                }
                Step::HoldReader | Step::DropReader => {
                    reader = None;
                    continue;
                }
                Step::Crash => {
                    let copied = copy(&node);
                    fs::write(copied.path().join("dbs/1/journal"), b"a hot one").unwrap();
                    drop(reader.take());
                    node = restart(copied, &log);
                    continue;
                }
            };
            let Some(transaction) = origin.try_run(&sql) else { continue };
            if wal { node.append(&transaction) } else { node.in_place(&transaction) }.unwrap();
            log.push(transaction);
        }
        restart(copy(&node), &log);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 40, ..ProptestConfig::with_cases(12) })]

    /// While the Raft log is replayed, a database becomes durable between two entries, and the process dies some
    /// entries later. The Raft log from the durable entry on then gives exactly the database.
    #[test]
    fn a_replay_becomes_durable(
        sizes in prop::collection::vec(0_u16..6000, 3..30),
        durable in any::<prop::sample::Index>(),
        died in any::<prop::sample::Index>(),
        wal in any::<bool>(),
    ) {
        let mut origin = Origin::new(1024, if wal { JournalMode::Wal } else { JournalMode::Rollback });
        let mut log = vec![origin.run("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")];
        for size in &sizes {
            let sql = match size % 10 {
                0 => "DELETE FROM t WHERE id % 2".to_owned(),
                1 => "VACUUM".to_owned(),
                _ => format!("INSERT INTO t(v) VALUES(randomblob({size}))"),
            };
            log.extend(origin.try_run(&sql));
        }
        let mut node = Node::from(&log[0]);
        node.database.checkpoints().make_durable(entry(1), 1 << 30).unwrap();
        for transaction in log.iter().skip(1) {
            if wal { node.append(transaction) } else { node.in_place(transaction) }.unwrap();
        }
        let durable = durable.index(log.len());
        let died = died.index(log.len());
        let copied = copy(&node);
        let (store, mut recovered) = open(copied.path());
        let database = recovered.databases.pop().unwrap();
        for (index, transaction) in (1..).zip(&log).skip(1).take(durable.max(died)) {
            database.apply_in_place(&transaction.ltx[..], entry(index)).unwrap();
            if index as usize == durable + 1 {
                database.checkpoints().make_durable(entry(index), 1 << 30).unwrap();
                prop_assert_eq!(database.metadata().applied, entry(index));
            }
        }
        let replayed = Node::with(copied, store, database);
        restart(copy(&replayed), &log);
    }
}

/// While the Raft log is replayed, its committed mark is synced before the pages are written.
#[test]
fn the_mark_is_durable_before_an_entry_is_replayed() {
    let mut origin = Origin::wal(4096);
    let node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.database.checkpoints().make_durable(entry(1), 1 << 30).unwrap();
    let next = origin.run("INSERT INTO t VALUES(randomblob(30000))");
    let copied = copy(&node);
    let (_store, recovered) = open(copied.path());
    let database = &recovered.databases[0];
    let before = fs::read(database.directory().join("database")).unwrap();
    database.services().use_mark(Arc::new(FailingMark));
    let refused = database.apply_in_place(&next.ltx[..], entry(2));
    assert!(matches!(refused, Err(StoreError::Io { .. })));
    assert!(!refused.unwrap_err().is_damage());
    assert_eq!(fs::read(database.directory().join("database")).unwrap(), before);
}

/// An application truncates the WAL while its frames are copied to a pinned file. The database file has them by then.
#[test]
fn a_wal_that_is_truncated_while_it_is_pinned_becomes_durable() {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    let mut application = node.client();
    application.run("BEGIN");
    application.run("SELECT * FROM t");
    node.append(&origin.run("INSERT INTO t VALUES(randomblob(2000000))")).unwrap();
    let database = Arc::clone(&node.database);
    let last = node.database.applied();
    // The pinned file is written into a pipe, which holds only its first pages.
    let path = database.directory().join(format!("pinned-{}.ltx.new", last.index));
    rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
    let durable = std::thread::spawn(move || database.checkpoints().make_durable(last, 1 << 30));
    let mut pipe = fs::File::open(&path).unwrap();
    application.run("COMMIT");
    assert_eq!(application.run("PRAGMA wal_checkpoint(TRUNCATE)"), "0,0,0");
    std::io::copy(&mut pipe, &mut std::io::sink()).unwrap();
    assert_eq!(durable.join().unwrap().map_err(|error| error.to_string()), Ok(()));
    let metadata = node.database.metadata();
    assert_eq!((metadata.applied, metadata.pinned), (last, None));
}

/// If a reader blocks checkpoints, the pages go into a pinned file, up to a size limit.
#[test]
fn a_pinned_wal_becomes_durable_beside_the_file() {
    let mut origin = Origin::wal(4096);
    let mut log = vec![origin.run("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")];
    let mut node = Node::from(&log[0]);
    let mut reader = node.client();
    reader.run("BEGIN");
    reader.run("SELECT * FROM t");
    for _ in 0..5 {
        log.push(origin.run("INSERT INTO t(v) VALUES(randomblob(10000))"));
        node.append(log.last().unwrap()).unwrap();
    }
    let last = node.database.applied();
    let refused = node.database.checkpoints().make_durable(last, 4096);
    assert!(matches!(refused, Err(StoreError::Busy { .. })));
    assert_eq!(node.database.metadata().applied, EntryId::default());
    node.database.checkpoints().make_durable(last, 1 << 20).unwrap();
    let metadata = node.database.metadata();
    assert_eq!((metadata.applied, metadata.pinned), (last, Some(last.index)));
    let pinned = node.database.directory().join(format!("pinned-{}.ltx", last.index));
    assert!(pinned.exists());

    // The Raft log is purged up to there, so recovery has only the database file and the pinned file.
    let crashed = restart(copy(&node), &log);
    assert_eq!(crashed.client().run("SELECT count(*) FROM t"), "5");

    reader.run("COMMIT");
    log.push(origin.run("INSERT INTO t(v) VALUES(1)"));
    node.append(log.last().unwrap()).unwrap();
    node.database.checkpoints().make_durable(node.database.applied(), 0).unwrap();
    assert_eq!(node.database.metadata().pinned, None);
    assert!(!pinned.exists());
    restart(copy(&node), &log);
}

/// A file that does not match its position is set aside completely, and a second one does not overwrite it
/// (nothing-discarded).
#[test]
fn a_damaged_file_is_found_and_set_aside() {
    cov_mark::check!(recovered_checksum_differs);
    let mut origin = Origin::wal(4096);
    let log = [origin.run("CREATE TABLE t(v)"), origin.run("INSERT INTO t VALUES('kept')")];
    let mut node = Node::from(&log[0]);
    node.append(&log[1]).unwrap();
    node.database.checkpoints().make_durable(entry(9), 0).unwrap();
    let dir = copy(&node);
    let path = dir.path().join("dbs/1/database");
    let mut bytes = fs::read(&path).unwrap();
    let end = bytes.len() - 1000;
    bytes[4096 + 200] ^= 1;
    fs::write(&path, &bytes).unwrap();
    let (store, recovered) = open(dir.path());
    let database = &recovered.databases[0];
    assert_eq!(database.incarnation(), Some(litefs_py_base::Incarnation(1)));
    assert!(matches!(database.history().finish_recovery(), Err(StoreError::Diverged { .. })));
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(77);
    let aside = store.set_aside(database, now, "damaged").unwrap();
    assert!(aside.directory.ends_with("aside/app.db-1-77"));
    assert_eq!(aside.metadata, Some(node.database.metadata()));
    assert!(aside.bytes > end as u64);
    assert!(store.databases().is_empty());
    assert_eq!(fs::read(aside.directory.join("database")).unwrap(), bytes);

    let again = store.create_empty(&name()).unwrap();
    again.apply_in_place(&log[0].ltx[..], entry(1)).unwrap();
    again.checkpoints().make_durable(entry(1), 0).unwrap();
    let second = store.set_aside(&again, now, "again").unwrap();
    assert!(second.directory.ends_with("aside/app.db-1-77-2"));
    assert_eq!(store.asides().unwrap(), [aside, second]);
    assert!(again.slot() > database.slot());
}

/// Frames that were not backfilled are set aside too, and unmodified SQLite reads them there.
#[test]
fn what_is_set_aside_opens_with_its_wal() {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.append(&origin.run("INSERT INTO t VALUES('kept')")).unwrap();
    fs::remove_file(node.database.directory().join("database-wal")).unwrap();
    fs::remove_file(node.database.directory().join("database-shm")).unwrap();
    let aside = node.store.set_aside(&node.database, SystemTime::UNIX_EPOCH, "").unwrap();
    let mut client = Client::open(&aside.directory.join("database"));
    assert_eq!(client.run("SELECT v FROM t"), "kept");
}

/// An unreadable metadata file does not keep the other databases from starting.
#[test]
fn a_damaged_record_sets_one_database_aside() {
    let dir = tempfile::tempdir().unwrap();
    let mut origin = Origin::rollback(4096);
    let first = origin.run("CREATE TABLE t(v)");
    let (store, _) = open(dir.path());
    let kept: Vec<_> = ["a", "b", "never"]
        .map(|name| store.create_empty(&DatabaseName::new(name).unwrap()).unwrap())
        .into_iter()
        .collect();
    for database in &kept[..2] {
        database.apply_in_place(&first.ltx[..], entry(5)).unwrap();
        database.checkpoints().make_durable(entry(5), 0).unwrap();
    }
    let path = kept[0].directory().join("record");
    let mut bytes = fs::read(&path).unwrap();
    bytes[20] ^= 1;
    fs::write(&path, bytes).unwrap();
    kept[1].files().unwrap();
    let shm = kept[1].directory().join("shm-1");
    assert!(shm.exists());
    drop((store, kept));
    let (store, recovered) = open(dir.path());
    assert_eq!(recovered.databases.len(), 1);
    assert_eq!(recovered.databases[0].name().as_str(), "b");
    recovered.databases[0].history().finish_recovery().unwrap();
    // Each start creates a new wal-index.
    assert!(!shm.exists());
    recovered.databases[0].files().unwrap();
    assert!(shm.with_file_name("shm-2").exists());
    assert_eq!(recovered.set_aside.len(), 1);
    assert!(matches!(recovered.set_aside[0].1, StoreError::Record { .. }));
    assert_eq!(fs::read_dir(dir.path().join("dbs")).unwrap().count(), 1);
    // A slot number is not reused while anything may still refer to it.
    assert!(store.create_empty(&name()).unwrap().slot() > recovered.databases[0].slot());
}

#[test]
fn a_deleted_database_is_gone() {
    let mut origin = Origin::wal(4096);
    let node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.database.checkpoints().make_durable(entry(1), 0).unwrap();
    // A crash interrupted this deletion.
    let half = node.dir.path().join("dbs/deleted-77");
    fs::create_dir(&half).unwrap();
    node.store.delete(&node.database).unwrap();
    assert!(node.store.databases().is_empty());
    let (_, recovered) = open(node.dir.path());
    assert!(recovered.databases.is_empty() && !half.exists());
}

/// nothing-discarded: the process ends while it receives a snapshot for which a database was set aside. That database
/// is taken back, but one that was set aside as damaged is not.
#[test]
fn a_database_that_gave_way_is_taken_back() {
    let mut origin = Origin::wal(4096);
    let node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.database.checkpoints().make_durable(entry(1), 0).unwrap();
    let position = node.database.position();
    let life = node.database.incarnation().unwrap();
    let at = SystemTime::UNIX_EPOCH;
    node.store.set_aside_for_snapshot(&node.database, at, "").unwrap();
    let dir = node.dir;

    let (store, recovered) = open(dir.path());
    assert!(recovered.databases.is_empty() && recovered.set_aside.is_empty());
    let other = litefs_py_base::Incarnation(life.0 + 1);
    assert!(store.take_back(&name(), other).unwrap().is_none());
    let back = store.take_back(&name(), life).unwrap().unwrap();
    assert_eq!(back.history().finish_recovery().unwrap(), position);
    assert!(store.asides().unwrap().is_empty());
    assert!(store.take_back(&name(), life).unwrap().is_none());

    store.set_aside(&back, at, "").unwrap();
    assert!(store.take_back(&name(), life).unwrap().is_none());
    assert_eq!(store.asides().unwrap().len(), 1);
}
