//! Large payloads are staged in files beside the log, which are kept as long as an entry refers to them.

use std::time::Duration;

use litefs_py_base::NodeId;
use litefs_py_logic::cluster::Payload;
use litefs_py_raft::{Compaction, ProposeError, stage};

use crate::world::{World, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_fetch_staged_files() {
    let mut world = World::new(3, 3);
    world.compaction = Compaction { trigger_bytes: 1 << 30, keep_bytes: 1, keep_bytes_max: 1 };
    let (mut world, leader) = world.started().await;
    let bytes: Vec<u8> = (0..5_000_000_u32).map(|i| (i / 1000) as u8).collect();
    let term = world.node(leader).leadership().borrow().term;

    let absent = Payload::Staged { sha256: [9; 32], len: 5 };
    let command = world.commit(leader, "a.db", absent);
    let refused = world.node(leader).submit(leader, term, command).await;
    assert_eq!(refused, Err(ProposeError::NotStaged));

    // On the leader alone: the others fetch it.
    let name = stage(&world.running[&leader].staged, &bytes).unwrap();
    let payload = Payload::Staged { sha256: name.sha256, len: name.len };
    let command = world.commit(leader, "a.db", payload);
    world.propose(leader, command).await.unwrap();
    world.converged(leader).await;
    for running in world.running.values() {
        assert_eq!(running.replica.databases().into_values().next().unwrap().bytes, bytes);
        assert!(running.staged.confirm_and_retain(name.sha256, name.len));
    }

    // The file is removed with the last entry that refers to it.
    world.node(leader).compact().await.unwrap();
    world.write("a.db", 10).await;
    world.write("a.db", 10).await;
    world.converged(leader).await;
    until("the staged file gone", || async {
        world.node(leader).compact().await.unwrap();
        (!world.running[&leader].staged.confirm_and_retain(name.sha256, name.len)).then_some(())
    })
    .await;

    let long = Payload::Inline(vec![0; 9_000_000].into());
    let command = world.commit(leader, "a.db", long);
    let refused = world.node(leader).submit(leader, term, command).await;
    assert!(matches!(refused, Err(ProposeError::TooLong { .. })), "{refused:?}");
}

/// Commits a transaction that exceeds every limit of the log, while one of three nodes is down. Returns the leader and
/// that node.
async fn large_commit_without_a_node() -> (World, NodeId, NodeId) {
    let mut world = World::new(3, 3);
    world.compaction =
        Compaction { trigger_bytes: 40_000, keep_bytes: 10_000, keep_bytes_max: 80_000 };
    // The purge comes earlier, so it has to leave the file.
    world.retention = Duration::from_secs(3);
    let (mut world, leader) = world.started().await;
    let absent = NodeId(leader.0 % 3 + 1);
    // The purge takes all entries before the large one. A leader that does not know that the node has them sends a snapshot.
    until("the leader's note of its log", || async {
        (world.node(leader).status().peers[&absent].lag == 0).then_some(())
    })
    .await;
    world.kill(absent).await;
    let name = stage(&world.running[&leader].staged, &vec![7; 500_000]).unwrap();
    let payload = Payload::Staged { sha256: name.sha256, len: name.len };
    let command = world.commit(leader, "a.db", payload);
    world.propose(leader, command).await.unwrap();
    world.converged(leader).await;
    world.node(leader).compact().await.unwrap();
    (world, leader, absent)
}

fn staged_files(world: &World, id: NodeId) -> usize {
    std::fs::read_dir(world.directory(id).join("staged")).unwrap().count()
}

async fn until_nothing_is_staged(world: &World) {
    until("the removal of all staged files", || async {
        world.running.keys().all(|id| staged_files(world, *id) == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_transaction_frees_its_space_without_further_writes() {
    let (mut world, leader, absent) = large_commit_without_a_node().await;
    assert!(world.node(leader).status().log_bytes > 500_000, "it stays for the absent node");
    world.start(absent).await;
    world.converged(leader).await;
    assert_eq!(world.running[&absent].replica.state.lock().snapshots, 0);
    until_nothing_is_staged(&world).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_transaction_frees_its_space_after_a_restart() {
    let (mut world, leader, absent) = large_commit_without_a_node().await;
    let other = NodeId(absent.0 % 3 + 1);
    for id in [other, leader] {
        world.kill(id).await;
    }
    world.use_default_timers();
    for id in [leader, other, absent] {
        world.start(id).await;
    }
    world.converged(world.leader().await).await;
    until_nothing_is_staged(&world).await;
}
