//! Old copies and clones of the nodes and of the witness, and disks that take no writes.

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use super::witness_cluster::{Cluster, until};
use litefs_py_base::{EntryId, NodeId};
use litefs_py_logic::cluster::{Change, WitnessRegistration};
use litefs_py_witness::{Caller, Credibility, Question, WitnessRecord};

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &to.join(entry.file_name()));
        } else {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

fn problem(cluster: &Cluster, id: u64) -> String {
    cluster.raft(id).witness_report().and_then(|witness| witness.problem).unwrap_or_default()
}

/// A process in the name of this node, which has all that the record asks for and never stops.
fn twin(cluster: &Cluster, id: u64, credit: Credibility) -> Question {
    let caller = Caller {
        node: NodeId(id),
        process: 1,
        credibility: credit,
        silence_max_ms: 3_600_000,
        voter: cluster.record().voter,
        last_entry: Some(EntryId { term: u64::MAX, index: 0 }),
        committed: None,
        last_record: None,
        receipt: Some(0),
    };
    Question { caller: Some(caller), ..Question::default() }
}

/// Returns the cluster with the node that works alone, and its stopped partner.
async fn during_a_loan() -> (Cluster, u64, u64) {
    let (mut cluster, holder, partner) = Cluster::new().await;
    cluster.stop(partner).await;
    cluster.allow_loan(holder);
    cluster.commit().await;
    (cluster, holder, partner)
}

#[tokio::test]
async fn a_restored_node_that_starts_first_waits_for_its_partner() {
    let (mut cluster, intact, restored) = Cluster::new().await;
    let image = tempfile::tempdir().unwrap();
    cluster.stop(restored).await;
    copy_directory(cluster.directories[&restored].path(), image.path());
    cluster.start(restored).await;
    let later = cluster.commit().await;
    until("the report", || cluster.record().floor >= Some(later)).await;
    cluster.stop(intact).await;
    cluster.stop(restored).await;

    cluster.directories.insert(restored, image);
    cluster.allow_loan(restored);
    cluster.start(restored).await;
    until("the refusal", || problem(&cluster, restored).contains("old copy")).await;
    cluster.let_it_try(restored).await;
    assert_eq!(cluster.holder(), None);
    cluster.start(intact).await;
    cluster.converge(later).await;
}

#[tokio::test]
async fn a_clone_does_not_borrow_even_after_its_original_has_stopped() {
    let (mut cluster, clone, partner) = Cluster::new().await;
    cluster.stop(partner).await;
    cluster.stop(clone).await;
    let mut original = twin(&cluster, clone, Credibility::Paired);
    let mut poll = |cluster: &Cluster| {
        let receipt = cluster.witness.lock().answer(original.clone()).receipt;
        original.caller.as_mut().unwrap().receipt = Some(receipt);
    };
    poll(&cluster);
    cluster.allow_loan(clone);
    cluster.start(clone).await;
    until("the proof", || {
        poll(&cluster);
        problem(&cluster, clone).contains("switch the clone off")
    })
    .await;
    cluster.let_it_try(clone).await;
    cluster.witness.lock().hang_up(1);
    cluster.let_it_try(clone).await;
    assert_eq!(cluster.holder(), None);
}

#[tokio::test]
async fn a_record_that_a_clone_has_spoiled_is_renewed_when_the_clone_is_gone() {
    let (mut cluster, leader, follower) = Cluster::new().await;
    let before = cluster.record();
    let spoiled = before.with_holder(Some(NodeId(leader)), Some(EntryId { term: 999, index: 999 }));
    let borrow = Question { swap: Some(spoiled), ..twin(&cluster, leader, Credibility::Paired) };
    // The nodes have been cut off from the witness, so it has forgotten them.
    cluster.witness.lock().is_down = true;
    until("the clone's loan", || cluster.witness.lock().answer(borrow.clone()).is_swapped).await;
    cluster.witness.lock().is_down = false;
    until("the report", || {
        !problem(&cluster, leader).is_empty()
            && cluster.raft(leader).witness_report().unwrap().is_reachable
    })
    .await;
    assert!(!cluster.leader().await.adjust_witness("test").await.unwrap());

    let spoiled = cluster.record();
    cluster.witness.lock().restart(spoiled);
    cluster.adjust_until(|now| now.witness.is_some() && now.witness != before.voter).await;
    cluster.stop(leader).await;
    cluster.allow_loan(follower);
    cluster.commit().await;
}

#[tokio::test]
async fn a_witness_that_goes_back_to_the_loan_of_the_other_node_is_corrected() {
    let (mut cluster, first, second) = during_a_loan().await;
    let image = cluster.record();
    cluster.start(second).await;
    until("the return", || cluster.holder().is_none()).await;
    cluster.stop(first).await;
    cluster.allow_loan(second);
    cluster.commit().await;

    let loan = cluster.record();
    cluster.witness.lock().restart(image);
    until("the correction", || cluster.holder() == Some(second)).await;
    assert_eq!(cluster.record().generation, loan.generation);
    assert!(cluster.raft(second).works_alone());
}

#[tokio::test]
async fn a_fresh_report_rests_on_a_write_of_the_witness() {
    let (cluster, node, _) = Cluster::new().await;
    for is_broken in [true, false] {
        cluster.witness.lock().is_disk_broken = is_broken;
        cluster.raft(node).refresh_witness().await;
        assert_eq!(problem(&cluster, node).contains("worn out"), is_broken);
    }
    cluster.witness.lock().is_outdated = true;
    cluster.raft(node).refresh_witness().await;
    assert!(problem(&cluster, node).contains("upgrade it"));
}

#[tokio::test]
async fn a_recovery_stops_the_holder() {
    cov_mark::check!(holder_stops_at_a_recovery);
    let (cluster, holder, _) = during_a_loan().await;
    let emptied = cluster.record().emptied();
    assert!(cluster.witness.lock().swap(emptied.clone()));
    cluster.let_it_try(holder).await;
    assert!(!cluster.raft(holder).works_alone());
    assert!(problem(&cluster, holder).contains("recover"));
    assert_eq!(cluster.record(), emptied);
}

#[tokio::test]
async fn a_node_whose_disk_is_full_does_not_borrow() {
    let (mut cluster, full, partner) = Cluster::new().await;
    cluster.has_room.store(false, SeqCst);
    cluster.stop(partner).await;
    cluster.allow_loan(full);
    cluster.let_it_try(full).await;
    assert_eq!(cluster.holder(), None);
    cluster.has_room.store(true, SeqCst);
    cluster.commit().await;

    // It has to borrow again to return the vote.
    cluster.has_room.store(false, SeqCst);
    cluster.stop(full).await;
    cluster.start(full).await;
    cluster.start(partner).await;
    until("the return", || cluster.holder().is_none()).await;
}

#[tokio::test]
async fn the_holder_tells_a_new_witness_of_its_loan() {
    let (mut cluster, holder, _) = during_a_loan().await;
    cluster.witness.lock().address = "new".into();
    cluster.witness.lock().restart(WitnessRecord::default());
    let new = WitnessRegistration { id: 8, address: "new".into(), token: "other".into() };
    cluster.raft(holder).change_registry(Change::SetWitness(Some(new))).await.unwrap().unwrap();
    until("the record", || cluster.holder() == Some(holder)).await;
    assert_eq!(cluster.record().owner.unwrap().id, 8);
    cluster.stop(holder).await;
    cluster.start(holder).await;
    cluster.commit().await;
}

#[tokio::test]
async fn a_node_finds_a_moved_witness_before_it_knows_that_the_move_is_committed() {
    let (mut cluster, node, partner) = Cluster::new().await;
    cluster.stop(partner).await;
    let moved = WitnessRegistration { id: 7, address: "moved".into(), token: String::new() };
    let raft = cluster.raft(node).clone();
    let last = raft.inner.log.last();
    raft.submit_change(raft.status().term, Change::SetWitness(Some(moved))).await.unwrap();
    until("the entry", || raft.inner.log.last() > last).await;
    cluster.stop(node).await;
    cluster.witness.lock().address = "moved".into();
    cluster.allow_loan(node);
    cluster.start(node).await;
    cluster.commit().await;
}
