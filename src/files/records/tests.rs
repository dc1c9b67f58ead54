//! Tests of the journal, the batches, the replay and the loss of records.

use std::fs;

use rusqlite::Connection;

use super::*;
use crate::tables::{
    Action, Entry, ExpectedKind, HOLE, Name, NewContent, NewPiece, Patch, Permissions, Piece, ROOT,
    Tables, Transaction, in_block, patch_id,
};
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::Marks;

const NODE: NodeId = NodeId(1);
const FILE: Permissions = Permissions { mode: libc::S_IFREG | 0o644, uid: 0, gid: 0 };
const ID: i64 = 100;

fn writer() -> SoleWriter {
    SoleWriter { directory: "web".into(), epoch: 7 }
}

fn make(id: i64, name: &str) -> Action {
    Action::Make {
        id,
        name: Name::new(ROOT, name.as_bytes()),
        permissions: FILE,
        target: Vec::new(),
        stamp: 0,
    }
}

fn content(id: i64, (previous_version, version): (i64, i64), size: u64, piece: NewPiece) -> Action {
    Action::Content(NewContent {
        entry: Entry { id, version, size, permissions: FILE, ..Entry::default() },
        previous_version,
        sets_permissions: false,
        is_appended: false,
        pieces: vec![(0, piece)],
        path: b"web/f".to_vec(),
    })
}

fn whole(id: i64, bytes: &'static [u8]) -> NewPiece {
    NewPiece::Whole { id, bytes: bytes.into() }
}

fn record(number: i64, action: Action) -> Record {
    Record { number, time_ns: 5, actions: vec![action] }
}

fn own(number: i64, action: Action) -> OwnRecord {
    OwnRecord::new(writer(), &record(number, action), Durability::WriteBehind, Vec::new()).unwrap()
}

fn tables(sql: &Connection) -> Tables<'_> {
    let tables = Tables::new(sql, 1, 0);
    crate::tables::schema::create(sql).unwrap();
    tables
}

fn numbers(records: &OwnRecords) -> Vec<i64> {
    records.records_after(|_| 0).iter().flat_map(|it| &it.records).map(|it| it.number).collect()
}

fn load(directory: &tempfile::TempDir) -> OwnRecords {
    OwnRecords::load(directory.path()).unwrap()
}

/// A killed daemon must not forget a change whose call it has answered.
#[test]
fn the_next_daemon_has_a_prefix_of_the_records_whatever_is_left_of_the_journal() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("records");
    let records = load(&directory);
    (1..=3).for_each(|number| records.add(own(number, make(number, "f"))).unwrap());
    let earlier = fs::read(&path).unwrap();
    assert_eq!(numbers(&load(&directory)), [1, 2, 3]);
    let mut marks = Marks::default();
    marks.raise(NODE, "web", 3);
    records.drop_folded(NODE, &marks);
    (4..=6).for_each(|number| records.add(own(number, make(number, "f"))).unwrap());
    let later = fs::read(&path).unwrap();
    for cut in 0..later.len() {
        fs::write(&path, [&earlier[..cut], &later[cut..]].concat()).unwrap();
        let found = numbers(&load(&directory));
        assert!([1, 2, 3].starts_with(&found) || found == [4, 5, 6], "{cut}: {found:?}");
    }
}

#[test]
fn no_record_outlives_a_commit_before_it_that_a_reboot_has_taken() {
    cov_mark::check!(records_follow_a_lost_commit);
    let directory = tempfile::tempdir().unwrap();
    let records = load(&directory);
    for (number, follows_commit) in [(1, false), (2, true), (3, false)] {
        records
            .add(OwnRecord {
                follows_pending_commit: follows_commit,
                ..own(number, make(number, "f"))
            })
            .unwrap();
    }
    let after_crash = load(&directory);
    after_crash.strand(|_| false);
    assert_eq!(numbers(&after_crash), [1, 2, 3]);

    let after_reboot = load(&directory);
    after_reboot.strand(|epoch| epoch == writer().epoch);
    assert_eq!(numbers(&after_reboot), [1]);
    assert!(after_reboot.add(own(4, make(4, "f"))).is_err());
    assert!(!after_reboot.release_stranded(|_| false));
    assert!(after_reboot.release_stranded(|epoch| epoch == writer().epoch));
    assert_eq!(numbers(&after_reboot), [1, 2, 3]);
}

