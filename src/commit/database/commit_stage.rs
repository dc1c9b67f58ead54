//! The stages of a COMMIT, from the application's writes to its answer.
//!
//! ```text
//! Writing -> (BehindTail) -> (Building) -> Proposed -> Answered
//!
//! Inherited -> Resent or Decided -> Answered, or Proposed if the previous daemon's proposal was abandoned
//! ```

use super::withheld::Withheld;
use litefs_py_logic::cluster::Verdict;
use litefs_py_store::Preview;

/// What the daemon has of a transaction's COMMIT. [`litefs_py_logic::gate::Phase`] says what that means for the lock.
#[derive(Default)]
pub enum CommitStage {
    /// The commit point has not come yet.
    #[default]
    Writing,
    /// It waits for the verdict on the pending commits before it.
    BehindTail(Withheld),
    /// A task makes the file of a large transaction, and has the withheld operation meanwhile.
    Building,
    /// The log decides. `change` is what the transaction does to the database.
    Proposed { withheld: Withheld, change: Preview },
    /// The previous daemon has proposed it. Neither its verdict nor the kernel's repeated request has come yet.
    Inherited,
    /// The kernel has sent the withheld operation of an inherited proposal again.
    Resent(Withheld),
    /// The log has decided an inherited proposal.
    Decided(Verdict),
    /// The application has its answer.
    Answered,
}

impl CommitStage {
    pub fn is_inherited(&self) -> bool {
        matches!(self, Self::Inherited | Self::Resent(_) | Self::Decided(_))
    }

    /// The operation for whose answer the application waits.
    pub fn withheld(&mut self) -> Option<&mut Withheld> {
        match self {
            Self::Proposed { withheld, .. }
            | Self::Resent(withheld)
            | Self::BehindTail(withheld) => Some(withheld),
            _ => None,
        }
    }

    pub fn take_behind_tail(&mut self) -> Option<Withheld> {
        match std::mem::replace(self, Self::Answered) {
            Self::BehindTail(withheld) => Some(withheld),
            other => {
                *self = other;
                None
            }
        }
    }

    /// Ends the stage `Proposed`, because the application is about to get its answer.
    pub fn take_proposed(&mut self) -> Option<(Withheld, Preview)> {
        match std::mem::replace(self, Self::Answered) {
            Self::Proposed { withheld, change } => Some((withheld, change)),
            other => {
                *self = other;
                None
            }
        }
    }
}
