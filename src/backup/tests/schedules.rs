//! The sequences of faults against which the rules of the backup protect.

use std::sync::Arc;

use parking_lot::Mutex;

use super::cluster::View;
use super::storage::{Fault, Files};
use super::world::{DAY_MS, HOUR_MS, Leader, World, name};
use crate::{BackupError, DrillOptions, JointPlan, Plan, Wanted, drill};
use litefs_py_base::Txid;
use litefs_py_config::BackupSettings;

/// Rounds: the time that passes before each, and the sizes that databases get. They grow, shrink, and are deleted and
/// recreated; all levels get files, and lines expire.
const ROUNDS: [(i64, &[(&str, u32)]); 8] = [
    (0, &[("a", 9)]),
    (0, &[("a", 12), ("b", 3)]),
    (HOUR_MS, &[("a", 7), ("b", 0), ("b", 4), ("b", 4)]),
    (DAY_MS, &[("a", 8), ("b", 0)]),
    (7 * DAY_MS, &[("a", 8)]),
    (0, &[("a", 9)]),
    (HOUR_MS, &[("a", 9), ("b", 2)]),
    (0, &[("a", 9)]),
];

/// A backup of two databases, and its leader.
fn begin(pages: u32) -> (Arc<World>, Leader) {
    begin_with(pages, |_| ())
}

/// The backup has only the states of `backup.keep`. `kept.rs` tests the others.
fn begin_without_kept_states(pages: u32) -> (Arc<World>, Leader) {
    begin_with(pages, |it| (it.keep_daily, it.keep_weekly, it.keep_monthly) = (0, 0, 0))
}

fn begin_with(pages: u32, change: fn(&mut BackupSettings)) -> (Arc<World>, Leader) {
    let world = World::new();
    let mut leader = world.leader(View::default());
    change(&mut leader.settings);
    world.write(&leader, "idle", 2);
    for _ in 0..2 {
        world.write(&leader, "a", pages);
        assert!(world.round(&mut leader).unwrap());
    }
    (world, leader)
}

/// Ends early if the leader is replaced, or the storage goes away.
fn run_rounds(world: &World, leader: &mut Leader) {
    for (ms, writes) in ROUNDS {
        if leader.node.view.lock().is_replaced || world.storage.state.lock().is_down {
            return;
        }
        world.pass(ms);
        for (database, pages) in writes {
            world.write(leader, database, *pages);
        }
        let _ = world.round(leader);
    }
}

/// Runs a schedule once for each request that a new leader makes in [`ROUNDS`].
fn at_every_request(schedule: impl Fn(&Arc<World>, Leader, usize)) {
    let (world, first) = begin(8);
    let before = requests(&world);
    run_rounds(&world, &mut world.next_leader(&first.node));
    assert!(requests(&world) > before + 50);
    for request in before..requests(&world) {
        let (world, first) = begin(8);
        schedule(&world, world.next_leader(&first.node), request);
        assert!(world.storage.state.lock().fault.is_none(), "the fault was injected");
    }
}

fn requests(world: &World) -> usize {
    world.storage.state.lock().requests
}

fn files(world: &World) -> Files {
    world.storage.state.lock().files.clone()
}

fn is_moment(file: &str) -> bool {
    file.starts_with(".catalog/moments/")
}

fn inject(world: &World, request: usize, fault: Fault) {
    world.storage.state.lock().fault = Some((request, fault));
}