/// A batch that dies with a leader must leave no gap.
#[test]
fn a_batch_has_all_records_that_the_log_may_lack() {
    let directory = tempfile::tempdir().unwrap();
    let records = load(&directory);
    (1..=3).for_each(|number| records.add(own(number, make(number, "f"))).unwrap());
    let batch = records.records_after(|_| 1)[0].batch();
    let sent: Vec<_> =
        Record::decode_all(&batch.records).unwrap().iter().map(|it| it.number).collect();
    assert_eq!((sent, batch.last_number), (vec![2, 3], 3));
    let mut marks = Marks::default();
    assert_eq!(
        [2, 3, 2, 3].map(|number| marks.raise(NODE, "web", number)),
        [true, true, false, false]
    );
}

#[test]
fn a_record_keeps_its_ids_on_a_tree_that_has_changed_meanwhile() {
    let sql = crate::tables::fixtures::tree();
    let tables = Tables::from_transaction(
        Transaction::new(&sql, 1, 0).with_block_reader(&|_, _| Ok(b"old".to_vec())),
    );
    let equal = tables.pieces().store_uploaded(&Piece::new(b"old".to_vec())).unwrap();
    for action in [make(ID, "f"), content(ID, (ID, 102), 3, whole(101, b"old"))] {
        record(0, action).replay(&tables, 2).unwrap();
    }
    assert_eq!(
        (tables.entries().pieces(ID).unwrap(), tables.pieces().uses(equal).unwrap()),
        (vec![101], Some(0))
    );
    let (block, _) = tables.blocks().register([7; 32], 3).unwrap();
    tables.contents().set_pieces(ID, &[in_block(block.id, 0)]).unwrap();
    let id = patch_id(103, 101, 3);
    let patch = NewPiece::Patch { id, patch: Patch::between(b"old", b"old!") };
    record(0, content(ID, (102, 104), 4, patch)).replay(&tables, 2).unwrap();
    assert_eq!(tables.pieces().read(id).unwrap(), b"old!");
    assert!(tables.blocks().is_used(block.id).unwrap());
    let entry = tables.entries().get_unless_removed(ID).unwrap().unwrap();
    assert_eq!((entry.version, entry.ctime_ns), (104, 5));
}

/// The records of an ended epoch must not replace newer work, and their content is kept.
#[test]
fn the_last_version_of_each_lost_file_is_set_aside() {
    let sql = Connection::open_in_memory().unwrap();
    let tables = tables(&sql);
    let removal = Action::Remove {
        name: Name::new(ROOT, b"g"),
        expected: ExpectedKind::File,
        last_of: Some(200),
    };
    let patch = NewPiece::Patch { id: patch_id(103, HOLE, 1), patch: Patch::between(b"a", b"ab") };
    let actions = [
        make(ID, "f"),
        content(ID, (ID, 102), 1, whole(101, b"a")),
        content(ID, (102, 104), 2, patch),
        content(200, (200, 202), 1, whole(201, b"g")),
        removal,
    ];
    let records = (1..).zip(actions).map(|(number, action)| own(number, action).into()).collect();
    let made = set_aside_lost(&tables, &RecordRun { writer: writer(), records }, FILE).unwrap();
    assert_eq!((made, tables.marks().all().unwrap().get(NODE, "web")), ([ID].into(), 5));
    assert_eq!(tables.entries().get(ID).unwrap(), None);
    let kept = tables
        .entries()
        .children(tables.entries().at(b"lost+found/web").unwrap().unwrap().id)
        .unwrap();
    let read = |entry: &Entry| {
        tables.pieces().read(tables.entries().pieces(entry.id).unwrap()[0]).unwrap()
    };
    assert_eq!(kept.iter().map(read).collect::<Vec<_>>(), [b"ab"]);
}

#[test]
fn the_encoding_of_a_record_is_unchanged() {
    let patch = NewPiece::Patch { id: 3, patch: Patch::between(b"", b"p") };
    let record =
        Record { number: 1, time_ns: 2, actions: vec![make(9, "f"), content(9, (1, 2), 1, patch)] };
    #[rustfmt::skip]
    let released = [
        2, 4, 2, 0, 18, 2, 1, b'f', 164, 131, 2, 0, 0, 0, 0,
        7, 18, 0, 0, 164, 131, 2, 0, 0, 1, 0, 0, 4, 0, 2, 0, 0, 1, 0, 2, 6, 1, 1, 0, 1, b'p', 5, b'w', b'e', b'b', b'/', b'f',
    ];
    assert_eq!(record.encode().unwrap()[..], released);
}
