//! Tests that a new leader grants no lock while a proposal is in flight, and that no lock waits for a lost message.

use bytes::Bytes;
use tokio::sync::watch;

use super::proposals::{ORPHAN_CHECK_INTERVAL, ORPHANED_AFTER};
use super::*;
use crate::peers::Leadership;
use crate::testing::{ME, TestGroup};
use litefs_py_base::{Boot, Checksum, Position, SystemClock, Txid};
use litefs_py_logic::cluster::{Command, Commit, Payload};

const OTHER: NodeId = NodeId(2);

fn abandoned(group: &TestGroup) -> Vec<TransactionId> {
    let log = group.proposed.lock();
    let abandoned = log.iter().filter(|command| matches!(command, Command::Abandon { .. }));
    abandoned.map(Command::id).collect()
}

#[derive(Default)]
struct SetClock(std::sync::atomic::AtomicU64);

impl SetClock {
    fn advance(&self, by: Duration) {
        self.0.fetch_add(by.as_millis() as u64, std::sync::atomic::Ordering::Relaxed);
    }
}

impl Clock for SetClock {
    fn wall(&self) -> std::time::SystemTime {
        std::time::SystemTime::UNIX_EPOCH + self.now()
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.0.load(std::sync::atomic::Ordering::Relaxed))
    }
}

struct HoldsNothing;

impl LocalHolder for HoldsNothing {
    fn recall(&self, _: u64, _: &DatabaseName, _: Ticket) {}

    fn held(&self, _: u64) -> Vec<(DatabaseName, Ticket)> {
        Vec::new()
    }
}

fn transaction(name: &DatabaseName) -> Command {
    Command::Commit(Commit {
        id: TransactionId { node: ME, boot: Boot(1), sequence: 1 },
        database: name.clone(),
        incarnation: None,
        base: Position::EMPTY,
        new: Position { txid: Txid(1), checksum: Checksum(Checksum::FLAG) },
        page_size: 4096,
        pages: 1,
        payload: Payload::Inline(Bytes::new()),
    })
}

/// A proposal can reach a leader before it has applied the first entry of its term. That proposal counts as in flight,
/// so the lock of its database is not granted until it is applied.
#[tokio::test]
async fn a_proposal_from_before_the_first_entry_of_a_term_counts_as_in_flight() {
    let elected = Leadership { term: 7, leader: Some(ME), ready: false };
    let leadership = watch::Sender::new(elected);
    let group: SharedGroup = Arc::new(TestGroup::new(leadership.clone()));
    let holder: Arc<dyn LocalHolder> = Arc::new(HoldsNothing);
    let clock = Arc::new(SystemClock::default());
    let arbiter =
        Arbiter::new(group, Handle::current(), clock, Arc::new(|_| 9), Arc::downgrade(&holder));
    let name = DatabaseName::new("app.db").unwrap();
    let command = transaction(&name);
    let id = command.id();
    arbiter.propose(7, command).await.unwrap();

    let running = tokio::spawn(Arc::clone(&arbiter).run());
    leadership.send_replace(Leadership { ready: true, ..elected });
    while arbiter.status().is_none() {
        tokio::task::yield_now().await;
    }
    let ticket = Ticket { boot: Boot(1), number: 1 };
    let mut asking = Box::pin(arbiter.request(7, name.clone(), OTHER, ticket));
    assert!(futures::poll!(asking.as_mut()).is_pending(), "granted with a proposal in flight");
    assert_eq!(arbiter.status().unwrap().databases[0].proposals, 1);

    arbiter.proposal_finished(id);
    assert_eq!(asking.await, LockAnswer::Granted { index: 9 });
    running.abort();
}

struct Leading {
    group: Arc<TestGroup>,
    clock: Arc<SetClock>,
    arbiter: Arc<Arbiter>,
    running: tokio::task::JoinHandle<()>,
    _holder: Arc<dyn LocalHolder>,
}

async fn leading() -> Leading {
    let leading = Leadership { term: 7, leader: Some(ME), ready: true };
    let group = Arc::new(TestGroup::new(watch::Sender::new(leading)));
    let holder: Arc<dyn LocalHolder> = Arc::new(HoldsNothing);
    let clock = Arc::new(SetClock::default());
    let in_group = Arc::clone(&group) as _;
    let its_clock = Arc::clone(&clock) as _;
    let weak = Arc::downgrade(&holder);
    let arbiter = Arbiter::new(in_group, Handle::current(), its_clock, Arc::new(|_| 9), weak);
    let running = tokio::spawn(Arc::clone(&arbiter).run());
    while arbiter.status().is_none() {
        tokio::task::yield_now().await;
    }
    Leading { group, clock, arbiter, running, _holder: holder }
}

