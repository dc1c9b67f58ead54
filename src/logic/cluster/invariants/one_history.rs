//! All nodes have the same history (one-history).
//!
//! > All nodes apply the same transactions in the same order, and each is made on the position
//! > that the one before it led to.
//!
//! So every node sees the same command and the same effect at each index. Within an incarnation, the accepted
//! transactions form one chain that starts at the empty position.
//!
//! A node may skip indexes by installing a snapshot, and may see an index again when it replays its log after a
//! restart. So the chain is checked at each index by the first node that reaches it. Some node must therefore be shown
//! every index, or the check reports a false violation.

use std::collections::BTreeMap;

use super::{Invariant, Step, Violation};
use crate::cluster::{Command, Effect};
use litefs_py_base::{DatabaseName, Incarnation, Position};

/// Checks that all nodes apply one chain of transactions.
#[derive(Debug, Default)]
pub struct OneHistory {
    /// The command and the effect at each index, as seen by the first node that applied it.
    entries: BTreeMap<u64, (Command, Effect)>,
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
