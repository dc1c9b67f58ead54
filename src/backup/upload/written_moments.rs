//! Writes one leader's *moments*, the restore points, to the backup *target*, and links them into a chain.
//!
//! Each moment names the one before it, and a separate object, the *head*, names the newest. A restore can thus notice
//! a moment that is missing.

use std::collections::BTreeSet;

use crate::error::BackupError;
use crate::layout::{HEAD_PERIOD_MS, Head, Moment, MomentWriter, newest_moment_path, time_of};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_logic::cluster::BackupClaim;

/// What the target has.
#[derive(Default)]
pub struct WrittenMoments {
    /// The path of the newest moment that was written, by this leader or an earlier one.
    newest_path: Option<String>,
    /// What this leader has last written as the head.
    head: Option<Head>,
    /// Whether this leader has written a moment.
    has_own_moment: bool,
    writer: MomentWriter,
}

impl WrittenMoments {
    /// Continues after the moments of the last leader.
    pub fn new(target: &Target) -> Result<Self, BackupError> {
        Ok(Self { newest_path: newest_moment_path(target)?, ..Self::default() })
    }

    /// Whether this leader has written a moment.
    pub fn has_own_moment(&self) -> bool {
        self.has_own_moment
    }

    /// The time of the newest moment.
    pub fn newest_ms(&self) -> Option<i64> {
        self.newest_path.as_deref().and_then(time_of)
    }

    /// Writes a moment, in which the databases with `unfinished_uploads` count as missing too.
    ///
    /// A moment joins the chain only if it is newer than all. One that is written for the second time keeps its link,
    /// and one that is first written after later ones has none.
    pub fn write_moment(
        &mut self,
        target: &Target,
        moment: &mut Moment,
        unfinished_uploads: &BTreeSet<DatabaseName>,
    ) -> Result<(), BackupError> {
        let missing = moment.missing.union(unfinished_uploads).cloned().collect();
        let newest_ms = self.newest_ms();
        let is_newer_than_all = newest_ms.is_none_or(|ms| ms < moment.time_ms);
        let is_rewrite_of_newest = newest_ms == Some(moment.time_ms);
        if is_newer_than_all {
            moment.previous.clone_from(&self.newest_path);
        }
        let path = self.writer.write(target, Moment { missing, ..moment.clone() })?;
        if is_newer_than_all || is_rewrite_of_newest {
            self.newest_path = Some(path);
        }
        self.has_own_moment = true;
        Ok(())
    }

    /// Writes the head, which says that the cluster had the newest moment's state until `unchanged_until_ms`.
    pub fn write_head(
        &mut self,
        target: &Target,
        claim: BackupClaim,
        unchanged_until_ms: i64,
    ) -> Result<(), BackupError> {
        if let Some(moment) = self.newest_path.clone() {
            let head = Head { claim, moment, unchanged_until_ms };
            head.put(target)?;
            self.head = Some(head);
        }
        Ok(())
    }

    /// Whether the head does not name the newest moment yet.
    pub fn head_lacks_newest_moment(&self) -> bool {
        self.has_own_moment
            && self.head.as_ref().map(|head| &head.moment) != self.newest_path.as_ref()
    }

    /// Whether the head has vouched for nothing during the last [`HEAD_PERIOD_MS`].
    pub fn is_periodic_head_write_due(&self, now_ms: i64) -> bool {
        let is_old = |head: &Head| now_ms - head.unchanged_until_ms >= HEAD_PERIOD_MS;
        self.has_own_moment && self.head.as_ref().is_none_or(is_old)
    }

    /// After damage in the target: the head is due again, and the next moment is not stored as a difference to any
    /// earlier object.
    pub fn distrust_target(&mut self) {
        self.head = None;
        self.writer = MomentWriter::default();
    }
}
