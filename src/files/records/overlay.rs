//! The *overlay*: the pages in memory by which the tree that this node shows differs from the stored one.
//!
//! The *tree* is the replicated SQLite database of all ordinary files. In an application's directory, changes are first
//! *records*, small descriptions that reach the Raft log in *batches*, and are stored in the tree only later
//! (*folded*). So that all code can read them with plain SQL, this module replays them on a connection whose written
//! pages stay in memory, and shows those pages to each later connection. [`crate::tree`] calls it at the start of each
//! transaction.
//!
//! *Marks* say up to which number the records of each node and directory are applied, so that none is replayed twice.
//! This node's own uncommitted records are shown only while it has their *grant*, the right to run the application.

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

/// Runs one transaction of SQLite on the connection.
pub type Run<'a> =
    &'a dyn Fn(&OwnConnection, &mut dyn FnMut(&Tables<'_>) -> Result<()>) -> Result<()>;

/// The replayed records, as changed pages of the tree.
///
/// It is valid for one position of the stored tree and one set of grants, and is rebuilt when either changes. Meanwhile
/// it only grows: by the batches that arrive, and by this node's new records.
#[derive(Default)]
pub struct Overlay {
    /// The position and the grants for which it is valid. `None` forces a rebuild.
    basis: Option<(Position, Arc<Applications>)>,
    pages: OwnPages,
    /// How far `pages` has the records.
    marks: Marks,
    /// `marks` includes those of the tree, which are read when the first record is replayed.
    has_stored_marks: bool,
    /// The index in the Raft log of the last batch in `pages`.
    index: u64,
    /// See [`Self::stamp`].
    stamp: u64,
}

/// What a transaction that is built on the overlay has to know in order to fold it.
pub struct FoldInput {
    /// The grants under which the overlay was built.
    pub applications: Arc<Applications>,
    pub marks: Marks,
    /// This node's records that the overlay has, and the log may lack.
    pub uncommitted: Vec<Uncommitted>,
    /// This node's records whose grant has ended before the log got them.
    pub lost: Vec<Uncommitted>,
}

impl Overlay {
    pub fn bytes(&self) -> u64 {
        self.pages.bytes()
    }

    /// Replays the records that are new, and shows the overlay to a connection that has just begun on the stored tree.
    /// Returns false if that tree is too old for the batches, so that the connection has to begin again.
    ///
    /// The caller has read `applications` before the connection began. So this node has received all batches of the
    /// grants that have ended there.
    pub fn show(
        &mut self,
        connection: &mut OwnConnection,
        applications: &Arc<Applications>,
        (cluster, own): (ClusterView<'_>, &OwnRecords),
        run: Run<'_>,
    ) -> Result<bool> {
        let position = connection.position();
        let is_valid = self
            .basis
            .as_ref()
            .is_some_and(|(at, grants)| *at == position && Arc::ptr_eq(grants, applications));
        if !is_valid {
            *self = Self { stamp: self.stamp + 1, ..Self::default() };
        }
        let shown = cluster.batches_on(position.txid, self.index);
        let Some(batches) = shown else {
            return Ok(false);
        };
        connection.show(&self.pages);
        if position == Position::EMPTY || (is_valid && batches.is_empty()) {
            self.basis.get_or_insert_with(|| (position, Arc::clone(applications)));
            return Ok(true);
        }
        // If the replay fails halfway, the marks are ahead of the pages, so the overlay is invalid until it succeeds.
        self.basis = None;
        let own_id = cluster.me();
        // This also runs without records, so that a tree of an old format is upgraded once, and not for each reader.
        run(connection, &mut |tables| {
            if batches.is_empty() && own.is_empty() {
                return Ok(());
            }
            if !self.has_stored_marks {
                let stored = tables.marks().all()?;
                own.drop_folded(own_id, &stored);
                self.marks.raise_to(&stored);
                self.has_stored_marks = true;
            }
            batches.iter().try_for_each(|batch| self.replay_batch(tables, batch))?;
            for unshown in own.after(|directory| self.marks.of(own_id, directory)) {
                let directory = &unshown.writer.directory;
                let is_granted = applications.has_grant(own_id, directory, unshown.writer.epoch);
                let logged = cluster.logged_number(directory);
                for own in unshown.records.iter().filter(|own| is_granted || own.number <= logged) {
                    self.replay(tables, own_id, directory, &own.bytes)?;
                }
            }
            Ok(())
        })?;
        self.stamp += u64::from(connection.keep(&mut self.pages));
        self.basis = Some((position, Arc::clone(applications)));
        Ok(true)
    }

    fn replay_batch(&mut self, tables: &Tables<'_>, logged: &LoggedBatch) -> Result<()> {
        self.index = logged.index;
        if !self.marks.has(logged) {
            self.replay(tables, logged.node, &logged.batch.directory, &logged.batch.records)?;
        }
        Ok(())
    }

    /// Applies those of the encoded `records` of one node and directory that the marks have not passed.
    fn replay(
        &mut self,
        tables: &Tables<'_>,
        node: NodeId,
        directory: &str,
        records: &[u8],
    ) -> Result<()> {
        for record in Record::decode_all(records)? {
            if self.marks.raise(node, directory, record.number) {
                record.replay(tables, node.0.cast_signed())?;
            }
        }
        Ok(())
    }

    /// Returns a counter that changes whenever the overlay does, except by [`Self::add`].
    pub fn stamp(&self) -> u64 {
        self.stamp
    }

    /// Adds the pages that the connection has written for this node's new record with this `number`. If the overlay has
    /// changed since the connection began at `stamp`, it is invalidated instead, and the next reader rebuilds it.
    pub fn add(
        &mut self,
        connection: &mut OwnConnection,
        stamp: u64,
        (node, directory): (NodeId, &str),
        number: i64,
    ) {
        if stamp == self.stamp {
            connection.keep(&mut self.pages);
            self.marks.raise(node, directory, number);
        } else {
            self.basis = None;
        }
    }

    /// Describes the overlay for a fold. Call it right after [`Self::show`], with the same `applications`.
    pub fn shown(
        &self,
        applications: Arc<Applications>,
        cluster: ClusterView<'_>,
        own: &OwnRecords,
    ) -> FoldInput {
        let own_id = cluster.me();
        let unlogged = own.after(|directory| cluster.logged_number(directory));
        let (uncommitted, lost) = unlogged
            .into_iter()
            .partition(|it| applications.has_grant(own_id, &it.writer.directory, it.writer.epoch));
        FoldInput { applications, marks: self.marks.clone(), uncommitted, lost }
    }
}
