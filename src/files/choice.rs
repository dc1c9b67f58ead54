//! The policy for concurrent writes to one file from several nodes, as two pure functions.
//!
//! What programs write stays on their node as a *draft*, until it is *published*: committed as the file's next version.
//! Another node may have published a version meanwhile. The draft is then merged into that version, or *set aside*,
//! which means stored as a separate file in `lost+found`. The aim is that nothing acknowledged is replaced by something
//! older.
//!
//! [`crate::publish`] first calls [`choose`], which needs only metadata. If that asks for a merge, the merge compares
//! the bytes, and [`choose_in_conflict`] decides which version loses if both have changed the same ones.
//!
//! # Rules
//!
//! - **A late draft loses.** A draft that failed to be published, or that waited on a node that was down, loses against
//!   any version that was made since the draft's first change. Otherwise a node could return, and its old counter or
//!   its old log lines would replace what the others have acknowledged.
//! - **A change in place never overwrites unread bytes.** A draft that changes a file in place loses if a later version
//!   has changed one of the same bytes, even to the same value. Otherwise two nodes could increment a counter in turns,
//!   each `fsync` would succeed, and half of the changes would be gone. For the same reason, [`crate::open`] guards the
//!   bytes that a merge has brought in, until a program has read them.

/// How the programs have written the draft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WritePattern {
    /// They have opened it with `O_TRUNC`, and have written nothing.
    Emptied,
    /// They have only appended, but the bytes could not be added to the end of the newest version. Other appends never
    /// reach this module.
    FailedAppend,
    /// They have emptied it and then written, so the content rests on no earlier version.
    Rewritten,
    /// They have changed some bytes, and may have computed those from the others.
    InPlace,
    /// They use the file as shared memory, and programs on another node did so first ([`crate::shared_memory`]).
    SharedMemory,
}

impl WritePattern {
    /// Whether the draft replaces the whole file, and so depends on no earlier version.
    pub fn is_whole_file(self) -> bool {
        matches!(self, Self::Emptied | Self::Rewritten)
    }
}

/// How the file's newest version relates to the one that the draft began with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewestOrigin {
    /// The draft began with the newest version.
    Same,
    /// An earlier attempt to publish this same draft made the newest version.
    Own,
    /// Another writer made it before the draft's first change.
    BeforeFirstWrite,
    /// Another writer made it between the draft's first and last change.
    DuringWrites,
    /// Another writer made it after the draft's last change.
    AfterLastWrite,
}

impl NewestOrigin {
    /// Whether another writer has published a version since the draft's first change.
    fn has_overtaken(self) -> bool {
        matches!(self, Self::DuringWrites | Self::AfterLastWrite)
    }
}

/// Why the draft is being published now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// A program's call waits for it, such as `close` or `fsync`.
    Call,
    /// The node publishes it by itself, while the file may still be open.
    Writeback,
    /// The draft should have been published earlier: an attempt has failed, or the node was paused or had no daemon.
    Late,
}

/// The input of both decisions.
#[derive(Debug, Clone, Copy)]
pub struct PublishFacts {
    pub pattern: WritePattern,
    pub newest: NewestOrigin,
    /// The newest version has replaced the whole file.
    pub is_newest_whole: bool,
    pub trigger: Trigger,
}

impl PublishFacts {
    /// Whether one whole file replaces another. That is no conflict, because a local disk also keeps only one of them.
    pub fn are_both_whole(self) -> bool {
        self.pattern.is_whole_file() && self.is_newest_whole
    }

    /// Whether the draft is late, and would replace a version that was acknowledged since its first change.
    pub fn is_too_late(self) -> bool {
        self.trigger == Trigger::Late && self.newest.has_overtaken()
    }
}

/// What to do with a draft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// The draft becomes the next version as it is.
    Publish,
    /// The bytes that the draft has changed are put onto the newest version.
    Merge,
    /// The draft has nothing that the newest version lacks. It is dropped, and its programs go on with that version.
    Discard,
    /// The draft goes to `lost+found`. Its programs get one error, and go on with the newest version.
    SetAsideAndGoOn,
    /// The draft goes to `lost+found`, and its programs get errors until they open the file again.
    SetAsideAndFailHandles,
}

/// Decides what to do with a draft, without looking at any content.
pub fn choose(facts: PublishFacts) -> Choice {
    let PublishFacts { pattern, newest, trigger, .. } = facts;
    // The first arm that matches decides.
    match pattern {
        // Another node has written the file after this one emptied it. On one disk, that write would be the result too,
        // and an empty draft has nothing to set aside. Only a call such as `close` says that the file is to stay empty.
        WritePattern::Emptied if newest.has_overtaken() && trigger != Trigger::Call => {
            Choice::Discard
        }
        // The program, typically one that writes a log, can go on without the lines that were set aside.
        WritePattern::FailedAppend => Choice::SetAsideAndGoOn,
        // Memory cannot be shared between machines, and the other node had it first.
        WritePattern::SharedMemory => Choice::SetAsideAndFailHandles,
        _ if facts.is_too_late() => Choice::SetAsideAndFailHandles,
        _ if newest == NewestOrigin::Same => Choice::Publish,
        _ => Choice::Merge,
    }
}

/// What a merge has found in the ranges that the draft has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Overlap {
    /// The newest version has changed none of these bytes.
    None,
    /// It has changed some of them, all to the values that the draft has too.
    Equal,
    /// It has changed at least one of them to another value.
    Different,
}

/// Which version goes to `lost+found` after a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loser {
    Neither,
    Draft,
    Newest,
}

