//! The states that must be unreachable, and those that must be reachable to show that the search is not vacuous.

use std::collections::BTreeSet;

use stateright::Property;

use crate::actions::Cluster;
use crate::world::{Entry, NAME, Told, World, Wrong, counter};
use litefs_py_base::{Position, TransactionId};
use litefs_py_logic::cluster::{Command, Verdict};
use litefs_py_logic::gate::Phase;
use litefs_py_logic::gate::cluster_lock::ClusterLock;

/// What a log says, judged once more by simple means that share no code with `cluster`: which
/// transactions are the database's, and where each led to.
pub fn history(log: &[Entry]) -> Vec<(TransactionId, Position)> {
    let mut judged = BTreeSet::new();
    let mut history: Vec<(TransactionId, Position)> = Vec::new();
    for command in log.iter().filter_map(|entry| entry.command.as_deref()) {
        if !judged.insert(command.id()) {
            continue;
        }
        let at = history.last().map_or(Position::EMPTY, |(_, at)| *at);
        if let Command::Commit(commit) = command
            && commit.base == at
        {
            history.push((commit.id, commit.new));
        }
    }
    history
}

impl World {
    fn committed(&self) -> &[Entry] {
        &self.agreed
    }

    fn told(&self, what: Told) -> impl Iterator<Item = TransactionId> {
        self.told.iter().filter(move |(_, told)| **told == what).map(|(id, _)| *id)
    }

    fn is_committed(&self, id: TransactionId) -> bool {
        history(self.committed()).iter().any(|(other, _)| *other == id)
    }

    fn did(&self, wrong: Wrong) -> bool {
        self.wrong.contains(&wrong)
    }
}

fn no_lost_ack(world: &World) -> bool {
    let leaders = world.nodes.iter().enumerate().filter(|(at, node)| node.leads(*at));
    let newest = leaders.max_by_key(|(_, node)| node.raft.term).map(|(_, node)| &node.raft.log);
    let on_newest = newest.map(|log| history(log));
    world.told(Told::Committed).all(|id| {
        world.is_committed(id)
            && on_newest.as_ref().is_none_or(|history| history.iter().any(|(one, _)| *one == id))
    })
}

/// Logs agree where they are committed, states with logs, and files with states.
fn one_history(world: &World) -> bool {
    let committed = world.committed();
    world.nodes.iter().all(|node| {
        let raft = &node.raft;
        let Some(log) = raft.log.get(..raft.committed) else { return false };
        let Some(applied) = raft.log.get(..node.applied()) else { return false };
        let says = history(applied).last().map_or(Position::EMPTY, |(_, at)| *at);
        let state = node.machine.database(&NAME).map(|database| database.position);
        committed.starts_with(log)
            && state == Some(says)
            && (!node.database.gate.queue.is_empty() || node.database.head == says)
    })
}

/// Each transaction that was taken has added one: none was made on what another had changed.
fn no_lost_update(world: &World) -> bool {
    world.nodes.iter().all(|node| {
        let taken =
            node.raft.log.get(..node.applied()).map(|log| {
                let mut ids = BTreeSet::new();
                let judged = log.iter().filter_map(|entry| entry.command.as_deref());
                ids.extend(judged.map(Command::id).filter(|id| {
                    matches!(node.machine.verdict(*id), Some(Verdict::Accepted { .. }))
                }));
                ids.len() as u64
            });
        // The first created the database.
        let at = node.machine.database(&NAME).map(|database| counter(database.position) + 1);
        at == taken
    })
}

fn invisible_until_committed(world: &World) -> bool {
    let history = history(world.committed());
    world.nodes.iter().all(|node| history.iter().any(|(_, at)| *at == node.database.shown))
}

fn one_increment_one_answer(world: &World) -> bool {
    let increments = world.told(Told::Committed).count();
    history(world.committed()).len() > increments
}

fn a_refusal_is_final(world: &World) -> bool {
    world.told(Told::Refused).all(|id| !world.is_committed(id))
}

fn fenced(world: &World) -> bool {
    world.nodes.iter().all(|node| node.raft.log.iter().all(|entry| entry.term == entry.meant_for))
}

