//! The end of a seed, after the last fault. Within a time limit, all nodes have to show the same data (converges),
//! every application has to get its answer (bounded-answer), and nothing may be lost.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use litefs_py_base::QuorumSet;
use litefs_py_blocks::BlockError;
use litefs_py_files::FileError;

use super::{LOOK, MILLI, SECOND, World};
use crate::contents::{Contents, ReadError};
use crate::os::symbols::die;
use crate::os::threads::{self, machine};
use crate::{app, comings, files, instances, report};

/// How long the nodes may take to converge after the last fault.
pub const CONVERGES: u64 = 30 * SECOND;

#[derive(Debug, thiserror::Error)]
enum NotConverged {
    #[error("n{0} does not serve")]
    NotServing(usize),
    #[error("an application of n{0} has had no answer yet")]
    ApplicationWaits(usize),
    #[error("n{0} has applied nothing")]
    NothingApplied(usize),
    #[error("the witness has no vote, or has lent it")]
    Witness,
    #[error(
        "a silent fork: n{one} and n{other} both serve, and have applied different entries at {index}"
    )]
    SilentFork { one: usize, other: usize, index: u64 },
    #[error("a reader hangs")]
    ReaderHangs,
    #[error("{name} on n{node}: {error}")]
    Unreadable { name: String, node: usize, error: ReadError },
    #[error("{name}: n{other} and n{node} differ: {rows:?} rows")]
    Different { name: String, other: usize, node: usize, rows: (usize, usize) },
}

impl World {
    /// Waits until all running nodes show the same data, and ends the run.
    pub(super) fn converge(&mut self) -> ! {
        let deadline = machine().now + CONVERGES;
        let mut next_look = machine().now + LOOK;
        loop {
            self.see_who_ended();
            let now = machine().now;
            if now >= next_look {
                next_look = now + LOOK;
                match self.compare() {
                    Ok(lists) => self.end(&lists),
                    Err(why) if machine().now > deadline => {
                        self.tell_positions();
                        die(&format!("seed {}: converges: {why}", self.seed), 1);
                    }
                    Err(_) => continue,
                }
            }
            match self.sim.net.due() {
                Ok(event) => self.event(event),
                Err(next) => {
                    threads::wait(0, Some(next.unwrap_or(next_look).min(next_look)));
                }
            }
        }
    }

    pub(super) fn tell_positions(&self) {
        for node in self.nodes() {
            let Some(up) = self.up(node) else { continue };
            for database in up.databases.all() {
                let status = up.raft.status();
                crate::say(&format!(
                    "n{node} {}: stands at {}, head {}, {} behind, writer {:?}, {:?} applied {:?}",
                    database.name,
                    database.store().position(),
                    database.store().committed_position(),
                    database.state().queued_entries(),
                    database.writer().and_then(|writer| writer.pid),
                    status.role,
                    status.applied
                ));
            }
        }
    }

