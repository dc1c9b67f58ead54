//! The *overlay*: pages in memory that let plain SQL see the changes of files that the stored tree does not have yet.
//!
//! The *tree* is the replicated SQLite database of all ordinary files. The node that has the right to run an application
//! (its *grant*) does not write the tree for each change in the application's directory. It makes a numbered *record* of
//! the change instead, which goes through three stages:
//!
//! | The record is | How the overlay gets it |
//! |---|---|
//! | Only on the node that made it | [`Overlay::add`] takes over the pages that the change has just written |
//! | In the Raft log, in a *batch* | [`Overlay::update_and_attach`] replays it before each read or transaction |
//! | *Folded*: a transaction has committed the overlay's pages | It is in the stored tree, and the overlay starts anew |
//!
//! So a record can arrive more than once. A *mark*, the number of the last applied record of one node in one directory,
//! keeps it from being applied twice.

use std::sync::Arc;

use super::own::OwnRecords;
use super::record::Record;
use super::run::RecordRun;
use crate::error::Result;
use crate::tables::Tables;
use litefs_py_base::{NodeId, Position};
use litefs_py_commit::ClusterView;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::cluster::{LoggedBatch, Marks};
use litefs_py_store::{OwnConnection, OwnPages};

/// Calls its second argument within one SQLite transaction on the connection. [`crate::tree`] supplies it, because only
/// that module can set up the [`Tables`].
pub type RunTransaction<'a> =
    &'a dyn Fn(&OwnConnection, &mut dyn FnMut(&Tables<'_>) -> Result<()>) -> Result<()>;

/// What an overlay was built on. It has to be rebuilt when either part changes.
struct Basis {
    tree_position: Position,
    /// The applications with their grants.
    applications: Arc<Applications>,
}

/// The replayed records, as changed pages of the tree. While its basis stays the same, it only grows.
#[derive(Default)]
pub struct Overlay {
    /// `None` forces a rebuild.
    basis: Option<Basis>,
    pages: OwnPages,
    /// Which records the stored tree and `pages` together have.
    marks: Marks,
    /// Whether `marks` includes those of the stored tree yet. They are read only when there is a record to replay.
    has_stored_marks: bool,
    /// The index in the Raft log of the last batch in `pages`.
    last_batch_index: u64,
    /// See [`Self::generation`].
    generation: u64,
}

/// What a transaction that is built on the overlay has to know in order to fold it.
pub struct FoldInput {
    /// The grants under which the overlay was built.
    pub applications: Arc<Applications>,
    pub marks: Marks,
    /// This node's records that the overlay has, and the log may lack.
    pub uncommitted: Vec<RecordRun>,
    /// This node's records whose grant has ended before the log got them. They never take effect.
    pub lost: Vec<RecordRun>,
}

impl Overlay {
    pub fn bytes(&self) -> u64 {
        self.pages.bytes()
    }

    /// Replays the records that are new, and lays the overlay over a connection that has just begun on the stored tree.
    ///
    /// Returns false if the connection has to begin again. Its tree is then from before a fold whose batches this node
    /// has dropped already.
    ///
    /// The caller must read `applications` before the connection begins. The batches of a grant precede its end in the
    /// log, so this node then has all batches of each ended grant, and mistakes no committed record for a lost one.
    pub fn update_and_attach(
        &mut self,
        connection: &mut OwnConnection,
        applications: &Arc<Applications>,
        (cluster, own_records): (ClusterView<'_>, &OwnRecords),
        run_transaction: RunTransaction<'_>,
    ) -> Result<bool> {
        let tree_position = connection.position();
        let was_reset = self.reset_if_outdated(tree_position, applications);
        let Some(new_batches) =
            cluster.batches_on_top_of(tree_position.txid, self.last_batch_index)
        else {
            return Ok(false);
        };
        connection.set_overlay(&self.pages);

        let has_tree = tree_position != Position::EMPTY;
        if has_tree && (was_reset || !new_batches.is_empty()) {
            // If the replay fails halfway, the marks are ahead of the pages, and the next call has to rebuild.
            self.basis = None;
            // The transaction runs even without records, because it upgrades a tree of an old format in memory. Those
            // pages then become a part of the overlay, and the next reader need not do that again.
            run_transaction(connection, &mut |tables| {
                self.replay_new(tables, &new_batches, applications, cluster, own_records)
            })?;
            let has_new_pages = connection.move_writes_into(&mut self.pages);
            if has_new_pages {
                self.generation += 1;
            }
        }
        if self.basis.is_none() {
            self.basis = Some(Basis { tree_position, applications: Arc::clone(applications) });
        }
        Ok(true)
    }

    /// Empties the overlay if the stored tree or the grants have changed, and returns whether it did.
    fn reset_if_outdated(
        &mut self,
        tree_position: Position,
        applications: &Arc<Applications>,
    ) -> bool {
        let is_outdated = self.basis.as_ref().is_none_or(|basis| {
            basis.tree_position != tree_position || !Arc::ptr_eq(&basis.applications, applications)
        });
        if is_outdated {
            *self = Self { generation: self.generation + 1, ..Self::default() };
        }
        is_outdated
    }

    /// Replays `new_batches`, and then those of this node's records that the overlay still lacks.
    fn replay_new(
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

    /// Returns a counter that changes whenever the overlay is reset or replays something. [`Self::add`] need not change
    /// it, because this node makes only one record at a time.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Adds the pages that the connection has written for this node's new record with this `number`.
    ///
    /// `generation` is that of the overlay when the connection began. If the overlay has changed since, the pages do
    /// not fit on it. It is then invalidated, and the next reader rebuilds it, including the new record.
    pub fn add(
        &mut self,
        connection: &mut OwnConnection,
        generation: u64,
        (node, directory): (NodeId, &str),
        number: i64,
    ) {
        if generation == self.generation {
            connection.move_writes_into(&mut self.pages);
            self.marks.raise(node, directory, number);
        } else {
            self.basis = None;
        }
    }

    /// Describes the overlay for a fold. Call it right after [`Self::update_and_attach`], with the same `applications`.
    pub fn fold_input(
        &self,
        applications: Arc<Applications>,
        cluster: ClusterView<'_>,
        own_records: &OwnRecords,
    ) -> FoldInput {
        let own_id = cluster.own_id();
        let unlogged =
            own_records.records_after(|directory| cluster.last_logged_record_number(directory));
        let (uncommitted, lost) = unlogged.into_iter().partition(|records| {
            applications.has_grant(own_id, &records.writer.directory, records.writer.epoch)
        });
        FoldInput { applications, marks: self.marks.clone(), uncommitted, lost }
    }
}