/// A paused leader neither replaces nor removes what its successor has written.
/// The leader wakes up when the next leader has only claimed the catalog, has written a little, or has
/// removed all that it knew.
#[test]
fn a_leader_is_paused_at_every_request() {
    cov_mark::check!(catalog_revision_is_taken);
    for (writes, is_long) in [(false, false), (true, false), (true, true)] {
        at_every_request(|world, mut paused, request| {
            let next = Arc::new(Mutex::new(None));
            let same = Arc::clone(world);
            let node = paused.node.clone();
            let elected = Arc::clone(&next);
            let meanwhile = move || {
                let mut next = same.next_leader(&node);
                if is_long {
                    run_rounds(&same, &mut next);
                }
                if writes {
                    same.write(&next, "a", 8);
                    same.write(&next, "b", 5);
                    assert!(same.round(&mut next).unwrap());
                }
                same.claim(&mut next).unwrap();
                *elected.lock() = Some(next);
            };
            inject(world, request, Fault::Pause(Box::new(meanwhile)));
            run_rounds(world, &mut paused);
            for _ in 0..2 {
                let _ = world.round(&mut paused);
            }
            let mut next = next.lock().take().unwrap();
            let written = &next.session.as_ref().unwrap().catalog;
            let found = world.backup().1;
            assert_eq!(found.summary.claim, written.summary.claim);
            world.write(&next, "a", 8);
            assert!(world.round(&mut next).unwrap(), "the catalog is still the next leader's");
            world.settle(&mut next);
        });
    }
}

/// The catalog lists no incomplete line. The storage goes away, and the leader dies or goes on.
#[test]
fn an_outage_begins_at_every_request() {
    for dies in [false, true] {
        at_every_request(|world, mut leader, request| {
            inject(world, request, Fault::Outage);
            run_rounds(world, &mut leader);
            world.storage.state.lock().is_down = false;
            let mut leader = if dies { world.next_leader(&leader.node) } else { leader };
            world.write(&leader, "a", 8);
            world.settle(&mut leader);
        });
    }
}

#[test]
fn every_request_loses_its_answer_or_arrives_late() {
    for fault in [|| Fault::LostAnswer, || Fault::Late] {
        at_every_request(|world, mut leader, request| {
            inject(world, request, fault());
            run_rounds(world, &mut leader);
            world.storage.deliver();
            world.settle(&mut leader);
        });
    }
}

/// Litestream would join the files of both incarnations, and a position would name two states of one line.
#[test]
fn a_recreated_database_gets_a_new_line() {
    cov_mark::check!(line_ends_with_its_database);
    let (world, mut leader) = begin(8);
    for pages in [0, 3, 3] {
        world.write(&leader, "a", pages);
    }
    world.settle(&mut leader);
    assert_eq!(world.backup().1.databases()[&name("a")].lines.len(), 2);
}

/// No cluster lets another one's backup expire. The other cluster has the same name, and more transactions.
#[test]
fn another_cluster_is_refused_until_it_takes_over() {
    let (world, mut first) = begin(8);
    let mut other = world.leader(View::default());
    let before = files(&world);
    (0..9).for_each(|_| world.write(&other, "a", 8));
    assert!(matches!(world.round(&mut other), Err(BackupError::OtherCluster { .. })));
    assert_eq!(files(&world), before);
    other.claim_state.may_take_over = true;
    world.settle(&mut other);
    world.write(&first, "a", 8);
    assert!(matches!(world.round(&mut first), Err(BackupError::Displaced { .. })));
    assert!(matches!(world.round(&mut first), Err(BackupError::OtherCluster { .. })));
    world.settle(&mut other);
}

/// A clone, or disks that were rolled back, must not let the real backup expire.
/// After `recover` the backup goes on.
#[test]
fn a_cluster_that_lacks_what_the_backup_has_is_refused() {
    let (world, mut original) = begin(8);
    let mut clone = world.clone_of(&original.node);
    world.write(&original, "a", 8);
    world.settle(&mut original);
    let before = files(&world);
    // The clone overtakes the backup, and elects other leaders.
    for _ in 0..5 {
        assert!(matches!(world.round(&mut clone), Err(BackupError::Fork { .. })));
        clone = world.next_leader(&clone.node);
        world.write(&clone, "a", 8);
    }
    assert_eq!(files(&world), before);
    clone.node.view.lock().claims.abandon_all();
    world.settle(&mut clone);
    // The quorum that `recover` gave up is still running.
    world.write(&original, "idle", 2);
    assert!(world.round(&mut original).is_err() && world.round(&mut original).is_err());
    world.settle(&mut clone);
}

