use std::time::Duration;

use tokio::sync::watch;

use super::*;
use crate::membership::Membership;
use crate::types::{Vote, log_id};
use litefs_py_base::{Boot, EntryId, NodeId, TransactionId};
use litefs_py_logic::cluster::Command;

const LEADER: u64 = 1;
const STEP: Duration = Duration::from_micros(100);

/// A request with the entry of this index and proposer, or a commit notice.
fn request(entry: Option<(u64, u64)>, committed: u64) -> Request {
    let id = |index| log_id(EntryId { term: 1, index });
    let entries = entry.map(|(index, node)| {
        let transaction = TransactionId { node: NodeId(node), boot: Boot(1), sequence: index };
        let payload = Payload::Normal(Proposal::Command(Command::Abandon { id: transaction }));
        Entry { log_id: id(index), payload }
    });
    Request {
        vote: Vote::new_committed(1, LEADER),
        prev_log_id: None,
        leader_commit: Some(id(committed)),
        entries: entries.into_iter().collect(),
    }
}

/// The leader's streams to the nodes 2, 3 and so on.
struct Leader {
    pacer: Arc<Pacer>,
    followers: Vec<FollowerPace>,
    now: Instant,
    last: u64,
}

impl Leader {
    fn new(voters: u64, learners: u64) -> Self {
        let pacer = Arc::new(Pacer::default());
        let membership =
            Membership { voters: (1..=voters).map(NodeId).collect(), ..Membership::default() };
        pacer.set_membership(watch::channel(membership).1);
        let followers =
            (2..=voters + learners).map(|to| FollowerPace::new(Arc::clone(&pacer), to)).collect();
        Self { pacer, followers, now: Instant::now(), last: 0 }
    }

    /// Sends an entry to all followers, which acknowledge it in their order. Returns the commit index that the first is told.
    fn replicate(&mut self, proposer: u64) -> u64 {
        self.now += STEP;
        self.last += 1;
        let told = self.followers.iter_mut().map(|pace| {
            let sent =
                pace.pace_request(request(Some((self.last, proposer)), self.last - 1), self.now);
            pace.note_acknowledged(self.last);
            committed(&sent.expect("entries are never dropped"))
        });
        told.collect::<Vec<_>>()[0]
    }

    fn in_a_burst(mut self) -> Self {
        for _ in 0..10 {
            self.replicate(LEADER);
        }
        self
    }

    fn paused(&self) -> Vec<u64> {
        self.followers
            .iter()
            .filter(|pace| pace.pause_ends(self.now).is_some())
            .map(|pace| pace.to)
            .collect()
    }
}

#[test]
fn nothing_is_held_back_outside_a_burst() {
    for (entries, gap) in [(7, Duration::ZERO), (20, BATCH_INTERVAL)] {
        let mut leader = Leader::new(3, 0);
        for index in 1..=entries {
            leader.now += gap;
            assert_eq!(leader.replicate(LEADER), index - 1);
            assert!(leader.followers[0].pace_request(request(None, index), leader.now).is_some());
            assert_eq!(leader.paused(), [0; 0]);
        }
    }
}

#[test]
fn the_commit_index_advances_once_in_each_interval_of_a_burst() {
    let mut leader = Leader::new(3, 0).in_a_burst();
    let mut told: Vec<_> = (0..120).map(|_| leader.replicate(LEADER)).collect();
    told.dedup();
    assert_eq!(told, [6, 46, 86, 126]);
}

#[test]
fn the_last_commit_of_a_burst_is_told_within_one_interval() {
    for has_note in [false, true] {
        let Leader { mut followers, now, .. } = Leader::new(3, 0).in_a_burst();
        let pace = &mut followers[0];
        assert!(!has_note || pace.pace_request(request(None, 10), now).is_none());
        let due = pace.commit_notice_deadline(now).expect("a note is held back");
        assert!(due <= now + BATCH_INTERVAL && pace.take_commit_notice(now).is_none());
        assert_eq!(
            pace.take_commit_notice(due).map(|note| committed(&note)),
            Some(if has_note { 10 } else { 9 })
        );
        assert_eq!(pace.commit_notice_deadline(due), None);
    }
}

#[test]
fn only_followers_beyond_the_quorum_are_spares() {
    assert_eq!(Leader::new(2, 0).in_a_burst().paused(), [0; 0]);
    assert_eq!(Leader::new(3, 0).in_a_burst().paused(), [3]);
    assert_eq!(Leader::new(4, 0).in_a_burst().paused(), [4]);
    assert_eq!(Leader::new(5, 1).in_a_burst().paused(), [4, 5, 6]);
    let mut fast_learner = Leader::new(2, 1);
    fast_learner.followers.reverse();
    assert_eq!(fast_learner.in_a_burst().paused(), [0; 0]);
}

#[test]
fn a_spare_that_answers_first_takes_the_place_of_the_slow_follower() {
    let mut leader = Leader::new(3, 0).in_a_burst();
    leader.followers.reverse();
    leader.replicate(LEADER);
    assert_eq!(leader.paused(), [2]);
}

#[test]
fn a_spare_is_woken_when_the_stream_to_another_follower_ends() {
    let mut leader = Leader::new(3, 0).in_a_burst();
    leader.followers.remove(0);
    assert_eq!(leader.paused(), [0; 0]);
    assert!(futures::FutureExt::now_or_never(leader.followers[0].woken()).is_some());
}

#[test]
fn a_spare_that_is_behind_gets_its_requests_without_a_pause() {
    let mut leader = Leader::new(3, 0).in_a_burst();
    leader.pacer.note_sent(100, leader.now);
    leader.followers[1].pace_request(request(Some((11, LEADER)), 10), leader.now);
    assert_eq!(leader.paused(), [0; 0]);
}

#[test]
fn a_follower_on_which_a_program_waits_is_served_at_once() {
    let mut leader = Leader::new(3, 0).in_a_burst();
    leader.pacer.expedite(3, leader.now);
    assert_eq!(leader.paused(), [0; 0]);
    assert!(futures::FutureExt::now_or_never(leader.followers[1].woken()).is_some());
    assert!(leader.followers[1].take_commit_notice(leader.now).is_some());
    assert!(leader.followers[0].take_commit_notice(leader.now).is_none());
}

#[test]
fn a_follower_is_told_at_once_that_its_own_proposal_is_committed() {
    let mut leader = Leader::new(3, 0).in_a_burst();
    leader.replicate(3);
    assert_eq!(leader.paused(), [0; 0]);
    assert!(leader.followers[1].pace_request(request(None, 10), leader.now).is_none());
    assert!(leader.followers[1].pace_request(request(None, 11), leader.now).is_some());
    assert_eq!(leader.paused(), [3]);
}

#[test]
fn a_follower_that_returns_to_an_idle_leader_catches_up_without_a_pause() {
    let mut leader = Leader::new(3, 0).in_a_burst().in_a_burst();
    leader.followers[1] = FollowerPace::new(Arc::clone(&leader.pacer), 3);
    for index in 1..20 {
        leader.followers[1].pace_request(request(Some((index, LEADER)), index), leader.now);
        leader.followers[1].note_acknowledged(index);
        assert_eq!(leader.paused(), [0; 0]);
    }
}
