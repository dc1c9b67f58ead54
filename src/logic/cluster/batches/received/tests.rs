use super::*;
use crate::cluster::{Batch, Commit, Payload};
use litefs_py_base::{Boot, Checksum, Position, TransactionId, Txid};

const ID: TransactionId = TransactionId { node: NodeId(1), boot: Boot(1), sequence: 1 };

fn records(last_number: i64) -> Command {
    let batch =
        Batch { directory: "web".into(), epoch: 1, last_number, records: bytes::Bytes::new() };
    Command::Records { id: ID, batch }
}

fn tree(txid: u64) -> Command {
    Command::Commit(Commit {
        id: ID,
        database: DatabaseName::tree(),
        incarnation: None,
        base: Position::EMPTY,
        new: Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG) },
        page_size: 4096,
        pages: 1,
        payload: Payload::Inline(bytes::Bytes::new()),
    })
}

fn received(commands: &[Command]) -> ReceivedBatches {
    let mut batches = ReceivedBatches::default();
    for (index, command) in (1..).zip(commands) {
        batches.apply(index, command);
    }
    batches
}

fn shown(batches: &ReceivedBatches, txid: u64) -> Option<Vec<i64>> {
    Some(batches.on_top_of(txid, 0)?.iter().map(|it| it.batch.last_number).collect())
}

#[test]
fn a_batch_is_shown_only_on_the_tree_that_precedes_it_in_the_log() {
    let batches = received(&[tree(1), records(10), tree(2), records(20)]);
    assert_eq!(
        [0, 1, 2].map(|txid| shown(&batches, txid).unwrap()),
        [vec![], vec![10], vec![10, 20]]
    );
}

/// A node must not lose records that its tree does not show yet.
#[test]
fn a_node_whose_tree_lags_keeps_the_batches_that_the_state_has_dropped() {
    let mut batches =
        received(&[tree(1), records(10), tree(2), Command::Folded { id: ID, index: 2 }]);
    batches.drop_folded(1);
    assert_eq!(shown(&batches, 1), Some(vec![10]));
    assert!(batches.in_state().is_empty() && !batches.is_folded(4, 1) && batches.is_folded(4, 2));
    batches.drop_folded(2);
    assert_eq!([1, 2].map(|txid| shown(&batches, txid)), [None, Some(vec![])]);
}

#[test]
fn a_batch_that_was_overtaken_does_not_lower_the_last_number() {
    let batches = received(&[tree(1), records(20), records(10)]);
    assert_eq!(batches.last_record(ID.node, "web").map(|last| last.number), Some(20));
}
