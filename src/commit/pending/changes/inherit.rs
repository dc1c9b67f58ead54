//! Takes over the *pending commits* of the previous daemon: transactions that have returned under write-behind, and that
//! no quorum is known to have. Some of them may be on their way in a *bundle*, one log entry for several databases, whose
//! *verdict* (accepted or refused) that daemon did not get.
//!
//! # Rules
//! - **A restart asks before it sends.** A restarted daemon finds the pending commits in the state that the previous
//!   one has stored. It asks for the verdict on the last bundle before it sends anything again. Without this, a crash
//!   of the daemon loses commits that have returned, or commits them twice.

use std::sync::{Arc, Weak};

use super::PendingChanges;
use super::sending::{NO_RECORD, build_parts};
use crate::consensus::wait_limit::WaitLimit;
use crate::pending::ports::PendingDatabase;
use litefs_py_base::{DatabaseName, TransactionId};
use litefs_py_logic::pending::Frames;

/// The pending commits that the previous daemon has left in one database.
pub struct InheritedCommits {
    pub name: DatabaseName,
    pub database: Weak<dyn PendingDatabase>,
    /// The frames of all pending commits.
    pub frames: Frames,
    /// The id of the last bundle that was proposed, and this database's frames in it. Later frames were not sent yet.
    pub sent: Option<(TransactionId, Frames)>,
}

impl InheritedCommits {
    /// This database's frames in the bundle `bundle_id`, or `None` if it was not part of that bundle.
    fn frames_in_bundle(&self, bundle_id: Option<TransactionId>) -> Option<&Frames> {
        let (id, frames) = self.sent.as_ref()?;
        (Some(*id) == bundle_id).then_some(frames)
    }
}

impl PendingChanges {
    /// Takes over the commits of the previous daemon, and asks the log for the verdict on those that it has sent. Call
    /// it before the log is replayed. It blocks the thread.
    pub(crate) fn inherit(self: &Arc<Self>, inherited: &[InheritedCommits]) {
        // Each database stores the id of the last bundle that it was part of. A new bundle is proposed only when the
        // previous one is over, so only the highest id can still be undecided. A database with a lower id has had its
        // verdict, so whatever it still has pending is not committed, and counts as unsent.
        let sent_id = inherited.iter().filter_map(|commits| Some(commits.sent.as_ref()?.0)).max();
        let bundle_frames = self.update(|state| {
            // First rebuild the bundle that was sent.
            for commits in inherited {
                state.databases.insert(commits.name.clone(), Weak::clone(&commits.database));
                if let Some(frames) = commits.frames_in_bundle(sent_id) {
                    state.pending.add_sent_commit(&commits.name, frames.clone(), self.now());
                }
            }
            // Then add the frames that follow that bundle in each database, which go into the next one.
            for commits in inherited {
                let last_sent_frame =
                    commits.frames_in_bundle(sent_id).map_or(0, |frames| frames.tip.frame);
                if last_sent_frame < commits.frames.tip.frame {
                    let mut unsent = commits.frames.clone();
                    unsent.latest.retain(|_page, frame| *frame > last_sent_frame);
                    state.pending.add_commit(&commits.name, unsent, self.now());
                }
            }
            state.sent_id = sent_id;
            state.sent_frames()
        });
        let Some(id) = sent_id else { return };
        let Some(parts) = build_parts(bundle_frames) else { return self.refuse() };
        // The bundle is not proposed again. The log is only asked what has become of this id.
        let on_event = self.verdict_handler(Arc::new(parts), NO_RECORD);
        self.context.proposer.ask_for_old_verdict(id, None, WaitLimit::NONE, on_event);
    }
}
