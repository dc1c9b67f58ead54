//! The releases of one application, with the operation that makes the next one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::operation::Operation;
use litefs_py_base::releases::{OperationPhase, RELEASES_MAX, Release, SavedState};

// The order of the fields is part of the format of the state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct History {
    /// Those whose operations have ended, the oldest one first.
    pub releases: Vec<Release>,
    pub operation: Option<Operation>,
    /// The last revision that an operation has approved, or 0. A guard of an earlier one gets no grant.
    pub(super) revision: u64,
    /// The last entry that changed it.
    pub index: u64,
    /// By the numbers of the releases. The state stores them at its end, because its format 7 has none.
    #[serde(skip)]
    pub saved: BTreeMap<u64, SavedState>,
}

impl History {
    /// The releases, including the one that is under way once it has begun to affect the application.
    pub fn all_releases(&self) -> impl DoubleEndedIterator<Item = &Release> {
        let begun = self.operation.iter().filter(|it| it.phase != OperationPhase::Preparing);
        self.releases.iter().chain(begun.map(|operation| &operation.release))
    }

    pub(super) fn present(&self) -> Option<&Release> {
        self.releases.iter().rfind(|release| release.has_taken_effect())
    }

    /// The release whose definition is the approved one. It may still be on trial, or rolling.
    pub(super) fn in_effect(&self) -> Option<&Release> {
        let tried = self.operation.as_ref().filter(|operation| operation.awaits_verdict());
        tried.map(|operation| &operation.release).or_else(|| self.present())
    }

    pub(super) fn expire(&mut self, kept_from: u64) {
        let kept_from = self.present().map_or(kept_from, |present| present.number.min(kept_from));
        self.releases.retain(|release| release.number >= kept_from);
    }

    /// Drops the saved states of the releases that have left the history.
    pub(super) fn forget_saved(&mut self) {
        let numbers: Vec<_> = self.all_releases().map(|release| release.number).collect();
        self.saved.retain(|number, _| numbers.contains(number));
    }

    pub(super) fn record(&mut self, release: Release) {
        self.releases.push(release);
        if self.releases.len() > RELEASES_MAX {
            // A long row of failures must not displace the release that runs.
            let is_present = self.present() == self.releases.first();
            self.releases.remove(usize::from(is_present));
        }
    }
}
