//! Chooses between publishing a draft, merging it and setting it aside (newest-wins).
//!
//! [`choose`] needs only what the entries say. If it asks for a merge, that compares the bytes, and [`choose_in_conflict`]
//! decides if both versions have changed the same ones.

/// What the draft's programs have done to the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// They have opened it with `O_TRUNC`, and have written nothing.
    Emptied,
    /// They have appended, and the bytes could not be added to the newest version.
    Appended,
    /// They have emptied it and then written, so the content rests on no earlier version.
    Rewritten,
    /// They have changed some bytes, and may have computed those from the others.
    InPlace,
    /// They use it as shared memory, which another node does too (Rule 141).
    SharedMemory,
}

impl Work {
    pub fn is_whole_file(self) -> bool {
        matches!(self, Self::Emptied | Self::Rewritten)
    }
}

/// How the file's newest version relates to the one that the draft began with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Newest {
    Same,
    /// An earlier attempt of this draft has made it.
    Own,
    /// Somebody else has made it before the draft's first change.
    Earlier,
    /// Somebody else has made it between the draft's first and last change.
    Meanwhile,
    /// Somebody else has made it after the draft's last change.
    Later,
}

impl Newest {
    fn has_overtaken(self) -> bool {
        matches!(self, Self::Meanwhile | Self::Later)
    }
}

/// What has led to the attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// A program waits for it.
    Call,
    Writeback,
    /// Rule 44: an earlier attempt has failed, or the node was paused or had no daemon.
    Late,
}

#[derive(Debug, Clone, Copy)]
pub struct Facts {
    pub work: Work,
    pub newest: Newest,
    /// The newest version has replaced the whole file.
    pub is_newest_whole: bool,
    pub occasion: Occasion,
}

impl Facts {
    /// One whole file replaces another. That is no conflict, because a local disk keeps only one of them too.
    pub fn are_both_whole(self) -> bool {
        self.work.is_whole_file() && self.is_newest_whole
    }

    /// Rule 44: a late draft must not replace a version that was acknowledged since its first change.
    pub fn is_too_late(self) -> bool {
        self.occasion == Occasion::Late && self.newest.has_overtaken()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// The draft becomes the next version as it is.
    Publish,
    /// Rule 43: the bytes that it has changed are put onto the newest version.
    Merge,
    /// It has nothing that the newest version lacks, and its programs go on with that.
    Yield,
    /// It goes to `lost+found`. Its programs get one error, and go on with the newest version.
    SetAsideAndGoOn,
    /// It goes to `lost+found`, and its programs get errors until they open the file again.
    SetAside,
}

pub fn choose(facts: Facts) -> Choice {
    let Facts { work, newest, occasion, .. } = facts;
    match work {
        // The other version was written after `O_TRUNC`, so there is nothing to lose.
        Work::Emptied if newest.has_overtaken() && occasion != Occasion::Call => Choice::Yield,
        // A log goes on without the lines that came late.
        Work::Appended => Choice::SetAsideAndGoOn,
        Work::SharedMemory => Choice::SetAside,
        _ if facts.is_too_late() => Choice::SetAside,
        _ if newest == Newest::Same => Choice::Publish,
        _ => Choice::Merge,
    }
}

/// What a merge has found in the ranges that the draft has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Overlap {
    /// The newest version has changed none of these bytes.
    None,
    /// It has changed some, to the values that the draft has too.
    Equal,
    Different,
}

/// Which version goes to `lost+found` after a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loser {
    Neither,
    Draft,
    Newest,
}

pub fn choose_in_conflict(facts: Facts, overlap: Overlap) -> Loser {
    let Facts { work, newest, occasion, .. } = facts;
    match (work, overlap) {
        _ if newest == Newest::Own || facts.are_both_whole() => Loser::Neither,
        (_, Overlap::None) | (Work::Emptied | Work::Rewritten, Overlap::Equal) => Loser::Neither,
        // Against a change of some bytes, a close wins, and otherwise the one that was written last.
        (Work::Emptied | Work::Rewritten, Overlap::Different) => {
            if occasion != Occasion::Call && newest == Newest::Later {
                Loser::Draft
            } else {
                Loser::Newest
            }
        }
        // Rule 140. Equal bytes count too: two programs that raise the same old counter write the same number.
        (Work::InPlace | Work::Appended | Work::SharedMemory, _) => Loser::Draft,
    }
}

