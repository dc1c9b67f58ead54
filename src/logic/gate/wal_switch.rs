//! Decides when the daemon switches a new database, which SQLite creates with a rollback journal, to WAL mode.

use super::cluster_lock::ClusterLock;
use super::effect::Effect;
use super::hold::Hold;
use super::state::{Gate, LifeStage};
use super::step::{Conditions, Mode, Step};

impl Gate {
    /// Starts the switch on the node that wrote the database last, as soon as nobody uses it. Nobody gets a lock
    /// meanwhile. The switch starts even if another node waits for the cluster lock, because that node would otherwise
    /// find the rollback journal and wait longer.
    pub(super) fn switch_to_wal_if_unused(&mut self, step: &mut Step<'_>) {
        let conditions: &Conditions = step.conditions;
        let is_due_here = conditions.mode == Mode::New
            && self.must_switch_to_wal
            && self.stage != LifeStage::Deleted
            && self.incarnation.is_some()
            && !self.is_switching_to_wal;
        // The conversion is a replicated transaction like any other.
        let can_commit = !conditions.is_closed_to_writers
            && conditions.reaches_quorum
            && matches!(self.cluster_lock, ClusterLock::Held(held) if held.term == conditions.term);
        let is_unused = !self.has_writer()
            && self.queue.is_empty()
            && self.applying.is_none()
            && !self.locks.is_database_locked();
        if is_due_here && can_commit && is_unused && self.locks.lock_to_convert() {
            self.is_switching_to_wal = true;
            step.effects.push(Effect::SwitchToWal);
        }
    }

    /// Gives the daemon a hold for the transaction that switches the database to WAL mode.
    pub(super) fn on_wal_switch_begins(&mut self, pid: u32, step: &mut Step<'_>) {
        self.hold = Some(Hold::for_daemon(pid, step.conditions.now));
    }

    /// Ends the switch to WAL mode. A failed switch is not retried until the database has been used again.
    pub(super) fn on_wal_switch_ends(&mut self, step: &mut Step<'_>) {
        self.locks.unlock_converter();
        self.is_switching_to_wal = false;
        self.must_switch_to_wal = false;
        self.after_release(step);
    }
}
