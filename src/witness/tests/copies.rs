//! Old copies, clones, and a disk that fails or goes back.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use super::*;
use crate::lender::WRITE_INTERVAL;

const POLL: Duration = Duration::from_secs(2);
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// A witness with a clock and a disk that the test controls.
struct Bench {
    lender: Lender,
    uptime: Duration,
    disk: WitnessRecord,
    writes: usize,
    is_disk_broken: bool,
    /// The last receipt that each process has got.
    receipts: HashMap<u64, u64>,
}

impl Bench {
    fn started(disk: WitnessRecord) -> Self {
        let lender = Lender::new(disk.clone());
        Self {
            lender,
            uptime: Duration::ZERO,
            disk,
            writes: 0,
            is_disk_broken: false,
            receipts: HashMap::new(),
        }
    }

    fn running() -> Self {
        Self { uptime: SILENCE_MAX, ..Self::started(first_record()) }
    }

    fn ask(&mut self, mut question: Question) -> Answer {
        let Some(caller) = &mut question.caller else { return self.deliver(question) };
        let process = caller.process;
        caller.receipt = self.receipts.get(&process).copied().or(caller.receipt);
        let answer = self.deliver(question);
        self.receipts.insert(process, answer.receipt);
        answer
    }

    /// The answer does not reach the caller.
    fn deliver(&mut self, question: Question) -> Answer {
        self.uptime += Duration::from_millis(1);
        self.lender.answer(question, self.uptime, |record| {
            if self.is_disk_broken {
                return Err(io::Error::other("worn out"));
            }
            self.disk = record.clone();
            self.writes += 1;
            Ok(())
        })
    }

    fn poll(&mut self, caller: &Caller) -> Recognition {
        let question = Question { caller: Some(caller.clone()), ..Question::default() };
        self.ask(question).recognition.unwrap()
    }

    /// The node has seen no floor, so only the witness can refuse it.
    fn borrow(&mut self, caller: &Caller) -> bool {
        let next = first_record().with_holder(Some(caller.node), None);
        let question = swap(next.following(self.lender.record()));
        self.ask(Question { caller: Some(caller.clone()), ..question }).is_swapped
    }
}

/// A new process, whose log is committed up to this index.
fn process(node: NodeId, index: u64) -> Caller {
    Caller {
        node,
        process: rand::random(),
        credibility: Credibility::New,
        silence_max_ms: SILENCE_MAX.as_millis() as u64,
        voter: Some(W),
        last_entry: entry(1, index),
        committed: entry(1, index),
        last_record: None,
        receipt: Some(0),
    }
}

#[test]
fn a_copy_that_lacks_a_reported_entry_is_refused() {
    let mut witness = Bench::running();
    witness.poll(&process(A, 50));
    witness.uptime += SILENCE_MAX;
    assert!(!witness.borrow(&process(B, 49)));
    let of_version_0_3_0 = first_record().with_holder(Some(B), entry(1, 49));
    assert!(!witness.ask(swap(of_version_0_3_0)).is_swapped);
    assert_eq!(witness.lender.record().generation, first_record().generation);
    assert!(witness.borrow(&process(B, 50)));
    assert_eq!(witness.disk.floor, entry(1, 50));
}

#[test]
fn the_log_of_another_vote_does_not_raise_the_floor() {
    let mut witness = Bench::running();
    witness.poll(&Caller { voter: Some(NodeId(8)), ..process(A, 50) });
    assert_eq!(witness.lender.record().floor, None);
}

#[test]
fn the_floor_reaches_the_disk_in_time_however_often_it_rises() {
    let mut witness = Bench::running();
    let mut node = process(A, 0);
    let polls_per_write = WRITE_INTERVAL.as_secs() / POLL.as_secs();
    for index in 0..10 * polls_per_write {
        node.last_entry = entry(1, index);
        node.committed = entry(1, index);
        witness.poll(&node);
        assert!(witness.disk.floor.unwrap().index + polls_per_write > index);
        witness.uptime += POLL;
    }
    assert_eq!(witness.writes, 10);
}

#[test]
fn a_clone_does_not_borrow_beside_its_original() {
    let mut witness = Bench::running();
    let original = process(A, 5);
    let clone = process(A, 5);
    witness.poll(&original);
    for told in [Recognition::Contested, Recognition::Contested, Recognition::Clone] {
        assert!(!witness.borrow(&clone));
        assert_eq!(witness.poll(&clone), told);
        witness.uptime += POLL;
        assert_eq!(witness.poll(&original), Recognition::OriginalWithClone);
    }
    assert!(witness.borrow(&original));
    assert!(!witness.borrow(&clone), "the record names its node");

    // The clone remembers what it was told, and is in nobody's way.
    let clone = Caller { credibility: Credibility::Clone, ..clone };
    witness.poll(&clone);
    witness.lender.hang_up(original.process);
    assert!(!witness.borrow(&clone));
    assert!(witness.borrow(&process(A, 5)));
}

