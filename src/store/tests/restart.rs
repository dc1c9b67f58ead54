//! Tests of starts that use what the previous daemon left: the checksum file of a large database, and the databases
//! that applications still have open.

use std::os::unix::fs::FileExt;

use tempfile::TempDir;

use super::recovery::{copy, open, restart};
use super::*;
use crate::checksum_file::PAGES_MIN;
use crate::directory::Start;

/// Two transactions of a database that is large enough for a checksum file, and a node that has applied them.
fn large() -> (Vec<Transaction>, Node) {
    let mut origin = Origin::wal(1024);
    let bytes = 1024 * u64::from(PAGES_MIN) + 100_000;
    let log = vec![
        origin.run(&format!("CREATE TABLE t(v); INSERT INTO t VALUES (randomblob({bytes}))")),
        origin.run("INSERT INTO t VALUES ('more')"),
    ];
    let mut node = Node::from(&log[0]);
    node.database.checkpoints().make_durable(entry(1), 0).unwrap();
    node.append(&log[1]).unwrap();
    (log, node)
}

fn change_a_byte(path: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[!byte[0]], offset).unwrap();
}

#[test]
fn a_start_does_not_read_a_large_database() {
    let (log, node) = large();
    let node = restart(copy(&node), &log);
    assert!(node.database.history().has_checksums_from_file());
}

/// Stale checksums must not make a sound database look damaged.
#[test]
fn checksums_that_do_not_match_are_recomputed() {
    let (log, node) = large();
    let dir = copy(&node);
    change_a_byte(&dir.path().join("dbs/1/sums"), 4000);
    let node = restart(dir, &log);
    assert!(!node.database.history().has_checksums_from_file());
}

/// A damaged page must not be served or spread.
#[test]
fn a_page_that_was_damaged_meanwhile_is_found() {
    let (_, node) = large();
    node.database.checkpoints().run(CheckpointMode::Truncate).unwrap();
    node.database.checkpoints().make_durable(entry(2), 0).unwrap();
    let dir = copy(&node);
    change_a_byte(&dir.path().join("dbs/1/database"), 4000 * 1024 + 5);
    let (_store, mut recovered) = open(dir.path());
    let database = recovered.databases.pop().unwrap();
    database.history().finish_recovery().unwrap();
    assert!(database.history().has_checksums_from_file());
    assert_eq!(database.scrubber().scrub(&|| ()).unwrap().corrupt_pages, [4001]);
}

/// Nothing is replayed, and the frames that applications see stay in the WAL.
#[test]
fn an_open_database_is_resumed_unchanged() {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.database.history().open_and_save_progress().unwrap();
    node.database.restart_state().save_users(b"one reader");
    for number in 0..5 {
        node.append(&origin.run(&format!("INSERT INTO t VALUES ({number})"))).unwrap();
    }
    node.database.restart_state().save_proposal(b"the sixth");
    let dir = copy(&node);
    let goes_on = Store::start(dir.path(), SystemTime::UNIX_EPOCH, Start::MountKept);
    let (_store, mut recovered) = goes_on.unwrap();
    let database = recovered.databases.pop().unwrap();
    assert_eq!(database.position(), origin.position);
    assert_eq!(database.applied(), node.database.applied());
    assert_eq!(database.wal_tip().unwrap(), node.database.wal_tip().unwrap());
    let left = database.restart_state().take_inherited().unwrap();
    assert_eq!(left.users, b"one reader");
    assert_eq!(left.proposal.as_deref(), Some(&b"the sixth"[..]));
}

/// The database in a copy of the node's directory, at a start after a crash of the daemon alone.
fn next_start(dir: &TempDir, start: Start) -> Arc<Database> {
    let (_store, mut recovered) = Store::start(dir.path(), SystemTime::UNIX_EPOCH, start).unwrap();
    recovered.databases.pop().unwrap()
}

/// A node that is two transactions ahead of its metadata; no application has the database open.
fn unused() -> (Origin, Node) {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.database.checkpoints().make_durable(entry(1), 0).unwrap();
    for number in 0..2 {
        node.append(&origin.run(&format!("INSERT INTO t VALUES ({number})"))).unwrap();
    }
    (origin, node)
}

