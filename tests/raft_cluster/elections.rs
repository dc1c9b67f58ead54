//! Elections, leader failures, read indexes and handovers.

use std::time::Duration;

use litefs_py_base::NodeId;
use litefs_py_raft::{FormerVoters, ProposeError, RaftError};
use tokio::time::{Instant, timeout};

use crate::world::{SOON, World, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_elect_and_agree() {
    let (mut world, leader) = World::three().await;
    for _ in 0..20 {
        world.write("a.db", 100).await;
    }
    world.converged(leader).await;
    let status = world.node(leader).status();
    assert_eq!(status.voters.len(), 3);
    assert_eq!(status.peers.len(), 2);
    assert!(status.quorum_age.is_some_and(|age| age < SOON));
    assert_eq!(status.members[&NodeId(2)], world.member(NodeId(2)));

    // one-primary: only the leader takes proposals, and only in its term.
    let follower = NodeId(leader.0 % 3 + 1);
    let term = status.term;
    let payload = litefs_py_logic::cluster::Payload::Inline(vec![1].into());
    let command = world.commit(leader, "a.db", payload);
    let refused = world.node(follower).submit(leader, term, command).await;
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(leader) }));
    // A proposal for an earlier term never gets into the log.
    let payload = litefs_py_logic::cluster::Payload::Inline(vec![1].into());
    let command = world.commit(leader, "a.db", payload);
    world.node(leader).submit(leader, term - 1, command.clone()).await.unwrap();
    world.write("a.db", 100).await;
    assert_eq!(world.node(leader).state().verdict(command.id()), None);

    // Asked anywhere, the read index covers what was committed before.
    let last = world.write("a.db", 10).await;
    for id in 1..=3 {
        let node = world.node(NodeId(id));
        let index = until("a read index", || async { node.read_index(SOON).await.ok() }).await;
        assert!(index.index >= last.index, "node {id}: {index:?} before {last:?}");
    }
}

/// no-lost-ack.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_leader_is_replaced_and_comes_back() {
    let mut world = World::new(3, 3);
    world.use_default_timers();
    let (mut world, mut leader) = world.started().await;
    for _ in 0..3 {
        for _ in 0..5 {
            world.write("a.db", 200).await;
        }
        let dead = world.leader().await;
        world.kill(dead).await;
        leader = world.leader().await;
        world.write("a.db", 300).await;
        world.start(dead).await;
        world.converged(leader).await;
    }
    let bytes = world.running[&leader].replica.databases().into_values().next().unwrap().bytes;
    assert_eq!(bytes.len(), 3 * (5 * 200 + 300));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_without_loss() {
    let (mut world, first) = World::three().await;
    world.write("a.db", 100).await;
    let to = NodeId(first.0 % 3 + 1);
    let term = world.node(first).status().term;
    world.node(first).transfer_leadership(to).await.unwrap();
    until("the handover", || async { (world.leader().await == to).then_some(()) }).await;
    assert_eq!(world.node(to).status().term, term + 1, "one election");
    world.write("a.db", 100).await;
    world.converged(to).await;
    let not_leading = world.node(first).transfer_leadership(to).await;
    assert!(matches!(not_leading, Err(litefs_py_raft::RaftError::NotLeader)));
}

