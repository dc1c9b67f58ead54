//! Remembers the *verdicts* on the latest transactions of one node: whether the Raft log has accepted or refused each.
//!
//! A node repeats a proposal until it finds the verdict, so the same transaction can enter the log more than once. The
//! state machine looks each one up here first, and answers a repetition with the stored verdict instead of applying it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Refusal, Verdict};
use litefs_py_base::{Boot, TransactionId};

/// How many verdicts are kept for each node. A node asks again only about proposals that it still waits for, and it has
/// at most one for each database, so this is far more than it needs. All nodes must use the same value, or they would
/// decide differently. Changing it therefore needs a new command that all nodes apply.
pub const KEPT_VERDICTS: usize = 1024;

/// Identifies a transaction of one node by its boot and sequence number. It sorts in the order in which the node made
/// them.
type Number = (Boot, u64);

/// The verdicts on the transactions of one node, the last [`KEPT_VERDICTS`] of them.
///
/// Once the limit is reached, the count stays there and the lowest kept number only rises. Every lower transaction is
/// permanently forgotten, whether it was decided or came far too late, and is never decided again. Otherwise a
/// transaction whose verdict was dropped could be accepted a second time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct NodeVerdicts {
    kept: BTreeMap<Number, Verdict>,
}

impl NodeVerdicts {
    /// Returns the verdict on a transaction of this node, or `None` if it is not decided yet.
    pub(super) fn get(&self, id: TransactionId) -> Option<Verdict> {
        let number = (id.boot, id.sequence);
        self.kept
            .get(&number)
            .copied()
            .or_else(|| self.is_forgotten(number).then_some(Verdict::Refused(Refusal::Forgotten)))
    }

    /// Returns the number of the node's latest transaction that has a verdict.
    pub(super) fn last(&self) -> Option<Number> {
        self.kept.keys().next_back().copied()
    }

    fn is_forgotten(&self, number: Number) -> bool {
        self.kept.len() >= KEPT_VERDICTS
            && self.kept.first_key_value().is_some_and(|(lowest, _)| number < *lowest)
    }

    /// Stores the verdict on a transaction for which [`Self::get`] returned `None`. Drops the oldest one if necessary.
    pub(super) fn keep(&mut self, id: TransactionId, verdict: Verdict) {
        self.kept.insert((id.boot, id.sequence), verdict);
        while self.kept.len() > KEPT_VERDICTS {
            self.kept.pop_first();
        }
    }

    /// Whether [`Self::keep`] could have produced this value. Used to validate what was read from disk.
    pub(super) fn is_consistent(&self) -> bool {
        self.kept.len() <= KEPT_VERDICTS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::{Incarnation, NodeId};

    fn id(boot: u64, sequence: u64) -> TransactionId {
        TransactionId { node: NodeId(1), boot: Boot(boot), sequence }
    }

    fn accepted(index: u64) -> Verdict {
        Verdict::Accepted { incarnation: Incarnation(1), index }
    }

    const FORGOTTEN: Option<Verdict> = Some(Verdict::Refused(Refusal::Forgotten));

    #[test]
    fn the_latest_verdicts_are_kept_across_boots_and_older_ones_stay_forgotten() {
        let mut verdicts = NodeVerdicts::default();
        let kept = KEPT_VERDICTS as u64;
        for sequence in 10..10 + kept {
            verdicts.keep(id(1, sequence), accepted(sequence));
        }
        assert_eq!(verdicts.get(id(1, 10)), Some(accepted(10)));
        assert_eq!(verdicts.get(id(1, 10 + kept)), None, "a newer one is yet to be judged");
        assert_eq!(verdicts.get(id(2, 0)), None, "one of a later boot is newer");

        verdicts.keep(id(2, 0), accepted(7));
        assert_eq!(verdicts.get(id(1, 10)), FORGOTTEN);
        assert_eq!(verdicts.get(id(1, 11)), Some(accepted(11)));
        assert_eq!(verdicts.get(id(2, 0)), Some(accepted(7)));
        assert!(verdicts.is_consistent());
    }

    #[test]
    fn a_late_transaction_is_decided_only_until_the_verdicts_are_full() {
        let mut verdicts = NodeVerdicts::default();
        verdicts.keep(id(1, 100), accepted(1));
        assert_eq!(verdicts.get(id(1, 99)), None);
        for sequence in 101..100 + KEPT_VERDICTS as u64 {
            verdicts.keep(id(1, sequence), accepted(1));
        }
        assert_eq!(verdicts.get(id(1, 99)), FORGOTTEN, "full: it would be forgotten at once");
        verdicts.keep(id(3, 1), accepted(2));
        assert_eq!(verdicts.get(id(1, 99)), FORGOTTEN);
        assert_eq!(verdicts.get(id(1, 100)), FORGOTTEN);
    }
    #[test]
    fn too_many_verdicts_are_inconsistent() {
        let kept = (0..KEPT_VERDICTS as u64).map(|n| ((Boot(1), n), accepted(n))).collect();
        let mut verdicts = NodeVerdicts { kept };
        assert!(verdicts.is_consistent());
        verdicts.kept.insert((Boot(2), 0), accepted(0));
        assert!(!verdicts.is_consistent());
    }
}