/// A process can be killed during a COMMIT and restart before the leader notices. It does not repeat its proposal, and
/// the write lock of that database must not wait for it for ever.
#[tokio::test]
async fn a_proposal_that_nobody_proposes_again_is_orphaned() {
    let Leading { clock, arbiter, running, .. } = &leading().await;
    let command = transaction(&DatabaseName::new("app.db").unwrap());
    for _second in 0..10 {
        arbiter.propose(7, command.clone()).await.unwrap();
        clock.advance(Duration::from_secs(1));
        assert_eq!(arbiter.orphaned_proposals(7), Some(vec![]), "its proposer lives");
    }
    clock.advance(ORPHANED_AFTER);
    assert_eq!(arbiter.orphaned_proposals(7), Some(vec![command.id()]));
    assert_eq!(arbiter.orphaned_proposals(6), None, "another term's");
    arbiter.proposal_finished(command.id());
    assert_eq!(arbiter.orphaned_proposals(7), Some(vec![]), "it has its verdict");
    running.abort();
}

/// A COMMIT that has waited through an outage must not be abandoned when the quorum returns.
#[tokio::test]
async fn the_time_without_a_quorum_orphans_no_proposal() {
    let Leading { group, clock, arbiter, running, .. } = &leading().await;
    let command = transaction(&DatabaseName::new("app.db").unwrap());
    arbiter.propose(7, command.clone()).await.unwrap();
    clock.advance(ORPHANED_AFTER * 10);
    for has_quorum in [false, true] {
        group.in_touch.store(has_quorum, std::sync::atomic::Ordering::SeqCst);
        assert_eq!(arbiter.orphaned_proposals(7), Some(vec![]));
    }
    clock.advance(ORPHANED_AFTER);
    assert_eq!(arbiter.orphaned_proposals(7), Some(vec![command.id()]));
    running.abort();
}

/// The leader settles a dead node's proposals without waiting for the timeout, and leaves other nodes' proposals alone.
#[tokio::test]
async fn the_proposals_of_a_dead_node_are_settled_at_once() {
    let Leading { group, arbiter, running, .. } = &leading().await;
    let command = transaction(&DatabaseName::new("app.db").unwrap());
    arbiter.propose(7, command.clone()).await.unwrap();
    arbiter.handle_unreachable_node(OTHER);
    assert_eq!(arbiter.orphaned_proposals(7), Some(vec![]), "somebody else's");
    arbiter.handle_unreachable_node(ME);
    let settled = async {
        while abandoned(group).is_empty() {
            tokio::task::yield_now().await;
        }
    };
    timeout(10 * ORPHAN_CHECK_INTERVAL, settled).await.expect("it is settled");
    assert_eq!(abandoned(group), [command.id()]);
    running.abort();
}

/// The holder confirms a recall, but its release never arrives. The waiter must not hang for ever.
#[tokio::test]
async fn a_recall_is_repeated_until_the_lock_is_released() {
    let Leading { group, arbiter, running, .. } = &leading().await;
    let name = DatabaseName::new("app.db").unwrap();
    let ticket = Ticket { boot: Boot(1), number: 1 };
    assert_eq!(
        arbiter.request(7, name.clone(), OTHER, ticket).await,
        LockAnswer::Granted { index: 9 }
    );
    let mut waiter = Box::pin(arbiter.request(7, name.clone(), ME, ticket));
    assert!(futures::poll!(waiter.as_mut()).is_pending());

    let recall =
        RecallCall::write_request(&LockTicket { term: 7, database: name.clone(), ticket }).unwrap();
    let mut calls = group.calls.subscribe();
    let repeated = calls.wait_for(|calls| calls.iter().filter(|call| **call == recall).count() > 1);
    assert!(timeout(10 * RECALL_INTERVAL, repeated).await.is_ok(), "it was recalled only once");

    arbiter.release(7, &name, OTHER, ticket);
    assert_eq!(waiter.await, LockAnswer::Granted { index: 9 });
    running.abort();
}
