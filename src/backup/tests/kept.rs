//! Daily, weekly, monthly and named states, over months of the simulated clock.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::blocks::States;
use super::cluster::{NOISY_PAGE_SIZE, View};
use super::damage::{back_up, idle, restore};
use super::storage::Fault;
use super::world::{DAY_MS, HOUR_MS, Leader, World, name};
use crate::layout::{Positions, stored_blocks};
use crate::upload::job::UploadContext;
use crate::upload::session::UploadSession;
use crate::{
    BackupError, Catalog, DrillFindings, DrillOptions, JointPlan, Plan, Shortfall, Target, drill,
};
use litefs_py_base::date::{parse_utc, utc};
use litefs_py_base::engine::Naming;
use litefs_py_config::{BackupSettings, BackupTarget};

/// The clock begins at noon on Sunday, 2026-11-29.
fn begin(settings: BackupSettings) -> (Arc<World>, Leader) {
    let world = World::new();
    let leader = Leader { settings, ..world.leader(View::default()) };
    (world, leader)
}

fn short(keep_daily: u16) -> BackupSettings {
    BackupSettings {
        keep: Duration::from_hours(1),
        keep_daily,
        keep_weekly: 0,
        keep_monthly: 0,
        ..BackupSettings::default()
    }
}

/// Backs up, and waits for the next noon. Returns the midnight in between, and the state then.
fn end_day(world: &World, leader: &mut Leader) -> (i64, Positions) {
    back_up(world, leader);
    let midnight_ms = (world.pass(0) / DAY_MS + 1) * DAY_MS;
    idle(world, leader, midnight_ms + HOUR_MS - world.pass(0));
    idle(world, leader, 11 * HOUR_MS);
    (midnight_ms, leader.positions())
}

fn change_name(
    leader: &mut Leader,
    naming: fn(litefs_py_base::engine::PointName) -> Naming,
) -> Result<(), BackupError> {
    leader
        .session
        .as_mut()
        .unwrap()
        .name_or_forget_restore_point(&naming("release".to_owned().try_into().unwrap()))
}

fn stored_bytes(directory: &Path) -> u64 {
    let bytes = |entry: std::io::Result<std::fs::DirEntry>| {
        let path = entry.unwrap().path();
        if path.is_dir() { stored_bytes(&path) } else { path.metadata().unwrap().size() }
    };
    std::fs::read_dir(directory).unwrap().map(bytes).sum()
}

/// The default settings, and the worst case: no page can be compressed, and the pages that change are scattered. The
/// size is measured twice a day, also while the files of a merge are there twice.
fn a_year_takes_at_most_15_times_the_database(pages: u32, place: &Path) {
    let (world, mut leader) = begin(BackupSettings::default());
    let directory = tempfile::tempdir_in(place).unwrap();
    let target =
        Target::open(&BackupTarget::at(&format!("file://{}", directory.path().display()))).unwrap();
    let scratch = tempfile::tempdir_in(place).unwrap();
    let context = UploadContext {
        cluster: Arc::new(leader.node.clone()),
        scratch: scratch.path().into(),
        target: target.clone(),
    };
    leader.session = Some(UploadSession::begin(context, &mut leader.claim_state).unwrap());
    let mut random = StdRng::seed_from_u64(1);
    let mut history = BTreeMap::new();
    let mut peak_bytes = 0;
    // The first monthly state expires on the 367th day.
    for day in 1..=370 {
        let changed =
            rand::seq::index::sample(&mut random, pages as usize, pages as usize / 100).into_vec();
        leader.node.view.lock().write_pages(&name("a"), (pages, NOISY_PAGE_SIZE), &changed, day);
        back_up(&world, &mut leader);
        let midnight_ms = (world.pass(0) / DAY_MS + 1) * DAY_MS;
        history.insert(midnight_ms, leader.positions());
        for ms in [midnight_ms + HOUR_MS - world.pass(0), 11 * HOUR_MS + day * 10_000] {
            peak_bytes = peak_bytes.max(stored_bytes(directory.path()));
            idle(&world, &mut leader, ms);
        }
    }
    let database_bytes = u64::from(pages * NOISY_PAGE_SIZE);
    println!(
        "{database_bytes} bytes took at most {peak_bytes}, and {} at the end",
        stored_bytes(directory.path())
    );
    assert!(peak_bytes <= 15 * database_bytes, "{peak_bytes} bytes for {database_bytes}");
    let catalog = Catalog::read(&target).unwrap();
    let days: Vec<_> =
        catalog.summary.kept.iter().map(|state| utc(state.until_ms)[2..10].to_owned()).collect();
    let months = (1..=11).map(|month| format!("27-{month:02}-01"));
    let later =
        ["11-08", "11-15", "11-22", "11-28", "11-29", "11-30", "12-01", "12-02", "12-03", "12-04"];
    assert_eq!(days, months.chain(later.map(|day| format!("27-{day}"))).collect::<Vec<_>>());
    for state in &catalog.summary.kept {
        let plan = &JointPlan::new(&target, &catalog, Some(state.until_ms), &|_| true)
            .unwrap()
            .plans[&name("a")];
        assert_eq!(plan.position, history[&state.until_ms][&name("a")]);
        crate::restore::ScratchCopy::download(&target, plan, scratch.path()).unwrap();
    }
}

