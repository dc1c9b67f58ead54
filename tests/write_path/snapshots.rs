//! The second node installs a snapshot of the first, while its applications are at work.

use std::sync::mpsc::{self, Sender};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::client::{Client, sqlite};
use crate::cluster::Cluster;
use crate::{RESERVED, eventually, with_cluster};
use litefs_py_base::DatabaseName;
use litefs_py_base::ports::{LockFile, LockKind};
use litefs_py_commit::Settings;
use litefs_py_commit::file_api::Databases;
use litefs_py_logic::cluster::State;
use litefs_py_raft::Replica;

/// An installation on another thread. It takes one database, or goes on to its end, for each message.
struct Installation {
    steps: Sender<()>,
    thread: JoinHandle<()>,
}

impl Installation {
    /// The snapshot has `state`, and the first node's databases as they are now. Returns when the second node asks for
    /// the first database.
    fn begin(cluster: &Cluster, state: &State) -> Self {
        let snapshot = cluster.nodes[0].snapshot(state);
        let node = cluster.nodes[1].databases.clone();
        let state = state.clone();
        let (steps, next_step) = mpsc::channel();
        let (asks, asked) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut snapshot = snapshot.into_iter();
            let mut incoming = std::iter::from_fn(|| {
                let _only_the_first_is_awaited = asks.send(());
                let _all_steps_if_closed = next_step.recv();
                snapshot.next()
            });
            node.install_snapshot(&state, &mut incoming).unwrap();
        });
        asked.recv().unwrap();
        Self { steps, thread }
    }

    fn run(self) -> JoinHandle<()> {
        self.thread
    }

    fn finish(self) {
        let thread = self.run();
        eventually("the snapshot is installed", || thread.is_finished());
        thread.join().unwrap();
    }
}

/// Begins an installation that something is in the way of.
fn install(cluster: &Cluster, state: &State) -> JoinHandle<()> {
    let installs = Installation::begin(cluster, state).run();
    std::thread::sleep(Duration::from_millis(50));
    assert!(!installs.is_finished());
    installs
}

fn rows(cluster: &Cluster, node: usize) -> String {
    sqlite(&cluster.path(node, "app.db"), "select group_concat(a) from t").unwrap_or_default()
}

fn insert(cluster: &Cluster, node: usize, value: u32) -> JoinHandle<Result<String, String>> {
    let path = cluster.path(node, "app.db");
    std::thread::spawn(move || sqlite(&path, &format!("insert into t values({value})")))
}

fn insert_and_wait(cluster: &Cluster, node: usize, value: u32) {
    assert_eq!(insert(cluster, node, value).join().unwrap(), Ok(String::new()));
}

/// Both nodes have the row 0, in this journal mode.
fn create(cluster: &Cluster, mode: &str) {
    let sql = format!("pragma journal_mode = {mode}; create table t(a); insert into t values(0)");
    assert_eq!(sqlite(&cluster.path(1, "app.db"), &sql), Ok(mode.into()));
    eventually("both nodes have it", || rows(cluster, 2) == "0");
}

/// No COMMIT of these tests gets its answer from a timeout.
fn patient() -> Settings {
    let timeout = Duration::from_mins(2);
    Settings { commit_timeout: Some(timeout), unlink_timeout: timeout, ..Settings::default() }
}

/// The second node misses the rows 1 and 2. Returns the state between them.
fn miss_two_rows(cluster: &Cluster) -> State {
    create(cluster, "wal");
    cluster.withhold_log(2);
    insert_and_wait(cluster, 1, 1);
    let state = cluster.state(1);
    insert_and_wait(cluster, 1, 2);
    state
}

/// The state knows nothing of this COMMIT's base, and must not refuse it.
#[test]
fn a_commit_on_a_database_that_is_newer_than_the_state_is_not_refused() {
    with_cluster(2, patient(), |cluster| {
        let state = miss_two_rows(cluster);
        let installation = Installation::begin(cluster, &state);
        for _ in state.databases() {
            installation.steps.send(()).unwrap();
        }
        eventually("the database is installed", || rows(cluster, 2) == "0,1,2");
        let writer = insert(cluster, 2, 3);
        eventually("the cluster has committed it", || rows(cluster, 1) == "0,1,2,3");
        installation.finish();
        cluster.resume_log_after(2, state);
        assert_eq!(writer.join().unwrap(), Ok(String::new()));
        assert_eq!(rows(cluster, 2), "0,1,2,3");
    });
}