#[test]
fn late_requests_of_a_dead_process_do_not_make_its_successor_a_clone() {
    let mut witness = Bench::running();
    let (dead, restarted) = (process(A, 5), process(A, 5));
    witness.poll(&dead);
    let late = Caller { receipt: witness.receipts.get(&dead.process).copied(), ..dead };
    for _ in 0..3 {
        assert_eq!(witness.poll(&restarted), Recognition::Contested);
        witness.deliver(Question { caller: Some(late.clone()), ..Question::default() });
    }
    witness.uptime += SILENCE_MAX;
    assert!(witness.borrow(&restarted));
}

#[test]
fn a_clone_does_not_raise_the_floor_or_profit_from_a_crash() {
    let mut witness = Bench::running();
    let original = process(A, 5);
    let clone = process(A, 9);
    witness.poll(&original);
    witness.poll(&clone);
    witness.poll(&original);
    witness.lender.hang_up(original.process);
    assert!(!witness.borrow(&clone));
    assert!(witness.borrow(&process(B, 5)));
}

#[test]
fn the_process_that_works_with_the_partner_comes_first() {
    let mut witness = Bench::running();
    let clone = process(A, 5);
    witness.poll(&clone);
    assert!(witness.borrow(&Caller { credibility: Credibility::Paired, ..process(A, 5) }));
    assert!(!witness.borrow(&clone));
}

#[test]
fn an_old_copy_that_starts_first_does_not_keep_the_real_node_out() {
    let mut witness = Bench::running();
    witness.poll(&process(B, 5));
    assert_eq!(witness.poll(&process(A, 4)), Recognition::Behind);
    assert!(witness.borrow(&process(A, 5)));
}

#[test]
fn after_a_power_cut_the_next_process_waits_for_the_silence_and_is_no_clone() {
    let mut witness = Bench::running();
    let before = process(A, 5);
    let after = process(A, 5);
    witness.poll(&before);
    assert!(!witness.borrow(&after));
    // This request was on its way when the power went.
    witness.poll(&before);
    for _ in 0..2 {
        witness.uptime += POLL;
        assert_eq!(witness.poll(&after), Recognition::Contested);
    }
    witness.uptime += POLL;
    assert!(witness.borrow(&after));
}

#[tokio::test]
async fn after_a_crash_the_next_process_does_not_wait() {
    let directory = tempfile::tempdir().unwrap();
    let witness = Running::start(directory.path()).await;
    let before = witness.client();
    let after = witness.client();
    before.ask(swap(first_record())).await.unwrap();
    let polls = [(); 2].map(|()| Question {
        caller: Some(Caller { silence_max_ms: u64::MAX, ..process(A, 5) }),
        ..Question::default()
    });
    before.ask(polls[0].clone()).await.unwrap();
    let told = async || after.ask(polls[1].clone()).await.unwrap().recognition;
    assert_eq!(told().await, Some(Recognition::Contested));
    drop(before);
    let is_sole = async { while told().await != Some(Recognition::Sole) {} };
    tokio::time::timeout(Duration::from_mins(1), is_sole).await.unwrap();
}

#[test]
fn a_witness_whose_disk_went_back_learns_the_loan_before_it_lends() {
    cov_mark::check!(resumed_witness_waits);
    let loan_to_b = first_record().with_holder(Some(B), entry(1, 3));
    let loan_to_a = loan_to_b.with_holder(None, None).with_holder(Some(A), entry(1, 5));
    for image in [first_record(), loan_to_b] {
        let mut witness = Bench::started(image);
        assert!(!witness.borrow(&process(B, 5)));
        witness.uptime += POLL;
        witness.poll(&Caller { last_record: Some(loan_to_a.clone()), ..process(A, 9) });
        assert_eq!(witness.disk, loan_to_a);
    }
}

#[test]
fn a_node_that_was_restored_with_the_witness_does_not_overtake_its_partner() {
    let mut witness = Bench::started(first_record());
    let intact = process(A, 50);
    let restored = process(B, 5);
    witness.uptime += POLL;
    assert_eq!(witness.poll(&intact), Recognition::Starting);
    witness.uptime = SILENCE_MAX;
    assert!(!witness.borrow(&restored));
    assert!(witness.borrow(&intact));
}

#[test]
fn a_witness_without_a_vote_has_nothing_to_wait_for() {
    assert_eq!(Bench::started(WitnessRecord::default()).poll(&process(A, 5)), Recognition::Sole);
}

#[test]
fn a_disk_that_takes_no_write_is_found_on_demand_and_in_time() {
    let mut witness = Bench::running();
    assert_eq!(witness.ask(Question::default()).fault, None);
    witness.is_disk_broken = true;
    assert!(witness.ask(Question { must_write: true, ..Question::default() }).fault.is_some());
    witness.is_disk_broken = false;
    assert_eq!(witness.ask(Question::default()).fault, None);
    witness.is_disk_broken = true;
    witness.uptime += WRITE_INTERVAL;
    assert!(witness.ask(Question::default()).fault.is_some());
}