#[test]
fn a_year_of_a_small_database() {
    a_year_takes_at_most_15_times_the_database(200, World::new().scratch.path());
}

#[test]
#[ignore = "a part of make torture: it needs 18 GB in the directory for temporary files"]
fn a_year_of_a_gigabyte() {
    a_year_takes_at_most_15_times_the_database(244_200, &std::env::temp_dir());
}

/// A copy that expires is merged into the next one, so later states stay intact. The databases grow, shrink, and are
/// deleted and recreated, and the leader changes.
#[test]
fn each_kept_state_is_restored_with_its_files_after_all_merges() {
    cov_mark::check!(expiring_copy_is_merged);
    let settings = BackupSettings { keep_weekly: 2, keep_monthly: 2, ..short(2) };
    let (world, mut leader) = begin(settings.clone());
    let states = States::default();
    let mut history = BTreeMap::new();
    world.write(&leader, "idle", 3);
    for day in 0..45 {
        if day % 6 == 5 {
            leader = Leader { settings: settings.clone(), ..world.next_leader(&leader.node) };
        }
        world.write(&leader, "a", 4 + day * 7 % 11);
        world.write(&leader, "b", day % 4);
        states.change(&world, &leader);
        let (midnight_ms, positions) = end_day(&world, &mut leader);
        history.insert(midnight_ms, positions);
        let backup = world.backup();
        for state in &backup.1.summary.kept {
            assert_eq!(
                restore(&world, &leader, &backup, Some(state.until_ms)).unwrap(),
                history[&state.until_ms]
            );
        }
    }
    let (target, catalog) = world.backup();
    let days: Vec<_> =
        catalog.summary.kept.iter().map(|state| utc(state.until_ms)[..10].to_owned()).collect();
    assert_eq!(
        days,
        ["2026-12-01", "2027-01-01", "2027-01-04", "2027-01-11", "2027-01-12", "2027-01-13"]
    );
    assert_eq!(catalog.copies(&name("idle")).len(), 1);
    assert!(stored_blocks(&target).unwrap().len() <= 12);
    let named: BTreeSet<_> = catalog
        .databases()
        .values()
        .flat_map(|history| &history.copies)
        .flat_map(|copy| copy.content.as_ref().unwrap().paths())
        .collect();
    assert_eq!(
        world.storage.state.lock().files.keys().filter(|path| path.contains("/kept/")).count(),
        named.len()
    );

    let between_ms = parse_utc("2026-12-15");
    let joint = JointPlan::new(&target, &catalog, between_ms, &|_| true).err();
    for error in [joint, Plan::at_time(&target, &catalog, &name("a"), between_ms).err()] {
        let Some(BackupError::OnlyOlderState { time_ms, why: Shortfall::Expired }) = error else {
            panic!("{error:?}")
        };
        let first = parse_utc("2026-12-01").unwrap();
        assert_eq!(
            restore(&world, &leader, &world.backup(), Some(time_ms)).unwrap(),
            history[&first]
        );
    }
}

