//! Finds out in one round trip how much of the leader's log a follower has.
//!
//! A new leader searches for that by bisection from the start of its log, with up to a megabyte of entries in each probe
//! (`next_send` in openraft's `progress/entry/mod.rs`, 0.10.2). It commits nothing meanwhile, which takes seconds
//! if the follower is far away. But a follower usually lacks only the last entries. So the leader first asks whether the
//! follower has some of those, all at once, and leaves out of its probes whatever the follower has acknowledged.

use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use crate::log::Log;
use crate::types::{LogId, Types};
use litefs_py_base::EntryId;

/// The most entries that the leader asks about. They are 1, 2, 4 and so on entries before the end of its log.
const CANDIDATES_MAX: u32 = 13;

/// An acknowledgement is used only for as long as the network could have delayed it, because a follower can lose its log.
const AGE_MAX: Duration = Duration::from_millis(500);

/// What the leader has learned about the log of one follower, ahead of openraft's search.
#[derive(Default)]
pub struct ProbeShortcut {
    /// The entries that the follower is asked about, newest first.
    pub candidates: Vec<EntryId>,
    acknowledged: Option<Acknowledged>,
}

/// The newest candidate that the follower has, and when it said so.
#[derive(Clone, Copy)]
struct Acknowledged {
    index: u64,
    at: Instant,
}

impl ProbeShortcut {
    pub fn for_log(log: &Log) -> Self {
        let last = log.last().map_or(0, |last| last.index);
        let candidate = |power| log.id_at(last.checked_sub(1_u64 << power)?);
        Self { candidates: (0..CANDIDATES_MAX).map_while(candidate).collect(), acknowledged: None }
    }

    /// Notes that the follower has this entry of the leader's log on its disk, and so has all earlier ones (Raft paper,
    /// §5.3). Only the first call counts, because the candidates are asked newest first.
    pub fn note_acknowledged(&mut self, entry: EntryId, now: Instant) {
        self.acknowledged.get_or_insert(Acknowledged { index: entry.index, at: now });
    }

    /// Answers a probe of openraft in the follower's place, by returning its last entry, if the follower is known to
    /// have that. Otherwise the probe has to be sent: this removes the entries that the follower has from it, and ends
    /// the shortcut.
    pub fn answer_or_trim(
        &mut self,
        request: &mut AppendEntriesRequest<Types>,
        now: Instant,
    ) -> Option<LogId> {
        let acknowledged = self.acknowledged.take().filter(|known| now < known.at + AGE_MAX)?;
        let last = request.entries.last()?.log_id;
        if last.index <= acknowledged.index {
            self.acknowledged = Some(acknowledged);
            return Some(last);
        }
        let known =
            request.entries.partition_point(|entry| entry.log_id.index <= acknowledged.index);
        if let Some(previous) = request.entries.drain(..known).next_back() {
            request.prev_log_id = Some(previous.log_id);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Entry, Payload, Vote, log_id};

    fn probe(indexes: std::ops::RangeInclusive<u64>) -> AppendEntriesRequest<Types> {
        let id = |index| log_id(EntryId { term: 1, index });
        let entries = indexes.map(|index| Entry { log_id: id(index), payload: Payload::Blank });
        let vote = Vote::new(2, 1);
        let entries = entries.collect();
        AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None }
    }

    fn is_answered(shortcut: &mut ProbeShortcut, index: u64, now: Instant) -> bool {
        shortcut
            .answer_or_trim(&mut probe(index..=index), now)
            .is_some_and(|last| last.index == index)
    }

    #[test]
    fn a_probe_continues_after_the_acknowledged_entry() {
        let mut shortcut = ProbeShortcut::default();
        let mut request = probe(50..=98);
        let now = Instant::now();
        shortcut.note_acknowledged(EntryId { term: 1, index: 96 }, now);
        assert_eq!(shortcut.answer_or_trim(&mut request, now), None);
        assert_eq!(request.prev_log_id.map(|id| id.index), Some(96));
        assert!(request.entries.iter().map(|entry| entry.log_id.index).eq([97, 98]));
    }

    /// A follower counts as having only what it has acknowledged, or a commit could be lost (no-lost-ack).
    #[test]
    fn only_probes_up_to_the_acknowledged_entry_are_answered() {
        let mut shortcut = ProbeShortcut::default();
        let now = Instant::now();
        assert!(!is_answered(&mut shortcut, 1, now));
        for index in [96, 92] {
            shortcut.note_acknowledged(EntryId { term: 1, index }, now);
        }
        let answered = [50, 96, 97, 50].map(|index| is_answered(&mut shortcut, index, now));
        assert_eq!(answered, [true, true, false, false]);
        shortcut.note_acknowledged(EntryId { term: 1, index: 96 }, now);
        assert!(
            !is_answered(&mut shortcut, 50, now + AGE_MAX),
            "the follower may have lost its log since"
        );
    }
}
