use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::*;
use crate::error::FileError;
use litefs_py_base::ports::{ByteRange, LockKind};

const FILE: Permissions = Permissions { mode: libc::S_IFREG | 0o644, uid: 0, gid: 0 };
const FOLDER: Permissions = Permissions { mode: libc::S_IFDIR | 0o755, ..FILE };

fn tree() -> Connection {
    let sql = Connection::open_in_memory().unwrap();
    on(&sql, 1, 0).create(Format::Three).unwrap();
    sql
}

fn on(sql: &Connection, node: i64, seconds: i64) -> Tables<'_> {
    let tables = Tables::new(sql, node, seconds * 1_000_000_000);
    // It fails before the tables are created.
    let _ = tables.check_format();
    tables
}

/// Tidies as a leader does, so many seconds after its start. Its wall clock is a day ahead.
fn leader(sql: &Connection) -> impl FnMut(u64) {
    let mut timers = ExpiryTimers::default();
    let start = Instant::now();
    move |seconds| {
        let tables = on(sql, 1, 86_400 + seconds.cast_signed());
        // The second pass finds what the first has freed.
        for _ in 0..2 {
            let now = start + Duration::from_secs(seconds);
            for row in timers.update(&tables.unused_rows().unwrap(), now, EXPIRY) {
                tables.expire(row).unwrap();
            }
        }
    }
}

/// Rule 74.
#[test]
fn content_stays_equally_long_whatever_the_writers_clock_says() {
    for clock in [0, 86_400, 9_000_000] {
        let sql = tree();
        let writer = on(&sql, 2, clock);
        let mut tidy = leader(&sql);
        let (block, _) = writer.register_block([7; 32], 9).unwrap();
        let ahead = writer.store(&Piece::new(vec![1])).unwrap();
        let mut left_at = |seconds| {
            tidy(seconds);
            (writer.block(block.id).unwrap().is_some(), writer.piece(ahead).is_ok())
        };
        assert_eq!([0, 119].map(&mut left_at), [(true, true); 2]);
        on(&sql, 2, clock + 119).renew_block(block.id).unwrap();
        assert_eq!([120, 239].map(&mut left_at), [(true, true); 2]);
        assert_eq!([240, 3599].map(&mut left_at), [(false, true); 2]);
        assert_eq!(left_at(3600), (false, false));
    }
}

#[test]
fn a_block_that_is_renewed_just_before_its_deletion_stays() {
    let sql = tree();
    let tables = on(&sql, 1, 0);
    let (block, _) = tables.register_block([7; 32], 9).unwrap();
    let row = tables.unused_rows().unwrap()[0];
    on(&sql, 2, 1).renew_block(block.id).unwrap();
    tables.expire(row).unwrap();
    assert_eq!(tables.block(block.id).unwrap(), Some(block));
}

/// Rule 31: each of these changes was valid for the kernel that asked for it.
#[test]
fn a_change_that_conflicts_with_another_nodes_change_is_refused() {
    let sql = tree();
    let tables = on(&sql, 1, 0);
    let [a, b] = [b"a", b"b"].map(|name| tables.insert(ROOT, name, FOLDER, b"").unwrap());
    assert_eq!(tables.insert(ROOT, b"a", FILE, b"").unwrap_err().errno(), libc::EEXIST);
    tables.rename(&a, b.id, b"a").unwrap();
    assert_eq!(tables.rename(&b, a.id, b"b").unwrap_err().errno(), libc::EINVAL);
    assert_eq!(tables.remove(&b, true).unwrap_err().errno(), libc::ENOTEMPTY);
    assert_eq!(tables.remove(&a, false).unwrap_err().errno(), libc::EISDIR);
    tables.remove(&a, true).unwrap();
    assert_eq!(tables.insert(a.id, b"new", FILE, b"").unwrap_err().errno(), libc::ENOENT);
}