/// bounded-answer: without a quorum nothing is committed, and requests time out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_no_proposal_succeeds() {
    let (mut world, leader) = World::three().await;
    world.write("a.db", 100).await;
    for id in (1..=3).map(NodeId).filter(|id| *id != leader) {
        world.kill(id).await;
    }
    let payload = litefs_py_logic::cluster::Payload::Inline(vec![1].into());
    let command = world.commit(leader, "a.db", payload);
    let proposed = world.propose(leader, command);
    assert!(timeout(Duration::from_millis(500), proposed).await.is_err());
    assert!(world.node(leader).read_index(Duration::from_millis(200)).await.is_err());
    until("an old quorum", || async {
        let age = world.node(leader).acknowledged_heartbeat_age();
        age.is_none_or(|age| age > Duration::from_millis(500)).then_some(())
    })
    .await;
    // What was in the log, unanswered, is committed when a quorum is back.
    let other = NodeId(leader.0 % 3 + 1);
    world.start(other).await;
    until("the entry that waited", || async {
        let database = world.running[&other].replica.databases().into_values().next();
        database.filter(|database| database.bytes.len() == 101)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_added_and_removed() {
    let (mut world, leader) = World::new(1, 2).started().await;
    world.write("a.db", 100).await;
    world.start(NodeId(2)).await;
    world.node(leader).add_learner(NodeId(2), world.member(NodeId(2))).await.unwrap();
    world.converged(leader).await;
    world.node(leader).set_voters([NodeId(1), NodeId(2)], FormerVoters::Learners).await.unwrap();
    world.write("a.db", 100).await;
    world.converged(leader).await;
    // The status comes from openraft's metrics, which may follow a change only after its answer.
    let votes = || world.node(NodeId(2)).status().voters == [NodeId(1), NodeId(2)];
    until("two voters", || async { votes().then_some(()) }).await;
    world.node(leader).set_voters([NodeId(1)], FormerVoters::Learners).await.unwrap();
    world.node(leader).remove_learner(NodeId(2)).await.unwrap();
    let is_alone = || world.node(leader).status().members.len() == 1;
    until("one member", || async { is_alone().then_some(()) }).await;
}

/// Run by hand: what a commit costs on three nodes with a real fdatasync each.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement, not a test"]
async fn latency_of_a_proposal() {
    let (mut world, leader) = World::three().await;
    let mut times = Vec::new();
    for _ in 0..2_000 {
        let payload = litefs_py_logic::cluster::Payload::Inline(vec![1; 500].into());
        let command = world.commit(leader, "a.db", payload);
        let began = Instant::now();
        world.propose(leader, command).await.unwrap();
        times.push(began.elapsed());
    }
    times.sort();
    println!("a proposal: median {:?}, 99 % {:?}", times[1_000], times[1_980]);
}

/// caught-up, no-lost-ack: an emptied voter forgot what it acknowledged. It must not help a node to
/// lead that never had it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_voter_does_not_vote_until_it_has_caught_up() {
    let (mut world, leader) = World::three().await;
    world.write("a.db", 100).await;
    world.converged(leader).await;
    // A node that misses what the other two acknowledge.
    let stale = NodeId(leader.0 % 3 + 1);
    let emptied = NodeId(stale.0 % 3 + 1);
    world.kill(stale).await;
    for _ in 0..5 {
        world.write("a.db", 100).await;
    }
    world.kill(leader).await;
    world.kill(emptied).await;
    world.wipe(emptied);
    world.use_default_timers();
    world.start(emptied).await;
    world.start(stale).await;
    // The two are a quorum, but neither has all entries, so there is no leader for many election timeouts.
    let until = Instant::now() + Duration::from_secs(2);
    while Instant::now() < until {
        for (id, running) in &world.running {
            assert!(!running.node.leadership().borrow().is_leader, "{id:?} leads");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // The third node has all entries, and sends them to both.
    world.start(leader).await;
    until_it_votes(&world, emptied).await;
    world.converged(leader).await;
    // The emptied node now counts like any other, so the two of them are enough.
    world.kill(leader).await;
    world.write("a.db", 100).await;
    world.converged(stale).await;
    let bytes = world.running[&stale].replica.databases().into_values().next().unwrap().bytes;
    assert_eq!(bytes.len(), 7 * 100);
}

/// A leader does not hand over to a node that lacks entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_not_handed_to_a_lagging_node() {
    let (mut world, leader) = World::three().await;
    let behind = NodeId(leader.0 % 3 + 1);
    world.kill(behind).await;
    for _ in 0..3 {
        world.write("a.db", 100).await;
    }
    let refused = world.node(leader).transfer_leadership(behind).await.unwrap_err();
    assert!(matches!(refused, RaftError::Behind { entries: 3.., .. }), "{refused}");
    assert_eq!(world.leader().await, leader);
    world.write("a.db", 100).await;
}

/// converges: the leader stays the same, and still counts the entries that the emptied voter once had.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_voter_catches_up_with_the_same_leader() {
    let (mut world, leader) = World::three().await;
    for _ in 0..5 {
        world.write("a.db", 100).await;
    }
    world.converged(leader).await;
    let emptied = NodeId(leader.0 % 3 + 1);
    let term = world.node(leader).leadership().borrow().term;
    world.kill(emptied).await;
    world.wipe(emptied);
    world.start(emptied).await;
    world.write("a.db", 100).await;
    world.converged(leader).await;
    assert_eq!(world.node(leader).leadership().borrow().term, term, "nobody else led");
    until_it_votes(&world, emptied).await;
}

async fn until_it_votes(world: &World, emptied: NodeId) {
    until("the emptied node's vote", || async { world.node(emptied).may_vote().then_some(()) })
        .await;
}
