//! The life cycle of a *draft*, which holds the writes to an open file that only this node has so far.
//!
//! Normally a draft is *published*: committed as the file's next version. If that must not happen, it is *fenced*, and
//! then *set aside* as a separate file in `lost+found`, so that nothing written is discarded.
//!
//! ```text
//!            an attempt fails            it must not be published            it is set aside
//!   Live  ------------------->  Overdue  ------------------------>  Fenced  ---------------->  Dead
//!    ^                             |
//!    +-------- published ----------+
//! ```
//!
//! A draft can skip stages on its way to the right. If its file loses its last name, it becomes `Nameless`, or `Dead` if it
//! was fenced. A stage never goes to the left otherwise. But when the file has a new version, its programs get a new
//! draft, which begins as `Live` or `Fenced` ([`Stage::rebased`]).

/// Why an attempt to publish a draft has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// A disk is full. Removing the file is the cure for that, so it also discards the draft.
    NoRoom,
    /// Any other cause, such as a missing quorum. The draft goes to `lost+found` if another node removes its file.
    Other,
}

/// Where a draft is in its life cycle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stage {
    /// What programs write becomes the file's next version.
    #[default]
    Live,
    /// An attempt to publish it has failed. It survives a power loss, and is tried again.
    Overdue(Failure),
    /// Its programs get EIO, and what they have written is on its way to `lost+found`. They have lost a lock or the
    /// right to write the directory, or their machine went down while they had the file open. The value says why an
    /// attempt to set it aside has failed.
    Fenced(Option<Failure>),
    /// Its file has no name. Programs go on using it, and nothing of it is published.
    Nameless,
    /// Its programs get EIO, and nothing of it is left to keep.
    Dead,
}

impl Stage {
    pub fn failure(self) -> Option<Failure> {
        match self {
            Self::Overdue(failure) => Some(failure),
            Self::Fenced(failure) => failure,
            Self::Live | Self::Nameless | Self::Dead => None,
        }
    }

    /// Whether an attempt has failed. That is so in the stage `Overdue`, and in `Fenced` after a failure to set it aside.
    pub fn is_overdue(self) -> bool {
        self.failure().is_some()
    }

    /// Whether its programs get EIO. They still do after the draft was set aside, so this includes `Dead`.
    pub fn is_fenced(self) -> bool {
        matches!(self, Self::Fenced(_) | Self::Dead)
    }

    /// Whether its changes still have to reach the cluster, under the file's name or in `lost+found`.
    pub fn must_reach_cluster(self) -> bool {
        !matches!(self, Self::Nameless | Self::Dead)
    }

    /// Whether it goes to `lost+found` if another node removes its file.
    pub fn is_set_aside_on_removal(self) -> bool {
        self.failure() == Some(Failure::Other)
    }

    /// Returns the stage after a failed attempt. A lack of room is remembered through later failures.
    #[must_use]
    pub fn failed(self, failure: Failure) -> Self {
        let failure = self.failure().filter(|it| *it == Failure::NoRoom).unwrap_or(failure);
        match self {
            Self::Live | Self::Overdue(_) => Self::Overdue(failure),
            Self::Fenced(_) => Self::Fenced(Some(failure)),
            Self::Nameless | Self::Dead => self,
        }
    }

    /// Returns the stage of a draft that must not become the file's next version.
    #[must_use]
    pub fn fenced(self) -> Self {
        if self.must_reach_cluster() { Self::Fenced(self.failure()) } else { Self::Dead }
    }

    /// Returns the stage after the file has lost its last name.
    #[must_use]
    pub fn removed(self) -> Self {
        if self.is_fenced() { Self::Dead } else { Self::Nameless }
    }

    /// Returns the stage of the next draft of the same programs. Fenced handles never write again, because they could
    /// overwrite the work of the writer that has replaced them.
    #[must_use]
    pub fn rebased(self) -> Self {
        if self.is_fenced() { Self::Fenced(None) } else { Self::Live }
    }
}

#[cfg(test)]
mod tests {
    use super::Failure::{NoRoom, Other};
    use super::Stage::{Dead, Fenced, Live, Nameless, Overdue};

    #[test]
    fn each_event_leads_to_one_stage() {
        let [fenced, failed, full] = [None, Some(Other), Some(NoRoom)].map(Fenced);
        // The stage, and what follows from a failure, a full disk, a fence, a removal and a new version.
        for (stage, next) in [
            (Live, [Overdue(Other), Overdue(NoRoom), fenced, Nameless, Live]),
            (Overdue(Other), [Overdue(Other), Overdue(NoRoom), failed, Nameless, Live]),
            (Overdue(NoRoom), [Overdue(NoRoom), Overdue(NoRoom), full, Nameless, Live]),
            (fenced, [failed, full, fenced, Dead, fenced]),
            (failed, [failed, full, failed, Dead, fenced]),
            (full, [full, full, full, Dead, fenced]),
            (Nameless, [Nameless, Nameless, Dead, Nameless, Live]),
            (Dead, [Dead, Dead, Dead, Dead, fenced]),
        ] {
            let [other, no_room] = [Other, NoRoom].map(|failure| stage.failed(failure));
            let found = [other, no_room, stage.fenced(), stage.removed(), stage.rebased()];
            assert_eq!(found, next, "{stage:?}");
        }
    }
}
