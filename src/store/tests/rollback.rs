//! Databases with a rollback journal.

use super::*;

/// On the writer's node, writes stay in the overlay until they are committed.
#[test]
fn an_overlay_is_committed_or_dropped() {
    let mut origin = Origin::rollback(4096);
    let first = origin.run("CREATE TABLE t(v)");
    let mut node = Node::from(&first);
    let before = origin.image.clone();
    let next = origin.run("INSERT INTO t VALUES(randomblob(30000))");
    for commit in [false, true] {
        let mut changes = PageChanges::new(4096, (next.image.len() / 4096) as u32);
        for (pgno, page) in (1_u32..).zip(next.image.chunks(4096)) {
            node.database.overlay().write(u64::from(pgno - 1) * 4096, page).unwrap();
            changes.add_page(pgno, page).unwrap();
        }
        assert!(node.database.overlay().has_changes());
        assert_eq!(node.database.overlay().size().unwrap(), next.image.len() as u64);
        let mut seen = vec![0; next.image.len()];
        node.database.overlay().read(0, &mut seen).unwrap();
        assert!(seen == *next.image);
        node.check_file(&before);
        assert_eq!(node.client().run("SELECT count(*) FROM t"), "0");
        if commit {
            let preview = node.database.history().preview(&changes);
            assert_eq!(preview.position, next.position);
            node.database.reserve(4096, preview.pages, 0).unwrap();
            node.database.overlay().commit(&preview, entry(2)).unwrap();
            node.check_file(&next.image);
            assert_eq!(node.client().run("SELECT count(*) FROM t"), "1");
        } else {
            node.database.overlay().discard();
            node.check_file(&before);
        }
        assert!(!node.database.overlay().has_changes());
    }
    // VACUUM truncates the file to the size that it already has.
    node.database.overlay().truncate(next.image.len() as u64).unwrap();
    assert!(!node.database.overlay().has_changes());
    node.index = 2;
    node.in_place(&origin.run("DELETE FROM t")).unwrap();
    node.in_place(&origin.run("VACUUM")).unwrap();
    node.check_file(&origin.image);
}

/// The Raft log's mark is durable before a local or a remote transaction changes a page in place. If the sync
/// fails, no page is changed.
#[test]
fn the_mark_is_durable_before_pages_change_in_place() {
    let mut origin = Origin::rollback(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    let before = origin.image.clone();
    let next = origin.run("INSERT INTO t VALUES(randomblob(30000))");
    node.database.services().use_mark(Arc::new(FailingMark));
    assert!(matches!(node.in_place(&next), Err(StoreError::Io { .. })));
    node.check_file(&before);
    let mut changes = PageChanges::new(4096, (next.image.len() / 4096) as u32);
    for (pgno, page) in (1_u32..).zip(next.image.chunks(4096)) {
        node.database.overlay().write(u64::from(pgno - 1) * 4096, page).unwrap();
        changes.add_page(pgno, page).unwrap();
    }
    let preview = node.database.history().preview(&changes);
    let refused = node.database.overlay().commit(&preview, entry(2));
    assert!(matches!(refused, Err(StoreError::Io { .. })));
    node.check_file(&before);
}

/// A transaction that does not match leaves the file unchanged, and so does one that finds the WAL in use.
#[test]
fn a_refused_transaction_leaves_the_file_unchanged() {
    let mut origin = Origin::rollback(4096);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    let before = origin.image.clone();
    let at = origin.position;
    let next = origin.run("INSERT INTO t VALUES(1)");
    let pages = (origin.image.len() / 4096) as u32;
    origin.position = at;
    let wrong = origin.encode(pages, &[(2, &[3; 4096])], other(next.position));
    let wrong = Transaction { ltx: wrong, ..next.clone() };
    assert!(matches!(node.in_place(&wrong), Err(StoreError::Diverged { .. })));
    assert!(matches!(node.append(&next), Err(StoreError::Invalid { .. })));
    node.check_file(&before);
    node.in_place(&next).unwrap();
    node.check_file(&origin.image);
}

/// A switch to WAL mode and a change of the page size are both ordinary transactions.
#[test]
fn the_journal_mode_and_the_page_size_can_change() {
    let mut origin = Origin::rollback(1024);
    let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
    assert_eq!(node.database.journal_mode().unwrap(), JournalMode::Rollback);
    node.in_place(&origin.run("INSERT INTO t VALUES(randomblob(5000))")).unwrap();
    origin.page_size = 4096;
    origin.connection.execute_batch("PRAGMA page_size=4096").unwrap();
    let at = origin.position;
    let grown = origin.run("VACUUM");
    // A new page size changes every page, so make the transaction again on the same base.
    origin.image = Arc::default();
    origin.position = at;
    let grown = origin.transaction(grown.image.to_vec());
    node.in_place(&grown).unwrap();
    assert_eq!(node.database.page_size(), 4096);
    node.check_file(&origin.image);
    origin.wal = true;
    node.in_place(&origin.run("INSERT INTO t VALUES(1)")).unwrap();
    assert_eq!(node.database.journal_mode().unwrap(), JournalMode::Wal);
    node.append(&origin.run("INSERT INTO t VALUES(2)")).unwrap();
    assert_eq!(node.client().run("SELECT count(*) FROM t"), "3");
    // Frames that are not in the file yet would hide the new pages.
    let next = origin.run("INSERT INTO t VALUES(3)");
    assert!(matches!(node.in_place(&next), Err(StoreError::Busy { .. })));
    node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    node.in_place(&next).unwrap();
    let mut client = node.client();
    assert_eq!(client.run("SELECT count(*) FROM t"), "4");
    assert_eq!(client.run("PRAGMA integrity_check"), "ok");
}

#[test]
fn a_journal_is_created_and_removed() {
    let node = Node::new();
    assert!(node.database.rollback_journal().file().is_none());
    let journal = node.database.rollback_journal().create().unwrap();
    journal.set_len(5).unwrap();
    assert_eq!(node.database.rollback_journal().file().unwrap().metadata().unwrap().len(), 5);
    node.database.rollback_journal().remove().unwrap();
    node.database.rollback_journal().remove().unwrap();
    assert!(node.database.rollback_journal().file().is_none());
    assert_eq!(node.database.rollback_journal().create().unwrap().metadata().unwrap().len(), 0);
}
