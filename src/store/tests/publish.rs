//! Tests that the daemon makes a dead writer's commit visible, and repairs the wal-index that it has left.

use super::*;
use crate::read::point::{FrameRange, PageLocations};
use litefs_py_logic::sqlite::wal_index::REGION_SIZE;
use litefs_py_logic::sqlite::{IndexMemory, WalTip};

/// The words of the first region, from which a test can restore the wal-index.
fn words(node: &Node) -> Vec<u32> {
    let view = node.database.wal().view().unwrap();
    (0..REGION_SIZE / 4).map(|word| view.load(0, word)).collect()
}

fn put_back(node: &Node, words: &[u32], range: std::ops::Range<usize>) {
    let view = node.database.wal().view().unwrap();
    range.for_each(|word| view.store(0, word, words[word]));
}

/// Lets SQLite commit, and adopts the transaction as the write path would.
fn commit(node: &mut Node, sql: &str) -> (WalTip, Position) {
    let mut client = node.client();
    assert_eq!(client.run(sql), "");
    let tip = node.database.wal_tip().unwrap().unwrap();
    let view = node.database.wal().view().unwrap();
    let page_size = tip.page_size;
    let frames = Some(FrameRange { index: view, first: 1, last: tip.frame });
    let files = node.database.files().unwrap();
    let location = node.database.handles().location();
    let source = PageLocations::new(location, files, page_size, frames);
    let mut changes = PageChanges::new(page_size, tip.pages);
    for pgno in 1..=tip.pages {
        let mut page = Vec::new();
        source.read_page(pgno, &mut page).unwrap();
        changes.add_page(pgno, &page).unwrap();
    }
    let preview = node.database.history().preview(&changes);
    node.index += 1;
    node.database.history().record_local_commit(&preview, entry(node.index), tip).unwrap();
    (tip, preview.position)
}

fn node() -> (Node, Origin) {
    let mut origin = Origin::wal(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    node.append(&origin.run("INSERT INTO t VALUES(1)")).unwrap();
    (node, origin)
}

/// The writer is killed after its commit frame, before it updates the wal-index.
#[test]
fn a_killed_writers_commit_is_published() {
    cov_mark::check!(dead_writers_commit_is_published);
    let (mut node, _) = node();
    let mut reader = node.client();
    for round in 2..50 {
        let before = words(&node);
        let (tip, position) = commit(&mut node, &format!("INSERT INTO t VALUES({round})"));
        // Restore either the whole wal-index, or only its header so that the entries remain.
        let range = if round % 2 == 0 { 0..before.len() } else { 0..24 };
        put_back(&node, &before, range);
        assert_ne!(node.database.wal_tip().unwrap(), Some(tip));
        assert_ne!(node.database.position(), position);
        assert_eq!(node.database.committed_position(), position);
        assert_eq!(reader.run("SELECT max(v) FROM t"), (round - 1).to_string());
        node.database.history().publish_if_needed().unwrap();
        assert_eq!(node.database.wal_tip().unwrap(), Some(tip));
        assert_eq!(node.database.position(), position);
        assert_eq!(reader.run("SELECT max(v) FROM t"), round.to_string());
        assert_eq!(reader.run("PRAGMA integrity_check"), "ok");
    }
    node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    node.check_table();
}

/// The writer is killed at the same point, in the first commit after it has restarted the WAL.
#[test]
fn a_killed_writers_first_commit_after_a_wal_restart_is_published() {
    let (mut node, _) = node();
    for value in 2..6 {
        assert!(!node.database.checkpoints().run(CheckpointMode::Truncate).unwrap().busy);
        let before = words(&node);
        let (tip, _) = commit(&mut node, &format!("INSERT INTO t VALUES({value})"));
        assert!(tip.frame <= 2);
        put_back(&node, &before, 0..before.len());
        node.database.history().publish_if_needed().unwrap();
        assert_eq!(node.database.wal_tip().unwrap(), Some(tip));
        assert_eq!(node.client().run("SELECT max(v) FROM t"), value.to_string());
    }
}

/// An application with exclusive use commits, checkpoints and restarts the WAL, and releases no lock in between. The
/// daemon's last chance to see the commit in the wal-index is the truncation that ends the checkpoint.
#[test]
fn a_commit_stays_published_when_its_writer_restarts_the_wal() {
    let (mut node, _) = node();
    let (_, position) = commit(&mut node, "INSERT INTO t VALUES(2)");
    let mut writer = node.client();
    writer.run("PRAGMA wal_checkpoint(PASSIVE)");
    node.database
        .file_writer()
        .truncate_checkpointed(fs::metadata(node.path()).unwrap().len())
        .unwrap();
    assert_eq!(writer.run("PRAGMA wal_checkpoint(TRUNCATE)"), "0,0,0");
    assert_eq!(node.database.position(), position);
    node.database.history().publish_if_needed().unwrap();
    assert_eq!(writer.run("SELECT max(v) FROM t"), "2");
}

/// The writer is killed between the two copies of the header.
#[test]
fn a_half_written_header_is_repaired() {
    let (mut node, _) = node();
    let before = words(&node);
    let (tip, position) = commit(&mut node, "INSERT INTO t VALUES(2)");
    put_back(&node, &before, 0..12);
    assert!(node.database.wal_tip().is_err());
    node.database.history().publish_if_needed().unwrap();
    assert_eq!(node.database.wal_tip().unwrap(), Some(tip));
    assert_eq!(node.database.position(), position);
    assert_eq!(node.client().run("SELECT count(*) FROM t"), "2");
}

/// The writer is killed while it restarts the WAL, after it wrote the header and before it reset `nBackfill`.
#[test]
fn an_interrupted_wal_restart_is_finished() {
    let (mut node, mut origin) = node();
    let one = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    assert_eq!(one.frames, one.backfilled);
    let full = words(&node);
    assert!(!node.database.checkpoints().run(CheckpointMode::Truncate).unwrap().busy);
    put_back(&node, &full, 24..25);
    node.database.history().publish_if_needed().unwrap();
    assert_eq!(node.database.sizes().unwrap().backfilled, 0);
    let view = node.database.wal().view().unwrap();
    assert_eq!(view.load(0, 24), 0);
    node.append(&origin.run("INSERT INTO t VALUES(2)")).unwrap();
    assert_eq!(node.client().run("SELECT count(*) FROM t"), "2");
}

/// While a commit is not visible, nothing is appended and no snapshot begins.
#[test]
fn an_unpublished_commit_blocks_appends_and_snapshots() {
    let (mut node, mut origin) = node();
    let before = words(&node);
    commit(&mut node, "INSERT INTO t VALUES(2)");
    put_back(&node, &before, 0..before.len());
    let next = origin.run("INSERT INTO t VALUES(3)");
    let may_restart = true;
    let refused = node.database.append(&next.ltx[..], entry(99), may_restart);
    assert!(matches!(refused, Err(StoreError::Unpublished { .. })));
    assert!(matches!(node.database.readers().snapshot(1, 0), Err(StoreError::Unpublished { .. })));
    let durable = node.database.checkpoints().make_durable(entry(99), 0);
    assert!(matches!(durable, Err(StoreError::Unpublished { .. })));
    node.database.history().publish_if_needed().unwrap();
    node.database.checkpoints().make_durable(entry(99), 0).unwrap();
    assert_eq!(node.database.metadata().position, node.database.position());
}
