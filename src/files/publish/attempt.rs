//! One attempt to publish a *draft*, the writes to an open file that only this node has, as the file's next version.
//!
//! An [`Attempt`] is a copy of the draft's metadata. The committing transaction compares it with the file's newest
//! version, and [`crate::choice`] decides from the resulting [`PublishFacts`] what happens in a conflict:
//!
//! - **Who made the newest version?** An attempt that has failed may have been committed all the same. So each draft
//!   has a random *stamp*, which its commit stores in the file's entry, and by which a retry recognises its own
//!   version.
//! - **Is the draft late?** A draft that was delayed must not replace a version that came after its first change.
//!   Lateness is checked when the attempt begins ([`begins_late`]), and again in the transaction, because the node may
//!   be paused in between ([`Attempt::trigger`]).

use std::sync::Arc;

use super::Cause;
use crate::choice::{Newest, PublishFacts, Trigger};
use crate::open::{DraftState, OpenFile};
use crate::open_files::OpenFiles;
use crate::process::is_killed;
use crate::queue::ChangeKind;
use crate::small_change::SmallChange;
use crate::tables::{Entry, now_ns, stamp_of_whole_file};

/// A draft is late if its writeback begins this long after its first change. Its node was then paused, or had no
/// daemon.
const LATE_WRITEBACK_NS: i64 = 5_000_000_000;
/// Whatever the [`Cause`], a draft is also late if its transaction runs this long after its last change.
const LATE_TRANSACTION_NS: i64 = 30_000_000_000;

/// What one attempt to publish knows of the draft. The writer's lock keeps the draft unchanged meanwhile.
pub(super) struct Attempt {
    pub open: Arc<OpenFile>,
    /// In `state.entry`, the version is the one that the draft began with. The size, time and stamp are the draft's
    /// own.
    pub state: DraftState,
    pub cause: Cause,
    /// The result of [`begins_late`].
    pub is_late: bool,
    /// No other open version of the file on this node has a writer or unpublished writes.
    pub is_only_writer: bool,
}

/// Whether the draft is late at the start of an attempt: an earlier attempt has failed, or nobody waits for it any
/// more.
fn begins_late(open: &OpenFile, state: &DraftState, cause: Cause) -> bool {
    let is_old = now_ns() - state.edits.first_ns > LATE_WRITEBACK_NS;
    // A program that was killed while its node had no daemon closes its files only now, and nobody waits for that.
    // `changed_at` is `None` if the draft was changed under the previous daemon.
    let is_abandoned = (is_old || open.draft.lock().changed_at.is_none())
        && state.users.openers.values().any(|opener| is_killed(opener.pid));
    state.stage.is_overdue() || is_abandoned || (is_old && cause == Cause::Writeback)
}

impl Attempt {
    pub fn new(
        open_files: &OpenFiles,
        open: &Arc<OpenFile>,
        state: DraftState,
        cause: Cause,
    ) -> Self {
        let is_late = begins_late(open, &state, cause);
        let is_only_writer = open_files.of_file(state.entry.id).iter().all(|other| {
            other.instance == open.instance || {
                let other = &other.draft.lock().state;
                !other.has_writer() && !other.is_unpublished()
            }
        });
        Self { open: Arc::clone(open), state, cause, is_late, is_only_writer }
    }

    /// Compares the draft with `newest_entry`, the file's newest version, for the conflict policy.
    pub fn facts(&self, newest_entry: &Entry, now_ns: i64) -> PublishFacts {
        let DraftState { entry: draft_entry, edits, .. } = &self.state;
        // An earlier attempt has stored one of these (see `stamp_after`).
        let own_stamps = [draft_entry.stamp, stamp_of_whole_file(draft_entry.stamp)];
        // Who has made the newest version, and when?
        let newest = if newest_entry.version == draft_entry.version {
            Newest::Same
        } else if own_stamps.contains(&newest_entry.stamp) {
            Newest::Own
        } else if newest_entry.version <= edits.seen_version {
            // Another writer, before the draft's first change.
            Newest::BeforeFirstWrite
        } else if newest_entry.ctime_ns <= edits.last_ns {
            // Another writer, between the draft's first and last change.
            Newest::DuringWrites
        } else {
            Newest::AfterLastWrite
        };
        PublishFacts {
            pattern: self.state.write_pattern(),
            newest,
            is_newest_whole: newest_entry.is_whole_file(),
            trigger: self.trigger(now_ns),
        }
    }

    /// Returns what has led to the transaction that runs at `now_ns`. Lateness overrides the cause.
    fn trigger(&self, now_ns: i64) -> Trigger {
        if self.is_late || now_ns - self.state.edits.last_ns > LATE_TRANSACTION_NS {
            return Trigger::Late;
        }
        match self.cause {
            Cause::Writeback => Trigger::Writeback,
            Cause::Call(_) | Cause::Sync(_) => Trigger::Call,
        }
    }

    /// Returns the stamp for the version that the draft makes on top of `newest`.
    ///
    /// The stamp also carries one flag: whether the version is a *whole file*, which depends on no earlier content, as
    /// after `O_TRUNC`. Another whole file may later replace such a version without a conflict.
    pub fn stamp_after(&self, newest: &Entry) -> i64 {
        let DraftState { entry: draft_entry, edits, .. } = &self.state;
        // A file that is written for a long time is published in several drafts, of which only the first truncates it.
        // A later one inherits the beginning of `newest`, and makes a whole file only if that was one too.
        let inherits_nothing = edits.truncated_to == Some(0) || newest.size == 0;
        let is_whole = self.state.write_pattern().is_whole_file()
            && (inherits_nothing || newest.is_whole_file());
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
