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

/// The faults of whole machines, which come between the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MachineFault {
    /// A node's disk goes back to an earlier image while the others run.
    Restore,
    /// All machines lose their power. One node or a quorum is restored, and starts first.
    RestoreAfterOutage,
    RestoreWitness,
    /// A copy of a node runs beside it for a while, and reaches some of the others.
    Clone,
    /// A node is off for months.
    Absence,
}

impl MachineFault {
    /// The kinds of seed otherwise repeat every 30, so each of them meets each of these.
    pub fn of_seed(seed: u64, has_witness: bool) -> Vec<Self> {
        use MachineFault::{Absence, Clone, Restore, RestoreAfterOutage, RestoreWitness};
        let mut faults = match seed % 7 {
            0 => vec![Restore, RestoreAfterOutage, RestoreAfterOutage, RestoreWitness],
            1 => vec![Clone],
            2 => vec![Absence],
            3 => vec![Restore, RestoreAfterOutage, RestoreWitness, Clone, Absence],
            _ => Vec::new(),
        };
        faults.retain(|fault| has_witness || *fault != RestoreWitness);
        faults
    }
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
    of_machines: Vec<MachineFault>,
    /// By the name of the fault.
    pub counts: BTreeMap<String, u64>,
}

impl Faults {
    pub fn new(chance: &mut Chance, of_machines: Vec<MachineFault>) -> Self {
        let mut chosen = Vec::new();
        for (fault, weight) in ALL {
            if fault == Heal || chance.below(3) > 0 {
                chosen.extend((0..weight).map(|_| fault));
            }
        }
        Self { chosen, of_machines, counts: BTreeMap::new() }
    }

    pub fn next(&mut self, chance: &mut Chance) -> Fault {
        let fault = chance.pick(&self.chosen).copied().unwrap_or(Heal);
        *self.counts.entry(format!("{fault:?}")).or_default() += 1;
        fault
    }

    pub fn next_of_machines(&mut self, chance: &mut Chance) -> MachineFault {
        let fault = *chance.pick(&self.of_machines).unwrap();
        *self.counts.entry(format!("{fault:?}")).or_default() += 1;
        fault
    }
}
