//! A restore is right or it fails, whatever has happened to the target.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::blocks::States;
use super::cluster::{NOISY_PAGE_SIZE, View};
use super::storage::{Files, Memory};
use super::world::{DAY_MS, HOUR_MS, Leader, World, name};
use crate::layout::Positions;
use crate::restore::ScratchCopy;
use crate::{
    BackupError, Catalog, Cluster, DrillOptions, JointPlan, Plan, Shortfall, Target, Wanted, drill,
    read_block,
};

const MINUTE_MS: i64 = 60_000;

/// Rounds as the uploader makes them when somebody waits, until nothing is left to do.
pub fn back_up(world: &World, leader: &mut Leader) {
    world.claim(leader).unwrap();
    leader.session.as_mut().unwrap().expedite();
    let is_idle = (0..9).any(|_| {
        world.pass(1000);
        world.steps(leader).unwrap();
        leader.session.as_ref().unwrap().is_idle()
    });
    assert!(is_idle, "{:?}", leader.session.as_ref().unwrap().failure());
}

/// Lets time pass while the leader sees no change, and ends with a round.
pub fn idle(world: &World, leader: &mut Leader, ms: i64) {
    world.pass(ms);
    leader.session.as_mut().unwrap().skip_round();
    back_up(world, leader);
}

pub fn open(files: Files) -> Result<(Target, Catalog), BackupError> {
    let target = Target::unencrypted(Arc::new(Memory::with(files)));
    Catalog::read(&target).map(|catalog| (target, catalog))
}

/// Downloads all databases and the blocks of the tree.
pub fn restore(
    world: &World,
    leader: &Leader,
    (target, catalog): &(Target, Catalog),
    at_ms: Option<i64>,
) -> Result<Positions, BackupError> {
    let mut positions = Positions::new();
    for (name, plan) in JointPlan::new(target, catalog, at_ms, &|_| true)?.plans {
        let copy = ScratchCopy::download(target, &plan, world.scratch.path())?;
        if name.is_tree() {
            for (_, block) in leader.node.blocks_of(copy.path()).unwrap() {
                read_block(target, &block)?;
            }
        }
        positions.insert(name, plan.position);
    }
    Ok(positions)
}

fn files(world: &World) -> Files {
    world.storage.state.lock().files.clone()
}

/// Times, each with what the cluster had then. `None` is the newest state.
type History = BTreeMap<Option<i64>, Positions>;

/// A backup with every kind of object: two leaders, all levels, a deleted database, blocks, and kept states whose lines
/// have expired.
fn small_backup() -> (Arc<World>, Leader, History) {
    let world = World::new();
    let states = States::default();
    let mut leader = world.leader(View::default());
    let mut history = History::new();
    world.write(&leader, "gone", 2);
    for (step, ms) in
        [DAY_MS, DAY_MS, DAY_MS, HOUR_MS, MINUTE_MS, 1000, 1000].into_iter().enumerate()
    {
        match step {
            4 => leader = world.next_leader(&leader.node),
            5 => world.write(&leader, "gone", 0),
            6 => world.write(&leader, "new", 2),
            _ => {}
        }
        leader.settings.keep = std::time::Duration::from_hours(2);
        world.write(&leader, "a", 6);
        if step % 2 == 0 {
            states.change(&world, &leader);
        }
        back_up(&world, &mut leader);
        history.insert(Some(world.pass(1000)), leader.positions());
        idle(&world, &mut leader, ms);
    }
    history.insert(None, leader.positions());
    (world, leader, history)
}

/// Each way to harm an object. `None` removes it.
fn harms(bytes: &[u8]) -> Vec<(String, Option<Vec<u8>>)> {
    let flip = |at: usize| {
        let mut changed = bytes.to_vec();
        changed[at] ^= 1 << (at % 3);
        (format!("flipped at {at}"), Some(changed))
    };
    let cut = |len: usize| (format!("cut to {len}"), Some(bytes[..len].to_vec()));
    let len = bytes.len();
    // In an LTX file, the first two are in the page count and in the time.
    let places = [15, 37, len / 2].into_iter().filter(|at| *at < len);
    places.map(flip).chain([0, len - 1].map(cut)).chain([("removed".to_owned(), None)]).collect()
}

