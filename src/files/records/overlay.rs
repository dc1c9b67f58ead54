//! The tree as this node shows it: the stored pages, and those that records have changed since.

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

/// It is valid for one position of the tree and one set of grants, and is made anew when either changes. Meanwhile it
/// only grows: by the batches that arrive, and by this node's new records.
#[derive(Default)]
pub struct Overlay {
    basis: Option<(Position, Arc<Applications>)>,
    pages: OwnPages,
    /// How far `pages` has the records.
    marks: Marks,
    /// `marks` includes those of the tree, which are read when the first record is replayed.
    has_stored_marks: bool,
    /// The entry of the last batch in `pages`.
    index: u64,
    stamp: u64,
}

/// What a transaction that folds the overlay has to know.
pub struct Shown {
    pub applications: Arc<Applications>,
    pub marks: Marks,
    /// This node's records that the overlay has, and the log may lack.
    pub uncommitted: Vec<Uncommitted>,
    pub lost: Vec<Uncommitted>,
}

impl Overlay {
    pub fn bytes(&self) -> u64 {
        self.pages.bytes()
    }

    /// Shows all records to a connection that has just begun. The caller has read `applications` before that, so this
    /// node has received all batches of the epochs that have ended there. Returns false if the connection has to begin
    /// again, on a newer tree.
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
        // If this fails halfway, the marks are ahead of the pages.
        self.basis = None;
        let me = cluster.me();
        // It also runs without records, so that a tree of an old format is raised once, and not for each reader.
        run(connection, &mut |tables| {
            if batches.is_empty() && own.is_empty() {
                return Ok(());
            }
            if !self.has_stored_marks {
                let stored = tables.marks().all()?;
                own.drop_folded(me, &stored);
                self.marks.raise_to(&stored);
                self.has_stored_marks = true;
            }
            batches.iter().try_for_each(|batch| self.replay_batch(tables, batch))?;
            for unshown in own.after(|directory| self.marks.of(me, directory)) {
                let directory = &unshown.writer.directory;
                let is_granted = applications.has_grant(me, directory, unshown.writer.epoch);
                let logged = cluster.logged_number(directory);
                for own in unshown.records.iter().filter(|own| is_granted || own.number <= logged) {
                    self.replay(tables, me, directory, &own.bytes)?;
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

    /// It changes whenever the overlay does, except by [`Self::add`].
    pub fn stamp(&self) -> u64 {
        self.stamp
    }

    /// Takes what the connection has written for this node's new record. If the overlay has changed since the connection
    /// began at `stamp`, the next reader makes it anew.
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

    /// Call it right after [`Self::show`], with the same `applications`.
    pub fn shown(
        &self,
        applications: Arc<Applications>,
        cluster: ClusterView<'_>,
        own: &OwnRecords,
    ) -> Shown {
        let me = cluster.me();
        let unlogged = own.after(|directory| cluster.logged_number(directory));
        let (uncommitted, lost) = unlogged
            .into_iter()
            .partition(|it| applications.has_grant(me, &it.writer.directory, it.writer.epoch));
        Shown { applications, marks: self.marks.clone(), uncommitted, lost }
    }
}
