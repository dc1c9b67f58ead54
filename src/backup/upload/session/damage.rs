//! Enters the damage that was found in a backup into its *catalog*, so that what can be repaired is uploaded again.
//!
//! Damage is found by a *drill*, which is a test restore, or by the job that copies the daily, weekly, monthly and named
//! restore points (*kept states*).

use super::UploadSession;
use crate::drill::DrillFindings;
use crate::layout::{DrillResult, mark_damaged};
use litefs_py_base::DatabaseName;

impl UploadSession {
    /// Records a drill that `node` began when the target had the log entry `index`.
    pub fn note_drill(&mut self, node: String, index: u64, findings: DrillFindings) {
        let ended_ms = self.context.cluster.now_ms();
        self.mark_damaged_files(&findings);
        if findings.failure.is_some() {
            // The damage may be in a moment or in the head.
            self.moments.rewrite_in_next_round();
        }
        self.damaged_blocks.extend(findings.damaged_blocks);
        // Record where the next drill continues to read blocks, and the result for the backup's status.
        if let Some(cursor) = findings.cursor {
            self.catalog.summary.drill_cursor = cursor;
        }
        if findings.failure.is_none() && findings.covers_all_databases {
            self.catalog.summary.last_good_drill_ms = Some(ended_ms);
        }
        self.catalog.summary.drill =
            Some(DrillResult { ended_ms, index, node, failure: findings.failure });
        self.must_write_catalog = true;
    }

    /// Records damage that this leader has met while it copied a kept state. That job restores the state too, so the
    /// status of the backup shows its failure like that of a drill.
    pub(super) fn note_damage_from_copying(&mut self, findings: DrillFindings) {
        if let Some(why) = &findings.failure {
            tracing::error!(url = self.context.target.url_of(""), why, "the backup is damaged");
            let unknown_log_index = 0;
            self.note_drill("the leader".to_owned(), unknown_log_index, findings);
        }
    }

    fn mark_damaged_files(&mut self, findings: &DrillFindings) {
        // A database whose line (its full copy with the later changes) is damaged gets a new one in the next round.
        for name in &findings.damaged {
            self.catalog.change_line(name, |line| line.is_damaged = true);
        }
        // The copies of kept states cannot be uploaded again. They are either unreadable, or lack blocks of large files.
        for (name, file) in &findings.damaged_copies {
            mark_damaged(&mut self.catalog.change(name).copies, file);
        }
        for file in &findings.incomplete_copies {
            let copies = self.catalog.change(&DatabaseName::tree()).copies.iter_mut();
            for content in copies.filter_map(|copy| copy.content.as_mut()) {
                content.lacks_blocks |= content.pages_stem == *file;
            }
        }
    }
}