/// Checksums and the links between moments expose any one damaged object, so a restore is right or it fails.
#[test]
fn each_object_is_damaged_removed_and_truncated_in_turn() {
    let (world, leader, history) = small_backup();
    let sound = files(&world);
    for kind in
        ["/kept/", ".blocks", "/blocks/", "/head", "/moments/", "/ltx/0/", "/ltx/9/", "/sums"]
    {
        assert!(sound.keys().any(|path| path.contains(kind)), "{kind}");
    }
    let finds_damage = |(target, catalog): &(Target, Catalog)| {
        let blocks =
            DrillOptions { list_blocks: &|tree| leader.node.blocks_of(tree), is_exhaustive: true };
        drill(target, catalog, None, world.scratch.path(), &|_| None, blocks)
    };
    let backup = open(sound.clone()).unwrap();
    for (at_ms, positions) in &history {
        assert_eq!(restore(&world, &leader, &backup, *at_ms).unwrap(), *positions);
    }
    // The simulated pages are no SQLite databases, which a drill says after its other checks.
    let usual = finds_damage(&backup).failure;
    assert!(usual.as_ref().unwrap().starts_with("SQLite"), "{usual:?}");
    let mut failures = 0;
    for (path, bytes) in &sound {
        for (harm, bytes) in harms(bytes) {
            let mut harmed = sound.clone();
            harmed.remove(path);
            harmed.extend(bytes.map(|bytes| (path.clone(), bytes)));
            let backup = match open(harmed) {
                Err(error) => {
                    assert!(error.is_damage(), "{path} {harm}: {error}");
                    continue;
                }
                Ok(backup) => backup,
            };
            for (at_ms, positions) in &history {
                let case = format!("{path} {harm}, at {at_ms:?}");
                let is_refusal = |error: &BackupError| {
                    error.is_damage() || matches!(error, BackupError::OnlyOlderState { .. })
                };
                let (target, catalog) = &backup;
                let alone = Plan::at_time(target, catalog, &name("a"), *at_ms).and_then(|plan| {
                    ScratchCopy::download(target, &plan, world.scratch.path())
                        .map(|_| plan.position)
                });
                match alone {
                    Ok(position) => assert_eq!(position, positions[&name("a")], "{case}"),
                    Err(error) => assert!(is_refusal(&error), "{case}: {error}"),
                }
                match restore(&world, &leader, &backup, *at_ms) {
                    Ok(restored) => assert_eq!(restored, *positions, "{case}"),
                    Err(error) => {
                        assert!(is_refusal(&error), "{case}: {error}");
                        failures += 1;
                        if at_ms.is_none() || path.contains("/kept/") {
                            let found = finds_damage(&backup);
                            let is_found = found.failure != usual
                                || !found.damaged.is_empty()
                                || !found.damaged_copies.is_empty()
                                || !found.incomplete_copies.is_empty();
                            assert!(is_found, "the drill passes with {case}: {error}");
                        }
                    }
                }
            }
        }
    }
    assert!(failures > sound.len(), "{failures}");
}

fn two_rounds() -> (Arc<World>, Leader) {
    let world = World::new();
    let mut leader = world.leader(View::default());
    for _ in 0..2 {
        world.write(&leader, "shop", 4);
        back_up(&world, &mut leader);
    }
    (world, leader)
}

