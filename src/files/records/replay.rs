//! Applies each record exactly once to the [overlay](super::overlay), the tree of ordinary files as this node sees it.
//!
//! A *record* is a numbered change of the files in an application's directory, by the node that has the right to run
//! that application (its *grant*). It can reach the overlay from three places: the stored tree, a *batch* in the Raft
//! log, and this node's [`OwnRecords`]. A *mark*, the number of the last applied record of one node in one directory,
//! keeps it from being applied twice.

use std::sync::Arc;

use super::own::OwnRecords;
use super::record::Record;
use crate::error::Result;
use crate::tables::Tables;
use litefs_py_base::NodeId;
use litefs_py_commit::ClusterView;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::cluster::{LoggedBatch, Marks};

/// Which records an overlay has.
#[derive(Default)]
pub struct ReplayProgress {
    pub marks: Marks,
    /// Whether `marks` includes those of the stored tree yet. They are read only when there is a record to replay.
    has_stored_marks: bool,
    /// The index in the Raft log of the last replayed batch.
    pub last_batch_index: u64,
}

impl ReplayProgress {
    /// Replays `new_batches`, and then those of this node's records that the overlay still lacks.
    pub fn replay_new(
        &mut self,
        tables: &Tables<'_>,
        new_batches: &[Arc<LoggedBatch>],
        applications: &Applications,
        cluster: ClusterView<'_>,
        own_records: &OwnRecords,
    ) -> Result<()> {
        if new_batches.is_empty() && own_records.is_empty() {
            return Ok(());
        }
        if !self.has_stored_marks {
            let stored = tables.marks().all()?;
            // This node need not keep those of its records that the stored tree has.
            own_records.drop_folded(cluster.own_id(), &stored);
            self.marks.raise_to(&stored);
            self.has_stored_marks = true;
        }
        new_batches.iter().try_for_each(|batch| self.replay_batch(tables, batch))?;
        self.replay_own_records(tables, applications, cluster, own_records)
    }

    /// Replays this node's records above the marks. A record that the log lacks is replayed only while its grant lasts,
    /// because it can never be committed afterwards.
    fn replay_own_records(
        &mut self,
        tables: &Tables<'_>,
        applications: &Applications,
        cluster: ClusterView<'_>,
        own_records: &OwnRecords,
    ) -> Result<()> {
        let own_id = cluster.own_id();
        for run in own_records.records_after(|directory| self.marks.get(own_id, directory)) {
            let directory = &run.writer.directory;
            // An epoch is the number of a grant.
            let is_granted = applications.has_grant(own_id, directory, run.writer.epoch);
            // A batch may have been logged since the new batches were fetched.
            let last_logged = cluster.last_logged_record_number(directory);
            for record in &run.records {
                if is_granted || record.number <= last_logged {
                    self.replay(tables, own_id, directory, &record.bytes)?;
                }
            }
        }
        Ok(())
    }

    fn replay_batch(&mut self, tables: &Tables<'_>, logged: &LoggedBatch) -> Result<()> {
        self.last_batch_index = logged.index;
        if !self.marks.has(logged) {
            self.replay(tables, logged.node, &logged.batch.directory, &logged.batch.records)?;
        }
        Ok(())
    }

    /// Applies those of the encoded `records` of one node and directory that are above its mark, and raises the mark.
    fn replay(
        &mut self,
        tables: &Tables<'_>,
        node: NodeId,
        directory: &str,
        records: &[u8],
    ) -> Result<()> {
        for record in Record::decode_all(records)? {
            let is_new = self.marks.raise(node, directory, record.number);
            if is_new {
                record.replay(tables, node.0.cast_signed())?;
            }
        }
        Ok(())
    }
}