/// The leader repeats a snapshot whose answer was lost. A COMMIT holds the lock until the log goes on.
#[test]
fn a_snapshot_does_not_wait_for_a_commit_that_only_the_log_can_decide() {
    with_cluster(2, patient(), |cluster| {
        let state = miss_two_rows(cluster);
        Installation::begin(cluster, &state).finish();
        let writer = insert(cluster, 2, 3);
        eventually("the cluster has committed it", || rows(cluster, 1) == "0,1,2,3");
        Installation::begin(cluster, &state).finish();
        cluster.resume_log_after(2, state);
        assert_eq!(writer.join().unwrap(), Ok(String::new()));
        assert_eq!(rows(cluster, 2), "0,1,2,3");
    });
}

/// The node still has the cluster's lock, but lacks its own indeterminate transaction. Writers that took the
/// lock again and again would all fail, and keep the snapshot out.
#[test]
fn no_writer_begins_on_a_database_that_waits_for_a_snapshot() {
    with_cluster(2, Settings::default(), |cluster| {
        create(cluster, "wal");
        cluster.withhold_log(2);
        let shared = cluster.nodes[1].databases.shared();
        let commit_timeout = Some(Duration::from_millis(500));
        shared.settings.set(Settings { commit_timeout, ..Settings::default() });
        assert!(insert(cluster, 2, 1).join().unwrap().is_err());
        shared.settings.set(patient());
        eventually("the cluster has committed it", || rows(cluster, 1) == "0,1");
        let state = cluster.state(1);
        let installation = Installation::begin(cluster, &state);
        let mut writer = Client::open(&cluster.path(2, "app.db"));
        writer.run("pragma busy_timeout = 0");
        assert_eq!(shared.proposer.undecided_count(), 0, "the snapshot has brought the verdict");
        assert_eq!(writer.run("begin immediate"), "error: database is locked");
        installation.finish();
        cluster.resume_log_after(2, state);
        insert_and_wait(cluster, 2, 2);
        assert_eq!(rows(cluster, 2), "0,1,2");
    });
}

/// The pages that need not be sent are found while a COMMIT with a rollback journal waits for the snapshot.
#[test]
fn local_pages_are_compared_while_a_commit_keeps_readers_out() {
    with_cluster(2, Settings { turn_to_wal: false, ..patient() }, |cluster| {
        create(cluster, "delete");
        let name = DatabaseName::new("app.db").unwrap();
        let second_page = || {
            let mut pages = cluster.nodes[1].databases.open_local_pages(&name)?;
            let mut page = Vec::new();
            pages.read(2, &mut page).unwrap().then_some(page)
        };
        let committed = second_page().unwrap();
        cluster.withhold_log(2);
        let writer = insert(cluster, 2, 1);
        eventually("the cluster has committed it", || rows(cluster, 1) == "0,1");
        let meanwhile = second_page();
        cluster.log.heal();
        assert_eq!(writer.join().unwrap(), Ok(String::new()));
        assert_eq!(meanwhile, Some(committed));
    });
}

/// The node's tree matches the state, but a row and its file were written while the snapshot was sent.
#[test]
fn a_tree_that_matches_the_state_is_installed_if_it_has_changed_since() {
    with_cluster(2, Settings::default(), |cluster| {
        create(cluster, "wal");
        std::fs::write(cluster.path(1, "first"), "first").unwrap();
        eventually("both nodes have it", || {
            std::fs::read(cluster.path(2, "first")).is_ok_and(|content| content == b"first")
        });
        cluster.withhold_log(2);
        insert_and_wait(cluster, 1, 1);
        let state = cluster.state(1);
        std::fs::write(cluster.path(1, "second"), "second").unwrap();
        insert_and_wait(cluster, 1, 2);
        Installation::begin(cluster, &state).finish();
        assert_eq!(rows(cluster, 2), "0,1,2");
        assert_eq!(std::fs::read_to_string(cluster.path(2, "second")).unwrap(), "second");
    });
}

/// The tree is installed although the node's own change of it waits for a verdict that the state lacks.
#[test]
fn a_row_does_not_precede_its_file_while_the_node_changes_another_file() {
    with_cluster(2, patient(), |cluster| {
        create(cluster, "wal");
        std::fs::create_dir(cluster.path(2, "own")).unwrap();
        cluster.withhold_log(2);
        insert_and_wait(cluster, 1, 1);
        let state = cluster.state(1);
        let changed = cluster.path(2, "own/changed");
        let change = std::thread::spawn(move || std::fs::create_dir(changed));
        eventually("the cluster has committed it", || cluster.path(1, "own/changed").exists());
        std::fs::write(cluster.path(1, "upload"), "upload").unwrap();
        insert_and_wait(cluster, 1, 2);
        Installation::begin(cluster, &state).finish();
        assert!(!change.is_finished(), "only the log has its verdict");
        assert_eq!(rows(cluster, 2), "0,1,2");
        let tree = |node: usize| cluster.nodes[node].databases.position_of(&DatabaseName::tree());
        assert_eq!(tree(1), tree(0));
        cluster.resume_log_after(2, state);
        change.join().unwrap().unwrap();
        assert_eq!(std::fs::read_to_string(cluster.path(2, "upload")).unwrap(), "upload");
    });
}

