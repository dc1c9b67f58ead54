//! The write path from a stock SQLite client to the files of other nodes, over a log in memory.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod client;
mod cluster;
mod snapshots;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use client::{Client, sqlite};
use cluster::Cluster;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_commit::file_api::{DatabaseFiles, Databases, Handle, LockRequest, Owner};
use litefs_py_commit::testing::{TestNode, until as eventually};
use litefs_py_commit::{Database, Settings};
use litefs_py_logic::sqlite::locks;

fn with_cluster(nodes: u64, settings: Settings, test: impl FnOnce(&Cluster)) {
    test(&Cluster::start(nodes, settings));
}

#[test]
fn one_node_commits() {
    with_cluster(1, Settings::default(), |cluster| {
        let path = cluster.path(1, "app.db");
        assert_eq!(sqlite(&path, "create table t(a); insert into t values(1)"), Ok(String::new()));
        assert_eq!(sqlite(&path, "select * from t"), Ok("1".into()));
        eventually("the database is in WAL mode", || {
            sqlite(&path, "pragma journal_mode") == Ok("wal".into())
        });
        for value in 2..50 {
            let sql = format!("insert into t values({value}); select count(*) from t");
            assert_eq!(sqlite(&path, &sql), Ok(value.to_string()));
        }
        assert_eq!(sqlite(&path, "pragma integrity_check"), Ok("ok".into()));
    });
}

#[test]
fn every_node_writes() {
    with_cluster(3, Settings::default(), |cluster| {
        let path = |node| cluster.path(node, "app.db");
        assert_eq!(sqlite(&path(1), "create table t(a, node)"), Ok(String::new()));
        eventually("it is everywhere", || {
            (1..=3).all(|node| sqlite(&path(node), "select count(*) from t") == Ok("0".into()))
        });
        for round in 0..20 {
            for node in 1..=3 {
                let sql = format!("insert into t values({round}, {node})");
                assert_eq!(sqlite(&path(node), &sql), Ok(String::new()), "round {round}");
            }
        }
        eventually("all see all", || {
            (1..=3).all(|node| sqlite(&path(node), "select count(*) from t") == Ok("60".into()))
        });
        let position = cluster.database(1, "app.db").store().position();
        for node in 1..=3 {
            assert_eq!(sqlite(&path(node), "pragma integrity_check"), Ok("ok".into()));
            assert_eq!(cluster.database(node, "app.db").store().position(), position);
        }
    });
}

/// invisible-until-committed: a COMMIT waits while the log takes nothing, and nobody reads its
/// transaction. That a leader did not take it is no verdict.
#[test]
fn a_commit_waits_for_the_log() {
    with_cluster(1, Settings::default(), |cluster| {
        let path = cluster.path(1, "app.db");
        assert_eq!(sqlite(&path, "create table t(a)"), Ok(String::new()));
        eventually("it is in WAL mode", || {
            sqlite(&path, "pragma journal_mode") == Ok("wal".into())
        });
        let mut reader = Client::open(&path);
        assert_eq!(reader.run("select count(*) from t"), "0");
        cluster.log.faults.lock().lacks_quorum = true;
        let before = cluster.log.refused.load(Ordering::SeqCst);
        let writer = {
            let path = path.clone();
            std::thread::spawn(move || sqlite(&path, "insert into t values(1)"))
        };
        eventually("it is proposed again and again", || {
            cluster.log.refused.load(Ordering::SeqCst) > before + 2
        });
        assert_eq!(reader.run("select count(*) from t"), "0");
        // That includes a new reader that runs as root. SQLite then changes the owner of the WAL, whose inode is
        // locked.
        assert_eq!(sqlite(&path, "select count(*) from t"), Ok("0".into()));
        assert!(!writer.is_finished());
        cluster.log.heal();
        assert_eq!(writer.join().unwrap(), Ok(String::new()));
        assert_eq!(reader.run("select count(*) from t"), "1");
    });
}

