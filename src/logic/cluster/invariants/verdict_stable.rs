//! A verdict never changes (Rules 5 and 6). The promise no-lost-ack depends on this.
//!
//! > At most one index decides about a transaction. Every later entry that names it is a duplicate
//! > with the same verdict.
//!
//! Once a verdict is forgotten, the answer stays "forgotten", and such an entry decides nothing. A node that restarts
//! decides again at the same index.

use std::collections::{BTreeMap, BTreeSet};

use super::{Invariant, Step, Violation};
use crate::cluster::{Effect, Refusal, Verdict};
use litefs_py_base::TransactionId;

/// Checks that each transaction is decided at most once.
#[derive(Debug, Default)]
pub struct VerdictStable {
    decided: BTreeMap<TransactionId, (u64, Verdict)>,
    /// The forgotten transactions, with each index at which they were answered so.
    forgotten: BTreeSet<(TransactionId, u64)>,
}

impl Invariant for VerdictStable {
    fn observe(&mut self, step: &Step) -> Result<(), Violation> {
        let id = step.command.id();
        let index = step.entry.index;
        let decided = self.decided.get(&id).copied();
        let was_forgotten = self.forgotten.range((id, 0)..(id, index)).next().is_some();
        let right = match step.effect {
            Effect::Refused(Refusal::Forgotten) => {
                self.forgotten.insert((id, index));
                decided.is_none_or(|(by, _)| by < index)
            }
            _ if was_forgotten => false,
            Effect::Duplicate(verdict) => {
                decided.is_some_and(|(by, before)| by < index && before == verdict)
            }
            Effect::Accepted { .. } | Effect::Refused(_) => {
                let now = (index, step.effect.verdict());
                *self.decided.entry(id).or_insert(now) == now
            }
        };
        if right {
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
