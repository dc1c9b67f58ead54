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

/// How far the COMMIT of the open transaction has come. [`litefs_py_logic::gate::Phase`] says what that means for the
/// write lock.
#[derive(Default)]
pub enum CommitStage {
    /// The commit point has not come yet.
    #[default]
    Writing,
    /// The COMMIT waits for the verdict on earlier commits that have returned early, which are the *tail* of the WAL.
    BehindTail(Withheld),
    /// A task encodes a large transaction into a file, and owns the withheld operation meanwhile.
    Building,
    /// The transaction waits for its verdict. `change` is what it does to the database.
    Proposed { withheld: Withheld, change: Preview },
    /// The previous daemon has proposed the transaction. Neither its verdict nor the kernel's repeated request has come.
    Inherited,
    /// The kernel has sent the withheld operation of an inherited proposal again, and the verdict has not come yet.
    Resent(Withheld),
    /// The log has decided an inherited proposal, and the kernel has not sent the operation again yet.
    Decided(Verdict),
    /// The application has its answer.
    Answered,
}

impl CommitStage {
    /// Whether the previous daemon has proposed the transaction.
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

    /// Ends the stage `BehindTail`, and returns its operation. In any other stage, it changes nothing and returns `None`.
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