/// What another node commits waits for the application that holds the write lock here
/// and has lost the cluster's. Nothing of that application's gets into the log any more, and a barrier
/// says that the entry is not to be seen yet.
#[test]
fn nothing_is_applied_beneath_a_holder() {
    with_cluster(2, Settings::default(), |cluster| {
        let path = |node| cluster.path(node, "app.db");
        let shows = |node, what: &str| {
            sqlite(&path(node), "select a from t; pragma journal_mode")
                == Ok(format!("{what}\nwal"))
        };
        let created = sqlite(&path(1), "create table t(a); insert into t values(0)");
        assert_eq!(created, Ok(String::new()));
        eventually("it is in WAL mode on both", || shows(1, "0") && shows(2, "0"));
        let mut app = Client::open(&path(2));
        assert_eq!(app.run("begin immediate"), "");
        assert_eq!(app.run("update t set a = a + 1"), "");
        // Cut off, it cannot say what it holds to the leader of another term.
        cluster.cut(2);
        cluster.log.elect(NodeId(1));
        assert_eq!(sqlite(&path(1), "update t set a = a + 10"), Ok(String::new()));
        let entries = cluster.log.last_index();
        cluster.log.heal();
        let barrier = |limit| {
            let barrier =
                cluster.nodes[1].databases.visibility().barrier(Duration::from_millis(limit));
            cluster.nodes[1].runtime.block_on(barrier)
        };
        let too_early = barrier(300).unwrap_err().to_string();
        assert!(too_early.contains("does not show"), "{too_early}");
        let lag = cluster.nodes[1].databases.lag_ms();
        assert!(lag >= 300, "what readers do not see yet counts as lag: {lag}");
        assert!(shows(2, "0"));
        assert!(app.run("commit").starts_with("error"));
        assert_eq!(cluster.log.last_index(), entries, "not even proposed");
        barrier(10_000).unwrap();
        assert!(shows(2, "10"));
        assert_eq!(cluster.nodes[1].databases.lag_ms(), 0);
        assert_eq!(app.run("update t set a = a + 1"), "");
        eventually("both have it", || shows(1, "11") && shows(2, "11"));
    });
}

/// A program that has waited long goes before one that writes without a pause. SQLite's own locks are not fair.
#[test]
fn the_longest_waiting_writer_gets_the_lock_first() {
    with_cluster(1, Settings::default(), |cluster| {
        let path = cluster.path(1, "app.db");
        assert_eq!(sqlite(&path, "create table t(a)"), Ok(String::new()));
        eventually("it is in WAL mode", || {
            sqlite(&path, "pragma journal_mode") == Ok("wal".into())
        });
        let mut restless = Client::open(&path);
        restless.run("pragma busy_timeout = 0");
        // If the machine stalls for a moment, the waiting program's next request comes too late.
        let gives_way = (0..5).any(|_| {
            assert_eq!(restless.run("begin immediate"), "");
            let began = Instant::now();
            let waiter = {
                let path = path.clone();
                std::thread::spawn(move || {
                    sqlite(&path, "begin immediate; insert into t values(1); commit")
                })
            };
            eventually("it has asked for long", || began.elapsed() > Duration::from_millis(800));
            assert_eq!(restless.run("commit"), "");
            let refused = restless.run("begin immediate").starts_with("error");
            if !refused {
                assert_eq!(restless.run("commit"), "");
            }
            assert_eq!(waiter.join().unwrap(), Ok(String::new()));
            refused
        });
        assert!(gives_way);
    });
}