    /// Reads every database on every node.
    fn compare(&mut self) -> Result<BTreeMap<String, Vec<u64>>, NotConverged> {
        type Read = Result<Contents, ReadError>;
        let nodes = self.remaining_nodes();
        let is_forked = self.sim.ledger.lock().unwrap().is_forked;
        // Only an operator can go on after so many nodes have halted.
        if is_forked && nodes.len() < QuorumSet::size(self.sim.plan.nodes) {
            return Ok(BTreeMap::new());
        }
        for (&one, &other) in nodes.iter().flat_map(|one| nodes.iter().map(move |it| (one, it))) {
            if let Some(index) = self.sim.ledger.lock().unwrap().fork_between(one, other) {
                return Err(NotConverged::SilentFork { one, other, index });
            }
        }
        if self.sim.plan.has_witness && !self.is_witness_settled() {
            return Err(NotConverged::Witness);
        }
        let mut lists = self.sim.work.databases.clone();
        // The blocks of files may have gone with the other history.
        lists.extend((!is_forked).then(|| files::LIST.to_owned()));
        let others = comings::names(&self.sim);
        let results: Arc<Mutex<BTreeMap<(String, usize), Read>>> = Arc::default();
        let mut serving = Vec::new();
        for node in nodes {
            let up = self.up(node).ok_or(NotConverged::NotServing(node))?;
            if app::runs(node) || files::runs(node) || instances::runs(node) {
                return Err(NotConverged::ApplicationWaits(node));
            }
            if up.databases.applied().borrow().index == 0 {
                return Err(NotConverged::NothingApplied(node));
            }
            serving.push(up);
        }
        let asked = serving.len() * (lists.len() + others.len());
        for up in serving {
            let before = threads::become_node(up.life.node);
            for name in lists.iter().chain(&others) {
                let read_all = match name.as_str() {
                    files::LIST => files::read_all,
                    _ if others.contains(name) => comings::read_all,
                    _ => app::read_all,
                };
                let up = up.clone();
                let name = name.clone();
                let results = Arc::clone(&results);
                let reads = move || {
                    let read = read_all(&up, &name);
                    results.lock().unwrap().insert((name, up.life.node), read);
                };
                let _reads = std::thread::spawn(reads);
            }
            threads::become_node(before);
        }
        let deadline = machine().now + 10 * SECOND;
        while results.lock().unwrap().len() < asked {
            if machine().now > deadline {
                return Err(NotConverged::ReaderHangs);
            }
            self.see_who_ended();
            match self.sim.net.due() {
                Ok(event) => self.event(event),
                Err(next) => {
                    let soon = machine().now + 5 * MILLI;
                    threads::wait(0, Some(next.unwrap_or(soon).min(soon)));
                }
            }
        }
        let mut results = std::mem::take(&mut *results.lock().unwrap());
        // A node refuses a copy of another history, until an operator replaces it. All that is served is compared.
        let is_foreign = |copy: &_| self.sim.ledger.lock().unwrap().contradicting.contains(copy);
        results.retain(|copy, read| !(read.is_err() && is_foreign(copy)));
        let has_restored = self.sim.ledger.lock().unwrap().windows > 0;
        let mut lists: BTreeMap<String, (Vec<u64>, u64, usize)> = BTreeMap::new();
        for ((name, node), read) in results {
            // Only n1 creates the tables, and it may be down for almost the whole run. `end` still finds a lost row.
            let has_no_schema = self.sim.work.databases.contains(&name)
                && !self.sim.ledger.lock().unwrap().first.contains_key(&name);
            let (list, hash) = match read {
                Err(error) if has_no_schema && error.to_string().contains("no such table") => {
                    (Vec::new(), 0)
                }
                // The restored disks may have had the only copies of a block.
                Err(ReadError::File(FileError::Block(BlockError::Lost(_)))) if has_restored => {
                    continue;
                }
                read => read.map_err(|error| NotConverged::Unreadable {
                    name: name.clone(),
                    node,
                    error,
                })?,
            };
            match lists.get(&name) {
                None => {
                    lists.insert(name, (list, hash, node));
                }
                Some((_, first, _)) if *first == hash => {}
                Some((known, _, other)) => {
                    let rows = (known.len(), list.len());
                    return Err(NotConverged::Different { name, other: *other, node, rows });
                }
            }
        }
        let lists = lists.into_iter().filter(|(name, _)| !others.contains(name));
        Ok(lists.map(|(name, (list, _, _))| (name, list)).collect())
    }

    fn end(&mut self, lists: &BTreeMap<String, Vec<u64>>) -> ! {
        let mut ledger = self.sim.ledger.lock().unwrap();
        for (name, list) in lists {
            ledger.ends(name, list);
        }
        let rows: usize = lists.values().map(Vec::len).sum();
        let net = self.sim.net.inner().counts.clone();
        report::print(self.seed, rows, &ledger, &self.faults, &net, self.ended);
        crate::os::symbols::leave(0)
    }
}