/// Nothing tells this clone from a later leader, until the original writes again.
#[test]
fn the_original_takes_the_backup_back_from_a_clone() {
    let (world, mut original) = begin(8);
    let mut clone = world.clone_of(&original.node);
    for leader in [&mut clone, &mut original] {
        world.write(leader, "a", 8);
        world.settle(leader);
    }
    world.write(&clone, "a", 8);
    assert!(world.round(&mut clone).is_err());
    assert!(matches!(world.round(&mut clone), Err(BackupError::OtherCluster { .. })));
    world.settle(&mut original);
}

#[test]
fn a_cluster_still_knows_its_backup_after_hours_of_failed_claims() {
    let (world, first) = begin(8);
    let mut leader = world.next_leader(&first.node);
    world.storage.state.lock().is_full = true;
    assert!((0..300).all(|_| world.claim(&mut leader).is_err()));
    world.storage.state.lock().is_full = false;
    world.settle(&mut leader);
}

/// A leader whose clock is ahead removes no history.
#[test]
fn times_are_those_of_the_majority() {
    let (world, mut leader) = begin(8);
    for skew_ms in [60_000, 365 * DAY_MS, -HOUR_MS, 0] {
        leader = world.next_leader(&leader.node);
        leader.node.view.lock().skews_ms = [skew_ms, 0, 0];
        world.write(&leader, "a", 8);
        world.settle(&mut leader);
    }
    let before = files(&world);
    world.write(&leader, "a", 8);
    leader.node.view.lock().skews_ms = [0, HOUR_MS, -HOUR_MS];
    assert!(matches!(world.round(&mut leader), Err(BackupError::ClocksApart)));
    leader.node.view.lock().skews_ms = [-HOUR_MS; 3];
    assert!(matches!(world.round(&mut leader), Err(BackupError::ClockBehind { .. })));
    assert_eq!(files(&world), before);
}

/// Only the pages that differ are sent, whatever was missed.
#[test]
fn an_outage_of_hours_and_a_new_leader_cost_no_whole_copy() {
    let (world, mut leader) = begin(1000);
    let whole_bytes = world.storage.state.lock().sent_bytes;
    for (is_replaced, new_files_max) in [(false, 3), (true, 5)] {
        let stored_ms =
            |leader: &Leader| leader.session.as_ref().unwrap().catalog.summary.stored_ms;
        let before = files(&world);
        let before_ms = stored_ms(&leader);
        world.storage.state.lock().is_down = true;
        for _ in 0..5 {
            world.pass(HOUR_MS);
            world.write(&leader, "a", 1000);
            assert!(world.round(&mut leader).is_err());
        }
        assert_eq!(stored_ms(&leader), before_ms);
        world.storage.state.lock().is_down = false;
        if is_replaced {
            leader = world.next_leader(&leader.node);
        }
        world.storage.state.lock().sent_bytes = 0;
        world.settle(&mut leader);
        let after = files(&world);
        let is_new_moment =
            |(file, _): &(&String, _)| is_moment(file) && !before.contains_key(*file);
        let moments: Vec<_> = after.iter().filter(is_new_moment).collect();
        let moment_bytes: usize = moments.iter().map(|(_, content)| content.len()).sum();
        assert!(world.storage.state.lock().sent_bytes - moment_bytes < whole_bytes / 20);
        assert!(stored_ms(&leader) > before_ms);
        assert!(moments.len() <= 6, "at most one for each round");
        assert!(after.len() - moments.len() <= before.len() + new_files_max);
    }
}

/// Ends a leader's tenure as a planned change of the leader does, and returns the next leader.
fn hand_over(world: &World, mut leader: Leader) -> Leader {
    let next = world.next_leader(&leader.node);
    if let Some(session) = leader.session.take() {
        let _ = session.hand_over();
    }
    next
}

fn lines_of(world: &World, database: &str) -> usize {
    world.backup().1.databases()[&name(database)].lines.len()
}

#[test]
fn leaders_that_hand_over_continue_one_line() {
    let (world, mut leader) = begin(100);
    for round in 0..40_u32 {
        // All levels get files, the database grows and shrinks, and some leaders add nothing to the line.
        world.pass([0, 40_000, 400_000, HOUR_MS][round as usize % 4]);
        if round % 3 != 0 {
            leader = hand_over(&world, leader);
        }
        for _ in 0..round % 5 {
            world.write(&leader, "a", 100 + round % 7);
        }
        assert!(world.round(&mut leader).unwrap());
    }
    world.settle(&mut leader);
    assert_eq!(lines_of(&world, "a"), 1);
    assert_eq!(
        files(&world).keys().filter(|it| it.starts_with("a/") && it.contains("/9/")).count(),
        1
    );
}

