//! One attempt to publish a *draft*, the writes to an open file that only this node has, as the file's next version.
//!
//! An [`Attempt`] is a snapshot of the draft's metadata. The committing transaction compares it with the file's newest
//! version, and [`crate::choice`] decides from the resulting [`PublishFacts`] what happens in a conflict.
//!
//! Each version has a *stamp* in the file's entry, which says two things:
//!
//! - **Which draft has made it.** A stamp is that draft's random number. An attempt that has failed may have been
//!   committed all the same, and a retry recognises its own version by the stamp.
//! - **Whether it is a *whole file*,** which depends on no earlier content, as after `O_TRUNC`. The stamp of such a
//!   version also has a flag ([`stamp_of_whole_file`]). Another whole file may replace it without a conflict.

use std::sync::Arc;

use super::Cause;
use super::lateness::{is_late_at_start, is_late_in_transaction};
use crate::choice::{NewestOrigin, PublishFacts, Trigger};
use crate::open::{DraftState, OpenFile};
use crate::open_files::OpenFiles;
use crate::queue::ChangeKind;
use crate::small_change::SmallChange;
use crate::tables::{Entry, stamp_of_whole_file};

/// What one attempt to publish knows of the draft. Writes are locked out meanwhile, so the snapshot stays true.
pub(super) struct Attempt {
    pub open: Arc<OpenFile>,
    /// In `state.entry`, the version is the one that the draft began with. The size, time and stamp are the draft's
    /// own.
    pub state: DraftState,
    pub cause: Cause,
    /// The draft was already [late](super::lateness) when the attempt began.
    pub began_late: bool,
    /// No other open version of the file on this node has a writer or unpublished writes. Only then can the draft take
    /// a [shortcut](super::small) that could overtake their commits.
    pub is_only_writer: bool,
}

impl Attempt {
    pub fn new(
        open_files: &OpenFiles,
        open: &Arc<OpenFile>,
        state: DraftState,
        cause: Cause,
    ) -> Self {
        let began_late = is_late_at_start(open, &state, cause);
        let is_only_writer = open_files.of_file(state.entry.id).iter().all(|other| {
            other.instance == open.instance || {
                let other = &other.draft.lock().state;
                !other.has_writer() && !other.is_unpublished()
            }
        });
        Self { open: Arc::clone(open), state, cause, began_late, is_only_writer }
    }

    /// Compares the draft with `newest_entry`, the file's newest version, in a transaction at `transaction_ns`.
    pub fn facts(&self, newest_entry: &Entry, transaction_ns: i64) -> PublishFacts {
        let is_late = self.began_late || is_late_in_transaction(&self.state, transaction_ns);
        let trigger = match self.cause {
            _ if is_late => Trigger::Late,
            Cause::Writeback => Trigger::Writeback,
            Cause::Call(_) | Cause::Sync(_) => Trigger::Call,
        };
        PublishFacts {
            pattern: self.state.write_pattern(),
            newest: self.origin_of(newest_entry),
            is_newest_whole: newest_entry.is_whole_file(),
            trigger,
        }
    }

    /// Finds out who has made the newest version, and when.
    fn origin_of(&self, newest_entry: &Entry) -> NewestOrigin {
        let DraftState { entry: draft_entry, edits, .. } = &self.state;
        let own_stamps = [draft_entry.stamp, stamp_of_whole_file(draft_entry.stamp)];
        let version_at_first_write = edits.seen_version;
        let last_write_ns = edits.last_ns;
        if newest_entry.version == draft_entry.version {
            NewestOrigin::Same
        } else if own_stamps.contains(&newest_entry.stamp) {
            NewestOrigin::Own
        } else if newest_entry.version <= version_at_first_write {
            NewestOrigin::BeforeFirstWrite
        } else if newest_entry.ctime_ns <= last_write_ns {
            NewestOrigin::DuringWrites
        } else {
            NewestOrigin::AfterLastWrite
        }
    }

    /// Returns the stamp for the version that the draft makes on top of `newest`.
    ///
    /// A program that empties a file and then writes for a long time makes several drafts. Each counts as writing a
    /// whole file, but only the first truncates. A later one continues `newest`, so it makes a whole file only if that
    /// is one too.
    pub fn stamp_after(&self, newest: &Entry) -> i64 {
        let DraftState { entry: draft_entry, edits, .. } = &self.state;
        let writes_whole_file = self.state.write_pattern().is_whole_file();
        let continues_newest = edits.truncated_to != Some(0) && newest.size != 0;
        let is_whole = writes_whole_file && (!continues_newest || newest.is_whole_file());
        if is_whole { stamp_of_whole_file(draft_entry.stamp) } else { draft_entry.stamp }
    }

    /// Returns the [`ChangeKind`], which decides how much free disk space the change needs. An empty file needs only as
    /// much as a name.
    pub fn change_kind(&self, change: &SmallChange) -> ChangeKind {
        if self.state.entry.size == 0 {
            ChangeKind::NewName
        } else {
            ChangeKind::Content(change.bytes() as u64)
        }
    }

    /// Copies the draft's modification time, and its permissions if they were changed, to the new version's entry.
    pub fn copy_attributes_to(&self, entry: &mut Entry) {
        entry.mtime_ns = self.state.entry.mtime_ns;
        entry.permissions = self.state.new_permissions.unwrap_or(entry.permissions);
    }
}
