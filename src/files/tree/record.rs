//! Makes a change of the tree as a *record*: a short [description](crate::records), which all nodes replay in memory.
//!
//! An application (a service that the cluster supervises) runs on one node at a time. That node has its *grant*, and is
//! the only one that may write the application's directory. So its changes there cannot conflict, and need no
//! transaction in the Raft log. The pages that records have changed lie over the stored tree, as the *overlay*.

use std::ops::Range;

use super::Tree;
use crate::error::Result;
use crate::records::{Durability, OwnRecord, Record, SoleWriter};
use crate::tables::{Action, Tables};
use litefs_py_store::{OwnConnection, off_worker};

/// With a larger overlay, a change becomes a transaction, which folds the records. That still fits into one Raft entry.
const OVERLAY_BYTES_MAX: u64 = 768 << 10;

/// A change that has run on a connection, and that nobody else sees yet.
struct DescribedChange<T> {
    value: T,
    record: Record,
    /// Identifies the changed names and entries, for which the other nodes drop their caches.
    changed_keys: Vec<u64>,
}

/// Runs `work`, which takes its new ids from `numbers`, and describes what it has done.
fn run_and_describe<T>(
    tables: &Tables<'_>,
    numbers: Range<i64>,
    work: &dyn Fn(&Tables<'_>) -> Result<Option<T>>,
) -> Result<Option<DescribedChange<T>>> {
    tables.transaction().use_reserved(numbers);
    let Some(value) = work(tables)? else { return Ok(None) };
    let record = Record {
        number: tables.next_number()?,
        time_ns: tables.now_ns(),
        actions: tables.take_performed(),
    };
    Ok(Some(DescribedChange { value, record, changed_keys: tables.transaction().take_changed() }))
}

impl Tree {
    /// Runs `work`, and makes a record of its changes, which readers on this node see from then on. `writer` names the
    /// application's directory and the grant. New ids come from the reserved `numbers`, which are advanced.
    /// `durability` says when the record has to reach a quorum. Returns the result of `work`, and the record's number.
    ///
    /// `None` means that nothing was changed, and the caller has to use a transaction. That is the case if `work`
    /// returns `None`, the grant has ended, the overlay is full, or the journal fails. It is also the case if a growing
    /// tree would not leave `reserve_bytes` of the disk free. The transaction then reports that error.
    pub fn record<T>(
        &self,
        writer: &SoleWriter,
        numbers: &mut Range<i64>,
        (durability, reserve_bytes): (Durability, u64),
        work: &dyn Fn(&Tables<'_>) -> Result<Option<T>>,
    ) -> Result<Option<(T, i64)>> {
        let make_record = |connection: &mut OwnConnection| {
            // Check that a record is possible.
            let (applications, overlay_generation, overlay_bytes) = {
                let mut overlay = self.overlay.lock();
                let applications = self.begin_with_overlay(&mut overlay, connection)?;
                (applications, overlay.generation(), overlay.bytes())
            };
            let own_id = self.databases.cluster().own_id();
            if !applications.has_grant(own_id, &writer.directory, writer.epoch)
                || overlay_bytes > OVERLAY_BYTES_MAX
            {
                return Ok(None);
            }

            // Run the change. So far, its pages are only in the connection.
            let pages_before = connection.pages();
            let describe = |tables: &Tables<'_>| run_and_describe(tables, numbers.clone(), work);
            let Some(DescribedChange { value, record, changed_keys }) =
                self.with_tables(connection, describe)?
            else {
                return Ok(None);
            };
            if record.actions.is_empty() {
                return Ok(Some((value, record.number)));
            }
            let has_grown = connection.pages() > pages_before;
            if has_grown && self.check_growth(connection.pages(), reserve_bytes).is_err() {
                return Ok(None);
            }

            // Write the journal before the overlay, so that a killed daemon forgets no change that a reader has seen.
            // `add_record` puts the record in order with the application's SQLite commits that no quorum has yet, and
            // says whether it follows one.
            let own_record = OwnRecord::new(writer.clone(), &record, durability, changed_keys)?;
            let mut overlay = self.overlay.lock();
            let revision_before = self.revision();
            let add_to_journal = |follows_commit| {
                self.own_records
                    .add(OwnRecord { follows_pending_commit: follows_commit, ..own_record })
            };
            if self.databases.cluster().add_record(writer.epoch, add_to_journal).is_err() {
                return Ok(None);
            }
            // If the overlay has changed while `work` ran, the next reader rebuilds it, including this record.
            overlay.add(connection, overlay_generation, (own_id, &writer.directory), record.number);
            if !record.actions.iter().any(Action::changes_paths) {
                self.lookups.keep_paths(revision_before, self.revision());
            }
            Ok(Some((value, record.number)))
        };
        let recorded = off_worker(|| self.with_connection(&make_record))?;
        if let Some((_, number)) = &recorded {
            // The record's own number is the last one that was allocated.
            numbers.start = *number + 1;
        }
        Ok(recorded)
    }
}