fn nothing_changes_beneath_a_hold(world: &World) -> bool {
    let clean = world.nodes.iter().all(|node| {
        let database = &node.database;
        let is_writing = database.gate.hold.is_some_and(|hold| hold.phase == Phase::Writing);
        let base = database.writing.map(|writing| writing.base);
        !is_writing || (database.gate.queue.is_empty() && Some(database.head) == base)
    });
    clean
        && !world.did(Wrong::WentOnBehindTheLog)
        && !world.did(Wrong::AppliedBeneathAHold)
        && !world.did(Wrong::AppliedOnAnotherBase)
}

/// At most one node whose lock a leader has granted or confirmed believes that it has the lock of that term. That
/// excludes nodes that were regarded as lost, or whose claim from an earlier term was refused. They believe in their
/// lock until the log brings another node's transaction, and their proposals are judged by their base.
fn granted_once(world: &World) -> bool {
    let mut terms = BTreeSet::new();
    world.nodes.iter().enumerate().all(|(at, node)| match node.database.gate.cluster_lock {
        ClusterLock::Held(held) => {
            let lost = world.lost.get(&(held.term, at));
            lost.is_some_and(|lost| *lost >= held.ticket) || terms.insert(held.term)
        }
        _ => true,
    })
}

fn granted_when_all_is_applied(world: &World) -> bool {
    !world.did(Wrong::GrantedBeforeFirstEntry)
}

fn granted_with_nothing_in_flight(world: &World) -> bool {
    !world.did(Wrong::GrantedWithAProposalInFlight)
}

fn in_turn(world: &World) -> bool {
    !world.did(Wrong::GrantedOutOfTurn)
}

fn a_recall_beats_waiters(world: &World) -> bool {
    !world.did(Wrong::UsedARecalledLock)
}

fn one_transaction_a_hold(world: &World) -> bool {
    !world.did(Wrong::TwoTransactionsInOneHold)
}

fn nobody_reads_an_overlay(world: &World) -> bool {
    let mut nodes = world.nodes.iter().enumerate();
    nodes.all(|(at, node)| !node.database.has_overlay || !world.is_open_to_readers(at))
}

/// Only a commit that it does not know of dooms an application that has a database to itself.
fn exclusive_use_goes_on(world: &World) -> bool {
    world.nodes.iter().map(|node| &node.database.gate).all(|gate| {
        let alone = gate.hold.filter(|hold| gate.writes_alone(hold));
        alone.is_none_or(|hold| hold.phase != Phase::Doomed) || !gate.queue.is_empty()
    })
}

pub const NO_LOST_ACK: &str = "no-lost-ack";
pub const ONE_HISTORY: &str = "one-history";
pub const NO_LOST_UPDATE: &str = "one-history: no update is lost";
pub const INVISIBLE: &str = "invisible-until-committed";
pub const FENCED: &str = "one-primary: a proposal is in the term that it was meant for";
pub const UNCHANGED_BENEATH_A_HOLD: &str = "nothing changes beneath a hold";
pub const ONE_ANSWER: &str = "one increment, one answer";
pub const REFUSAL_IS_FINAL: &str = "what was refused is never applied";
pub const OVERLAY_IS_PRIVATE: &str = "nobody else reads an overlay";
pub const GRANTED_AFTER_FIRST_ENTRY: &str = "granted after the term's first entry";
pub const GRANTED_WITH_NOTHING_IN_FLIGHT: &str = "granted with no proposal in flight";
pub const GRANTED_ONCE: &str = "granted once";
pub const GRANTED_IN_TURN: &str = "one queue";
pub const RECALL_BEATS_WAITERS: &str = "a recall beats local waiters";
pub const ONE_TRANSACTION_A_HOLD: &str = "one transaction a hold";
pub const EXCLUSIVE_USE_GOES_ON: &str = "exclusive use outlasts a failed COMMIT";

pub const A_WRITE_SUCCEEDS: &str = "a write succeeds on each node";
pub const CHANGED_IN_FLIGHT: &str = "a leader changes with a proposal in flight";
pub const COMMITTED_BY_THE_NEXT: &str = "a proposal to one leader is committed by the next";
pub const LOST_WITH_ITS_LEADER: &str = "a proposal is lost with its leader, and made again";
pub const DOOMED: &str = "a hold is doomed";
pub const TWO_IN_ONE_HOLD: &str = "a second transaction is committed under one hold";

