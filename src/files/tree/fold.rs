//! The steps by which a transaction of the tree *folds* the records, that is, stores their changes for good.
//!
//! A *record* describes a change in the directory of an application. Only the node with the application's *grant*, the
//! right to run it, makes records there, and sends them to the Raft log later. Each node replays them into the
//! *overlay*, pages in memory on top of the stored tree. A fold commits those pages together with *marks*: the number
//! of the last folded record of each node and directory, so that no record is replayed twice.

use std::sync::Arc;

use super::Tree;
use crate::error::Result;
use crate::records::{FoldInput, RecordRun, set_aside_lost};
use crate::tables::Tables;
use litefs_py_logic::cluster::Marks;
use litefs_py_store::OwnConnection;

/// Returns the keys of what this node has changed by records that the log may lack. The other nodes may learn of those
/// changes only through the fold.
pub(super) fn keys_of_uncommitted_records(input: &FoldInput) -> impl Iterator<Item = u64> {
    input.uncommitted.iter().flat_map(RecordRun::keys)
}

impl Tree {
    /// Begins the connection's transaction, with the pages of the overlay among its written pages.
    pub(super) fn begin_with_pages_of_records(
        &self,
        connection: &mut OwnConnection,
    ) -> Result<FoldInput> {
        let mut overlay = self.overlay.lock();
        let applications = self.begin_with_overlay(&mut overlay, connection)?;
        Ok(overlay.fold_input(applications, self.databases.cluster(), &self.own_records))
    }

    /// Completes a fold. The pages of the records are in the transaction already, so this stores their marks. It also
    /// moves the content of lost records to `lost+found`. A record is lost if its grant ended before the log had it.
    pub(super) fn complete_fold(&self, tables: &Tables<'_>, input: &FoldInput) -> Result<()> {
        tables.marks().raise_all(&input.marks)?;
        for lost in &input.lost {
            self.own_records.note_loss(lost, set_aside_lost(tables, lost, self.defaults)?);
        }
        Ok(())
    }

    /// Whether the grants have changed since the fold began. The transaction may then have changed a directory whose
    /// last records it has not seen.
    pub(super) fn may_have_missed_records(&self, input: &FoldInput) -> bool {
        !Arc::ptr_eq(&input.applications, &self.databases.cluster().applications())
    }

    /// Returns the marks for [`Self::drop_folded_records`]. They are not read if this node has no records.
    pub(super) fn marks_for_dropping_records(&self, tables: &Tables<'_>) -> Result<Marks> {
        if self.own_records.is_empty() { Ok(Marks::default()) } else { tables.marks().all() }
    }

    /// Drops this node's records up to the `marks` of a committed fold.
    pub(super) fn drop_folded_records(&self, marks: &Marks) {
        // A reader that has begun on the previous tree still needs the folded records. It holds the overlay's
        // lock while it replays them, so they are dropped under that lock.
        let _overlay = self.overlay.lock();
        self.own_records.drop_folded(self.databases.cluster().own_id(), marks);
    }
}
