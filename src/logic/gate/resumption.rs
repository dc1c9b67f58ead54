//! Decides what goes next on a database whenever a lock was released, or a log entry was written into its files.

use super::cluster_lock::ClusterLock;
use super::effect::Effect;
use super::state::Gate;
use super::step::Step;

impl Gate {
    /// Resumes everything that can go on after a lock was released or an entry was applied.
    pub(super) fn after_release(&mut self, step: &mut Step<'_>) {
        self.start_daemon_jobs(step);
        self.resume_delayed_readers(step);
        self.retry_awaiting_daemon(step);
        if self.hold.is_none() && !self.is_switching_to_wal {
            self.serve_next_writer(step);
        }
        step.effects.push(Effect::WakeWaiters);
    }

    /// Starts the daemon's own jobs that have waited for a lock. They go before the applications' requests.
    fn start_daemon_jobs(&mut self, step: &mut Step<'_>) {
        self.keep_wal_index_open(step.conditions.mode);
        // This removes commits from the WAL that the Raft log has refused.
        self.undo_refused_tail_if_free(step);
        // With its rollback journal, a new database could serve the waiting requests only one at a time.
        self.switch_to_wal_if_unused(step);
    }

    /// Nobody writes now. The database goes first to another node for which the leader has recalled the cluster lock,
    /// then to the queued transactions of other nodes, and then to the local request that waits for the cluster lock.
    fn serve_next_writer(&mut self, step: &mut Step<'_>) {
        self.release_if_recalled(step);
        if !self.queue.is_empty() && self.applying.is_none() {
            step.effects.push(Effect::Apply);
        }
        self.try_answer_writer(step);
        if self.awaiting_cluster_lock.is_some() && self.cluster_lock == ClusterLock::None {
            self.request_cluster_lock(step);
        }
    }
}
