//! Chooses the cluster and the workload of a seed.

use std::path::Path;
use std::time::Duration;

use litefs_py_commit::Settings;
use litefs_py_raft::Compaction;

use super::MILLI;
use crate::app::{Groups, Work};
use crate::faults::MachineFault;
use crate::habits::Habits;
use crate::node::Plan;
use crate::os::Chance;

pub fn plan(seed: u64, chance: &mut Chance, base: &Path) -> (Plan, Work) {
    let has_witness = seed >= crate::witness::FIRST_SEED;
    let machine_faults = MachineFault::of_seed(seed, has_witness);
    let has_machine_faults = !machine_faults.is_empty();
    let nodes = if chance.one_in(if has_machine_faults { 5 } else { 8 }) { 5 } else { 3 };
    let rollback = chance.one_in(4);
    let settings = Settings {
        turn_to_wal: !rollback,
        staged_above: *chance.pick(&[8 << 10, 32 << 10, 1 << 20]).unwrap(),
        checkpoint_frames: *chance.pick(&[20, 100, 1000]).unwrap(),
        commit_timeout: chance
            .pick(&[Some(1_500), Some(4_000), None])
            .unwrap()
            .map(Duration::from_millis),
        ..Settings::default()
    };
    let after = *chance.pick(&[16 << 10, 64 << 10, 1 << 20]).unwrap();
    // The log has to be purged during an absence.
    let after = if machine_faults == [MachineFault::Absence] { 16 << 10 } else { after };
    let compaction =
        Compaction { trigger_bytes: after, keep_bytes: after / 4, keep_bytes_max: after * 4 };
    let plan = Plan {
        nodes: if has_witness { 2 } else { nodes },
        has_witness,
        has_machine_faults,
        settings,
        compaction,
        segment: *chance.pick(&[32 << 10, 128 << 10]).unwrap(),
        workers: *chance.pick(&[0, 0, 1, 2]).unwrap(),
        base: base.to_owned(),
        keeps_mount: seed % 3 == 1,
        file_pause_ns: if seed % 6 == 2 { 400 * MILLI } else { 3_000 * MILLI },
        has_application: seed % 6 == 5,
    };
    let databases = if chance.one_in(4) { 2 } else { 1 };
    let groups = match seed % 10 {
        1 if !rollback => Groups::On,
        3 | 4 | 9 if !rollback => Groups::Isolated,
        _ => Groups::Off,
    };
    let work = Work {
        databases: ["app.db", "two.db"][..databases].iter().map(|&name| name.into()).collect(),
        writers: 1 + u64::from(chance.one_in(3)) + u64::from(groups != Groups::Off),
        readers: 1,
        journal: if rollback {
            chance.pick(&["delete", "truncate", "persist"]).unwrap()
        } else {
            "wal"
        },
        pause: *chance.pick(&[20 * MILLI, 100 * MILLI, 400 * MILLI]).unwrap(),
        large: *chance.pick(&[4, 12, 40]).unwrap(),
        synchronous: chance.pick(&["off", "normal", "full"]).unwrap(),
        plays: rollback && chance.one_in(2),
        scratches: chance.one_in(3),
        habits: Habits::of(seed),
        groups,
    };
    (plan, work)
}