/// A program that waits for another node's lock also goes first. Its requests are answered "busy" meanwhile, but its
/// waiting time does not restart.
#[test]
fn the_longest_waiting_writer_gets_another_nodes_lock_first() {
    const ROUNDS: usize = 6;
    with_cluster(2, Settings::default(), |cluster| {
        let path = |node| cluster.path(node, "app.db");
        assert_eq!(sqlite(&path(1), "create table t(a)"), Ok(String::new()));
        eventually("it is in WAL mode on both", || {
            (1..=2).all(|node| sqlite(&path(node), "pragma journal_mode") == Ok("wal".into()))
        });
        let mut holder = Client::open(&path(1));
        let mut restless = Client::open(&path(2));
        restless.run("pragma busy_timeout = 0");
        let first = (1..=ROUNDS).filter(|round| {
            assert_eq!(holder.run("begin immediate"), "");
            let began = Instant::now();
            let waiter = {
                let path = path(2);
                std::thread::spawn(move || sqlite(&path, "insert into t values(1)"))
            };
            // By then SQLite pauses for 100 ms between two requests, each of which takes 50 ms. This falls into a
            // pause.
            eventually("it has asked for long", || began.elapsed() > Duration::from_millis(850));
            assert_eq!(holder.run("commit"), "");
            // It writes without a pause, or else the waiting program could come first by chance.
            while !restless.run("begin immediate").is_empty() {
                assert!(began.elapsed() < Duration::from_secs(20), "it never gets the lock");
            }
            let came_first = restless.run("select count(*) from t") == round.to_string();
            assert_eq!(restless.run("commit"), "");
            assert_eq!(waiter.join().unwrap(), Ok(String::new()));
            came_first
        });
        // If the machine stalls for a moment, the next request comes too late.
        assert!(first.count() >= ROUNDS - 1);
    });
}

/// Programs on all nodes create the same database at once, set its mode, create the table and write. All of them
/// succeed.
#[test]
fn many_programs_open_a_new_database_at_once() {
    const BEGINNERS: usize = 6;
    const ROUNDS: usize = 12;
    with_cluster(3, Settings::default(), |cluster| {
        for round in 0..ROUNDS {
            let name = format!("new{round}.db");
            let begin = |number: usize| {
                let path = cluster.path(number % 3 + 1, &name);
                let mode =
                    if (round + number) % 4 == 3 { "" } else { "pragma journal_mode = wal; " };
                let sql = format!(
                    "{mode}create table if not exists t(a); insert into t values({number}); \
                     select count(*) > 0 from t"
                );
                std::thread::spawn(move || (mode.is_empty(), sqlite(&path, &sql)))
            };
            let beginners: Vec<_> = (0..BEGINNERS).map(begin).collect();
            for beginner in beginners {
                let (plain, answer) = beginner.join().unwrap();
                let expected = if plain { "1" } else { "wal\n1" };
                assert_eq!(answer, Ok(expected.into()), "round {round}");
            }
            eventually("all see all", || {
                let count = Ok(BEGINNERS.to_string());
                (1..=3).all(|node| {
                    sqlite(&cluster.path(node, &name), "select count(*) from t") == count
                })
            });
        }
    });
}

/// A database that its writer did not turn to WAL is turned where it is read.
/// caught-up: a node that gets the lock of a name that the leader does not know must apply as much as the leader has,
/// because that may include the deletion of an earlier database of that name.
#[test]
fn a_new_database_begins_after_all_that_was_applied() {
    with_cluster(1, Settings::default(), |cluster| {
        let node = &cluster.nodes[0];
        assert!(sqlite(&cluster.path(1, "app.db"), "create table t(a)").is_ok());
        eventually("the database is in WAL mode", || {
            sqlite(&cluster.path(1, "app.db"), "pragma journal_mode") == Ok("wal".into())
        });
        let applied = node.databases.applied().borrow().index;
        assert!(applied > 0);
        let new = DatabaseName::new("new.db").unwrap();
        assert_eq!(node.databases.last_index(&new), applied);
    });
}

/// After a power loss, files that are gone without a deletion in the log would look like damage.
#[test]
fn a_deleted_database_stays_on_disk_until_the_commit_mark_is_durable() {
    with_cluster(1, Settings { turn_to_wal: false, ..Settings::default() }, |cluster| {
        let path = cluster.path(1, "app.db");
        assert_eq!(sqlite(&path, "create table t(a)"), Ok(String::new()));
        let file = cluster.database(1, "app.db").store().directory().join("database");
        let syncs = || cluster.log.mark_syncs.load(Ordering::SeqCst);
        let slow_disk = cluster.log.mark.lock();
        let before = syncs();
        let deletion = std::thread::spawn(move || std::fs::remove_file(path));
        eventually("the deletion has begun", || syncs() > before || !file.exists());
        let has_stayed = file.exists();
        drop(slow_disk);
        deletion.join().unwrap().unwrap();
        assert!(has_stayed);
        eventually("the files are gone", || !file.exists());
    });
}

