//! Ends the life of *lines*. A line is a directory in the backup with one full copy of a database and the later changes.
//!
//! 1. It is *open* while a leader may add files to it. The next leader continues the open lines.
//! 2. It is *closed* when its full copy is a day old, or when a test restore (a *drill*) has found it damaged. The
//!    database's next upload then begins a new line. The newest line, open or closed, is the *live* one, unless the
//!    database was deleted.
//! 3. It *expires* when no restore within `backup.keep` needs it. The catalog drops it, and a job removes its files.
//!
//! # Rules
//!
//! - **The catalog drops a line before its files are removed.** Lines are only ever removed as a whole. Without this, a
//!   delayed removal could delete a part of the next leader's line.

use super::{FULL_COPY_PERIOD_MS, UploadSession};

impl UploadSession {
    /// Closes the lines that are a day old or damaged, and those whose database was deleted or excluded. A line with a
    /// running upload is left for a later round.
    pub(super) fn close_lines(&mut self, now_ms: i64) {
        let mut closing = Vec::new();
        for (name, line) in self.catalog.live() {
            let is_gone = !self.wanted.databases.contains_key(name);
            let needs_new_line = line.is_open
                && (line.is_damaged || now_ms - line.full_copy_ms >= FULL_COPY_PERIOD_MS);
            if (is_gone || needs_new_line) && !self.pending.is_uploading(name) {
                closing.push((name.clone(), is_gone));
            }
        }
        // A deletion is dated after every file in the catalog, so that a restore to the time of the last file works.
        let ended_ms = self.context.cluster.now_ms().max(self.catalog.summary.time_ms + 1);
        for (name, is_gone) in closing {
            self.writers.remove(&name);
            self.inherited.remove(&name);
            self.catalog.change_line(&name, |line| {
                line.is_open = false;
                line.ended_ms = is_gone.then_some(ended_ms);
            });
            self.catalog.summary.time_ms = ended_ms;
            // Until the catalog records the deletion, a restore would bring the database back.
            self.must_write_catalog |= is_gone;
        }
    }

    /// Drops from the catalog the lines that no restore to `horizon_ms` or later needs, and schedules the removal of
    /// old moments.
    pub(super) fn expire_lines_and_moments(&mut self, horizon_ms: i64) {
        self.removals.expire_moments(horizon_ms, self.moments.last_taken_ms());
        let all = self.catalog.databases().iter();
        let expired = all.filter(|(_, history)| history.has_expired_line(horizon_ms));
        for name in expired.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.catalog.change(&name).expire(horizon_ms);
            self.catalog.summary.horizon_ms = self.catalog.summary.horizon_ms.max(horizon_ms);
            self.must_write_catalog = true;
        }
    }
}
