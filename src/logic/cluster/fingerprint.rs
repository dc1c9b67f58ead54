//! Tells whether two nodes have the same data, although they are rarely at the same entry of the Raft log.
//!
//! Nodes can diverge, for example after one was restored from a disk image. Without a check, both would report that
//! they are healthy. So each answer about a node's health has its [`Fingerprint`]: its last applied entry, and a digest
//! of all its databases' *positions* (transaction number and checksum).
//!
//! The asking node keeps its own digest for each recent entry ([`Digests`]), so it can check any node that is not ahead
//! of it. If the digests differ, the full [`Positions`] of both nodes show which databases are affected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::{Command, DatabaseState, Effect, State};
use litefs_py_base::{DatabaseName, EntryId};

/// For how many entries the digests are kept.
const ENTRIES_MAX: usize = 1 << 16;

/// The last entry that a node has applied, and the digest of its databases after that entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    pub entry: EntryId,
    pub digest: u32,
}

/// One node's digests of all its databases, after each of the entries that it has recently applied.
#[derive(Debug)]
pub struct Digests {
    /// The last entry that was applied.
    entry: EntryId,
    /// The XOR of [`digest_of`] over all databases, so that a commit changes it in constant time.
    digest: u32,
    /// The digests after `entry` and after the entries before it, the newest one first.
    recent: VecDeque<u32>,
}

impl Digests {
    /// Computes the digest of a state. No earlier digests are known then.
    pub fn from_state(state: &State) -> Self {
        let digest = state
            .databases()
            .fold(0, |digest, (name, database)| digest ^ digest_of(name, database));
        Self { entry: state.applied(), digest, recent: [digest].into() }
    }

    /// Calls [`State::apply_command`], and updates the digest for the databases that the command names.
    /// The caller has to call [`Self::note_applied`] afterwards, as it does after entries without a command.
    pub fn apply(&mut self, state: &mut State, entry: EntryId, command: &Command) -> Effect {
        let digest_of_named = |state: &State| {
            let digest = |name| Some(digest_of(name, state.database(name)?));
            command.databases().filter_map(digest).fold(0, |sum, digest| sum ^ digest)
        };
        // The first XOR takes the old digests out, and the second one puts the new ones in.
        self.digest ^= digest_of_named(state);
        let effect = state.apply_command(entry, command);
        self.digest ^= digest_of_named(state);
        effect
    }

    /// Records the digest after an entry that was applied. If entries were skipped, the earlier digests are dropped.
    pub fn note_applied(&mut self, entry: EntryId) {
        let is_next = self.entry.index.checked_add(1) == Some(entry.index);
        self.recent.truncate(if is_next { ENTRIES_MAX - 1 } else { 0 });
        self.recent.push_front(self.digest);
        self.entry = entry;
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint { entry: self.entry, digest: self.digest }
    }

    /// Whether the other node's data is what this node had at that entry. Returns `None` if that cannot be told,
    /// because the other node is empty, ahead, or too far behind.
    pub fn agrees_with(&self, theirs: Fingerprint) -> Option<bool> {
        let entries_behind = self.entry.index.checked_sub(theirs.entry.index)?;
        // In one log, the terms never decrease (Raft paper, section 5.3). So a later term at an index that this node
        // has passed belongs to another log.
        if theirs.entry.term > self.entry.term {
            return Some(false);
        }
        let ours = self.recent.get(usize::try_from(entries_behind).ok()?)?;
        let is_empty = theirs.entry.index == 0;
        if is_empty { None } else { Some(*ours == theirs.digest) }
    }
}

/// Hashes one database's name, incarnation and position with 64-bit FNV-1a, folded to 32 bits. Nodes of different
/// releases compare the results, so this function must not change.
fn digest_of(name: &DatabaseName, database: &DatabaseState) -> u32 {
    let numbers = [database.incarnation.0, database.position.txid.0, database.position.checksum.0];
    let bytes = name.as_str().bytes().chain(numbers.into_iter().flat_map(u64::to_le_bytes));
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    (hash >> 32) as u32 ^ hash as u32
}

/// The state of all databases of a node, as of the log entry `index`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Positions {
    index: u64,
    databases: BTreeMap<DatabaseName, DatabaseState>,
}

impl Positions {
    pub fn from_state(state: &State) -> Self {
        Self { index: state.applied().index, databases: state.databases.clone() }
    }

    /// Names the databases in which two nodes with different fingerprints may have diverged. These are the ones whose
    /// difference cannot be explained by one node being behind or, if there is none, all that differ.
    pub fn suspect_databases(&self, other: &Self) -> Vec<DatabaseName> {
        let [earlier, later] =
            if self.index <= other.index { [self, other] } else { [other, self] };
        let names: BTreeSet<_> = self.databases.keys().chain(other.databases.keys()).collect();
        let different = names
            .into_iter()
            .filter(|name| self.databases.get(*name) != other.databases.get(*name));
        let (lagging, forked): (Vec<_>, Vec<_>) =
            different.cloned().partition(|name| earlier.could_lead_to(later, name));
        if forked.is_empty() { lagging } else { forked }
    }

