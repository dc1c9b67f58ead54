//! Tests of reading and installing snapshots.

use std::io::Read;

use super::*;
use litefs_py_base::Incarnation;
use litefs_py_logic::ltx::Decoder;

fn image_of(ltx: &[u8]) -> (Vec<u8>, Position) {
    let mut decoder = Decoder::new(ltx).unwrap();
    let header = *decoder.header();
    let mut image = vec![0; header.commit as usize * header.page_size as usize];
    let mut page = Vec::new();
    while let Some(pgno) = decoder.next_page(&mut page).unwrap() {
        let offset = (pgno as usize - 1) * header.page_size as usize;
        image[offset..offset + page.len()].copy_from_slice(&page);
    }
    let checksum = decoder.finish().unwrap().post_apply;
    (image, Position { txid: header.max_txid, checksum })
}

/// The database of `origin`, as it comes from another node.
fn received(node: &Node, origin: &Origin) -> PageFile {
    let path = node.dir.path().join("came");
    std::fs::write(&path, &*origin.image).unwrap();
    let pages = (origin.image.len() / 4096) as u32;
    PageFile { path, page_size: 4096, pages, position: origin.position }
}

/// Transactions are appended and checkpoints run while the snapshot is read.
#[test]
fn a_snapshot_is_of_one_position() {
    for (page_size, checkpoint_first) in [(512, false), (4096, true), (65536, false)] {
        let mut origin = Origin::wal(page_size);
        let mut node = Node::from(&origin.run("CREATE TABLE t(v)"));
        for _ in 0..10 {
            node.append(&origin.run("INSERT INTO t VALUES(randomblob(9000))")).unwrap();
            node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
        }
        if !checkpoint_first {
            node.append(&origin.run("UPDATE t SET v = randomblob(100) WHERE rowid % 2")).unwrap();
        }
        let expected = origin.image.clone();
        let at = origin.position;
        let mut snapshot = node.database.readers().snapshot(1, 0).unwrap();
        assert_eq!((snapshot.position, snapshot.entry), (at, node.database.applied()));
        let mut stream = vec![0; 5000];
        snapshot.read_exact(&mut stream).unwrap();
        for _ in 0..5 {
            node.append(&origin.run("UPDATE t SET v = randomblob(3000)")).unwrap();
            let done = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
            assert!(done.backfilled < done.frames);
        }
        snapshot.read_to_end(&mut stream).unwrap();
        drop(snapshot);
        let (image, position) = image_of(&stream);
        assert!(image == *expected, "page size {page_size}");
        assert_eq!(position, at);
        // The snapshot has released its read mark.
        let done = node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
        assert_eq!(done.backfilled, done.frames);
        node.check_file(&origin.image);
    }
}

/// With a rollback journal, a snapshot and a writer exclude each other.
#[test]
fn a_snapshot_holds_a_rollback_database_shared() {
    let mut origin = Origin::rollback(4096);
    let node = Node::from(&origin.run("CREATE TABLE t(v)"));
    let all =
        ByteRange { start: locks::SHARED_FIRST, end: locks::SHARED_FIRST + locks::SHARED_SIZE - 1 };
    let alone = |kind| node.locks.lock(WRITER, LockFile::Database, all, kind);
    let mut snapshot = node.database.readers().snapshot(1, 0).unwrap();
    assert!(!alone(LockKind::Exclusive));
    let mut stream = Vec::new();
    snapshot.read_to_end(&mut stream).unwrap();
    drop(snapshot);
    assert!(image_of(&stream).0 == *origin.image);
    assert!(alone(LockKind::Exclusive));
    assert!(matches!(node.database.readers().snapshot(1, 0), Err(StoreError::Busy { .. })));
    alone(LockKind::Unlock);
    assert!(node.database.readers().snapshot(1, 0).is_ok());
}

/// A snapshot replaces a database that readers have open. They keep their view, and see the snapshot in their next
/// transaction.
#[test]
fn a_snapshot_is_installed_beneath_readers() {
    let mut theirs = Origin::wal(4096);
    theirs.run("CREATE TABLE t(v)");
    for _ in 0..5 {
        theirs.run("INSERT INTO t VALUES(randomblob(20000))");
    }
    let empty = Node::new();
    let for_empty = received(&empty, &theirs);

    let mut ours = Origin::wal(4096);
    let mut node = Node::from(&ours.run("CREATE TABLE t(v); CREATE TABLE other(v)"));
    node.append(&ours.run("INSERT INTO t VALUES(1)")).unwrap();
    let mut reader = node.client();
    reader.run("BEGIN");
    assert_eq!(reader.run("SELECT count(*) FROM t"), "1");
    node.lock_write();
    let at = node
        .database
        .snapshot_installer()
        .install_through_wal(&received(&node, &theirs), entry(50), Incarnation(40))
        .unwrap();
    node.unlock_write();
    assert_eq!(at, theirs.position);
    assert_eq!(node.database.incarnation(), Some(Incarnation(40)));
    assert_eq!(reader.run("SELECT count(*) FROM t"), "1");
    reader.run("COMMIT");
    assert_eq!(reader.run("SELECT count(*) FROM t"), "5");
    assert_eq!(reader.run("PRAGMA integrity_check"), "ok");
    node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
    node.check_file(&theirs.image);
    node.append(&theirs.run("INSERT INTO t VALUES(2)")).unwrap();

    // It can also be installed into an empty database.
    empty
        .database
        .snapshot_installer()
        .install_into_file(&for_empty, entry(50), Incarnation(40))
        .unwrap();
    assert_eq!(empty.database.position(), at);
    assert_eq!(empty.client().run("SELECT count(*) FROM t"), "5");
}