/// Rule 33.
#[test]
fn a_piece_expires_after_its_last_file_and_is_not_used_again() {
    let sql = tree();
    let tables = on(&sql, 1, 0);
    let [mut a, mut b, mut c] =
        [b"a", b"b", b"c"].map(|name| tables.insert(ROOT, name, FILE, b"").unwrap());
    let [piece, same] = [(); 2].map(|()| tables.store(&Piece::new(b"content".to_vec())).unwrap());
    assert_eq!(piece, same);
    tables.set_content(&mut a, &[piece, piece], PIECE_BYTES + 7).unwrap();
    tables.set_content(&mut b, &[piece], 7).unwrap();
    let mut tidy = leader(&sql);
    let mut is_there_at = |seconds| {
        tidy(seconds);
        tables.piece(piece).is_ok()
    };
    tables.remove(&a, false).unwrap();
    assert!(is_there_at(0) && is_there_at(5000) && is_there_at(9000));
    tables.remove(&b, false).unwrap();
    assert!(is_there_at(9990) && is_there_at(10_000));
    assert!(is_there_at(10_119) && !is_there_at(10_120));
    assert!(matches!(tables.set_content(&mut c, &[piece], 7), Err(FileError::PieceGone)));
    assert_eq!(tables.unused_rows().unwrap(), []);
}

#[test]
fn a_full_tree_and_a_later_format_are_refused() {
    let sql = tree();
    let tables = on(&sql, 1, 0);
    tables.run("UPDATE totals SET entries = 9999999, format = 4", []).unwrap();
    let last = tables.insert(ROOT, b"last", FILE, b"").unwrap();
    assert_eq!(tables.insert(ROOT, b"more", FILE, b"").unwrap_err().errno(), libc::ENOSPC);
    tables.remove(&last, false).unwrap();
    tables.insert(ROOT, b"more", FILE, b"").unwrap();
    assert!(tables.check_format().is_err());
}

/// Rule 37.
#[test]
fn a_lease_that_was_renewed_meanwhile_is_not_ended() {
    let sql = tree();
    let first = on(&sql, 1, 0);
    let second = on(&sql, 2, 0);
    let locker = Locker { file: 5, is_flock: true, owner: 9 };
    let lock = |tables: &Tables<'_>| {
        tables.lock(locker, 1, ByteRange { start: 0, end: 9 }, LockKind::Exclusive).is_ok()
    };
    assert!(lock(&first));
    let [old, new] =
        [(); 2].map(|()| first.renew_lease(1).and_then(|()| second.leases()).unwrap()[0].1);
    assert!(!second.end_lease(1, old).unwrap() && !lock(&second));
    assert!(second.end_lease(1, new).unwrap() && lock(&second));
}

/// Rule 64.
#[test]
fn a_block_expires_after_its_last_file_and_its_id_does_not_return() {
    let sql = tree();
    let tables = on(&sql, 1, 0);
    let [mut a, mut b] = [b"a", b"b"].map(|name| tables.insert(ROOT, name, FILE, b"").unwrap());
    let (block, is_new) = tables.register_block([7; 32], 2 * PIECE_BYTES).unwrap();
    assert!(is_new && tables.register_block([7; 32], 2 * PIECE_BYTES).unwrap() == (block, false));
    assert_eq!(tables.published_after(0, 9).unwrap(), []);
    let pieces = [0, 1].map(|index| in_block(block.id, index));
    tables.set_content(&mut a, &pieces, block.bytes).unwrap();
    assert_eq!(tables.published_after(0, 9).unwrap(), [(tables.last_published().unwrap(), block)]);
    let mut tidy = leader(&sql);
    let mut is_there_at = |seconds| {
        tidy(seconds);
        tables.block(block.id).unwrap().is_some()
    };
    assert!(is_there_at(0) && is_there_at(5000));
    assert_eq!(tables.block_totals().unwrap().bytes, block.bytes);
    tables.remove(&a, false).unwrap();
    assert!(is_there_at(9990) && is_there_at(10_000));
    assert!(is_there_at(10_119) && !is_there_at(10_120));
    assert_eq!(tables.block_totals().unwrap().bytes, 0);
    assert!(matches!(tables.set_content(&mut b, &pieces, 7), Err(FileError::PieceGone)));
    assert!(tables.register_block([7; 32], block.bytes).unwrap().0.id > block.id);
}

#[test]
fn a_file_stays_until_its_last_name_is_removed() {
    for order in [[b"a", b"b", b"c"], [b"c", b"a", b"b"], [b"b", b"c", b"a"]] {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let file = tables.insert(ROOT, b"a", FILE, b"").unwrap();
        for name in [b"b", b"c"] {
            assert_eq!(
                tables.link(&file, tables.next_number().unwrap(), ROOT, name).unwrap().id,
                file.id
            );
        }
        for (name, others) in order.into_iter().zip([2, 1, 0]) {
            let found = tables.child(ROOT, name).unwrap().unwrap();
            assert_eq!((found.id, found.hard_links), (file.id, others));
            tables.remove(&found, false).unwrap();
            assert_eq!(tables.children(ROOT).unwrap().len(), others as usize);
            assert_eq!(tables.named(file.id).unwrap().is_some(), others > 0);
        }
    }
}

