//! After the faults of machines, a cluster with a witness has to heal until one node may stop, and that yes has to be true.
//!
//! The simulation has no health view, so it asks only the part of `can-stop` that rests on Raft: the partner has caught up, and
//! the witness has just written and would lend its vote (`obstacle` in src/node/safety/witness.rs).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tracing::info;

use super::ending::CONVERGES;
use super::{Do, MILLI, Phase, SECOND, Status, World};
use crate::app::{COUNTS, add};
use crate::os::symbols::die;
use crate::os::threads::machine;

/// The life of the process that has last made the witness test its disk.
static REFRESHED: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StopCheck {
    survivor: usize,
    /// An answer says nothing about the faults that are still under way.
    due: u64,
}

impl World {
    pub(super) fn begin_stop_check(&mut self) {
        let chance = &mut machine().chances.faults;
        let due = self.last_late_swap.max(machine().now) + SECOND;
        if chance.one_in(3) {
            self.after(due - machine().now - 200 * MILLI, Do::BreakWitnessDisk);
        }
        REFRESHED.store(0, Ordering::Relaxed);
        self.phase = Phase::StopCheck(StopCheck { survivor: 1 + chance.below(2) as usize, due });
    }

    pub(super) fn watch_stop_check(&mut self, StopCheck { survivor, due }: StopCheck) {
        let now = machine().now;
        let is_late = now > due + CONVERGES;
        if self.status.contains(&Status::Halted) || (is_late && !self.must_catch_up_in_time()) {
            self.phase = Phase::LastWrites { since: now };
            return;
        }
        if is_late {
            self.tell_positions();
            let report = self.up(survivor).and_then(|up| up.raft.witness_report());
            let why = format!("the partner of n{survivor} may never stop: {report:?}");
            die(&format!("seed {}: {why}", self.seed), 1);
        }
        let Some(up) = self.up(survivor).filter(|_| now >= due) else { return };
        if REFRESHED.swap(0, Ordering::Relaxed) == up.life.life && self.can_do_alone(survivor) {
            info!("n{survivor} says that its partner can stop");
            add(&COUNTS.stops);
            return self.begin_outage(3 - survivor, true);
        }
        let raft = Arc::clone(&up.raft);
        let life = up.life.life;
        up.runtime.spawn(async move {
            raft.refresh_witness().await;
            REFRESHED.store(life, Ordering::Relaxed);
        });
    }

    fn can_do_alone(&self, survivor: usize) -> bool {
        let leader = self.leader().and_then(|leader| self.up(leader));
        let up = self.up(survivor).filter(|up| up.raft.may_vote());
        self.is_founded()
            && leader.is_some_and(|leader| leader.raft.is_partner_in_sync())
            && up.and_then(|up| up.raft.witness_report()).is_some_and(|witness| {
                witness.votes
                    && witness.problem.is_none()
                    && witness.holder.is_none_or(|holder| holder.0 == survivor as u64)
            })
    }
}
