//! Commits a *draft* (the writes to an open file that only this node has) that only appends.
//!
//! Its bytes are added to the file's newest version, whoever has made that. So the appends of several nodes never
//! conflict.

use std::sync::Arc;

use super::Publisher;
use super::attempt::Attempt;
use super::outcome::{Outcome, Version};
use super::routes::RouteResult;
use crate::error::Result;
use crate::queue::ChangeKind;
use crate::tables::Tables;

/// Appends of up to this size are published in one transaction, so no other node's append comes between them.
const APPEND_BYTES_MAX: u64 = 2 << 20;

/// The result of one transaction.
enum AppendStep {
    /// The file has all of the draft's bytes.
    Finished(Outcome),
    /// Some bytes are left for a further transaction.
    Unfinished,
    /// The draft has to go to `lost+found`.
    Declined,
}

impl Publisher {
    /// Adds what the draft has appended to the newest version, in as many transactions as it needs.
    pub(super) async fn send_appended(
        self: &Arc<Self>,
        attempt: &Arc<Attempt>,
    ) -> Result<RouteResult> {
        let size = attempt.state.entry.size;
        let kind =
            ChangeKind::Content(size.saturating_sub(attempt.state.base_size).min(APPEND_BYTES_MAX));
        loop {
            let attempt = Arc::clone(attempt);
            let this = Arc::clone(self);
            let append = move |tables: &Tables<'_>| this.append_next_part(tables, &attempt);
            match self.context.queue.submit_and_fetch(kind, append).await? {
                AppendStep::Finished(outcome) => return Ok(RouteResult::Done(outcome)),
                AppendStep::Unfinished => {}
                AppendStep::Declined => return Ok(RouteResult::Declined),
            }
        }
    }

    /// Appends the draft's next [`APPEND_BYTES_MAX`] to the newest version, within a transaction.
    fn append_next_part(&self, tables: &Tables<'_>, attempt: &Attempt) -> Result<AppendStep> {
        let draft_entry = &attempt.state.entry;
        let Some(mut entry) = self.publishable_entry(tables, attempt)? else {
            return Ok(AppendStep::Declined);
        };
        // The tree stores how much of the draft with this stamp (its random id) it has, so a retry appends nothing
        // twice.
        let mut end = tables
            .contents()
            .appended_up_to(draft_entry.id, draft_entry.stamp)?
            .unwrap_or(attempt.state.base_size);
        let is_merged = entry.version != draft_entry.version;
        if end < draft_entry.size {
            // A delayed draft must not put its old bytes after those that another node has written since.
            if attempt.facts(&entry, tables.now_ns()).is_too_late() {
                return Ok(AppendStep::Declined);
            }
            let bytes =
                attempt.open.draft.lock().read(&self.context.tree, end, APPEND_BYTES_MAX)?;
            end += bytes.len() as u64;
            attempt.copy_attributes_to(&mut entry);
            tables.contents().append(&mut entry, &bytes, (draft_entry.stamp, end))?;
        }
        let version = Version { entry, pieces: tables.entries().pieces(draft_entry.id)? };
        Ok(if end < draft_entry.size {
            AppendStep::Unfinished
        } else if is_merged {
            AppendStep::Finished(Outcome::Merged { version, unread_pieces: None, loser_path: None })
        } else {
            AppendStep::Finished(Outcome::Published(version))
        })
    }
}
