//! The witness, and the faults that aim at a loan.

use std::sync::Arc;

use bytes::Bytes;
use litefs_py_logic::cluster::Change;
use litefs_py_witness::Question;
use tracing::info;

use super::{Do, MILLI, Phase, Status, World};
use crate::app::{COUNTS, add};
use crate::net::{Event, Life};
use crate::os::threads::machine;
use crate::witness::ADDRESS;

impl World {
    /// A swap may arrive seconds late, even after the restart of its sender.
    pub(super) fn ask_witness(&mut self, from: Life, request: Bytes, call: u64) {
        let net = self.sim.net.clone();
        // A loan to a node that has lost its disk needs `recover`, which the simulation does not have.
        let is_wiped = self.wiped.get(&from.node).is_some_and(|life| from.life <= *life);
        if net.is_cut(from.node, ADDRESS) || is_wiped {
            return;
        }
        let question: Question = serde_json::from_slice(&request).unwrap();
        let borrower = question.swap.as_ref().and_then(|next| next.holder);
        self.indispensable.extend(borrower.map(|id| id.0 as usize));
        let chance = &mut machine().chances.faults;
        let has_faults = self.phase == Phase::Faults;
        if question.swap.is_some() && has_faults && chance.one_in(6) {
            let late = machine().now + chance.between(500, 5_000) * MILLI;
            self.last_late_swap = self.last_late_swap.max(late);
            return net.at(late, Event::Request { from, to: ADDRESS, method: 0, request, call });
        }
        let before = self.witness.record().holder;
        let last = question.caller.as_ref().and_then(|caller| caller.last_entry);
        let answer = self.witness.answer(from, question);
        net.answers(ADDRESS, from, call, Ok(serde_json::to_vec(&answer).unwrap().into()));
        if answer.is_swapped {
            info!("n{} has swapped: {:?}", from.node, answer.record);
        }
        if answer.is_swapped && borrower.is_some() && self.is_alive(from) {
            let restored_log = last.filter(|_| self.copies.restored.contains_key(&from.node));
            if let Some(why) = self.witness.excuse(from, restored_log) {
                self.sim.ledger.lock().unwrap().open_window(why);
            }
        }
        match (before, answer.record.holder) {
            (None, Some(_)) => add(&COUNTS.loans),
            // The partner has to go on with what it has at the moment of the return.
            (Some(holder), None) if has_faults && chance.one_in(2) => self.lose(holder.0 as usize),
            _ => {}
        }
    }

    /// The node is away for long enough that its partner works alone.
    pub(super) fn lose(&mut self, node: usize) {
        if self.status[node] == Status::Runs {
            info!("n{node} is lost for a while");
            self.kill(node, true);
            self.after(machine().chances.faults.between(1_500, 4_000) * MILLI, Do::Start(node));
        }
    }

    /// A node that has never worked alone gets an empty disk, at any moment of its partner's loan or outside of
    /// one. The partner has everything, and must go on.
    fn wipe(&mut self) {
        let is_expendable = |node: &usize| {
            self.status[*node] == Status::Runs
                && !self.indispensable.contains(node)
                && self.counts_witness(3 - node)
        };
        let Some(node) = self.nodes().find(is_expendable).filter(|_| self.joining.is_empty())
        else {
            return;
        };
        self.lose(node);
        info!("n{node} gets an empty disk");
        machine().disk.wipe(node);
        self.wiped.insert(node, self.lives[node]);
        self.joining.insert(node);
        self.indispensable.insert(3 - node);
        add(&COUNTS.wipes);
    }

    /// Returns the pause before the next fault, in which a loan can sometimes end.
    pub(super) fn witness_fault(&mut self) -> u64 {
        let net = self.sim.net.clone();
        let chance = &mut machine().chances.faults;
        let node = 1 + chance.below(2) as usize;
        match chance.below(12) {
            0 => net.cut(node, ADDRESS, true),
            1 => net.cut(ADDRESS, node, true),
            2 | 3 => self.lose(node),
            // Without the witness, a node with an empty disk would leave no quorum. So a seed has only one of these faults.
            8 if self.sim.plan.has_machine_faults => self.after(0, Do::BreakWitnessDisk),
            4 | 9 if self.sim.plan.has_machine_faults => {
                info!("the witness restarts");
                self.witness.restart(self.witness.disk.clone());
            }
            4 | 8 | 9 if self.seed.is_multiple_of(2) => self.wipe(),
            4 => {
                if let Some(up) = self.leader().and_then(|leader| self.up(leader)) {
                    info!("the witness is removed");
                    let raft = Arc::clone(&up.raft);
                    up.runtime
                        .spawn(async move { raft.change_registry(Change::SetWitness(None)).await });
                }
            }
            5..=7 => {
                net.heal();
                return chance.between(2_000, 4_000) * MILLI;
            }
            _ => {}
        }
        0
    }

    /// Whether the witness votes, and nobody holds its vote.
    pub(super) fn is_witness_settled(&self) -> bool {
        self.witness.record().holder.is_none() && self.nodes().all(|node| self.counts_witness(node))
    }

    /// Whether the node runs, and has the witness's present vote among its voters.
    pub(super) fn counts_witness(&self, node: usize) -> bool {
        self.up(node).is_some_and(|up| {
            let membership = up.raft.membership().borrow().clone();
            !membership.joint
                && membership.witness.is_some()
                && membership.witness == self.witness.record().voter
        })
    }
}
