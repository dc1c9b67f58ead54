//! A [`RecordRun`] is a sequence of this node's [records](super), which is sent to the Raft log or lost as a whole.
//!
//! # Rules
//!
//! - **Batches leave no gap.** A batch has all records that its node does not know to be committed, even if an earlier
//!   batch had them. A node that applies it skips the records that it has already. Without it, one batch dies with a
//!   leader, and the next one renames an empty file over a good one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::record::{Durability, OwnRecord, SoleWriter};
use litefs_py_logic::cluster::Batch;
use litefs_py_logic::pending::UncommittedRecords;

/// Consecutive records of one [`SoleWriter`], in their order.
pub struct RecordRun {
    pub writer: SoleWriter,
    pub records: Vec<Arc<OwnRecord>>,
}

impl RecordRun {
    pub fn last_number(&self) -> i64 {
        self.records.last().map_or(0, |last| last.number)
    }

    pub fn bytes(&self) -> usize {
        self.records.iter().map(|record| record.bytes.len()).sum()
    }

    /// Returns the age of the oldest record that has to be sent by itself, or `None` if there is none. A record with
    /// [`Durability::WithNextRecord`] does not count, because it can wait for the next one.
    pub fn age(&self) -> Option<Duration> {
        let oldest =
            self.records.iter().find(|record| record.durability != Durability::WithNextRecord);
        oldest.map(|record| record.made_at.elapsed())
    }

    /// Returns the facts by which the crate `commit` decides when to send the records.
    pub fn summary(&self) -> UncommittedRecords {
        UncommittedRecords {
            epoch: self.writer.epoch,
            last_number: self.last_number(),
            bytes: self.bytes(),
            age: self.age(),
        }
    }

    /// Whether the call of one of the records has returned success without waiting for it (write-behind).
    pub fn has_write_behind(&self) -> bool {
        self.records.iter().any(|record| record.durability == Durability::WriteBehind)
    }

    /// Returns the keys that stand for the changed names and entries. The other nodes are told these ahead of the
    /// batch, so that their readers wait for it.
    pub fn keys(&self) -> Vec<u64> {
        let keys = self.records.iter().flat_map(|record| &record.keys);
        keys.copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the records as one batch. It begins with the first record that the log may lack, so a batch that died
    /// with a leader leaves no gap.
    pub fn batch(&self) -> Batch {
        let records: Vec<&[u8]> = self.records.iter().map(|record| &record.bytes[..]).collect();
        let SoleWriter { directory, epoch } = self.writer.clone();
        Batch {
            directory,
            epoch,
            last_number: self.last_number(),
            records: records.concat().into(),
        }
    }
}
