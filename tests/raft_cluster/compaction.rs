//! Log compaction, restarts from the state file, and snapshots.

use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_raft::Compaction;

use crate::world::{World, until};

const SMALL: Compaction =
    Compaction { trigger_bytes: 1 << 30, keep_bytes: 4_000, keep_bytes_max: 40_000 };

/// The log is purged only up to what the databases have durably, and a restart finds all data again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compacted_node_starts_again() {
    let mut world = World::new(1, 1);
    world.compaction = SMALL;
    let (mut world, leader) = world.started().await;
    let mut expected = 0;
    for round in 0..3 {
        for _ in 0..100 {
            world.write("a.db", 500).await;
            expected += 500;
        }
        world.node(leader).compact().await.unwrap();
        let status = until("a purged log", || async {
            let status = world.node(leader).status();
            (status.log_bytes < 20_000 && status.purged.is_some()).then_some(status)
        })
        .await;
        let durable_to = world.running[&leader].replica.state.lock().durable_to;
        assert!(durable_to.index >= status.purged.unwrap().index);
        for _ in 0..10 {
            world.write("a.db", 50).await;
            expected += 50;
        }
        world.kill(leader).await;
        world.start(leader).await;
        // The committed data is there immediately after the start.
        let database = world.running[&leader].replica.databases().into_values().next().unwrap();
        let told = world.running[&leader].replica.state.lock().applied.len();
        assert!(database.bytes.len() >= expected - 50, "round {round}");
        assert!(told < 30, "{told} entries told again");
        assert_eq!(world.leader().await, leader);
        world.converged(leader).await;
        let database = world.running[&leader].replica.databases().into_values().next().unwrap();
        assert_eq!(database.bytes.len(), expected, "round {round}");
    }
}

/// converges: a node whose entries were purged gets a snapshot, and then the entries after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_too_far_behind_gets_a_snapshot() {
    let mut world = World::new(3, 3);
    world.compaction = SMALL;
    let (mut world, leader) = world.started().await;
    world.write("a.db", 100).await;
    world.converged(leader).await;
    let behind = NodeId(leader.0 % 3 + 1);
    world.kill(behind).await;
    for _ in 0..100 {
        world.write("a.db", 1_000).await;
        world.write("b.db", 3_000).await;
    }
    // The log is kept for an absent node only up to `most`.
    world.node(leader).compact().await.unwrap();
    until("a purged log", || async {
        (world.node(leader).status().log_bytes < 60_000).then_some(())
    })
    .await;
    for _ in 0..3 {
        world.write("a.db", 10).await;
    }
    world.start(behind).await;
    world.converged(leader).await;
    assert_eq!(world.running[&behind].replica.state.lock().snapshots, 1);
    // A leader that has not heard of the end of its snapshot sends another one.
    until("the leader's note of it", || async {
        (world.node(leader).status().peers[&behind].lag == 0).then_some(())
    })
    .await;
    // And it starts again from what was installed.
    world.kill(behind).await;
    world.write("b.db", 10).await;
    world.start(behind).await;
    world.converged(leader).await;
    assert_eq!(world.running[&behind].replica.state.lock().snapshots, 0);
}

/// The databases of this snapshot are larger than a frame. The tree is read last, so it has the files of all their rows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_gets_large_databases() {
    let mut world = World::new(1, 2);
    world.compaction = Compaction { keep_bytes: 1, keep_bytes_max: 1, ..SMALL };
    let (mut world, leader) = world.started().await;
    for name in ["a.db", DatabaseName::TREE, "c.db"] {
        world.write(name, 3_000_000).await;
    }
    until("a purged log", || async {
        world.node(leader).compact().await.unwrap();
        (world.node(leader).status().log_bytes < 4_000_000).then_some(())
    })
    .await;
    world.start(NodeId(2)).await;
    world.node(leader).add_learner(NodeId(2), world.member(NodeId(2))).await.unwrap();
    world.converged(leader).await;
    assert_eq!(world.running[&NodeId(2)].replica.state.lock().snapshots, 1);
    let sent = world.running[&leader].replica.state.lock().sent.clone();
    assert_eq!(sent.iter().position(DatabaseName::is_tree), Some(2), "{sent:?}");
}
