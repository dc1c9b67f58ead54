//! The faults of whole machines: a disk that goes back to an image, a clone, and a long absence.
//!
//! The product cannot prevent every loss after these. So this file and [`super::witness_machine`] tell the checker while the
//! cluster is in the *window* in which its history may fork.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use litefs_py_base::QuorumSet;
use litefs_py_raft::Compaction;
use tracing::info;

use super::witness_machine::Stored;
use super::{Do, MILLI, Phase, SECOND, Status, World};
use crate::faults::MachineFault;
use crate::net::{CLONE, Twin};
use crate::os::Chance;
use crate::os::threads::machine;
use crate::witness;

const DAY: u64 = 24 * 3600 * SECOND;

#[derive(Default)]
pub struct Copies {
    /// The images of all disks, each set from one moment.
    images: Vec<Images>,
    /// When each node was restored, until the cluster has made up for what it has forgotten.
    pub restored: BTreeMap<usize, u64>,
    /// This node stays off until the last fault is over.
    pub absent: Option<usize>,
}

struct Images {
    nodes: BTreeMap<usize, PathBuf>,
    witness: Stored,
}

fn chance() -> &'static mut Chance {
    &mut machine().chances.faults
}

impl World {
    /// Copies all disks while their machines run.
    pub(super) fn take_images(&mut self) {
        if self.phase != Phase::Faults {
            return;
        }
        if !self.is_founded() {
            return self.after(200 * MILLI, Do::TakeImages);
        }
        info!("images are taken");
        if self.copies.images.is_empty() {
            self.after(chance().between(300, 3_500) * MILLI, Do::MachineFault);
        }
        let nodes = self.nodes().map(|node| (node, machine().disk.take_image(node))).collect();
        self.copies.images.push(Images { nodes, witness: self.witness.disk.clone() });
        self.after(chance().between(2_000, 5_000) * MILLI, Do::TakeImages);
    }

    pub(super) fn machine_fault(&mut self) {
        let is_restored_alone = self.sim.plan.has_witness
            && self
                .copies
                .absent
                .is_some_and(|node| self.copies.restored.contains_key(&(3 - node)));
        let is_forked = self.sim.ledger.lock().unwrap().is_forked;
        if self.phase != Phase::Faults || is_forked || is_restored_alone {
            return;
        }
        self.after(chance().between(2_000, 6_000) * MILLI, Do::MachineFault);
        let fault = self.faults.next_of_machines(chance());
        let node = self.victim();
        info!("{fault:?} n{node}");
        match fault {
            MachineFault::Restore => {
                self.restore(node);
                self.after(chance().between(50, 3_000) * MILLI, Do::Start(node));
            }
            MachineFault::RestoreAfterOutage => self.restore_after_outage(node),
            MachineFault::RestoreWitness => {
                let image = chance().pick(&self.copies.images).unwrap().witness.clone();
                self.witness.restart(image);
                if chance().one_in(2) {
                    self.lose(node);
                }
            }
            MachineFault::Clone => self.start_clone(node),
            MachineFault::Absence => self.leave_off(node),
        }
    }

    /// Cuts the power of a node, and puts one of its images back.
    fn restore(&mut self, node: usize) {
        if self.status[node] == Status::Halted {
            return;
        }
        self.kill(node, true);
        self.sim.end_mount(node);
        let image = &chance().pick(&self.copies.images).unwrap().nodes[&node];
        info!("n{node} is restored from {}", image.display());
        machine().disk.put_back(node, image);
        self.copies.restored.insert(node, machine().now);
        let mut ledger = self.sim.ledger.lock().unwrap();
        ledger.replace_disk(node);
        if !self.sim.plan.has_witness {
            ledger.open_window("a restored node may vote for one that lacks what it has forgotten");
        } else if self.copies.restored.len() == 2 || self.witness.may_have_lent_to(node) {
            ledger.open_window("the restored disk may have had the only copy");
        }
    }

