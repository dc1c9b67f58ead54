//! The release history of one application, in the replicated state.
//!
//! A *release* is one change of an application's definition (what the machines run) or of its data. An [`Operation`],
//! such as an update or a restore, makes one: it stops the application, saves the data, and starts the new release. A
//! release *takes effect* when its operation ends, unless it has failed and the release before it was brought back. The
//! *present* release is the last one that has taken effect.
//!
//! A rollback returns to an earlier release of the history ([`super::rollback`]).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::operation::Operation;
use litefs_py_base::releases::{OperationPhase, RELEASES_MAX, Release, SavedState};

/// The releases of one application, with the operation that is making the next one.
// The order of the fields is part of the format of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct History {
    /// The releases whose operations have ended, the oldest one first.
    pub releases: Vec<Release>,
    /// The operation that is under way, if any.
    pub operation: Option<Operation>,
    /// The revision of the last definition that an operation has approved for running, or 0. Each approval raises it. A
    /// machine that still has an earlier revision may not run the application.
    pub(super) revision: u64,
    /// The index of the last log entry that changed this history.
    pub index: u64,
    /// The log position and checksums of the data that each release's operation saved, by the release's number. The
    /// encoding of the cluster's state stores this field separately, at its end, so that older states still decode.
    #[serde(skip)]
    pub saved: BTreeMap<u64, SavedState>,
}

impl History {
    /// Returns the releases, including that of the operation once it has begun to affect the application.
    pub fn all_releases(&self) -> impl DoubleEndedIterator<Item = &Release> {
        let under_way =
            self.operation.iter().filter(|operation| operation.phase != OperationPhase::Preparing);
        self.releases.iter().chain(under_way.map(|operation| &operation.release))
    }

    /// Returns the last release that has ended and has taken effect.
    pub(super) fn present(&self) -> Option<&Release> {
        self.releases.iter().rfind(|release| release.has_taken_effect())
    }

    /// Returns the release whose definition the machines are meant to run now. That is the operation's release from
    /// its approval until it passes or fails its health check, and the present one at all other times.
    pub(super) fn approved_release(&self) -> Option<&Release> {
        match &self.operation {
            Some(operation) if operation.awaits_verdict() => Some(&operation.release),
            _ => self.present(),
        }
    }

    /// Drops the releases whose numbers are below `kept_from`, but never the present one.
    pub(super) fn prune(&mut self, kept_from: u64) {
        let kept_from = self.present().map_or(kept_from, |present| present.number.min(kept_from));
        self.releases.retain(|release| release.number >= kept_from);
    }

    /// Drops the saved states of the releases that have left the history.
    pub(super) fn drop_unused_saved_states(&mut self) {
        let numbers: Vec<_> = self.all_releases().map(|release| release.number).collect();
        self.saved.retain(|number, _| numbers.contains(number));
    }

    /// Appends a release that has ended, and drops the oldest one if there are too many.
    pub(super) fn record(&mut self, release: Release) {
        self.releases.push(release);
        if self.releases.len() > RELEASES_MAX {
            // If the oldest release is the present one, all later ones have failed. Keep it, and drop the next.
            let is_oldest_present = self.present() == self.releases.first();
            self.releases.remove(usize::from(is_oldest_present));
        }
    }
}