    /// Whether the log entries between `self` and `later` could have caused the difference in this database.
    fn could_lead_to(&self, later: &Self, name: &DatabaseName) -> bool {
        match (self.databases.get(name), later.databases.get(name)) {
            // Any entry in between may have deleted the database.
            (_, None) => later.index > self.index,
            // The incarnation is the index of the entry that created the database, and that entry lies in between.
            (_, Some(new)) if new.incarnation.0 > self.index => true,
            // Each entry up to the database's last change (`new.index`) may have been one commit.
            (Some(old), Some(new)) if old.incarnation == new.incarnation => {
                let commits = new.position.txid.0.saturating_sub(old.position.txid.0);
                (1..=new.index.saturating_sub(self.index)).contains(&commits)
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::{Commit, Payload};
    use litefs_py_base::{Boot, Checksum, NodeId, Position, TransactionId, Txid};

    struct Node {
        state: State,
        digests: Digests,
    }

    fn name(letter: char) -> DatabaseName {
        DatabaseName::new(letter.to_string()).unwrap()
    }

    impl Node {
        /// Each step writes its number into a database, or deletes it if the number is 0.
        fn after(steps: &[(char, u64)]) -> Self {
            let mut state = State::default();
            let mut digests = Digests::from_state(&state);
            for (index, (letter, content)) in (1..).zip(steps) {
                let id = TransactionId { node: NodeId(1), boot: Boot(1), sequence: index };
                let database = name(*letter);
                let present = state.database(&database).copied();
                let base = present.map_or(Position::EMPTY, |it| it.position);
                let command = match present.map(|it| it.incarnation) {
                    Some(incarnation) if *content == 0 => {
                        Command::Delete { id, database, incarnation }
                    }
                    incarnation => Command::Commit(Commit {
                        id,
                        database,
                        incarnation,
                        base,
                        new: Position { txid: Txid(base.txid.0 + 1), checksum: Checksum(*content) },
                        page_size: 4096,
                        pages: 1,
                        payload: Payload::Inline(Bytes::new()),
                    }),
                };
                let entry = EntryId { term: 1, index };
                let effect = digests.apply(&mut state, entry, &command);
                assert!(matches!(effect, Effect::Accepted { .. }));
                digests.note_applied(entry);
            }
            Self { state, digests }
        }

        fn agrees_with(&self, other: &Self) -> Option<bool> {
            self.digests.agrees_with(other.digests.fingerprint())
        }

        fn differences(&self, other: &Self) -> String {
            let names = Positions::from_state(&self.state)
                .suspect_databases(&Positions::from_state(&other.state));
            names.iter().map(DatabaseName::as_str).collect()
        }
    }

    #[test]
    fn other_data_is_found_at_the_same_entry_and_behind_it() {
        let ours = Node::after(&[('a', 1), ('b', 1), ('a', 2), ('b', 2), ('c', 1)]);
        let level = Node::after(&[('a', 1), ('b', 1), ('a', 3), ('b', 2), ('c', 1)]);
        assert_eq!((ours.agrees_with(&level), &*ours.differences(&level)), (Some(false), "a"));
        let behind = Node::after(&[('a', 1), ('b', 1), ('a', 3)]);
        assert_eq!((ours.agrees_with(&behind), &*ours.differences(&behind)), (Some(false), "a"));
        assert_eq!((behind.agrees_with(&ours), &*behind.differences(&ours)), (None, "a"));
        let overwritten = Node::after(&[('a', 1), ('b', 1), ('a', 3), ('a', 4)]);
        assert_eq!(overwritten.agrees_with(&Node::after(&[('a', 1), ('b', 2)])), Some(false));
        let without = Node::after(&[('a', 1), ('b', 1), ('a', 2), ('b', 2), ('b', 0)]);
        assert_eq!((ours.agrees_with(&without), &*ours.differences(&without)), (Some(false), "bc"));
    }

    #[test]
    fn a_later_term_at_an_earlier_entry_is_another_log() {
        let restarted = Digests::from_state(&Node::after(&[('a', 1), ('a', 2), ('a', 3)]).state);
        let at = |term| Fingerprint { entry: EntryId { term, index: 2 }, digest: 0 };
        assert_eq!(restarted.agrees_with(at(1)), None);
        assert_eq!(restarted.agrees_with(at(2)), Some(false));
    }

    #[test]
    fn the_digest_is_that_of_other_versions() {
        assert_eq!(Node::after(&[('a', 1), ('b', 2)]).digests.fingerprint().digest, 0x7eac_6570);
    }

    proptest! {
        #[test]
        fn a_node_that_lags_agrees_whatever_was_deleted_and_created_since(
            steps in proptest::collection::vec((proptest::char::range('a', 'c'), 0..3_u64), 1..30),
            cut in any::<proptest::sample::Index>(),
        ) {
            let ahead = Node::after(&steps);
            let behind = Node::after(&steps[..=cut.index(steps.len())]);
            prop_assert_eq!(ahead.agrees_with(&behind), Some(true));
            prop_assert_ne!(behind.agrees_with(&ahead), Some(false));
            // A node that has restarted, or has got a snapshot, computes the digest anew.
            prop_assert_eq!(Digests::from_state(&ahead.state).fingerprint(), ahead.digests.fingerprint());
        }
    }
}
