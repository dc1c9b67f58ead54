//! The schedules that break simpler designs of a witness.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use futures::{StreamExt, poll};
use openraft::entry::RaftEntry;
use openraft::raft::AppendEntriesRequest;

use super::witness_cluster::{Cluster, member, until};
use crate::endpoints::JoiningCall;
use crate::group::members::FormerVoters;
use crate::log::disk::Directory;
use crate::log::{Log, wait_durable};
use crate::types::{Entry, Vote, log_id};
use crate::witness::WitnessProxy;
use crate::{LogConfig, NoStagedFiles};
use litefs_py_base::{DatabaseName, EntryId, NodeId, Position};
use litefs_py_logic::cluster::{Change, Command, Commit, Payload};
use litefs_py_mesh::Call;

#[tokio::test]
async fn a_follower_works_alone_and_the_stale_node_waits_for_it() {
    let (mut cluster, stale, holder) = Cluster::new().await;
    cluster.stop(stale).await;
    cluster.allow_loan(holder);
    let alone = cluster.commit().await;
    let read = cluster.raft(holder).read_index(std::time::Duration::from_secs(30)).await;
    assert!(read.unwrap() >= alone && cluster.raft(holder).works_alone());

    cluster.stop(holder).await;
    cluster.allow_loan(stale);
    cluster.start(stale).await;
    cluster.let_it_try(stale).await;
    assert!(!cluster.raft(stale).leadership().borrow().is_leader);
    assert_eq!(cluster.raft(stale).witness_report().unwrap().holder, Some(NodeId(holder)));

    cluster.start(holder).await;
    cluster.converge(alone).await;
    until("the return", || cluster.holder().is_none()).await;
    assert!(cluster.record().floor >= Some(alone));
}

#[tokio::test]
async fn a_leader_whose_successor_dies_in_a_switchover_is_elected_again() {
    let (mut cluster, leader, successor) = Cluster::new().await;
    cluster.stop(successor).await;
    // The successor has all entries, so the first poll begins the transfer. Then the caller gives up.
    let raft = cluster.raft(leader).clone();
    let term = cluster.raft(leader).status().term;
    assert!(poll!(raft.transfer_leadership(NodeId(successor))).is_pending());
    cluster.allow_loan(leader);
    until("a newer term", || raft.status().term > term).await;
    assert!(cluster.commit().await.term > term);
}

#[tokio::test]
async fn the_proxy_acknowledges_only_what_is_synced() {
    cov_mark::check!(proxy_waits_for_the_disk);
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(Directory::new(directory.path()).unwrap());
    let config = LogConfig { segment: 4096, ..LogConfig::default() };
    let log = Log::open(disk, config, Arc::new(NoStagedFiles), Arc::new(|_| {})).unwrap();
    let proxy = WitnessProxy::new(log.clone());
    let id = log_id(EntryId { term: 1, index: 0 });
    proxy.start(NodeId(9));
    let entries = vec![Entry::new_blank(id)];
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: None,
        leader_commit: None,
        entries: entries.clone(),
    };
    let mut answers = proxy.acknowledge_all(9, futures::stream::iter([request]));
    assert!(poll!(answers.next()).is_pending());
    wait_durable(|done| log.append(entries, done)).unwrap();
    assert!(matches!(answers.next().await, Some(Ok(Ok(Some(last)))) if last == id));
}

#[tokio::test]
async fn the_proxy_stops_and_the_partner_gets_everything_before_the_return() {
    cov_mark::check!(proxy_stops_before_the_return);
    let (mut cluster, holder, partner) = Cluster::new().await;
    cluster.stop(partner).await;
    cluster.allow_loan(holder);
    cluster.commit().await;
    cluster.can_share.store(false, SeqCst);
    cluster.start(partner).await;
    until("attempts to share", || cluster.shares.load(SeqCst) >= 3 || cluster.holder().is_none())
        .await;
    assert_eq!(cluster.holder(), Some(holder));
    cluster.can_share.store(true, SeqCst);
    until("the return", || cluster.holder().is_none()).await;
    assert!(!cluster.witness.lock().has_early_return);
}

#[tokio::test]
async fn a_holder_needs_no_witness_while_its_partner_comes_and_goes() {
    let (mut cluster, holder, partner) = Cluster::new().await;
    cluster.stop(partner).await;
    cluster.allow_loan(holder);
    cluster.commit().await;
    cluster.witness.lock().is_down = true;
    cluster.start(partner).await;
    until("commits on both nodes", || !cluster.raft(holder).works_alone()).await;
    cluster.stop(partner).await;
    cluster.commit().await;
}

#[tokio::test]
async fn a_return_that_arrives_late_does_not_end_the_next_loan() {
    let (mut cluster, holder, partner) = Cluster::new().await;
    cluster.stop(partner).await;
    cluster.allow_loan(holder);
    cluster.commit().await;
    cluster.witness.lock().late_returns = Some(Vec::new());
    cluster.start(partner).await;
    let late = || cluster.witness.lock().late_returns.clone().unwrap();
    until("the return to be sent", || !late().is_empty()).await;
    let first = late().remove(0);
    cluster.stop(partner).await;
    cluster.commit().await;
    assert!(!cluster.witness.lock().swap(first));
}