#[test]
fn a_new_database_is_switched_to_wal() {
    let journal = Settings { turn_to_wal: false, ..Settings::default() };
    with_cluster(2, journal, |cluster| {
        let path = |node| cluster.path(node, "app.db");
        assert_eq!(sqlite(&path(1), "create table t(a)"), Ok(String::new()));
        assert_eq!(sqlite(&path(2), "pragma journal_mode"), Ok("delete".into()));
        cluster.nodes[1].databases.shared().settings.set(Settings::default());
        eventually("it is in WAL mode", || {
            sqlite(&path(2), "pragma journal_mode") == Ok("wal".into())
        });
    });
}

/// No COMMIT is acknowledged that reaches no node. If only the database file is bound elsewhere, SQLite would create
/// the WAL there.
#[test]
fn a_file_without_its_directory_is_refused() {
    with_cluster(2, Settings::default(), |cluster| {
        let path = cluster.path(1, "app.db");
        assert_eq!(sqlite(&path, "create table t(a)"), Ok(String::new()));
        eventually("it is in WAL mode", || {
            sqlite(&path, "pragma journal_mode") == Ok("wal".into())
        });
        let elsewhere = cluster.nodes[0].directory.path().join("elsewhere");
        std::fs::create_dir(&elsewhere).unwrap();
        std::fs::write(elsewhere.join("app.db"), "").unwrap();
        let bound = |sql: &str| {
            let script =
                "mount --bind \"$1\" \"$2/app.db\" && exec sqlite3 -batch \"$2/app.db\" \"$3\"";
            let output = std::process::Command::new("unshare")
                .args(["--mount", "sh", "-c", script, "sh"])
                .args([path.as_os_str(), elsewhere.as_os_str(), sql.as_ref()])
                .output()
                .unwrap();
            String::from_utf8_lossy(&output.stderr).into_owned()
        };
        // Its first page may be in the kernel's cache, or not.
        for _ in 0..10 {
            assert_eq!(sqlite(&path, "select count(*) from t"), Ok("0".into()));
            let complaint = bound("insert into t values(1)");
            assert!(complaint.contains("disk I/O error"), "{complaint}");
            let complaint = bound("select * from t");
            assert!(complaint.contains("disk I/O error"), "{complaint}");
        }
        // Whoever reads its bytes without a lock may do so.
        assert!(std::fs::read(&path).unwrap().starts_with(b"SQLite format 3"));
        assert_eq!(sqlite(&path, "insert into t values(2); select a from t"), Ok("2".into()));
    });
}

fn byte(at: u64) -> ByteRange {
    ByteRange { start: at, end: at }
}

/// A lock as a process asks for it.
fn asks(database: &Database, owner: u64, range: ByteRange, kind: LockKind, wait: bool) -> Answered {
    send(database, LockRequest { wait, ..request(owner, LockFile::Shm, range, kind) })
}

fn request(owner: u64, file: LockFile, range: ByteRange, kind: LockKind) -> LockRequest {
    let handle = Handle(owner);
    let pid = std::process::id();
    LockRequest { handle, owner: Owner(owner), pid, file, range, kind, wait: false }
}

fn send(database: &Database, request: LockRequest) -> Answered {
    let (told, answer) = std::sync::mpsc::channel();
    database.set_lock(request, Box::new(move |done| told.send(done.is_ok()).unwrap()));
    answer
}

type Answered = std::sync::mpsc::Receiver<bool>;

