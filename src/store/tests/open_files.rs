//! Tests that files are open only as long as somebody needs them.

use super::recovery::{copy, restart};
use super::*;

/// Files of databases that this process has open.
fn open_in(directory: &Path) -> usize {
    let directory = directory.join("dbs");
    let open = fs::read_dir("/proc/self/fd").unwrap();
    let paths = open.filter_map(|file| fs::read_link(file.unwrap().path()).ok());
    paths.filter(|path| path.starts_with(&directory)).count()
}

#[test]
fn a_database_that_nobody_uses_has_no_file_open() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path(), SystemTime::UNIX_EPOCH).unwrap();
    let database = store.create_empty(&name()).unwrap();
    assert_eq!(open_in(dir.path()), 0);

    let mut origin = Origin::wal(4096);
    database.apply_in_place(&origin.run("CREATE TABLE t(v)").ltx[..], entry(1)).unwrap();
    for index in 2..6 {
        let added = origin.run("INSERT INTO t VALUES (randomblob(9000))");
        let may_restart = true;
        database.append(&added.ltx[..], entry(index), may_restart).unwrap();
        assert!(database.close_files().unwrap().is_none(), "the WAL holds it alone");
        database.checkpoints().run(CheckpointMode::Truncate).unwrap();
        let reader = database.readers().snapshot(1, 0).unwrap();
        assert!(database.close_files().unwrap().is_none(), "somebody reads");
        drop(reader);
        assert!(open_in(dir.path()) > 0 && !database.handles().has_nothing_to_close());

        database.close_files().unwrap().expect("nobody uses it").remove_index().unwrap();
        assert!(database.handles().has_nothing_to_close());
        assert_eq!(open_in(dir.path()), 0);
        assert_eq!(database.journal_mode().unwrap(), JournalMode::Wal);
        let sizes = database.sizes().unwrap();
        assert_eq!((sizes.database, sizes.wal), (added.image.len() as u64, 0));
        assert_eq!(open_in(dir.path()), 0, "asking for its size opens nothing");
        assert!(fs::read(database.directory().join("database")).unwrap() == *added.image);
        assert_eq!(fs::read(database.directory().join("wal")).unwrap(), b"");
    }
    database.checkpoints().make_durable(entry(9), 0).unwrap();
    assert_eq!(database.metadata().position, origin.position);
    assert_eq!(open_in(dir.path()), 0);
}

#[test]
fn a_deleted_database_has_no_file_open() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(dir.path(), SystemTime::UNIX_EPOCH).unwrap();
    let database = store.create_empty(&name()).unwrap();
    let mut origin = Origin::wal(4096);
    database.apply_in_place(&origin.run("CREATE TABLE t(v)").ltx[..], entry(1)).unwrap();
    let mut reader = database.readers().snapshot(1, 0).unwrap();
    store.delete(&database).unwrap();
    database.release_files();
    // A reader that had already started can read to the end.
    std::io::copy(&mut reader, &mut std::io::sink()).unwrap();
    drop(reader);
    assert_eq!(open_in(dir.path()), 0);
    assert!(matches!(database.files(), Err(StoreError::Invalid { .. })));
}

/// Otherwise SQLite asks for the size of the file in each transaction.
#[test]
fn the_wal_index_has_the_size_of_the_database() {
    let mut origin = Origin::wal(4096);
    let mut log = vec![origin.run("CREATE TABLE t(v)")];
    let mut node = Node::from(&log[0]);
    let has_size = |node: &Node, origin: &Origin, when| {
        let (live, _) = node.database.restart_state().wal_ends().unwrap();
        assert_eq!(u64::from(live.pages) * 4096, origin.image.len() as u64, "{when}");
    };
    has_size(&node, &origin, "after a transaction in the file");
    log.push(origin.run("INSERT INTO t VALUES (randomblob(90000))"));
    node.append(&log[1]).unwrap();
    has_size(&node, &origin, "after one in the WAL");
    node.database.checkpoints().run(CheckpointMode::Truncate).unwrap();
    node.database.close_files().unwrap().unwrap().remove_index().unwrap();
    has_size(&node, &origin, "after the files were closed");
    node.database.checkpoints().make_durable(entry(2), 0).unwrap();
    log.push(origin.run("INSERT INTO t VALUES (randomblob(90000))"));
    let node = restart(copy(&node), &log);
    has_size(&node, &origin, "after the log was replayed");
}
