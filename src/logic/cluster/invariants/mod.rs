//! Checks of the invariants of the Raft state machine, for tests.
//!
//! The [`State`] applies each [`Command`] of the log, such as a transaction of a database, and returns its [`Effect`]:
//! accepted, refused, or a duplicate of an earlier entry. A test passes every such [`Step`] of every node to each
//! check, which reports the step that violates it. The checks observe `State` from outside and share no code with it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Command, Effect, Refusal, State, Verdict};
use litefs_py_base::{DatabaseName, EntryId, Incarnation, NodeId, Position, TransactionId, Txid};

/// One entry applied by one node.
#[derive(Debug, Clone, Copy)]
pub struct Step<'a> {
    pub node: NodeId,
    pub entry: EntryId,
    pub command: &'a Command,
    pub effect: Effect,
    /// The node's state with the entry applied.
    pub after: &'a State,
}

/// A property that holds for all steps of all nodes.
pub trait Invariant {
    /// Checks a step against the earlier ones, and remembers it.
    ///
    /// # Errors
    /// The step violates the property.
    fn observe(&mut self, step: &Step) -> Result<(), Violation>;
}

/// A property that did not hold.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    pub invariant: &'static str,
    pub what: String,
}

/// Checks that all nodes apply the same transactions in the same order, and that each is made on the *position*
/// (transaction number and checksum) that the one before it led to.
///
/// So every node sees the same command and the same effect at each index. Within an incarnation (one life of a database
/// name), the accepted transactions form one chain that starts at the empty position.
///
/// A node may skip indexes by installing a snapshot, and may see an index again when it replays its log after a
/// restart. So the chain is checked at each index by the first node that reaches it. Some node must therefore be shown
/// every index, or the check reports a false violation.
#[derive(Debug, Default)]
pub struct OneHistory {
    /// The command and the effect at each index, as seen by the first node that applied it.
    entries: BTreeMap<u64, (Command, Effect)>,
    /// The position at which the chain of each incarnation ends so far.
    chains: BTreeMap<(DatabaseName, Incarnation), Position>,
}

impl Invariant for OneHistory {
    fn observe(&mut self, step: &Step) -> Result<(), Violation> {
        let violation = |what| Err(Violation { invariant: "one-history", what });
        let index = step.entry.index;
        if let Some((command, effect)) = self.entries.get(&index) {
            if command == step.command && *effect == step.effect {
                return Ok(());
            }
            return violation(format!(
                "node {} applied {:?} with {:?} at index {index}, another node {command:?} with \
                 {effect:?}",
                step.node, step.command, step.effect
            ));
        }
        self.entries.insert(index, (step.command.clone(), step.effect));
        let (Command::Commit(commit), Effect::Accepted { incarnation, .. }) =
            (step.command, step.effect)
        else {
            return Ok(());
        };
        let end =
            self.chains.entry((commit.database.clone(), incarnation)).or_insert(Position::EMPTY);
        if commit.base != *end {
            return violation(format!(
                "index {index} took transaction {} of {}, made on {}, after {end}",
                commit.id, commit.database, commit.base
            ));
        }
        *end = commit.new;
        Ok(())
    }
}

/// Checks that transaction numbers (TXIDs) never go back. Within an incarnation, a database's TXID grows by one with
/// each accepted transaction, and by nothing else. No incarnation comes again once its name has a later one.
///
/// A new incarnation begins at TXID 1 again. A node that restarts replays its log, so steps up to the highest index
/// seen on that node are ignored. A node that skipped indexes by installing a snapshot may advance by more than one
/// TXID.
#[derive(Debug, Default)]
pub struct TxidMonotonic {
    nodes: BTreeMap<NodeId, Seen>,
}

/// The last index and the databases that [`TxidMonotonic`] has seen on one node.
#[derive(Debug, Default)]
struct Seen {
    index: u64,
    /// This includes deleted databases, because their incarnations must not come back.
    databases: BTreeMap<DatabaseName, (Incarnation, Txid)>,
}

impl Invariant for TxidMonotonic {
    fn observe(&mut self, step: &Step) -> Result<(), Violation> {
        let seen = self.nodes.entry(step.node).or_default();
        if step.entry.index <= seen.index {
            return Ok(());
        }
        let skipped = step.entry.index > seen.index + 1;
        seen.index = step.entry.index;
        for (name, database) in step.after.databases() {
            let (incarnation, txid) = (database.incarnation, database.position.txid);
            let is_changed_by_step = database.index == step.entry.index;
            let before = seen.databases.insert(name.clone(), (incarnation, txid));
            let is_valid = match before {
                Some((old_incarnation, old_txid)) if old_incarnation == incarnation => {
                    let expected = old_txid.0 + u64::from(is_changed_by_step);
                    txid.0 == expected || (skipped && txid.0 > expected)
                }
                // An earlier incarnation has come back.
                Some((old_incarnation, _)) if old_incarnation > incarnation => false,
                // The incarnation is new.
                _ => txid == Txid(1) || (skipped && txid > Txid(1)),
            };
            if !is_valid {
                return Err(Violation {
                    invariant: "txid-monotonic",
                    what: format!(
                        "at index {} node {} has {name} at incarnation {} and TXID {}, after \
                         {before:?}",
                        step.entry.index, step.node, incarnation, txid.0
                    ),
                });
            }
        }
        Ok(())
    }
}

/// Checks that the verdict on a transaction (accepted or refused) never changes. At most one index decides about a
/// transaction, and every later entry that names it is a duplicate with the same verdict. Otherwise an acknowledged
/// commit could be lost.
///
/// The state keeps only each node's latest verdicts, and refuses any older transaction as "forgotten". Once a
/// transaction has got that answer, it gets no other, and such an entry decides nothing. A node that restarts replays
/// its log, and so decides again at the same index.
#[derive(Debug, Default)]
pub struct VerdictStable {
    /// The index that has decided each transaction, and the verdict.
    decided: BTreeMap<TransactionId, (u64, Verdict)>,
    /// The forgotten transactions, with each index at which they were answered so.
    forgotten: BTreeSet<(TransactionId, u64)>,
}

impl Invariant for VerdictStable {
    fn observe(&mut self, step: &Step) -> Result<(), Violation> {
        let id = step.command.id();
        let index = step.entry.index;
        let decided = self.decided.get(&id).copied();
        let was_forgotten_earlier = self.forgotten.range((id, 0)..(id, index)).next().is_some();
        let is_valid = match step.effect {
            Effect::Refused(Refusal::Forgotten) => {
                self.forgotten.insert((id, index));
                decided.is_none_or(|(deciding_index, _)| deciding_index < index)
            }
            // Any answer but "forgotten" is wrong after that one.
            _ if was_forgotten_earlier => false,
            Effect::Duplicate(verdict) => decided.is_some_and(|(deciding_index, first_verdict)| {
                deciding_index < index && first_verdict == verdict
            }),
            // Record the decision if it is the first. Otherwise it has to equal the first.
            Effect::Accepted { .. } | Effect::Refused(_) => {
                let decision = (index, step.effect.verdict());
                *self.decided.entry(id).or_insert(decision) == decision
            }
        };
        if is_valid {
            return Ok(());
        }
        Err(Violation {
            invariant: "verdict-stable",
            what: format!(
                "at index {index} transaction {id} got {:?}, after {decided:?} (index, verdict)",
                step.effect
            ),
        })
    }
}

#[cfg(test)]
mod tests;
