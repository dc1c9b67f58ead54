//! Gives out the ids of this node's transactions, which consist of the node, a boot number and a sequence number. No id
//! is used twice, or the Raft log's decision on one transaction would be taken for that on another.
//!
//! The boot number comes from the data directory and the clock. Both go back when a machine is restored from an image,
//! so the log may already have transactions with this boot number, or with a higher one.

use parking_lot::Mutex;

use litefs_py_base::{Boot, NodeId, TransactionId};

/// The source of this node's transaction ids.
pub struct TransactionIds {
    next: Mutex<TransactionId>,
}

/// The sequence begins at random. So two processes with one boot number use different ids, even before this node has
/// applied those of the other one.
fn first_id(node: NodeId, boot: Boot) -> TransactionId {
    TransactionId { node, boot, sequence: 1 + u64::from(rand::random::<u32>()) }
}

impl TransactionIds {
    pub fn new(node: NodeId, boot: Boot) -> Self {
        Self { next: Mutex::new(first_id(node, boot)) }
    }

    /// Returns the next id.
    pub fn take(&self) -> TransactionId {
        let mut next = self.next.lock();
        let id = *next;
        next.sequence += 1;
        id
    }

    /// Notes that the log has this transaction of this node, so that all later ids are higher. The log refuses old ids
    /// whose outcome it has forgotten.
    pub fn note_used(&self, id: TransactionId) {
        let mut next = self.next.lock();
        if (id.boot, id.sequence) >= (next.boot, next.sequence) {
            *next = first_id(next.node, Boot(id.boot.0.saturating_add(1)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_processes_with_one_boot_number_use_different_ids() {
        let first = |_| TransactionIds::new(NodeId(1), Boot(7)).take().sequence;
        let sequences: std::collections::BTreeSet<u64> = (0..4).map(first).collect();
        assert!(sequences.len() > 1);
    }

    #[test]
    fn only_an_id_that_this_process_has_not_reached_changes_the_boot_number() {
        let ids = TransactionIds::new(NodeId(1), Boot(7));
        let own = ids.take();
        ids.note_used(own);
        ids.note_used(TransactionId { boot: Boot(6), sequence: u64::MAX, ..own });
        assert_eq!(ids.take(), TransactionId { sequence: own.sequence + 1, ..own });
        ids.note_used(TransactionId { sequence: own.sequence + 2, ..own });
        assert_eq!(ids.take().boot, Boot(8));
        ids.note_used(TransactionId { boot: Boot(90), sequence: 1, ..own });
        assert_eq!(ids.take().boot, Boot(91));
    }
}