/// Decides which version loses, after a merge has found this `overlap` between the draft and the newest version.
pub fn choose_in_conflict(facts: PublishFacts, overlap: Overlap) -> Loser {
    let PublishFacts { pattern, newest, trigger, .. } = facts;
    match (pattern, overlap) {
        // The draft does not conflict with its own earlier attempt, nor one whole file with another.
        _ if newest == NewestOrigin::Own || facts.are_both_whole() => Loser::Neither,
        // No byte is in dispute. A whole file was not computed from the old content, so equal bytes are no conflict for
        // it.
        (_, Overlap::None) | (WritePattern::Emptied | WritePattern::Rewritten, Overlap::Equal) => {
            Loser::Neither
        }
        // The draft is a whole file, and the newest version has changed only some bytes. The draft wins if a call such
        // as `close` publishes it. Otherwise the one that was written last wins.
        (WritePattern::Emptied | WritePattern::Rewritten, Overlap::Different) => {
            if trigger != Trigger::Call && newest == NewestOrigin::AfterLastWrite {
                Loser::Draft
            } else {
                Loser::Newest
            }
        }
        // Here, equal bytes conflict too: two programs that increment the same old counter write the same number. Only
        // `InPlace` gets here, because `choose` never merges the other two.
        (WritePattern::InPlace | WritePattern::FailedAppend | WritePattern::SharedMemory, _) => {
            Loser::Draft
        }
    }
}

#[cfg(test)]
mod tests {
    use super::NewestOrigin::{AfterLastWrite, BeforeFirstWrite, DuringWrites, Own, Same};
    use super::Trigger::{Call, Late, Writeback};
    use super::WritePattern::{Emptied, FailedAppend, InPlace, Rewritten, SharedMemory};
    use super::*;

    const NEWEST: [NewestOrigin; 5] = [Same, Own, BeforeFirstWrite, DuringWrites, AfterLastWrite];

    /// Returns the facts for a newest version that has changed only a part of the file.
    fn beside_a_part(
        pattern: WritePattern,
        newest: NewestOrigin,
        trigger: Trigger,
    ) -> PublishFacts {
        PublishFacts { pattern, newest, is_newest_whole: false, trigger }
    }

    #[test]
    fn of_two_whole_files_only_a_late_one_is_set_aside() {
        let facts = |pattern, trigger| PublishFacts {
            pattern,
            newest: AfterLastWrite,
            is_newest_whole: true,
            trigger,
        };
        let choices = [Call, Writeback, Late].map(|trigger| choose(facts(Rewritten, trigger)));
        assert_eq!(choices, [Choice::Merge, Choice::Merge, Choice::SetAsideAndFailHandles]);
        for trigger in [Call, Writeback] {
            let loser = |pattern| choose_in_conflict(facts(pattern, trigger), Overlap::Different);
            let losers = [Loser::Neither, Loser::Neither, Loser::Draft];
            assert_eq!([Emptied, Rewritten, InPlace].map(loser), losers);
        }
    }

    #[test]
    fn each_case_has_one_choice() {
        use Choice::{Discard, Merge, Publish, SetAsideAndFailHandles, SetAsideAndGoOn};
        let all = &[Call, Writeback, Late][..];
        // The columns are those of `NEWEST`.
        for (patterns, triggers, choices) in [
            (&[Emptied][..], &[Call][..], [Publish, Merge, Merge, Merge, Merge]),
            (&[Emptied], &[Writeback, Late], [Publish, Merge, Merge, Discard, Discard]),
            (&[Rewritten, InPlace], &[Call, Writeback], [Publish, Merge, Merge, Merge, Merge]),
            (
                &[Rewritten, InPlace],
                &[Late],
                [Publish, Merge, Merge, SetAsideAndFailHandles, SetAsideAndFailHandles],
            ),
            (&[FailedAppend], all, [SetAsideAndGoOn; 5]),
            (&[SharedMemory], all, [SetAsideAndFailHandles; 5]),
        ] {
            for (&pattern, &trigger) in pairs(patterns, triggers) {
                let found = NEWEST.map(|newest| choose(beside_a_part(pattern, newest, trigger)));
                assert_eq!(found, choices, "{pattern:?}, {trigger:?}");
            }
        }
    }

    /// Only a whole file ever replaces bytes that its programs have not seen.
    #[test]
    fn each_conflict_has_one_loser() {
        use Loser::{Draft, Neither, Newest};
        use Overlap::{Different, Equal, None};
        let whole = &[Emptied, Rewritten][..];
        let all = &[Call, Writeback, Late][..];
        // The columns are those of `NEWEST`, without the first: the same version needs no merge.
        for (patterns, triggers, overlap, losers) in [
            (&[Emptied, Rewritten, InPlace][..], all, None, [Neither; 4]),
            (whole, all, Equal, [Neither; 4]),
            (whole, &[Call], Different, [Neither, Newest, Newest, Newest]),
            (whole, &[Writeback, Late], Different, [Neither, Newest, Newest, Draft]),
            (&[InPlace], all, Equal, [Neither, Draft, Draft, Draft]),
            (&[InPlace], all, Different, [Neither, Draft, Draft, Draft]),
        ] {
            for (&pattern, &trigger) in pairs(patterns, triggers) {
                let loser =
                    |newest| choose_in_conflict(beside_a_part(pattern, newest, trigger), overlap);
                assert_eq!(NEWEST.map(loser)[1..], losers, "{pattern:?}, {trigger:?}, {overlap:?}");
            }
        }
    }

    fn pairs<'a, A, B>(left: &'a [A], right: &'a [B]) -> impl Iterator<Item = (&'a A, &'a B)> {
        left.iter().flat_map(move |one| right.iter().map(move |other| (one, other)))
    }
}
