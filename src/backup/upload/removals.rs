//! Schedules the jobs that remove expired files from a backup *target*, a bucket or a directory.
//!
//! Two things expire: *lines*, each a directory with a full copy of a database and its later changes, and *moments*,
//! the restore points. Lines are removed only after the target's index, the *catalog*, has been written without them.

use super::job::Job;
use crate::error::BackupError;
use crate::layout::{Catalog, HOUR_MS, History};
use litefs_py_base::DatabaseName;
use litefs_py_logic::cluster::BackupClaim;

const RETRY_DELAY_MS: i64 = 10 * 60_000;

/// The lines of a database that began before a time, and that the catalog has dropped.
struct ExpiredLines {
    database: DatabaseName,
    before_ms: i64,
}

/// The removals that one leader has yet to run.
pub struct Removals {
    /// The lines that the written catalog has dropped, and whose files are still to be removed.
    lines: Vec<ExpiredLines>,
    /// When the next of those removals may begin, where 0 means at once. It is `None` while one runs.
    lines_due_ms: Option<i64>,
    /// The last removal of moments was for those before this time.
    last_moment_cutoff_ms: i64,
    /// If a removal of moments is due, it is for those before this time.
    due_moment_cutoff_ms: Option<i64>,
}

impl Removals {
    pub fn new(catalog: &Catalog) -> Self {
        Self {
            lines: expired_lines(catalog),
            lines_due_ms: Some(0),
            last_moment_cutoff_ms: 0,
            due_moment_cutoff_ms: None,
        }
    }

    /// Schedules the removal of the lines that this catalog has dropped, now that the target has it.
    pub fn note_written_catalog(&mut self, catalog: &Catalog) {
        self.lines = expired_lines(catalog);
    }

    /// Schedules the removal of the moments before `horizon_ms`, if that can find any. Moments are stored in one
    /// directory for each hour, and are removed by the directory.
    pub fn expire_moments(&mut self, horizon_ms: i64, newest_moment_ms: i64) {
        let last_cutoff_hour = self.last_moment_cutoff_ms / HOUR_MS;
        let has_reached_new_hour = horizon_ms / HOUR_MS > last_cutoff_hour;
        let has_later_moments = newest_moment_ms / HOUR_MS >= last_cutoff_hour;
        if has_reached_new_hour && has_later_moments {
            self.due_moment_cutoff_ms = Some(horizon_ms);
        }
    }

    /// Returns a removal that can begin. `claim` is the token of this leader in the catalog.
    pub fn next_job(&mut self, claim: BackupClaim, now_ms: i64) -> Option<Job> {
        if self.lines_due_ms.is_some_and(|ms| ms <= now_ms)
            && let Some(ExpiredLines { database, before_ms }) = self.lines.pop()
        {
            self.lines_due_ms = None;
            return Some(Job::RemoveLines { database, before_ms, claim });
        }
        let horizon_ms = self.due_moment_cutoff_ms.take()?;
        self.last_moment_cutoff_ms = horizon_ms;
        Some(Job::RemoveMoments { horizon_ms })
    }

    /// Records the end of the job that removes the lines of `database` from before `before_ms`.
    pub fn finish_lines(
        &mut self,
        catalog: &mut Catalog,
        database: DatabaseName,
        before_ms: i64,
        outcome: Result<(), BackupError>,
        now_ms: i64,
    ) {
        if let Err(error) = outcome {
            tracing::warn!(%database, %error, "cannot remove old lines from the backup; retrying later");
            self.lines.insert(0, ExpiredLines { database, before_ms });
            self.lines_due_ms = Some(now_ms + RETRY_DELAY_MS);
        } else {
            // Clear the catalog's note that files are left to remove, unless more lines have expired meanwhile.
            catalog.change(&database).remove_before_ms.take_if(|ms| *ms == before_ms);
            self.lines_due_ms = Some(0);
        }
    }
}

/// The expired lines whose files may still be in the target.
fn expired_lines(catalog: &Catalog) -> Vec<ExpiredLines> {
    let expired_of = |(name, history): (&DatabaseName, &History)| {
        Some(ExpiredLines { database: name.clone(), before_ms: history.remove_before_ms? })
    };
    catalog.databases().iter().filter_map(expired_of).collect()
}
