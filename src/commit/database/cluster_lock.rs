//! Gets the cluster-wide write lock of a database from the Raft leader, without which no program on this node may write.
//!
//! The *gate*, the state machine with the database's locks, asks for each attempt, and gets the result as an event.

use std::sync::Arc;
use std::time::Duration;

use super::leader_calls::LeaderCalls;
use super::lifecycle::Database;
use super::lock_holder::LockHolder;
use crate::consensus::group::Leadership;
use crate::consensus::rpc::LockAnswer;
use litefs_py_logic::cluster::Ticket;
use litefs_py_logic::gate::Event;

/// The delay before the next call when the leader did not answer.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(15);

impl Database {
    /// Asks the current leader once for the cluster's write lock, and tells the gate the result.
    pub(super) async fn call_leader(self: Arc<Self>, ticket: Ticket) {
        let mut leadership = self.shared.group.leadership();
        let current = *leadership.borrow_and_update();
        let calls = LeaderCalls::new(&self.shared, &self.name);
        let answer = match current.leader {
            Some(leader) => {
                // If the previous leader never answered, its daemon may be restarting while a program on its node holds
                // the lock. The new leader is told first, so that it reserves the lock for that node.
                let silent_leader = self.state.lock().unresponsive_leader.other_than(leader);
                if let Some(silent_leader) = silent_leader
                    && !calls.report_unresponsive_leader(current.term, leader, silent_leader).await
                {
                    // The new leader is not ready yet.
                    LockAnswer::NotLeader
                } else {
                    calls.request_lock(&mut leadership, current.term, leader, ticket).await
                }
            }
            None => LockAnswer::NotLeader,
        };
        self.state.lock().unresponsive_leader.note_answer(current.leader, answer);
        match answer {
            LockAnswer::Granted { index } => {
                return self.step(Event::ClusterLockGranted { ticket, term: current.term, index });
            }
            LockAnswer::Waiting => self.refresh_lock_holder(current),
            LockAnswer::NotLeader => {
                // Pause until the leader changes, but only briefly.
                let _either = tokio::time::timeout(LEADER_RETRY_DELAY, leadership.changed()).await;
            }
        }
        // The gate calls again if it still wants the lock.
        self.step(Event::ClusterLockNotGranted { ticket });
    }

    /// Finds out in the background which program on which other node holds the lock.
    fn refresh_lock_holder(self: &Arc<Self>, leadership: Leadership) {
        let Some(leader) = leadership.leader else { return };
        let database = Arc::clone(self);
        self.shared.runtime.spawn(async move {
            let answer =
                LeaderCalls::new(&database.shared, &database.name).ask_lock_holder(leader).await;
            let holder = answer.map(|(node, program)| LockHolder::from_program(node, program));
            database.state.lock().holder_tracker.set_remote(holder);
        });
    }
}
