//! The *overlay*: the pages in memory by which the tree that this node shows differs from the stored one.
//!
//! The *tree* is the replicated SQLite database of all ordinary files. An *application* is a service that the cluster
//! runs on one node at a time, and that node has its *grant*. It logs each change in the application's directory as a
//! *record*, a small description with a rising number. Records reach the Raft log in *batches*, and only a later
//! transaction stores them in the tree, which is called *folding*.
//!
//! Until then, all code should see the records with plain SQL. So this module replays them on a connection whose
//! written pages stay in memory, and lays those pages over each later connection. [`crate::tree`] uses it in three
//! ways:
//!
//! - Each read or transaction begins with [`Overlay::update_and_attach`], which replays the records that are new.
//! - When this node makes a record, its change has just run on a connection. [`Overlay::add`] takes over those pages.
//! - A transaction that is to be committed includes the overlay's pages, and so folds them ([`Overlay::fold_input`]).
//!
//! A *mark* is the number of the last applied record of one node in one directory. It keeps a record from being
//! replayed twice.

use std::sync::Arc;

use super::own::{OwnRecords, Uncommitted};
use super::record::Record;
use crate::error::Result;
use crate::tables::Tables;
use litefs_py_base::{NodeId, Position};
use litefs_py_commit::ClusterView;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::cluster::{LoggedBatch, Marks};
use litefs_py_store::{OwnConnection, OwnPages};

/// A function that calls its second argument within one SQLite transaction on the connection.
pub type RunTransaction<'a> =
    &'a dyn Fn(&OwnConnection, &mut dyn FnMut(&Tables<'_>) -> Result<()>) -> Result<()>;

/// The replayed records, as changed pages of the tree.
///
/// It is valid for one position of the stored tree and one set of grants, and is rebuilt when either changes. Meanwhile
/// it only grows: by the batches that arrive, and by this node's new records.
#[derive(Default)]
pub struct Overlay {
    /// The position of the stored tree, and the applications with their grants, for which it is valid. `None` forces a
    /// rebuild.
    basis: Option<(Position, Arc<Applications>)>,
    pages: OwnPages,
    /// Up to which records the stored tree and `pages` together are up to date.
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
    pub uncommitted: Vec<Uncommitted>,
    /// This node's records whose grant has ended before the log got them. They never take effect.
    pub lost: Vec<Uncommitted>,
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
    /// The caller must read `applications` before the connection begins. That guarantees that this node has received
    /// all batches of each grant that has ended according to `applications`.
    pub fn update_and_attach(
        &mut self,
        connection: &mut OwnConnection,
        applications: &Arc<Applications>,
        (cluster, own_records): (ClusterView<'_>, &OwnRecords),
        run_transaction: RunTransaction<'_>,
    ) -> Result<bool> {
        // Start from nothing if the stored tree or the grants have changed.
        let position = connection.position();
        let is_valid = self.basis.as_ref().is_some_and(|(basis_position, basis_applications)| {
            *basis_position == position && Arc::ptr_eq(basis_applications, applications)
        });
        if !is_valid {
            *self = Self { generation: self.generation + 1, ..Self::default() };
        }
        let Some(new_batches) = cluster.batches_on(position.txid, self.last_batch_index) else {
            return Ok(false);
        };
        connection.set_overlay(&self.pages);
        // There is nothing to replay without a tree, or if the overlay is up to date.
        if position == Position::EMPTY || (is_valid && new_batches.is_empty()) {
            self.basis.get_or_insert_with(|| (position, Arc::clone(applications)));
            return Ok(true);
        }
        // If the replay fails halfway, the marks are ahead of the pages, so the overlay is invalid until it succeeds.
        self.basis = None;
        // The transaction runs even without records, because it upgrades a tree of an old format in memory. Those pages
        // then become a part of the overlay, and the next reader need not do that again.
        run_transaction(connection, &mut |tables| {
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
        })?;
        let has_new_pages = connection.move_writes_into(&mut self.pages);
        if has_new_pages {
            self.generation += 1;
        }
        self.basis = Some((position, Arc::clone(applications)));
        Ok(true)
    }

    /// Replays this node's records that no batch has brought. A record that the log lacks is replayed only while its
    /// grant lasts, because it can never be committed afterwards.
    fn replay_own_records(
        &mut self,
        tables: &Tables<'_>,
        applications: &Applications,
        cluster: ClusterView<'_>,
        own_records: &OwnRecords,
    ) -> Result<()> {
        let own_id = cluster.own_id();
        for missing in own_records.records_after(|directory| self.marks.get(own_id, directory)) {
            let directory = &missing.writer.directory;
            let is_granted = applications.has_grant(own_id, directory, missing.writer.epoch);
            let last_logged = cluster.logged_number(directory);
            for record in &missing.records {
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

    /// Returns a counter that changes whenever the overlay does, except by [`Self::add`].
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
        let unlogged = own_records.records_after(|directory| cluster.logged_number(directory));
        let (uncommitted, lost) = unlogged.into_iter().partition(|records| {
            applications.has_grant(own_id, &records.writer.directory, records.writer.epoch)
        });
        FoldInput { applications, marks: self.marks.clone(), uncommitted, lost }
    }
}