/// A transaction with a rollback journal cannot outlive its daemon, so none may begin during a restart. That includes
/// a writer that was already waiting for another node's lock.
#[test]
fn a_restart_leaves_a_waiting_writer_to_the_next_daemon() {
    let lock_wait = Duration::from_secs(20);
    let settings = Settings { turn_to_wal: false, lock_wait, ..Settings::default() };
    with_cluster(2, settings, |cluster| {
        let path = |node| cluster.path(node, "app.db");
        assert_eq!(sqlite(&path(1), "create table t(a)"), Ok(String::new()));
        eventually("both have it", || sqlite(&path(2), "select count(*) from t") == Ok("0".into()));
        let mut holder = Client::open(&path(1));
        assert_eq!(holder.run("begin immediate"), "");
        let reserved = request(7, LockFile::Database, byte(locks::RESERVED), LockKind::Exclusive);
        let waiting = send(&cluster.database(2, "app.db"), reserved);
        let make_way = cluster.nodes[1].databases.closing().prepare_restart(Duration::ZERO);
        assert!(cluster.nodes[1].runtime.block_on(make_way));

        assert_eq!(holder.run("rollback"), "");
        // The lock goes to the second node first, and only comes back if nobody uses it there.
        let next = std::thread::spawn(move || holder.run("insert into t values(1)"));
        eventually("the first node has the lock again", || {
            assert!(waiting.try_recv().is_err(), "the waiting writer got an answer");
            next.is_finished()
        });
        assert_eq!(next.join().unwrap(), "");
        assert!(waiting.try_recv().is_err(), "the waiting writer got an answer");
    });
}

/// SQLite 3.7.0 to 3.51.2 loses a WAL that is begun anew beneath a checkpoint; also of threads of one process, which
/// are one owner of locks.
#[test]
fn a_wal_is_not_restarted_beneath_a_checkpoint() {
    with_cluster(1, Settings::default(), |cluster| {
        let path = cluster.path(1, "app.db");
        assert_eq!(sqlite(&path, "create table t(a)"), Ok(String::new()));
        eventually("it is in WAL mode", || {
            sqlite(&path, "pragma journal_mode") == Ok("wal".into())
        });
        let database = cluster.database(1, "app.db");
        let asks = |range, kind| asks(&database, 7, range, kind, false).recv().unwrap();
        let write = byte(locks::WRITE);
        let checkpoint = byte(locks::CKPT);
        let marks = ByteRange { start: locks::READ0 + 1, end: locks::READ0 + 4 };
        // One thread writes: another does not begin to checkpoint.
        assert!(asks(write, LockKind::Exclusive));
        assert!(!asks(checkpoint, LockKind::Exclusive));
        assert!(asks(write, LockKind::Unlock));
        // One checkpoints: another, which reads from the database file alone, does not begin the WAL anew.
        assert!(asks(checkpoint, LockKind::Exclusive));
        assert!(asks(byte(locks::READ0), LockKind::Shared));
        assert!(asks(write, LockKind::Exclusive));
        assert!(!asks(marks, LockKind::Exclusive));
        // The one that checkpoints does, with TRUNCATE.
        assert!(asks(byte(locks::READ0), LockKind::Unlock));
        assert!(asks(marks, LockKind::Exclusive));
        assert!(asks(ByteRange { start: 0, end: u64::MAX }, LockKind::Unlock));
        let truncated = sqlite(&path, "insert into t values(1); pragma wal_checkpoint(truncate)");
        assert_eq!(truncated, Ok("0|0|0".into()));
    });
}