#[tokio::test]
async fn a_node_that_is_joining_does_not_borrow() {
    cov_mark::check!(joining_node_cannot_borrow);
    let (mut cluster, leader, joiner) = Cluster::new().await;
    cluster.stop(leader).await;
    cluster.stop(joiner).await;
    std::fs::write(cluster.directories[&joiner].path().join("joining"), "").unwrap();
    cluster.allow_loan(joiner);
    cluster.start(joiner).await;
    cluster.let_it_try(joiner).await;
    assert_eq!(cluster.holder(), None);
}

#[tokio::test]
async fn a_wiped_holder_is_not_refilled_by_the_stale_leader() {
    let (mut cluster, stale, holder) = Cluster::new().await;
    cluster.net.cut(&[stale], &[1, 2]);
    cluster.allow_loan(holder);
    until("the holder to lead", || cluster.raft(holder).leadership().borrow().first_entry_applied)
        .await;
    cluster.commit().await;
    cluster.stop(holder).await;
    cluster.directories.insert(holder, tempfile::tempdir().unwrap());
    cluster.net.cut(&[], &[]);
    cluster.start(holder).await;
    let questions =
        || cluster.net.calls.lock().unwrap().get(&(holder, JoiningCall::NUMBER)).copied();
    let before = questions().unwrap_or(0);
    let log = &cluster.raft(holder).inner.log;
    until("its questions", || questions() > Some(before + 20) || log.last().is_some()).await;
    assert_eq!(log.last(), None);
}

#[tokio::test]
async fn a_wiped_partner_is_refilled_by_the_holder() {
    let (mut cluster, holder, wiped) = Cluster::new().await;
    cluster.stop(wiped).await;
    cluster.allow_loan(holder);
    let alone = cluster.commit().await;
    cluster.directories.insert(wiped, tempfile::tempdir().unwrap());
    cluster.start(wiped).await;
    cluster.converge(alone).await;
    until("the return", || cluster.holder().is_none() && cluster.raft(wiped).may_vote()).await;
}

#[tokio::test]
async fn a_witness_that_forgets_a_loan_is_told_again_and_an_emptied_one_gets_a_new_vote() {
    let (mut cluster, holder, partner) = Cluster::new().await;
    let before = cluster.record();
    cluster.stop(partner).await;
    cluster.allow_loan(holder);
    cluster.commit().await;
    cluster.witness.lock().restart(before.clone());
    until("the second swap", || cluster.holder() == Some(holder)).await;

    let emptied = cluster.record().emptied();
    cluster.witness.lock().swap(emptied);
    cluster.start(partner).await;
    cluster.adjust_until(|now| now.witness.is_some() && now.witness != before.voter).await;
    assert_eq!(cluster.record().voter, cluster.raft(holder).membership().borrow().witness);
}

#[tokio::test]
async fn the_witness_votes_only_beside_two_nodes() {
    let (mut cluster, ..) = Cluster::new().await;
    let first_number = cluster.record().voter;
    cluster.start(3).await;
    cluster.leader().await.add_learner(NodeId(3), member(3)).await.unwrap();
    cluster.leader().await.set_voters((1..=3).map(NodeId), FormerVoters::Learners).await.unwrap();
    cluster.adjust_until(|now| now.voters.len() == 3 && now.witness.is_none()).await;
    assert_eq!(cluster.record().voter, None);

    cluster.stop(3).await;
    cluster.leader().await.set_voters((1..=2).map(NodeId), FormerVoters::Removed).await.unwrap();
    cluster.adjust_until(|now| now.witness.is_some()).await;
    assert_ne!(cluster.record().voter, first_number);

    cluster.leader().await.change_registry(Change::SetWitness(None)).await.unwrap().unwrap();
    cluster.adjust_until(|now| now.witness.is_none()).await;
}

#[tokio::test]
async fn the_witness_holds_back_no_purge_of_the_log() {
    let (mut cluster, ..) = Cluster::new().await;
    let first = cluster.commit().await;
    for _ in 0..40 {
        cluster.commit().await;
    }
    let leader = cluster.leader().await;
    leader.compact().await.unwrap();
    until("the purge", || leader.status().purged >= Some(first)).await;

    // Its proxy then needs a snapshot.
    let id = leader.status().id.0;
    cluster.stop(3 - id).await;
    cluster.allow_loan(id);
    cluster.commit().await;
}

#[tokio::test]
#[expect(clippy::await_holding_lock, reason = "the lock makes the disk hang")]
async fn a_node_whose_disk_hangs_does_not_borrow() {
    let (mut cluster, sick, partner) = Cluster::new().await;
    let disk = Arc::clone(&cluster.nodes[&sick].disk);
    let hang = disk.0.write();
    let commit = Commit {
        id: cluster.next_id(),
        database: DatabaseName::new("app.db").unwrap(),
        incarnation: None,
        base: Position::EMPTY,
        new: Position::EMPTY,
        page_size: 4096,
        pages: 1,
        payload: Payload::Staged { sha256: [0; 32], len: 1 },
    };
    let raft = cluster.raft(sick);
    let term = cluster.raft(sick).status().term;
    let last = raft.inner.log.last();
    raft.submit(NodeId(sick), term, Command::Commit(commit)).await.unwrap();
    until("the entry", || raft.inner.log.last() > last).await;
    cluster.net.cut(&[sick], &[1, 2]);
    cluster.allow_loan(sick);
    cluster.let_it_try(sick).await;
    assert_eq!(cluster.holder(), None);
    cluster.allow_loan(partner);
    until("the partner's loan", || cluster.holder() == Some(partner)).await;
    drop(hang);
}