fn older(world: &World, at_ms: i64) -> Option<(i64, Shortfall)> {
    let (target, catalog) = world.backup();
    let of = |error| match error {
        BackupError::OnlyOlderState { time_ms, why } => (time_ms, why),
        error => panic!("{error}"),
    };
    let joint = JointPlan::new(&target, &catalog, Some(at_ms), &|_| true).err().map(of);
    assert_eq!(Plan::at_time(&target, &catalog, &name("shop"), Some(at_ms)).err().map(of), joint);
    joint
}

/// Without its checksum, such a moment restores `shop` as an empty file.
#[test]
fn every_wrong_bit_in_a_record_is_noticed() {
    cov_mark::check!(record_checksum_is_wrong);
    let (world, leader) = two_rounds();
    for number in 0..70 {
        world.write(&leader, &format!("db{number}"), 1);
    }
    let mut leader = leader;
    back_up(&world, &mut leader);
    let sound = files(&world);
    let last = |part: &str| sound.keys().rfind(|path| path.contains(part)).unwrap();
    for path in [last("/001"), last("/base-"), last("/head"), last(".catalog/0")] {
        for bit in (0..8 * sound[path].len()).step_by(sound[path].len() / 50 * 2 + 1) {
            let mut harmed = sound.clone();
            harmed.get_mut(path).unwrap()[bit / 8] ^= 1 << (bit % 8);
            let plan = open(harmed).and_then(|(target, catalog)| {
                JointPlan::new(&target, &catalog, None, &|one| *one == name("shop"))
            });
            assert!(plan.is_err(), "{path}, bit {bit}");
        }
    }
}

#[test]
fn a_moment_without_a_checksum_is_read_unless_it_names_an_unknown_database() {
    let (world, leader) = two_rounds();
    let mut old = files(&world);
    old.remove(".catalog/head");
    for (_, bytes) in old.iter_mut().filter(|(path, _)| path.starts_with(".catalog")) {
        bytes.splice(..77, *b"{");
    }
    assert_eq!(
        restore(&world, &leader, &open(old.clone()).unwrap(), None).unwrap(),
        leader.positions()
    );
    let (_, moment) = old.iter_mut().rfind(|(path, _)| path.contains("/moments/")).unwrap();
    *moment = String::from_utf8_lossy(moment).replace("shop", "rhop").into_bytes();
    let error = restore(&world, &leader, &open(old).unwrap(), None).unwrap_err();
    assert!(error.to_string().contains("it names rhop"), "{error}");
}

/// A restore to a time at which the leader did not reach the target fails, and names the older state that it has.
#[test]
fn a_time_in_an_outage_needs_a_confirmation() {
    cov_mark::check!(restore_time_is_in_an_outage);
    for is_replaced in [false, true] {
        let (world, mut leader) = two_rounds();
        idle(&world, &mut leader, HOUR_MS);
        let (before, before_ms) = (leader.positions(), world.pass(0));
        world.storage.state.lock().is_down = true;
        for _ in 0..3 {
            world.write(&leader, "shop", 4);
            assert!(world.steps(&mut leader).is_err());
            world.pass(HOUR_MS);
        }
        let within_ms = world.pass(0) - 3 * HOUR_MS / 2;
        assert!(
            matches!(older(&world, within_ms), Some((_, Shortfall::Outage { .. }))),
            "while it lasts"
        );
        world.storage.state.lock().is_down = false;
        if is_replaced {
            leader = world.next_leader(&leader.node);
        }
        back_up(&world, &mut leader);
        let (time_ms, _) = older(&world, within_ms).unwrap();
        assert_eq!(restore(&world, &leader, &world.backup(), Some(time_ms)).unwrap(), before);
        assert_eq!((older(&world, before_ms), older(&world, world.pass(0))), (None, None));
    }
}

#[test]
fn a_time_without_changes_needs_no_confirmation() {
    let (world, mut leader) = two_rounds();
    let idle_ms = world.pass(0) + DAY_MS / 2;
    idle(&world, &mut leader, DAY_MS);
    assert_eq!(older(&world, idle_ms), None);
    world.write(&leader, "shop", 4);
    back_up(&world, &mut leader);
    assert_eq!(older(&world, idle_ms), None);
}