/// bounded-answer: `F_SETLKW` waits until the lock is free, but not for ever.
#[test]
fn a_blocking_lock_request_waits_for_the_lock() {
    with_cluster(1, Settings::default(), |cluster| {
        assert_eq!(sqlite(&cluster.path(1, "app.db"), "create table t(a)"), Ok(String::new()));
        let database = cluster.database(1, "app.db");
        let lock = |owner, kind, wait| asks(&database, owner, byte(500), kind, wait);
        assert!(lock(1, LockKind::Exclusive, true).recv().unwrap());
        assert!(!lock(2, LockKind::Exclusive, false).recv().unwrap());
        let waits = lock(2, LockKind::Exclusive, true);
        assert!(waits.recv_timeout(Duration::from_millis(200)).is_err(), "it was answered");
        assert!(lock(1, LockKind::Unlock, false).recv().unwrap());
        assert!(waits.recv_timeout(Duration::from_secs(5)).unwrap());
        let settings =
            Settings { commit_timeout: Some(Duration::from_secs(1)), ..Settings::default() };
        cluster.nodes[0].databases.shared().settings.set(settings);
        assert!(!lock(1, LockKind::Exclusive, true).recv_timeout(Duration::from_secs(5)).unwrap());
    });
}

/// `PRAGMA journal_size_limit`: SQLite cuts the WAL that it has begun anew, behind the commit frame.
#[test]
fn an_application_limits_its_wal() {
    const LIMIT: u64 = 100_000;
    with_cluster(1, Settings::default(), |cluster| {
        let path = cluster.path(1, "app.db");
        assert_eq!(sqlite(&path, "create table t(a)"), Ok(String::new()));
        eventually("it is in WAL mode", || {
            sqlite(&path, "pragma journal_mode") == Ok("wal".into())
        });
        let mut app = Client::open(&path);
        assert_eq!(app.run(&format!("pragma journal_size_limit = {LIMIT}")), LIMIT.to_string());
        assert_eq!(app.run("insert into t values(randomblob(1000000))"), "");
        let wal = || cluster.database(1, "app.db").store().sizes().unwrap().wal;
        assert!(wal() > LIMIT);
        assert_eq!(app.run("pragma wal_checkpoint(restart)"), "0");
        assert_eq!(app.run("insert into t values(1)"), "");
        assert_eq!(wal(), LIMIT);
        assert_eq!(app.run("select count(*) from t"), "2");
        assert_eq!(app.run("pragma integrity_check"), "ok");
    });
}

/// Whoever waits for a write lock can see who has it, also on another node.
#[test]
fn a_writer_is_known_by_name() {
    with_cluster(2, Settings::default(), |cluster| {
        let path = |node| cluster.path(node, "app.db");
        assert_eq!(sqlite(&path(1), "create table t(a)"), Ok(String::new()));
        eventually("it is in WAL mode on both", || {
            (1..=2).all(|node| sqlite(&path(node), "pragma journal_mode") == Ok("wal".into()))
        });
        let writer = |node| cluster.database(node, "app.db").writer();
        eventually("nobody writes", || writer(1).is_none());
        let mut holder = Client::open(&path(2));
        assert_eq!(holder.run("begin immediate"), "");
        let here = writer(2).unwrap();
        assert_eq!((here.node.0, here.program.as_deref()), (2, Some("python3")));
        let waits = {
            let path = path(1);
            std::thread::spawn(move || sqlite(&path, "insert into t values(1)"))
        };
        eventually("the other node knows it", || {
            writer(1).is_some_and(|there| {
                (there.pid, there.node) == (here.pid, here.node)
                    && there.held_ms() >= here.held_ms()
            })
        });
        assert_eq!(holder.run("commit"), "");
        assert_eq!(waits.join().unwrap(), Ok(String::new()));
        eventually("nobody writes any more", || writer(1).is_none() && writer(2).is_none());
    });
}