    /// All machines lose their power, and the restored ones start first. Beside a witness, one is a quorum.
    fn restore_after_outage(&mut self, first: usize) {
        let nodes = self.sim.plan.nodes;
        let most = if self.sim.plan.has_witness && !chance().one_in(4) {
            1
        } else {
            QuorumSet::size(nodes)
        };
        let count = if chance().one_in(4) { 1 } else { most };
        // A witness that has just started lends nothing for some seconds.
        let has_witness_restarted = self.sim.plan.has_witness && chance().one_in(3);
        if has_witness_restarted {
            self.witness.restart(self.witness.disk.clone());
        }
        let head_start_ms = if self.sim.plan.has_witness { 8_000 } else { 3_000 };
        for (place, node) in self.nodes().cycle().skip(first - 1).take(nodes).enumerate() {
            let pause_ms = if place < count {
                self.restore(node);
                chance().between(50, 500)
            } else {
                self.kill(node, true);
                chance().between(head_start_ms / 2, head_start_ms)
            };
            self.after(pause_ms * MILLI, Do::Start(node));
        }
        // The witness lends nothing for some seconds after the last process. Other faults would start the partner before that.
        if self.sim.plan.has_witness && count == 1 && chance().one_in(2) {
            self.copies.absent.get_or_insert(3 - first);
        }
    }

    /// Boots a copy of a node at another address, where it reaches some of the others. It would exit if it reached its original.
    fn start_clone(&mut self, original: usize) {
        if self.status[CLONE] == Status::Runs {
            return;
        }
        let image = if chance().one_in(4) {
            chance().pick(&self.copies.images).unwrap().nodes[&original].clone()
        } else {
            machine().disk.take_image(original)
        };
        machine().disk.put_back(CLONE, &image);
        let others = self.nodes().filter(|node| *node != original && !chance().one_in(3));
        let witness =
            (self.sim.plan.has_witness && !chance().one_in(8)).then_some(witness::ADDRESS);
        let twin = Twin { original, reached: others.chain(witness).collect() };
        info!("n{CLONE} is {twin:?}");
        self.sim.net.inner().twin = twin;
        self.sim.ledger.lock().unwrap().replace_disk(CLONE);
        self.status[CLONE] = Status::Down;
        self.start(CLONE);
        self.after(chance().between(2_000, 8_000) * MILLI, Do::EndClone(self.lives[CLONE]));
        // The others admit the clone only while they have no connection to its original.
        if chance().one_in(3) {
            self.after(chance().between(0, 2_000) * MILLI, Do::Isolate(original));
        }
    }

    /// Months pass, in which the others purge their logs and change their leader.
    fn leave_off(&mut self, node: usize) {
        if self.copies.absent.is_none() {
            self.copies.absent = Some(node);
            self.kill(node, chance().one_in(2));
        }
        machine().calendar += chance().between(30, 400) * DAY;
        for _ in 0..3 {
            self.after(chance().between(200, 3_000) * MILLI, Do::Switchover);
        }
    }

    /// A process that has heard of a commit which no disk has any more elects nobody, until an operator restarts it.
    pub(super) fn restart_if_leaderless(&mut self) {
        if self.sim.ledger.lock().unwrap().windows > 0 && self.leader().is_none() {
            self.nodes().for_each(|node| self.kill(node, false));
        }
    }

    /// After the faults, each node has to catch up while the others write. The tiny logs of a seed would be purged during
    /// each slow snapshot, so they now keep as much as a real node's.
    pub(super) fn keep_logs(&self) {
        let is_calm = !matches!(self.phase, Phase::WarmUp { .. } | Phase::Faults);
        let nodes = self.nodes().filter(|_| is_calm && self.sim.plan.has_machine_faults);
        let bounds = Compaction { keep_bytes_max: 64 << 20, ..self.sim.plan.compaction };
        for up in nodes.filter_map(|node| self.up(node)) {
            let raft = Arc::clone(&up.raft);
            up.runtime.spawn(async move { raft.set_compaction(bounds) });
        }
    }

    /// Forgets the restored nodes when a transaction that began after them has reached all nodes that could lack something.
    pub(super) fn watch_restored(&mut self) {
        let Some(since) = self.copies.restored.values().max() else { return };
        let mut ledger = self.sim.ledger.lock().unwrap();
        let Some(index) = ledger.first_commit_after(*since) else { return };
        // Among full nodes, a restored one gets no vote from a node that has this entry.
        let has_witness = self.sim.plan.has_witness;
        let matters = |node: &usize| has_witness || !self.copies.restored.contains_key(node);
        if self.nodes().filter(matters).all(|node| ledger.applied_index(node) >= index) {
            self.copies.restored.clear();
            if !has_witness {
                ledger.close_window();
            }
        }
    }
}
