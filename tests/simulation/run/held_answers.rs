//! A leader is replaced while the network holds its followers' answers, and gets them during a read.

use std::sync::Arc;
use std::time::Duration;

use litefs_py_base::{Boot, NodeId, TransactionId};
use litefs_py_logic::cluster::Command;

use super::{Do, MILLI, World};
use crate::os::threads::machine;

impl World {
    /// Partitions the leader, first from the answers of its followers, so that some of them are on their way. The random
    /// faults begin afterwards.
    pub(super) fn hold_answers(&self) {
        self.after(1_400 * MILLI, Do::Heal);
        self.after(1_500 * MILLI, Do::Fault);
        let Some(leader) = self.leader() else { return };
        self.append_entry(leader);
        let chance = &mut machine().chances.faults;
        // This is enough for an election, and too short for the streams to break.
        let mut time = chance.between(750, 1_000) * MILLI;
        self.after(time, Do::Read(leader));
        for follower in self.nodes().filter(|node| *node != leader) {
            self.sim.net.cut(follower, leader, true);
            self.after(100 * MILLI, Do::Cut(leader, follower));
            time += chance.between(20, 60) * MILLI;
            self.after(time, Do::Release(follower, leader));
        }
    }

    /// Appends an entry that changes no database.
    fn append_entry(&self, leader: usize) {
        let Some(up) = self.up(leader) else { return };
        let raft = Arc::clone(&up.raft);
        up.runtime.spawn(async move {
            let id = TransactionId { node: NodeId(99), boot: Boot(1), sequence: 1 };
            let term = raft.leadership().borrow().term;
            let _taken = raft.submit(NodeId(leader as u64), term, Command::Abandon { id }).await;
        });
    }

    /// Asks a node for a read index, which must cover everything that any node has applied by now.
    pub(super) fn read(&self, node: usize) {
        let Some(up) = self.up(node) else { return };
        let sim = Arc::clone(&self.sim);
        let raft = Arc::clone(&up.raft);
        let applied = sim.ledger.lock().unwrap().last_applied();
        up.runtime.spawn(async move {
            if let Ok(read) = raft.read_index(Duration::from_secs(1)).await {
                sim.ledger.lock().unwrap().check_read_index(node, read.index, applied);
            }
        });
    }
}