fn bridges(world: &World) -> usize {
    files(world).keys().filter(|file| file.contains("/ltx/4/")).count()
}

/// Sets the first page of the database `a`, which has 8 pages.
fn set_first_page(leader: &Leader, content: i64) {
    leader.node.view.lock().write_pages(&name("a"), (8, 512), &[0], content);
}

/// The late file changes a page that the next leader finds unchanged, because it has been changed back.
#[test]
fn a_late_file_of_the_last_leader_is_bridged() {
    cov_mark::check_count!(late_files_are_bridged, 2);
    for hands_over in [false, true] {
        let (world, mut leader) = begin(8);
        set_first_page(&leader, 1);
        world.settle(&mut leader);
        set_first_page(&leader, 2);
        inject(&world, requests(&world), Fault::Late);
        let _ = world.round(&mut leader);
        set_first_page(&leader, 1);
        let mut next =
            if hands_over { hand_over(&world, leader) } else { world.next_leader(&leader.node) };
        world.write(&next, "idle", 8);
        world.settle(&mut next);
        world.storage.deliver();
        world.settle(&mut next);
        assert_eq!((lines_of(&world, "a"), lines_of(&world, "idle"), bridges(&world)), (1, 1, 1));
    }
}

/// The file of level 0 that accompanies the bridge begins before the second late file, and ends after it.
#[test]
fn a_time_between_late_files_and_their_bridge_is_restored() {
    let (world, mut leader) = begin(8);
    world.settle(&mut leader);
    let before = files(&world);
    for _ in 0..2 {
        world.write(&leader, "a", 8);
        assert!(world.steps(&mut leader).unwrap());
    }
    let (position, at_ms) = (leader.positions()[&name("a")], world.pass(100));
    let after = std::mem::replace(&mut world.storage.state.lock().files, before.clone());
    let late =
        after.into_iter().filter(|(path, _)| path.starts_with("a/") && !before.contains_key(path));
    world.write(&leader, "a", 8);
    let mut next = world.next_leader(&leader.node);
    for _ in 0..2 {
        assert!(world.round(&mut next).unwrap());
        world.write(&next, "a", 8);
    }
    world.storage.state.lock().files.extend(late);
    let (target, catalog) = world.backup();
    let plan = Plan::new(&target, &catalog, &name("a"), Wanted::At(at_ms)).unwrap();
    assert_eq!((plan.position, bridges(&world)), (position, 1));
    world.settle(&mut next);
}

/// A line that has all of a lost leader's commits needs no bridge. A handover counts only for the very next leader.
#[test]
fn leaders_that_are_lost_continue_one_line() {
    let (world, first) = begin(100);
    let mut leader = hand_over(&world, first);
    world.settle(&mut leader);
    for round in 0..24_u32 {
        world.pass([0, 40_000, 400_000, HOUR_MS][round as usize % 4]);
        // The leader is lost before it has uploaded these.
        for _ in 0..round % 3 {
            world.write(&leader, "a", 100 + round % 7);
        }
        leader = world.next_leader(&leader.node);
        for _ in 0..2 {
            world.write(&leader, "a", 100 + round % 5);
            assert!(world.round(&mut leader).unwrap());
        }
    }
    world.settle(&mut leader);
    assert_eq!((lines_of(&world, "a"), bridges(&world)), (1, 16));
}