#[test]
fn a_named_state_stays_until_it_is_forgotten() {
    let (world, mut leader) = begin(short(0));
    world.write(&leader, "a", 8);
    back_up(&world, &mut leader);
    let named = leader.positions();
    change_name(&mut leader, Naming::Keep).unwrap();
    assert!(matches!(change_name(&mut leader, Naming::Keep), Err(BackupError::NameTaken(_))));
    let at_ms = Some(world.backup().1.named("release").unwrap().until_ms);
    assert_eq!(
        restore(&world, &leader, &world.backup(), at_ms).unwrap(),
        named,
        "before it is copied"
    );
    for pages in [8, 0, 0] {
        world.write(&leader, "a", pages);
        back_up(&world, &mut leader);
        idle(&world, &mut leader, 500 * DAY_MS);
    }
    assert!(world.backup().1.databases()[&name("a")].lines.is_empty());
    assert_eq!(restore(&world, &leader, &world.backup(), at_ms).unwrap(), named);
    change_name(&mut leader, Naming::Forget).unwrap();
    assert!(matches!(
        change_name(&mut leader, Naming::Forget),
        Err(BackupError::UnknownRestorePoint(_))
    ));
    for _ in 0..2 {
        idle(&world, &mut leader, 2 * HOUR_MS);
    }
    assert!(!world.storage.state.lock().files.keys().any(|path| path.contains("/kept/")));
}

/// Nothing expires while a state is still to be copied from it. Here the disk for temporary files is unusable for
/// longer than `keep`.
#[test]
fn the_lines_of_a_state_stay_until_it_is_copied() {
    let (world, mut leader) = begin(short(0));
    world.write(&leader, "a", 8);
    back_up(&world, &mut leader);
    let named = leader.positions();
    change_name(&mut leader, Naming::Keep).unwrap();
    let scratch = std::mem::replace(
        &mut leader.session.as_mut().unwrap().context.scratch,
        "/dev/null/none".into(),
    );
    world.write(&leader, "a", 0);
    for _ in 0..3 {
        idle(&world, &mut leader, DAY_MS);
        assert!(leader.session.as_ref().unwrap().failure().is_some());
    }
    leader.session.as_mut().unwrap().context.scratch = scratch;
    for _ in 0..2 {
        idle(&world, &mut leader, DAY_MS);
    }
    let backup = world.backup();
    assert!(backup.1.databases()[&name("a")].lines.is_empty());
    assert_eq!(
        restore(&world, &leader, &backup, Some(backup.1.named("release").unwrap().until_ms))
            .unwrap(),
        named
    );
}

/// Expiry advances by a bounded step at each midnight, so wrong clocks cannot remove a year of states.
#[test]
fn clocks_that_jump_by_years_cost_the_states_of_two_days() {
    let (world, mut leader) = begin(short(6));
    for _ in 0..7 {
        world.write(&leader, "a", 8);
        end_day(&world, &mut leader);
    }
    idle(&world, &mut leader, 3000 * DAY_MS);
    assert_eq!(world.backup().1.summary.kept.len(), 4);
}