/// The web page restores a database by the time of the moment that it has shown.
#[test]
fn the_time_of_a_moment_restores_a_file_that_was_made_just_after_it() {
    let (world, mut leader) = two_rounds();
    world.write(&leader, "shop", 4);
    let positions = leader.positions();
    let session = leader.session.as_mut().unwrap();
    session.plan(&leader.settings).unwrap();
    session.take_moment(&leader.settings);
    let moment_ms = world.pass(5) - 5;
    back_up(&world, &mut leader);
    let (target, catalog) = world.backup();
    let plan = Plan::at_time(&target, &catalog, &name("shop"), Some(moment_ms)).unwrap();
    assert_eq!(plan.position, positions[&name("shop")]);
}

#[test]
fn a_drill_makes_the_leader_replace_a_damaged_moment() {
    let (world, mut leader) = two_rounds();
    let newest = files(&world).into_keys().rfind(|path| path.contains("/moments/")).unwrap();
    world.storage.state.lock().files.remove(&newest);
    assert!(restore(&world, &leader, &world.backup(), None).is_err());
    let (target, catalog) = world.backup();
    let blocks = DrillOptions { list_blocks: &|_| Ok(Vec::new()), is_exhaustive: false };
    let findings = drill(&target, &catalog, None, world.scratch.path(), &|_| None, blocks);
    assert!(findings.failure.as_ref().unwrap().contains(&newest));
    leader.session.as_mut().unwrap().note_drill("n2".into(), 0, findings);
    back_up(&world, &mut leader);
    assert_eq!(restore(&world, &leader, &world.backup(), None).unwrap(), leader.positions());
}

#[test]
fn a_wrong_page_count_is_damage_and_no_lack_of_room() {
    let world = World::new();
    let mut leader = world.leader(View::default());
    leader.node.view.lock().write_pages(&name("shop"), (3, NOISY_PAGE_SIZE), &[0], 1);
    back_up(&world, &mut leader);
    let mut harmed = files(&world);
    harmed.iter_mut().find(|(path, _)| path.contains("/ltx/")).unwrap().1[12] ^= 0x40;
    let (target, catalog) = open(harmed).unwrap();
    assert!(Plan::new(&target, &catalog, &name("shop"), Wanted::Newest).unwrap_err().is_damage());
}

#[test]
fn a_backup_that_was_copied_from_a_bucket_is_restored_and_continued() {
    let (world, leader, history) = small_backup();
    let rename = |(path, bytes): (String, _)| (path.replace("/ltx/", "/000"), bytes);
    let copied: Files = files(&world).into_iter().map(rename).collect();
    world.storage.state.lock().files = copied;
    let mut leader = world.next_leader(&leader.node);
    leader.settings.keep = std::time::Duration::from_hours(2);
    for (at_ms, positions) in &history {
        assert_eq!(restore(&world, &leader, &world.backup(), *at_ms).unwrap(), *positions);
    }
    world.write(&leader, "a", 6);
    back_up(&world, &mut leader);
    assert_eq!(restore(&world, &leader, &world.backup(), None).unwrap(), leader.positions());
}

#[test]
fn a_huge_record_and_an_endless_key_are_not_read_to_their_ends() {
    let directory = tempfile::tempdir().unwrap();
    let mut settings =
        litefs_py_config::BackupTarget::at(&format!("file://{}", directory.path().display()));
    std::fs::File::create(directory.path().join("huge")).unwrap().set_len(3 << 40).unwrap();
    let error = Target::open(&settings).unwrap().read_all("huge", 1000).unwrap_err();
    assert!(error.is_damage() && error.to_string().contains("larger than"), "{error}");
    settings.key_file = Some("/dev/zero".into());
    assert!(Target::open(&settings).is_err_and(|error| error.to_string().contains("larger than")));
}
