//! converges: a leader repairs a follower that reports a conflict at an entry which it has acknowledged.

use std::process::Command;

use super::witness_cluster::{Cluster, until};
use crate::endpoints::HeartbeatCall;
use litefs_py_mesh::Call;

#[tokio::test]
async fn a_follower_whose_log_has_become_shorter_catches_up() {
    let (mut cluster, leader, follower) = Cluster::new().await;
    cluster.stop(follower).await;
    let old_copy = tempfile::tempdir().unwrap();
    let contents = cluster.directories[&follower].path().join(".");
    let copied = Command::new("cp").arg("-a").arg(contents).arg(old_copy.path()).status();
    assert!(copied.unwrap().success());
    cluster.start(follower).await;
    // The borrower is the leader, so that it stays in its term while the follower is away.
    cluster.allow_loan(leader);
    let acknowledged = cluster.commit().await;
    cluster.converge(acknowledged).await;

    cluster.stop(follower).await;
    cluster.directories.insert(follower, old_copy);
    cluster.start(follower).await;
    cluster.converge(acknowledged).await;
    let next = cluster.commit().await;
    cluster.converge(next).await;
}

/// A wiped follower answers each request with a conflict. Such an answer can arrive after the follower has caught up.
#[tokio::test]
async fn an_outdated_conflict_does_not_stop_replication() {
    let (mut cluster, leader, follower) = Cluster::new().await;
    *cluster.net.next_conflict.lock().unwrap() = Some(follower);
    until("the conflict", || cluster.net.next_conflict.lock().unwrap().is_none()).await;
    // The leader sends the next heartbeat only when it has the answer.
    let heartbeats = || cluster.net.calls.lock().unwrap()[&(leader, HeartbeatCall::NUMBER)];
    let before = heartbeats();
    until("the next heartbeat", || heartbeats() > before).await;
    let next = cluster.commit().await;
    cluster.converge(next).await;
}