/// The leader with the fault goes on, or is lost too. A late bridge must not meet a second one.
#[test]
fn a_leader_that_bridges_has_a_fault_at_every_request() {
    for (fault, is_lost) in [|| Fault::LostAnswer, || Fault::Late, || Fault::Outage]
        .into_iter()
        .flat_map(|fault| [(fault, false), (fault, true)])
    {
        for request in 0..50 {
            let (world, first) = begin(8);
            set_first_page(&first, 2);
            let mut leader = world.next_leader(&first.node);
            inject(&world, requests(&world) + request, fault());
            let _ = world.round(&mut leader);
            world.storage.state.lock().fault = None;
            world.storage.state.lock().is_down = false;
            set_first_page(&leader, 0);
            if is_lost {
                leader = world.next_leader(&leader.node);
            }
            world.settle(&mut leader);
            world.storage.deliver();
            world.settle(&mut leader);
        }
    }
}

/// The original may still add its own history to the line.
#[test]
fn a_clone_continues_no_line() {
    let (world, original) = begin(8);
    let mut clone = world.clone_of(&original.node);
    world.write(&clone, "a", 8);
    world.settle(&mut clone);
    assert_eq!(lines_of(&world, "a"), 2);
}

#[test]
fn a_leader_that_continues_lines_has_a_fault_at_every_request() {
    for fault in [|| Fault::LostAnswer, || Fault::Late] {
        for request in 0..40 {
            let (world, first) = begin(8);
            let mut leader = hand_over(&world, first);
            inject(&world, requests(&world) + request, fault());
            for pages in [9, 7, 8] {
                world.write(&leader, "a", pages);
                let _ = world.round(&mut leader);
            }
            let mut next = hand_over(&world, leader);
            world.write(&next, "a", 8);
            world.settle(&mut next);
            world.storage.deliver();
            world.settle(&mut next);
        }
    }
}

/// An unchanged database is never sent again.
#[test]
fn idle_databases_cost_no_request() {
    let (world, mut leader) = begin_without_kept_states(8);
    for number in 0..10_000 {
        world.write(&leader, &format!("{number}.db"), 1);
    }
    world.pass(HOUR_MS);
    assert!(world.round(&mut leader).unwrap());
    // The first month lets an hour of moments expire.
    let before = requests(&world) + 2;
    for month in 1..=2 {
        world.pass(30 * DAY_MS);
        assert!(world.round(&mut leader).unwrap());
        // The leader checks its claim, and writes the head.
        assert_eq!(requests(&world), before + 3 * month);
    }
}

#[test]
fn expired_files_are_removed_and_the_newest_state_stays() {
    let (world, mut leader) = begin_without_kept_states(8);
    run_rounds(&world, &mut leader);
    world.write(&leader, "b", 0);
    for _ in 0..3 {
        world.settle(&mut leader);
        world.pass(8 * DAY_MS);
    }
    let (_, catalog) = world.backup();
    let live: Vec<_> = catalog.live().map(|(name, line)| line.directory(name)).collect();
    let left =
        files(&world).into_keys().filter(|file| !live.iter().any(|line| file.starts_with(line)));
    let (moments, left): (Vec<_>, Vec<_>) = left.partition(|file| is_moment(file));
    assert!(moments.len() <= 3, "those of the last hour that has any: {moments:?}");
    assert!(left.len() <= 4 && left.iter().all(|file| file.starts_with(".catalog")), "{left:?}");
    assert!(catalog.check_horizon(world.pass(0) - 30 * DAY_MS).is_err());
}

#[test]
fn a_restore_needs_few_files_and_never_skips_a_missing_one() {
    cov_mark::check!(restore_finds_a_gap);
    let (world, mut leader) = begin(8);
    for round in 0..250 {
        world.pass(if round < 200 { 20_000 } else { 0 });
        world.write(&leader, "a", 5 + round % 7);
        assert!(world.round(&mut leader).unwrap());
    }
    world.settle(&mut leader);
    let plan = |wanted| {
        let (target, catalog) = world.backup();
        Plan::new(&target, &catalog, &name("a"), wanted)
    };
    assert_eq!(plan(Wanted::Position(Txid(77), None)).unwrap().position.txid, Txid(77));
    assert!(matches!(plan(Wanted::Position(Txid(999), None)), Err(BackupError::NoPosition { .. })));
    let newest = plan(Wanted::Newest).unwrap();
    assert!(newest.files.len() < 40, "{:?}", newest.files);
    world.storage.state.lock().files.remove(&newest.files[newest.files.len() - 2]);
    for wanted in [Wanted::Newest, Wanted::At(newest.time_ms - 1)] {
        assert!(matches!(plan(wanted), Err(BackupError::Gap { .. })));
    }
}