/// A large transaction whose file is long on its way is not forgotten over the many small ones
/// that its node commits meanwhile.
#[test]
fn a_large_transaction_is_not_forgotten_over_many_small_ones() {
    let settings = Settings { staged_above: 100_000, ..Settings::default() };
    with_cluster(2, settings, |cluster| {
        let large = cluster.path(2, "large.db");
        let small = cluster.path(2, "small.db");
        assert_eq!(sqlite(&large, "create table t(a)"), Ok(String::new()));
        assert_eq!(sqlite(&small, "create table t(a)"), Ok(String::new()));
        eventually("both are in WAL mode", || {
            [&large, &small]
                .iter()
                .all(|path| sqlite(path, "pragma journal_mode") == Ok("wal".into()))
        });
        cluster.log.faults.lock().holds_staging = true;
        let writer =
            std::thread::spawn(move || sqlite(&large, "insert into t values(randomblob(500000))"));
        eventually("its file is on its way", || cluster.log.stagings.load(Ordering::SeqCst) > 0);
        let many = litefs_py_logic::cluster::KEPT_VERDICTS + 50;
        let inserts = "insert into t values(1);".repeat(many);
        assert_eq!(sqlite(&small, &inserts), Ok(String::new()));
        cluster.log.heal();
        assert_eq!(writer.join().unwrap(), Ok(String::new()));
        eventually("both nodes have it", || {
            (1..=2).all(|node| {
                sqlite(&cluster.path(node, "large.db"), "select count(*) from t") == Ok("1".into())
            })
        });
    });
}

const RESERVED: ByteRange = ByteRange { start: locks::RESERVED, end: locks::RESERVED };

/// Returns a node that has applied half of a log of so many rows, its database, and the number of entries in the half
/// and in the whole log.
fn halfway(cluster: &Cluster, rows: usize) -> (TestNode, Arc<Database>, u64, u64) {
    let path = cluster.path(1, "app.db");
    assert_eq!(sqlite(&path, "create table t(a)"), Ok(String::new()));
    let writes = "insert into t values(randomblob(2000));".repeat(rows);
    assert_eq!(sqlite(&path, &writes), Ok(String::new()));
    let half = cluster.log.last_index() / 2;
    let all = cluster.log.last_index();
    let newcomer = cluster.newcomer();
    newcomer.group.apply_up_to(half);
    let database = newcomer.databases.find(&DatabaseName::new("app.db").unwrap()).unwrap();
    (newcomer, database, half, all)
}

/// Applications get access once the existing log is replayed. They do not wait for entries that arrive meanwhile,
/// because the other nodes may never pause.
#[test]
fn serving_begins_while_entries_still_arrive() {
    with_cluster(1, Settings::default(), |cluster| {
        let (newcomer, database, half, all) = halfway(cluster, 500);
        let mut serves = database.begin_to_serve().unwrap();
        newcomer.group.apply_up_to(all);
        while !serves {
            serves = database.begin_to_serve().unwrap();
        }
        assert!(database.state().is_visible(half) && !database.state().is_visible(all));
        assert!(
            !newcomer.databases.visibility().longest_lag().is_zero(),
            "something waits to be shown"
        );
        newcomer.databases.begin_to_serve().unwrap();
        assert!(!database.state().is_visible(all), "it waited for the rest");
        eventually("the rest is applied, too", || database.state().is_visible(all));
        assert!(newcomer.databases.visibility().longest_lag().is_zero());
        assert_eq!(
            database.store().committed_position(),
            cluster.database(1, "app.db").store().committed_position()
        );
    });
}

/// A node that stops in the middle of its log keeps what is applied, and leaves its files alone from then on.
#[test]
fn a_stop_keeps_what_is_applied() {
    with_cluster(1, Settings::default(), |cluster| {
        let (newcomer, database, half, all) = halfway(cluster, 300);
        eventually("half of it is applied", || database.begin_to_serve().unwrap());
        // The node may apply entries as fast as they come, so the last one comes after the stop.
        newcomer.group.apply_up_to(all - 1);
        newcomer.databases.closing().stop_applying_and_sync(Duration::ZERO).unwrap();
        newcomer.group.apply_up_to(all);
        let kept = database.store().metadata().applied.index;
        assert!((half..all).contains(&kept), "{kept} of {all}");
        newcomer.databases.begin_to_serve().unwrap();
        let more = newcomer.databases.visibility().until_all_show(all);
        let more = async { tokio::time::timeout(Duration::from_millis(300), more).await };
        assert!(newcomer.runtime.block_on(more).is_err(), "more is applied");
        assert_eq!(database.store().metadata().applied.index, kept);
    });
}
