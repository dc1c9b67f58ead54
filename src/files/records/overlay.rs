//! The *overlay*: pages in memory that let plain SQL see the changes of files that are not in the database yet.
//!
//! The *tree* is the replicated SQLite database that stores all ordinary files. A transaction of the tree for each
//! `rename` or `mkdir` would be slow. But only one node at a time has the *grant*, the right to run an application and
//! write its directory. That node describes each such change in a small numbered *record* instead, and sends its
//! records to the Raft log in *batches*. Readers have to see those changes, although the stored tree lacks them.
//!
//! The daemon uses the tree through an [`OwnConnection`], a SQLite connection whose writes stay in memory. The
//! [`Overlay`] keeps the pages that were written so, and later connections read them on top of the stored tree.
//! For example, an application on n1 renames a file:
//!
//! 1. n1 runs the SQL of the rename and makes record 7. [`Overlay::add`] keeps the changed pages.
//! 2. The log brings the batch with record 7 to n2. Before n2's next read, [`Overlay::update_and_attach`] *replays* the
//!    record: it runs the same change there, and keeps the pages. On n1, it also replays the node's own records
//!    (`own_records`) whenever the overlay has to be rebuilt.
//! 3. The next real transaction of the tree commits the overlay's pages along with its own. That is called a *fold*,
//!    and [`Overlay::fold_input`] tells it which records it includes.
//! 4. The stored tree has changed, so the next `update_and_attach` empties the overlay and builds it anew.

use std::sync::Arc;

use super::own::OwnRecords;
use super::replay::ReplayProgress;
use super::run::RecordRun;
use crate::error::Result;
use crate::tables::Tables;
use litefs_py_base::{NodeId, Position};
use litefs_py_commit::ClusterView;
use litefs_py_logic::cluster::Marks;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_store::{OwnConnection, OwnPages};

/// Calls its second argument within one SQLite transaction on the connection. [`crate::tree`] supplies it, because only
/// that module can set up the [`Tables`].
pub type TransactionRunner<'a> =
    &'a dyn Fn(&OwnConnection, &mut dyn FnMut(&Tables<'_>) -> Result<()>) -> Result<()>;

/// What an overlay was built on. It has to be rebuilt when either part changes.
struct Basis {
    /// The last transaction of the stored tree, with its checksum.
    tree_position: Position,
    /// The applications with their grants, which decide whether this node's records still count.
    applications: Arc<Applications>,
}

/// The replayed records, as changed pages of the tree. While its basis stays the same, it only grows.
#[derive(Default)]
pub struct Overlay {
    /// `None` means that the overlay is invalid, and has to be rebuilt before its next use.
    basis: Option<Basis>,
    pages: OwnPages,
    /// Which records the stored tree and `pages` together have: the last replayed batch, and the `marks`, which are the
    /// number of the last record for each node and directory.
    progress: ReplayProgress,
    /// See [`Self::generation`].
    generation: u64,
}

/// What a transaction that is built on the overlay has to know in order to fold it.
pub struct FoldInput {
    /// The grants under which the overlay was built.
    pub applications: Arc<Applications>,
    /// For each node and directory, the number of the last record that the overlay has.
    pub marks: Marks,
    /// This node's records that the overlay has, and the log may lack. Each [`RecordRun`] has the consecutive records
    /// of one directory under one grant.
    pub uncommitted: Vec<RecordRun>,
    /// This node's records whose grant has ended before the log got them. They never take effect.
    pub lost: Vec<RecordRun>,
}

impl Overlay {
    pub fn bytes(&self) -> u64 {
        self.pages.bytes()
    }

    /// Lays the overlay over a connection that has just begun on the stored tree, and replays the records that are new.
    ///
    /// Returns false if the connection's tree is too old, so that the caller has to begin again. That happens if a fold
    /// was committed after the connection began. This node has then dropped the folded batches from memory, and the
    /// connection could see their changes neither in its tree nor by a replay.
    ///
    /// The caller must read `applications` before the connection begins. In the log, the batches of a grant precede its
    /// end. So if `applications` shows that a grant has ended, the tree and the batches that are read later have all of
    /// its committed records.
    pub fn update_and_attach(
        &mut self,
        connection: &mut OwnConnection,
        applications: &Arc<Applications>,
        (cluster, own_records): (ClusterView<'_>, &OwnRecords),
        run_transaction: TransactionRunner<'_>,
    ) -> Result<bool> {
        let tree_position = connection.position();
        let was_reset = self.reset_if_outdated(tree_position, applications);
        let Some(new_batches) =
            cluster.batches_on_top_of(tree_position.txid, self.progress.last_batch_index)
        else {
            return Ok(false);
        };
        connection.set_overlay(&self.pages);

        let has_tree = tree_position != Position::EMPTY;
        if has_tree && (was_reset || !new_batches.is_empty()) {
            // The overlay is invalid until the replay has succeeded, because after a failure its progress is ahead of
            // its pages.
            self.invalidate();
            // The transaction runs even without records, because it upgrades a tree of an old format in memory. Those
            // pages then become a part of the overlay, and the next reader need not do that again.
            run_transaction(connection, &mut |tables| {
                self.progress.replay_new(tables, &new_batches, applications, cluster, own_records)
            })?;
            // The connection goes on seeing these pages, as a part of the overlay.
            let has_new_pages = connection.move_writes_into(&mut self.pages);
            if has_new_pages {
                self.generation += 1;
            }
        }
        self.basis = Some(Basis { tree_position, applications: Arc::clone(applications) });
        Ok(true)
    }

    fn invalidate(&mut self) {
        self.basis = None;
    }

    /// Empties the overlay if it is invalid, or if the stored tree or the grants have changed. Returns whether it did.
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

    /// Returns a counter by which [`Self::add`] notices that the overlay was reset, or has replayed something, while a
    /// record was being made. `add` itself need not raise it, because this node makes only one record at a time.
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
            self.progress.marks.raise(node, directory, number);
        } else {
            self.invalidate();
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
        // The `epoch` identifies the grant under which the records were made.
        let (uncommitted, lost) = unlogged.into_iter().partition(|records| {
            applications.has_grant(own_id, &records.writer.directory, records.writer.epoch)
        });
        FoldInput { applications, marks: self.progress.marks.clone(), uncommitted, lost }
    }
}