/// nothing-discarded: queued entries create an earlier incarnation while a snapshot waits. That incarnation is set
/// aside, and the snapshot is not installed on top of it.
#[test]
fn a_snapshot_is_not_installed_on_another_incarnation() {
    let settings = Settings { turn_to_wal: false, ..Settings::default() };
    let tried = |cluster: &Cluster| {
        let theirs = cluster.path(1, "app.db");
        Databases::create(&*cluster.nodes[1].databases, &DatabaseName::new("app.db").unwrap())
            .unwrap();
        let begun = cluster.database(2, "app.db");
        let hold = |kind| begun.daemon_locks().lock(77, LockFile::Database, RESERVED, kind);
        assert!(hold(LockKind::Exclusive));
        assert_eq!(sqlite(&theirs, "create table old(a)"), Ok(String::new()));
        cluster.cut(2);
        std::fs::remove_file(&theirs).unwrap();
        assert_eq!(sqlite(&theirs, "create table t(a)"), Ok(String::new()));
        let installs = install(cluster, &cluster.state(1));
        hold(LockKind::Unlock);
        installs.join().unwrap();
        let here = cluster.database(2, "app.db");
        let there = cluster.database(1, "app.db");
        assert_eq!(here.store().position(), there.store().position());
        assert_eq!(here.state().incarnation(), there.state().incarnation());
        let counters = &cluster.nodes[1].databases.shared().counters;
        counters.set_aside.load(std::sync::atomic::Ordering::Relaxed)
    };
    let mut aside = 0;
    // Sometimes the snapshot comes first. Then nothing of the earlier incarnation reaches the files.
    for _ in 0..3 {
        with_cluster(2, settings, |cluster| aside += tried(cluster));
        if aside > 0 {
            return;
        }
    }
    panic!("the earlier life was not set aside");
}

/// one-history: the entries that create a database are queued behind a lock, and the snapshot follows its deletion.
#[test]
fn queued_entries_do_not_bring_back_a_database_that_a_snapshot_lacks() {
    with_cluster(2, Settings { turn_to_wal: false, ..Settings::default() }, |cluster| {
        let theirs = cluster.path(1, "app.db");
        Databases::create(&*cluster.nodes[1].databases, &DatabaseName::new("app.db").unwrap())
            .unwrap();
        let begun = cluster.database(2, "app.db");
        let hold = |kind| begun.daemon_locks().lock(77, LockFile::Database, RESERVED, kind);
        assert!(hold(LockKind::Exclusive));
        assert_eq!(sqlite(&theirs, "create table old(a)"), Ok(String::new()));
        eventually("the entry is queued", || begun.state().queued_entries() == 1);
        cluster.cut(2);
        std::fs::remove_file(&theirs).unwrap();
        let installs = Installation::begin(cluster, &cluster.state(1)).run();
        eventually("the queue is dropped", || begun.state().queued_entries() == 0);
        hold(LockKind::Unlock);
        installs.join().unwrap();
        assert_eq!(begun.store().position().txid.0, 0);
    });
}

/// one-history: a snapshot waits for an application that has created a database of that name, and then removes it. The
/// snapshot must end up in the new database, not in the removed one's files.
#[test]
fn a_snapshot_is_not_installed_into_files_that_are_gone() {
    with_cluster(2, Settings::default(), |cluster| {
        let name = DatabaseName::new("app.db").unwrap();
        let theirs = cluster.path(1, "app.db");
        cluster.cut(2);
        assert_eq!(sqlite(&theirs, "create table t(a)"), Ok(String::new()));
        eventually("it is in WAL mode", || {
            sqlite(&theirs, "pragma journal_mode") == Ok("wal".into())
        });
        let state: State = cluster.state(1);

        let node = &cluster.nodes[1].databases;
        Databases::create(&**node, &name).unwrap();
        let begun = cluster.database(2, "app.db");
        let hold = |kind| begun.daemon_locks().lock(77, LockFile::Database, RESERVED, kind);
        assert!(hold(LockKind::Exclusive));
        let installs = install(cluster, &state);
        let (told, removed) = std::sync::mpsc::channel();
        Databases::unlink(&**node, &name, 0, Box::new(move |done| told.send(done).unwrap()));
        assert!(removed.recv().unwrap().is_ok());
        hold(LockKind::Unlock);
        installs.join().unwrap();
        let position = cluster.database(1, "app.db").store().position();
        assert_eq!(cluster.database(2, "app.db").store().position(), position);
    });
}
