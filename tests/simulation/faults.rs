//! Chooses the faults of one seed, and their times.

use std::collections::BTreeMap;

use crate::os::Chance;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A network partition isolates one node for a while.
    CutOff,
    /// Messages from one node to another are lost, but not those in the other direction.
    OneWay,
    /// The process is killed. What it has written survives.
    Kill,
    /// The machine is off: what was not synced may be gone.
    PowerLoss,
    /// All nodes lose power at once.
    AllPowerLoss,
    /// A clean stop, and a start.
    Restart,
    /// The process is frozen for a while.
    Pause,
    Loses,
    Delays,
    Doubles,
    DiskFull,
    DiskSlow,
    SyncFails,
    Lies,
    ClockJumps,
    /// Leadership is handed over.
    Switchover,
    /// All network partitions end.
    Heal,
}

use Fault::{
    AllPowerLoss, ClockJumps, CutOff, Delays, DiskFull, DiskSlow, Doubles, Heal, Kill, Lies, Loses,
    OneWay, Pause, PowerLoss, Restart, Switchover, SyncFails,
};

/// Each fault with its weight. A seed leaves some of them out.
const ALL: [(Fault, u64); 17] = [
    (CutOff, 6),
    (OneWay, 5),
    (Kill, 6),
    (PowerLoss, 5),
    (AllPowerLoss, 1),
    (Restart, 2),
    (Pause, 6),
    (Loses, 3),
    (Delays, 3),
    (Doubles, 2),
    (DiskFull, 2),
    (DiskSlow, 2),
    (SyncFails, 1),
    (Lies, 2),
    (ClockJumps, 2),
    (Switchover, 3),
    (Heal, 4),
];

pub struct Faults {
    chosen: Vec<Fault>,
    pub counts: BTreeMap<Fault, u64>,
}

impl Faults {
    pub fn new(chance: &mut Chance) -> Self {
        let mut chosen = Vec::new();
        for (fault, weight) in ALL {
            if fault == Heal || chance.below(3) > 0 {
                chosen.extend((0..weight).map(|_| fault));
            }
        }
        Self { chosen, counts: BTreeMap::new() }
    }

    pub fn next(&mut self, chance: &mut Chance) -> Fault {
        let fault = chance.pick(&self.chosen).copied().unwrap_or(Heal);
        *self.counts.entry(fault).or_default() += 1;
        fault
    }
}