/// Rule 84.
#[test]
fn only_locks_outside_a_nodes_own_grants_need_a_lease() {
    let sql = tree();
    let tables = on(&sql, 1, 0);
    let guarded = tables.insert(ROOT, b"app", FOLDER, b"").unwrap();
    let [inside, outside] =
        [guarded.id, ROOT].map(|folder| tables.insert(folder, b"lock", FILE, b"").unwrap());
    let lock = |node, file: &Entry| {
        let locker = Locker { file: file.id, is_flock: true, owner: 9 };
        on(&sql, node, 0)
            .lock(locker, 1, ByteRange { start: 0, end: 9 }, LockKind::Shared)
            .unwrap();
    };
    let in_need = |holder: Option<i64>| {
        let holder_of = |path: &[u8]| holder.filter(|_| path.starts_with(b"app/"));
        Vec::from_iter(tables.nodes_in_need_of_a_lease(holder_of).unwrap())
    };
    lock(1, &inside);
    lock(2, &inside);
    assert_eq!([Some(1), Some(2), None].map(in_need), [vec![2], vec![1], vec![1, 2]]);
    lock(1, &outside);
    assert_eq!(in_need(Some(1)), [1, 2]);
    tables.remove(&inside, false).unwrap();
    assert_eq!(in_need(Some(2)), [1, 2], "no epoch frees the lock of a removed file");
}

/// Rule 85.
#[test]
fn a_chain_of_patches_keeps_its_base_and_expires_as_a_whole() {
    let sql = tree();
    let tables = on(&sql, 1, 0);
    let mut tidy = leader(&sql);
    let mut file = tables.insert(ROOT, b"a", FILE, b"").unwrap();
    let mut content = vec![1; 1000];
    let mut chain = vec![tables.store(&Piece::new(content.clone())).unwrap()];
    tables.set_content(&mut file, &chain, 1000).unwrap();
    for at in [0, 500, 999] {
        let base = *chain.last().unwrap();
        content[at] = 2;
        let patch = Patch::between(&tables.piece(base).unwrap(), &content);
        let id = patch_id(tables.next_number().unwrap(), base, patch.bytes());
        tables.insert_patch(id, base, &patch).unwrap();
        tables.set_content(&mut file, &[id], 1000).unwrap();
        chain.push(id);
    }
    let expiry = EXPIRY.as_secs();
    [0, 2 * expiry].into_iter().for_each(&mut tidy);
    assert_eq!(tables.piece(chain[3]).unwrap(), content);
    tables.set_content(&mut file, &[], 0).unwrap();
    tidy(2 * expiry);
    assert_eq!(tables.piece(chain[3]).unwrap(), content, "a reader may still have it open");
    tidy(3 * expiry);
    assert!(chain.iter().all(|id| tables.uses(*id).unwrap().is_none()));
    assert_eq!(tables.value::<i64>("SELECT count(*) FROM patches", []).unwrap(), Some(0));
}

/// Rule 127.
#[test]
fn a_lock_that_this_node_has_released_is_no_conflict_before_its_commit() {
    let sql = tree();
    let file = on(&sql, 1, 0).insert(ROOT, b"a", FILE, b"").unwrap().id;
    let locker = |owner| Locker { file, is_flock: false, owner };
    let range = ByteRange { start: 0, end: 9 };
    let asked = (locker(9), range, LockKind::Exclusive);
    let conflict =
        |released| on(&sql, 1, 0).held_conflict(asked, |it| it.owner == released).unwrap();
    on(&sql, 1, 0).lock(locker(5), 55, range, LockKind::Shared).unwrap();
    assert_eq!([conflict(4), conflict(5)].map(|lock| lock.map(|it| it.pid)), [Some(55), None]);
    on(&sql, 2, 0).lock(locker(5), 66, range, LockKind::Shared).unwrap();
    assert_eq!(conflict(5).map(|it| it.pid), Some(0), "the same owner on another node");
}