#[test]
fn the_log_is_not_replayed_into_a_database_that_nobody_has_open() {
    let (origin, node) = unused();
    let database = next_start(&copy(&node), Start::MountKept);
    assert_eq!((database.position(), database.applied()), (origin.position, entry(3)));
    assert!(database.restart_state().take_inherited().unwrap().users.is_empty());
}

#[test]
fn the_log_is_not_replayed_into_a_database_whose_files_are_closed() {
    let (origin, node) = unused();
    node.database.checkpoints().run(CheckpointMode::Truncate).unwrap();
    node.database.close_files().unwrap().unwrap().remove_index().unwrap();
    let dir = copy(&node);
    for _ in 0..2 {
        let database = next_start(&dir, Start::MountKept);
        assert_eq!((database.position(), database.applied()), (origin.position, entry(3)));
        assert_eq!(database.history().finish_recovery().unwrap(), origin.position);
        assert_eq!(database.metadata().applied, entry(1), "it is not durable");
    }
}

/// A damaged file must not be served. All pages are in the WAL, but SQLite would not look for the WAL, so the
/// database would seem empty.
#[test]
fn a_database_file_that_was_emptied_is_found() {
    let (mut origin, mut node) = unused();
    node.append(&origin.run("CREATE TABLE u(v); INSERT INTO t VALUES (3)")).unwrap();
    let dir = copy(&node);
    fs::write(dir.path().join("dbs/1/database"), []).unwrap();
    let database = next_start(&dir, Start::MountKept);
    assert_eq!(database.applied(), entry(1), "the log is replayed, and tells");
    assert!(database.history().finish_recovery().is_err());
}

/// After a power loss, the files may be older than the saved progress.
#[test]
fn a_fresh_start_ignores_the_saved_progress() {
    let (_, node) = unused();
    assert_eq!(next_start(&copy(&node), Start::Afresh).applied(), entry(1));
    node.database.checkpoints().run(CheckpointMode::Truncate).unwrap();
    node.database.close_files().unwrap().unwrap().remove_index().unwrap();
    let dir = copy(&node);
    assert_eq!(next_start(&dir, Start::Afresh).applied(), entry(1));
    assert_eq!(next_start(&dir, Start::MountKept).applied(), entry(1), "nothing is left of it");
}

/// The daemon was killed while it wrote a transaction into a database file that applications have open. The Raft log
/// has the transaction.
#[test]
fn a_partly_written_transaction_is_completed_from_the_log() {
    let mut origin = Origin::rollback(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.database.history().open_and_save_progress().unwrap();
    node.database.restart_state().save_users(b"one reader");
    let changes = ["INSERT INTO t VALUES (randomblob(30000))", "DELETE FROM t", "VACUUM"];
    for sql in changes {
        let next = origin.run(sql);
        node.database.history().save_before_file_write();
        let pages = next.image.len() / 4096;
        for written in [0, pages / 2, pages] {
            let dir = copy(&node);
            let file = fs::File::options().write(true).open(dir.path().join("dbs/1/database"));
            let file = file.unwrap();
            file.write_all_at(&next.image[..written * 4096], 0).unwrap();
            if written == pages {
                file.set_len(next.image.len() as u64).unwrap();
            }
            let database = next_start(&dir, Start::MountKept);
            assert_eq!(database.position(), node.database.position());
            let entry = entry(node.index + 1);
            assert_eq!(database.apply_in_place(&next.ltx[..], entry).unwrap(), next.position);
            assert_eq!(fs::read(dir.path().join("dbs/1/database")).unwrap(), *next.image);
            assert_eq!(database.restart_state().take_inherited().unwrap().users, b"one reader");
        }
        node.in_place(&next).unwrap();
        let database = next_start(&copy(&node), Start::MountKept);
        assert_eq!(database.position(), next.position);
    }
    change_a_byte(&node.database.directory().join("database"), 100);
    let dir = copy(&node);
    let broken = Store::start(dir.path(), SystemTime::UNIX_EPOCH, Start::MountKept);
    assert!(broken.is_err(), "a page changed that no transaction was writing");
}