#[cfg(test)]
mod tests {
    use super::Newest::{Earlier, Later, Meanwhile, Own, Same};
    use super::Occasion::{Call, Late, Writeback};
    use super::Work::{Appended, Emptied, InPlace, Rewritten, SharedMemory};
    use super::*;

    const NEWEST: [Newest; 5] = [Same, Own, Earlier, Meanwhile, Later];

    /// The newest version has changed only a part of the file.
    fn beside_a_part(work: Work, newest: Newest, occasion: Occasion) -> Facts {
        Facts { work, newest, is_newest_whole: false, occasion }
    }

    #[test]
    fn of_two_whole_files_only_a_late_one_is_set_aside() {
        let facts = |work, occasion| Facts { work, newest: Later, is_newest_whole: true, occasion };
        let choices = [Call, Writeback, Late].map(|occasion| choose(facts(Rewritten, occasion)));
        assert_eq!(choices, [Choice::Merge, Choice::Merge, Choice::SetAside]);
        for occasion in [Call, Writeback] {
            let loser = |work| choose_in_conflict(facts(work, occasion), Overlap::Different);
            let losers = [Loser::Neither, Loser::Neither, Loser::Draft];
            assert_eq!([Emptied, Rewritten, InPlace].map(loser), losers);
        }
    }

    #[test]
    fn each_case_has_one_choice() {
        use Choice::{Merge, Publish, SetAside, SetAsideAndGoOn, Yield};
        let all = &[Call, Writeback, Late][..];
        // The columns are those of `NEWEST`.
        for (works, occasions, choices) in [
            (&[Emptied][..], &[Call][..], [Publish, Merge, Merge, Merge, Merge]),
            (&[Emptied], &[Writeback, Late], [Publish, Merge, Merge, Yield, Yield]),
            (&[Rewritten, InPlace], &[Call, Writeback], [Publish, Merge, Merge, Merge, Merge]),
            (&[Rewritten, InPlace], &[Late], [Publish, Merge, Merge, SetAside, SetAside]),
            (&[Appended], all, [SetAsideAndGoOn; 5]),
            (&[SharedMemory], all, [SetAside; 5]),
        ] {
            for (&work, &occasion) in pairs(works, occasions) {
                let found = NEWEST.map(|newest| choose(beside_a_part(work, newest, occasion)));
                assert_eq!(found, choices, "{work:?}, {occasion:?}");
            }
        }
    }

    /// Rule 140: only a whole file ever replaces bytes that its programs have not seen.
    #[test]
    fn each_conflict_has_one_loser() {
        use Loser::{Draft, Neither, Newest};
        use Overlap::{Different, Equal, None};
        let whole = &[Emptied, Rewritten][..];
        let all = &[Call, Writeback, Late][..];
        // The columns are those of `NEWEST`, without the first: the same version needs no merge.
        for (works, occasions, overlap, losers) in [
            (&[Emptied, Rewritten, InPlace][..], all, None, [Neither; 4]),
            (whole, all, Equal, [Neither; 4]),
            (whole, &[Call], Different, [Neither, Newest, Newest, Newest]),
            (whole, &[Writeback, Late], Different, [Neither, Newest, Newest, Draft]),
            (&[InPlace], all, Equal, [Neither, Draft, Draft, Draft]),
            (&[InPlace], all, Different, [Neither, Draft, Draft, Draft]),
        ] {
            for (&work, &occasion) in pairs(works, occasions) {
                let loser =
                    |newest| choose_in_conflict(beside_a_part(work, newest, occasion), overlap);
                assert_eq!(NEWEST.map(loser)[1..], losers, "{work:?}, {occasion:?}, {overlap:?}");
            }
        }
    }

    fn pairs<'a, A, B>(left: &'a [A], right: &'a [B]) -> impl Iterator<Item = (&'a A, &'a B)> {
        left.iter().flat_map(move |one| right.iter().map(move |other| (one, other)))
    }
}
