//! After the last fault, one of two nodes stays away until the other has committed alone with the witness's vote.
//!
//! A node that returns repairs many states by itself, so only this shows that a cluster survives the loss of a machine.

use tracing::info;

use super::ending::CONVERGES;
use super::{Phase, World};
use crate::app::{COUNTS, add};
use crate::os::symbols::die;
use crate::os::threads::machine;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outage {
    pub lost: usize,
    deadline: u64,
    /// The other node has said that this one can stop, so it has no reason to wait.
    is_promised: bool,
    /// The number of acknowledged transactions when the other node began to work alone.
    acknowledged: Option<u64>,
}

impl World {
    pub(super) fn begin_outage(&mut self, lost: usize, is_promised: bool) {
        info!("n{lost} is lost until its partner has committed alone");
        self.kill(lost, machine().chances.faults.one_in(2));
        let deadline = machine().now + CONVERGES;
        self.phase = Phase::Outage(Outage { lost, deadline, is_promised, acknowledged: None });
    }

    /// Ends the outage when the other node has committed alone, or if it is right to wait for its partner.
    pub(super) fn watch_outage(&mut self, mut outage: Outage) {
        let survivor = 3 - outage.lost;
        let acknowledged = self.sim.ledger.lock().unwrap().acknowledged;
        let has_committed = outage.acknowledged.is_some_and(|before| acknowledged > before);
        if has_committed {
            add(&COUNTS.outages);
        }
        if has_committed || (!outage.is_promised && self.needs_partner(survivor)) {
            self.witness.is_disk_broken = false;
            self.phase = Phase::LastWrites { since: machine().now };
            return self.start(outage.lost);
        }
        if machine().now > outage.deadline {
            self.tell_positions();
            die(&format!("seed {}: n{survivor} commits nothing alone", self.seed), 1);
        }
        if self.up(survivor).is_some_and(|up| up.raft.works_alone()) {
            outage.acknowledged.get_or_insert(acknowledged);
        }
        self.phase = Phase::Outage(outage);
    }

    fn needs_partner(&self, node: usize) -> bool {
        let is_stale = self.witness.record().holder.is_some_and(|holder| holder.0 != node as u64);
        // Only n1 creates the tables.
        let has_no_tables = node != 1 && self.sim.ledger.lock().unwrap().first.is_empty();
        is_stale
            || has_no_tables
            || self.joining.contains(&node)
            || (self.up(node).is_some() && !self.counts_witness(node))
    }
}