#[test]
fn a_database_that_fails_a_drill_is_uploaded_again() {
    let (world, mut leader) = begin(8);
    let findings = || {
        let (target, catalog) = world.backup();
        drill(
            &target,
            &catalog,
            None,
            world.scratch.path(),
            &|_| None,
            DrillOptions { list_blocks: &|_| Ok(Vec::new()), is_exhaustive: true },
        )
    };
    let whole = files(&world).into_keys().find(|file| file.contains("/9/")).unwrap();
    world.storage.state.lock().files.get_mut(&whole).unwrap()[120] ^= 1;
    assert_eq!(findings().damaged, [name("a")]);
    leader.session.as_mut().unwrap().note_drill("n2".into(), 0, findings());
    assert!(world.round(&mut leader).unwrap());
    assert_eq!(findings().damaged, []);
    // These pages have the right checksums, but are not a valid database.
    assert!(findings().failure.unwrap().starts_with("SQLite finds a damaged"));
}

/// A restore mixes no states of different times. The leader dies when one of two changed databases has arrived.
#[test]
fn a_restore_of_all_takes_no_part_of_a_round() {
    cov_mark::check!(restore_takes_one_moment);
    let (world, mut leader) = begin(8);
    let before = leader.positions();
    world.write(&leader, "a", 8);
    world.write(&leader, "idle", 2);
    let session = leader.session.as_mut().unwrap();
    session.plan(&BackupSettings::default()).unwrap();
    session.take_moment(&BackupSettings::default());
    let mut job = session.next_job(None).unwrap();
    let outcome = job.run(&session.context);
    session.finish(job, outcome);
    world.pass(5000);
    session.write_catalog_and_moments().unwrap();
    assert_eq!(world.joint_positions(None), before);

    let (target, catalog) = world.backup();
    let alone = JointPlan::new(&target, &catalog, None, &|one| *one == name("a")).unwrap();
    assert_eq!(alone.plans[&name("a")].position, leader.positions()[&name("a")]);
}

/// A restore mixes no states of different times. The pause has ended before a database was read.
#[test]
fn a_moment_that_a_database_has_overtaken_is_not_restored() {
    let (world, mut leader) = begin(8);
    let before = leader.positions();
    world.write(&leader, "a", 8);
    let mut session = leader.session.take().unwrap();
    session.plan(&BackupSettings::default()).unwrap();
    session.take_moment(&BackupSettings::default());
    world.write(&leader, "idle", 2);
    world.write(&leader, "a", 8);
    let mut job = session.next_job(None).unwrap();
    let outcome = job.run(&session.context);
    session.finish(job, outcome);
    session.write_catalog_and_moments().unwrap();
    assert_eq!(world.joint_positions(None), before);
    leader.session = Some(session);
    world.settle(&mut leader);
    assert_eq!(world.joint_positions(None), leader.positions());
}

#[test]
fn the_moments_of_many_databases_stay_small_and_expire() {
    let (world, mut leader) = begin_without_kept_states(8);
    let moments = || {
        let all = files(&world).into_iter();
        all.filter(|(path, _)| path.contains("moments")).collect::<Vec<_>>()
    };
    for number in 0..100 {
        world.write(&leader, &format!("db{number}"), 1);
    }
    assert!(world.round(&mut leader).unwrap());
    let count = moments().len();
    world.write(&leader, "db1", 0);
    world.write(&leader, "db2", 2);
    assert!(world.round(&mut leader).unwrap());
    assert_eq!(world.joint_positions(None), leader.positions());
    assert_eq!(moments().len(), count + 1, "the base serves again");
    for _ in 0..2 {
        world.pass(8 * DAY_MS);
        world.write(&leader, "a", 8);
        assert!(world.round(&mut leader).unwrap());
    }
    assert_eq!(moments().len(), 4, "a base and a moment of the last two hours with changes");
    assert_eq!(world.joint_positions(None), leader.positions());
}
