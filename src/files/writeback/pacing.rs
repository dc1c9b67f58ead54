//! Lets the cluster catch up with a fast writer, so that little is left to do when its *draft* (its uncommitted writes)
//! is due.
//!
//! To *publish* a draft is to commit it as the file's next version. To *upload* is only to send content to a quorum
//! ahead of that commit, in *ranges* of 4 MiB. No reader sees it until then.

use std::sync::Arc;

use super::Writeback;
use crate::open::{Change, Draft, OpenFile, WriterGuard};
use crate::publish::Cause;
use crate::small_change::has_scattered_writes;

/// A writer waits when it is this far ahead of the upload, so that little is left to send when its draft is due. A file
/// is uploaded in ranges of 4 MiB, each as soon as it is full, so this has to be more than one range.
const UNSENT_BYTES_MAX: u64 = 6 << 20;
/// A draft that only appends is published when it has this many new bytes.
const UNPUBLISHED_APPEND_BYTES_MAX: u64 = 640 << 10;

/// What has to happen before the next write.
enum Step {
    Nothing,
    Publish,
    /// Begin to upload these ranges, and wait if the writer is still too far ahead.
    Upload {
        full_ranges: Vec<usize>,
    },
}

fn next_step(draft: &mut Draft) -> Step {
    // Ranges that are not uploaded now are found again by `Sender::upload_rest`.
    let full_ranges = std::mem::take(&mut draft.sent.filled);
    let state = &draft.state;
    // An overdue draft is left to the background loop. `split_append` is set while only a part of a program's
    // write has arrived, which must not be committed by itself.
    if state.stage.is_overdue() || !state.is_unpublished() || draft.split_append.is_some() {
        return Step::Nothing;
    }
    let only_appends = state.change == Change::Appended;
    let appended_bytes = state.entry.size.saturating_sub(state.base_size);
    let is_long_append = only_appends && appended_bytes >= UNPUBLISHED_APPEND_BYTES_MAX;
    // If the first upload is due but the writes are small and far apart, it is cheaper to publish only their
    // bytes than to upload whole ranges.
    let is_first_upload_due =
        draft.sent.unsent_bytes >= UNSENT_BYTES_MAX && draft.sent.has_not_begun();
    let has_many_small_writes = is_first_upload_due && has_scattered_writes(draft);
    if is_long_append || has_many_small_writes || draft.is_range_list_filling_up() {
        Step::Publish
    } else if only_appends {
        // An append is published in small steps, and not uploaded range by range.
        Step::Upload { full_ranges: Vec::new() }
    } else {
        Step::Upload { full_ranges }
    }
}

impl Writeback {
    /// Runs before each write. If it fails, the write still goes ahead.
    pub(crate) async fn let_upload_catch_up(&self, writer: &WriterGuard<'_>, open: &Arc<OpenFile>) {
        let step = next_step(&mut open.draft.lock());
        // Errors are ignored here, because the next `close` or `fsync` reports them: it meets the same error, or finds
        // that the writes were moved to `lost+found`.
        match step {
            Step::Nothing => {}
            Step::Publish => {
                let _ = self.publisher.publish_locked(writer, open, Cause::Writeback).await;
            }
            Step::Upload { full_ranges } => {
                if self.context.sender.start_full_ranges(open, full_ranges).await.is_ok()
                    && open.draft.lock().sent.unsent_bytes >= UNSENT_BYTES_MAX
                {
                    // The writer is too far ahead, and waits for this upload.
                    let _ = self.context.sender.upload_rest(open).await;
                }
            }
        }
    }
}