/// The properties that show that the search is not vacuous.
pub const SOMETIMES: [&str; 6] = [
    A_WRITE_SUCCEEDS,
    CHANGED_IN_FLIGHT,
    COMMITTED_BY_THE_NEXT,
    LOST_WITH_ITS_LEADER,
    DOOMED,
    TWO_IN_ONE_HOLD,
];

fn a_write_succeeds(cluster: &Cluster, world: &World) -> bool {
    let nodes: BTreeSet<_> = world.told(Told::Committed).map(|id| id.node).collect();
    nodes.len() == cluster.bounds.writers
}

fn changed_in_flight(_: &Cluster, world: &World) -> bool {
    world.nodes.iter().any(|node| {
        node.waiting.values().any(|waiting| waiting.sent > 0 && waiting.sent < node.raft.term)
    })
}

fn committed_by_the_next(_: &Cluster, world: &World) -> bool {
    let committed = world.committed();
    committed.last().is_some_and(|last| last.term > 1)
        && world.told(Told::Committed).any(|id| {
            let at = committed.iter().position(|entry| {
                entry.command.as_deref().is_some_and(|command| command.id() == id)
            });
            at.is_some_and(|at| {
                // Nobody could apply it before the next term's first entry.
                committed[at].term == 1
                    && world.nodes.iter().all(|node| !node.leads(0) || node.raft.term > 1)
            })
        })
}

fn lost_with_its_leader(_: &Cluster, world: &World) -> bool {
    let committed = world.committed();
    world.told(Told::Committed).any(|id| {
        committed.iter().any(|entry| {
            entry.term > 1 && entry.command.as_deref().is_some_and(|command| command.id() == id)
        }) && world.nodes.iter().any(|node| {
            node.raft.log.iter().any(|entry| {
                entry.term == 1
                    && entry.command.as_deref().is_some_and(|command| command.id() == id)
            })
        })
    })
}

fn doomed(_: &Cluster, world: &World) -> bool {
    world.nodes.iter().any(|node| {
        node.database.gate.hold.is_some_and(|hold| hold.phase == Phase::Doomed)
            && !node.database.gate.queue.is_empty()
    })
}

fn two_in_one_hold(_: &Cluster, world: &World) -> bool {
    world.nodes.iter().map(|node| &node.database).any(|database| {
        database.writing.is_some_and(|writing| writing.is_next)
            && database.gate.hold.is_some_and(|hold| matches!(hold.phase, Phase::Committed { .. }))
    })
}

macro_rules! always {
    ($name:expr, $condition:path) => {
        Property::<Cluster>::always($name, |_, world| $condition(world))
    };
}

pub fn all() -> Vec<Property<Cluster>> {
    vec![
        always!(NO_LOST_ACK, no_lost_ack),
        always!(ONE_HISTORY, one_history),
        always!(NO_LOST_UPDATE, no_lost_update),
        always!(INVISIBLE, invisible_until_committed),
        always!(FENCED, fenced),
        always!(UNCHANGED_BENEATH_A_HOLD, nothing_changes_beneath_a_hold),
        always!(ONE_ANSWER, one_increment_one_answer),
        always!(REFUSAL_IS_FINAL, a_refusal_is_final),
        always!(OVERLAY_IS_PRIVATE, nobody_reads_an_overlay),
        always!(GRANTED_AFTER_FIRST_ENTRY, granted_when_all_is_applied),
        always!(GRANTED_WITH_NOTHING_IN_FLIGHT, granted_with_nothing_in_flight),
        always!(GRANTED_ONCE, granted_once),
        always!(GRANTED_IN_TURN, in_turn),
        always!(RECALL_BEATS_WAITERS, a_recall_beats_waiters),
        always!(ONE_TRANSACTION_A_HOLD, one_transaction_a_hold),
        always!(EXCLUSIVE_USE_GOES_ON, exclusive_use_goes_on),
        Property::sometimes(TWO_IN_ONE_HOLD, two_in_one_hold),
        Property::sometimes(A_WRITE_SUCCEEDS, a_write_succeeds),
        Property::sometimes(CHANGED_IN_FLIGHT, changed_in_flight),
        Property::sometimes(COMMITTED_BY_THE_NEXT, committed_by_the_next),
        Property::sometimes(LOST_WITH_ITS_LEADER, lost_with_its_leader),
        Property::sometimes(DOOMED, doomed),
    ]
}
