//! Makes finished uploads visible to restores, by writing the objects that refer to them to the backup *target*, a
//! bucket or a directory. In the order of writing, these are:
//!
//! 1. The *catalog*, the target's index. It lists each database's *lines*, the directories with its backup files. It also
//!    has the *claim*, the token of the one leader that may write to the target.
//! 2. The *moments*, the restore points with the positions of all databases.
//! 3. The *head*, which names the newest moment, so that a restore notices if that moment is missing.
//!
//! An [`UploadSession`] is the state of one leader's backup to one target. It works in *rounds*, about one a second. A
//! round reads the cluster's committed state (`wanted`), uploads the databases of which the target lacks that state
//! (`pending`), and takes a moment, which waits in `moments` for those uploads. When they have ended,
//! [`UploadSession::write_catalog_and_moments`] runs. The rest of the session tells it what is needed by three flags:
//!
//! | Flag                 | Set when                                           | Effect                                |
//! |----------------------|----------------------------------------------------|---------------------------------------|
//! | `must_write_catalog` | the catalog has a change that restores need        | The catalog is written.               |
//! | `must_check_claim`   | an upload has ended, or somebody begins to wait    | The claim in the target is checked.   |
//! | `is_awaited`         | somebody waits, as `litefs-py backup now` does     | The head is written without delay.    |
//!
//! A moment is *complete* if the target has every database as of that moment. Moments expire, except those that
//! `retention` keeps as restore points: at midnight, or when a user names one
//! ([`UploadSession::name_or_forget_restore_point`]).

use std::time::Instant;

use super::UploadSession;
use crate::error::BackupError;
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::Naming;

/// How often the catalog is written while uploads only extend lines. Restores find such files without the catalog.
const CATALOG_WRITE_PERIOD_MS: i64 = 60_000;

/// How much of the cluster's data a restore finds in the target.
#[derive(Clone, Copy)]
pub struct Coverage {
    /// A restore finds everything up to this entry of the Raft log.
    pub complete_index: u64,
    /// Since when the target has lacked something, or `None` if it lacks nothing.
    pub lacking_since: Option<Instant>,
}

impl UploadSession {
    /// Writes the catalog, the moments and the head as needed, so that restores find what has been uploaded.
    pub fn write_catalog_and_moments(&mut self) -> Result<Coverage, BackupError> {
        let now_ms = self.context.cluster.now_ms();
        // The catalog comes first, because the moments refer to its lines.
        let is_claim_checked = self.write_or_check_catalog(now_ms)?;
        self.write_moments(now_ms, is_claim_checked)?;
        // `has_own_moment`: this leader, and not only an earlier one, has written a moment.
        if self.moments.written().has_own_moment() {
            // After midnight, this adds the daily restore point to the catalog in memory, and returns true. The next
            // call then writes the catalog.
            self.must_write_catalog =
                self.retention.keep_midnight_if_due(&self.context, &mut self.catalog)?;
        }
        Ok(self.coverage())
    }

    fn coverage(&self) -> Coverage {
        // The database that lags most decides. If none lags, the target has all up to the last moment.
        let oldest_backlog = self.pending.oldest_backlog();
        let mut complete_index =
            oldest_backlog.map_or(self.last_moment_index, |backlog| backlog.index);
        // Ordinary files are in the *tree*, an internal database, and the content of large ones in separate *blocks*.
        // A block that could not be uploaded is retried without a new entry in the log. The last entry counts as
        // incomplete during that retry, so that whoever waits for the entry also waits for the retry.
        if self.due_block_retry(&DatabaseName::tree()).is_some() {
            complete_index = complete_index.saturating_sub(1);
        }
        Coverage { complete_index, lacking_since: oldest_backlog.map(|backlog| backlog.since) }
    }

    /// Writes the catalog or checks its claim, as the flags demand. Returns whether it has done either. Both prove that
    /// this leader still owns the backup.
    fn write_or_check_catalog(&mut self, now_ms: i64) -> Result<bool, BackupError> {
        let addresses = self.context.cluster.addresses();
        self.must_write_catalog |= addresses != self.catalog.summary.addresses;
        self.catalog.summary.addresses = addresses;
        if !self.must_write_catalog && !self.must_check_claim {
            return Ok(false);
        }
        // Once in each period, a write takes the place of the check.
        let is_periodic_write_due = now_ms - self.catalog_written_ms >= CATALOG_WRITE_PERIOD_MS;
        if self.must_write_catalog || is_periodic_write_due {
            self.catalog.summary.index = self.wanted.index.max(self.catalog.summary.index);
            self.catalog.write(&self.context.target)?;
            self.catalog_written_ms = now_ms;
            // The files of the lines that this catalog has dropped may be removed from now on.
            self.removals.note_written_catalog(&self.catalog);
        } else {
            self.catalog.check_claim(&self.context.target)?;
        }
        self.must_write_catalog = false;
        self.must_check_claim = false;
        Ok(true)
    }

    /// Writes the moments that are ready, and then the head if that is due.
    fn write_moments(&mut self, now_ms: i64, is_claim_checked: bool) -> Result<(), BackupError> {
        // A moment stops waiting for a database that has no upload pending any more, and is then incomplete.
        self.moments.give_up_on_ended_uploads(|name| self.pending.contains(name));
        let has_new_moment = self.moments.write(&self.context.target, now_ms)?;
        // While changes keep coming, the head is written only periodically, or for somebody who waits.
        let is_quiet = !has_new_moment && self.pending.is_empty();
        let written = self.moments.written();
        let is_head_due = self.is_awaited
            || (is_quiet && written.head_lacks_newest_moment())
            || written.is_periodic_head_write_due(now_ms);
        if is_head_due {
            // All leaders write the same object, so a deposed one must not overwrite its successor's.
            if !is_claim_checked {
                self.catalog.check_claim(&self.context.target)?;
            }
            self.moments.write_head(&self.context.target, self.catalog.summary.claim)?;
        }
        // The wait is over once the target has a complete moment of the present state.
        if self.has_current_moment() {
            self.is_awaited = false;
        }
        Ok(())
    }

    /// Whether the target has a complete moment of what the cluster had at the last round.
    pub fn has_current_moment(&self) -> bool {
        self.moments.last_if_restorable().is_some()
    }

    /// Makes the current moment a named restore point, which never expires, or forgets such a name. It then writes the
    /// catalog.
    pub fn name_or_forget_restore_point(&mut self, naming: &Naming) -> Result<(), BackupError> {
        match naming {
            Naming::Keep(name) => {
                // Without a current moment, the caller has to repeat the request. The error `Busy` says so. It needs
                // the name of a database, for which the tree stands in.
                let moment = self
                    .moments
                    .last_if_restorable()
                    .ok_or(BackupError::Busy(DatabaseName::tree()))?;
                self.retention.keep_named(
                    &self.context,
                    &mut self.catalog,
                    moment,
                    name.as_str(),
                )?;
            }
            Naming::Forget(name) => self.retention.forget(&mut self.catalog, name.as_str())?,
        }
        self.must_write_catalog = true;
        self.write_catalog_and_moments().map(drop)
    }
}