#[test]
fn a_damaged_copy_is_reported_and_later_states_do_not_build_on_it() {
    for is_drilled in [true, false] {
        let (world, mut leader) = begin(short(3));
        let day = |leader: &mut Leader| {
            world.write(leader, "a", 8);
            end_day(&world, leader)
        };
        for _ in 0..3 {
            day(&mut leader);
        }
        let (_, catalog) = world.backup();
        let first = catalog.copies(&name("a"))[0].content.as_ref().unwrap().pages_path();
        world.storage.state.lock().files.get_mut(&first).unwrap()[120] ^= 1;
        if is_drilled {
            let (target, catalog) = world.backup();
            let blocks = DrillOptions { list_blocks: &|_| Ok(Vec::new()), is_exhaustive: true };
            let findings: DrillFindings =
                drill(&target, &catalog, None, world.scratch.path(), &|_| None, blocks);
            leader.session.as_mut().unwrap().note_drill("n2".into(), 0, findings);
        }
        day(&mut leader);
        let (midnight_ms, positions) = day(&mut leader);
        day(&mut leader);
        let backup = world.backup();
        assert!(backup.1.summary.drill.as_ref().unwrap().failure.is_some());
        let damaged: Vec<_> =
            backup.1.summary.kept.iter().map(|state| backup.1.is_damaged(state)).collect();
        assert_eq!(damaged, [!is_drilled, false, false]);
        let has_first = world.storage.state.lock().files.contains_key(&first);
        assert_eq!(has_first, !is_drilled, "a damaged file stays while a state needs it");
        assert_eq!(restore(&world, &leader, &backup, Some(midnight_ms)).unwrap(), positions);
    }
}

/// The leader is paused, loses an answer or its target at each request of a night with a merge and a sweep.
#[test]
fn a_fault_at_any_request_loses_no_kept_state() {
    let prepare = || {
        let (world, mut leader) = begin(short(2));
        let mut history = BTreeMap::new();
        for _ in 0..2 {
            world.write(&leader, "a", 4);
            history.extend([end_day(&world, &mut leader)]);
        }
        world.write(&leader, "a", 4);
        back_up(&world, &mut leader);
        history.insert((world.pass(0) / DAY_MS + 1) * DAY_MS, leader.positions());
        (world, leader, history)
    };
    let night = |world: &World, leader: &mut Leader| {
        for ms in [13 * HOUR_MS, 0, 0, HOUR_MS, 0] {
            world.pass(ms);
            leader.session.iter_mut().for_each(UploadSession::skip_round);
            let _ = world.steps(leader);
        }
    };
    let (world, mut leader, _) = prepare();
    let first = world.storage.state.lock().requests;
    night(&world, &mut leader);
    let end = world.storage.state.lock().requests;
    for (request, kind) in (first..end).flat_map(|request| (0..3).map(move |kind| (request, kind)))
    {
        let (world, mut leader, history) = prepare();
        let next = Arc::new(Mutex::new(None));
        let (same, node, elected) = (Arc::clone(&world), leader.node.clone(), Arc::clone(&next));
        let meanwhile = move || {
            let mut next = Leader { settings: short(2), ..same.next_leader(&node) };
            back_up(&same, &mut next);
            *elected.lock() = Some(next);
        };
        let fault = match kind {
            0 => Fault::Pause(Box::new(meanwhile)),
            1 => Fault::LostAnswer,
            _ => Fault::Outage,
        };
        world.storage.state.lock().fault = Some((request, fault));
        night(&world, &mut leader);
        world.storage.state.lock().is_down = false;
        let mut leader = next.lock().take().unwrap_or(leader);
        idle(&world, &mut leader, 2 * HOUR_MS);
        world.write(&leader, "a", 0);
        back_up(&world, &mut leader);
        idle(&world, &mut leader, 2 * HOUR_MS);
        let backup = world.backup();
        assert!(backup.1.databases()[&name("a")].lines.is_empty());
        let restored = backup
            .1
            .summary
            .kept
            .iter()
            .map(|state| restore(&world, &leader, &backup, Some(state.time_ms)).unwrap());
        assert!(restored.eq(history.into_values().skip(1)), "request {request}, fault {kind}");
    }
}