/// The snapshot comes as a file of pages, which is consumed. Only the pages that differ are written.
#[test]
fn a_file_of_pages_is_installed_beneath_readers() {
    for wal in [true, false] {
        let mut theirs =
            Origin::new(4096, if wal { JournalMode::Wal } else { JournalMode::Rollback });
        let mut node = Node::from(&theirs.run("CREATE TABLE t(v)"));
        for _ in 0..5 {
            let more = theirs.run("INSERT INTO t VALUES(randomblob(20000))");
            if wal { node.append(&more) } else { node.in_place(&more) }.unwrap();
        }
        theirs.run("UPDATE t SET v = randomblob(20000) WHERE rowid = 3");
        let mut reader = node.client();
        if wal {
            reader.run("BEGIN");
            assert_eq!(reader.run("SELECT count(*) FROM t"), "5");
        }
        let came = node.dir.path().join("came");
        let file = || received(&node, &theirs);
        // Pages that do not match the position are refused, and change nothing.
        let mut rotten = file();
        rotten.position.checksum.0 ^= 1;
        let before = node.database.position();
        node.lock_write();
        let install = |file: PageFile| {
            if wal {
                node.database.snapshot_installer().install_through_wal(
                    &file,
                    entry(50),
                    Incarnation(1),
                )
            } else {
                node.database.snapshot_installer().install_into_file(
                    &file,
                    entry(50),
                    Incarnation(1),
                )
            }
        };
        assert!(matches!(install(rotten), Err(StoreError::Diverged { .. })));
        assert_eq!(node.database.position(), before);
        let frames = node.database.wal().frames_and_backfilled().unwrap().0;
        assert_eq!(install(file()).unwrap(), theirs.position);
        node.unlock_write();
        assert!(!came.exists());
        if wal {
            let written = node.database.wal().frames_and_backfilled().unwrap().0 - frames;
            assert!(written < 9, "{written} frames for five pages and the first");
            reader.run("COMMIT");
        }
        assert_eq!(reader.run("PRAGMA integrity_check"), "ok");
        node.database.checkpoints().make_durable(entry(50), 0).unwrap();
        node.check_file(&theirs.image);
        assert_eq!(node.database.metadata().pinned, None);
    }
}

/// If the database does not exist, the received file becomes its database file. A file with the wrong checksum leaves
/// nothing behind.
#[test]
fn a_file_of_pages_becomes_a_database() {
    let mut theirs = Origin::wal(4096);
    theirs.run("CREATE TABLE t(v)");
    theirs.run("INSERT INTO t VALUES(randomblob(20000))");
    let node = Node::new();
    let came = node.dir.path().join("came");
    let name = DatabaseName::new("b.db").unwrap();
    let file = || received(&node, &theirs);
    let mut rotten = file();
    rotten.position.checksum.0 ^= 1;
    let refused = node.store.create_from(&name, &rotten, entry(50), Incarnation(40));
    assert!(matches!(refused, Err(StoreError::Diverged { .. })));
    let slots = node.store.databases().len();
    let file = file();
    let made = node.store.create_from(&name, &file, entry(50), Incarnation(40)).unwrap();
    assert_eq!((made.position(), made.applied()), (theirs.position, entry(50)));
    assert!(!came.exists());
    assert_eq!(made.metadata().position, theirs.position);
    // If the name is taken in the meantime, the file is moved back.
    node.store.undo_create_from(&made, &came).unwrap();
    assert!(std::fs::read(&came).unwrap() == *theirs.image);
    assert_eq!(node.store.databases().len(), slots);
}

/// The node's log does not reach the snapshot. However much of the snapshot is in the file when the
/// process ends, the next start has either the old or the new state completely.
#[test]
fn a_snapshot_that_is_cut_short_is_whole_at_the_next_start() {
    for wal in [true, false] {
        let mut theirs =
            Origin::new(4096, if wal { JournalMode::Wal } else { JournalMode::Rollback });
        theirs.run("CREATE TABLE t(v)");
        theirs.run("INSERT INTO t VALUES(randomblob(20000))");

        let mut ours =
            Origin::new(4096, if wal { JournalMode::Wal } else { JournalMode::Rollback });
        let node = Node::from(&ours.run("CREATE TABLE t(v)"));
        node.database.checkpoints().make_durable(entry(1), 0).unwrap();
        let file = received(&node, &theirs);
        let at = entry(50);
        let life = Incarnation(1);
        if wal {
            node.lock_write();
            node.database.snapshot_installer().install_through_wal(&file, at, life).unwrap();
            node.unlock_write();
            node.database.checkpoints().run(CheckpointMode::Passive).unwrap();
        } else {
            node.database.snapshot_installer().install_into_file(&file, at, life).unwrap();
        }
        // Simulate a power loss that drops the unsynced pages.
        node.database.files().unwrap().main.set_len(4096).unwrap();
        let Node { dir, store, database, locks, .. } = node;
        drop((store, database, locks));
        let (_store, recovered) = Store::open(dir.path(), SystemTime::UNIX_EPOCH).unwrap();
        let database = &recovered.databases[0];
        assert_eq!(database.history().finish_recovery().unwrap(), theirs.position);
        assert_eq!(database.applied(), entry(50));
        database.checkpoints().make_durable(entry(50), 0).unwrap();
        // The pinned file is gone.
        assert_eq!(database.metadata().pinned, None);
        assert!(!database.directory().join("pinned-50.pages").exists());
        let mut file = fs::read(database.directory().join("database")).unwrap();
        file.truncate(theirs.image.len());
        assert!(file == *theirs.image);
    }
}
