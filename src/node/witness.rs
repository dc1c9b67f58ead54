//! The node's part in borrowing a witness's vote.
//!
//! A *witness* is the third voter of a cluster of two nodes, and stores no data. If one node fails, the other borrows
//! the vote and works alone, which is a *loan*. The crate `raft` manages the loan. This file tells it whether the disk
//! has room and whether the vote can be returned, and describes the witness for the status.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::parts::NodeContext;
use litefs_py_base::engine::WitnessStatus;
use litefs_py_files::content_reserve_bytes;
use litefs_py_members::{FilesCell, Peers};
use litefs_py_raft::{CheckRoom, RaftNode, WitnessReport};

/// Starts the task that borrows and returns the vote.
pub fn start(context: &Arc<NodeContext>) {
    let raft = Arc::clone(&context.raft);
    let files = Arc::clone(&context.files);
    context.tasks.spawn(async move { raft.manage_loan(|| share(&files)).await });
}

/// Returns the check that Raft makes before it borrows. A node whose disk is full must not take the vote, and so lock
/// the healthy one out. One whose disk is merely low on space or slow still borrows, because otherwise nobody would
/// write.
pub fn check_room(data_dir: &Path) -> CheckRoom {
    let data_dir = data_dir.to_owned();
    Arc::new(move || {
        let disk = rustix::fs::statvfs(&data_dir)?;
        let [bytes, free] = [disk.f_blocks, disk.f_bavail].map(|n| n.saturating_mul(disk.f_frsize));
        // btrfs reports no inodes at all.
        let lacks_inodes = disk.f_files > 0 && disk.f_favail == 0;
        if free < content_reserve_bytes(bytes) / 4 || lacks_inodes {
            let why = format!("it is full; make room in {}", data_dir.display());
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        Ok(())
    })
}

/// Makes sure that blocks of large files which were sent during the loan are sent again before they are committed,
/// because they may be on this node only. Returns whether that has succeeded.
async fn share(files: &FilesCell) -> bool {
    match files.get() {
        Some(files) => files.retention.require_resend_of_unused_blocks().await.is_ok(),
        None => true,
    }
}

/// Describes the witness, if the cluster has one. The module `safety` corrects `has_one_copy` from the members'
/// reports.
pub fn status(raft: &RaftNode, peers: &Peers) -> Option<WitnessStatus> {
    let WitnessReport { address, votes, is_reachable, holder, problem, warning } =
        raft.witness_report()?;
    let works_alone = raft.works_alone();
    Some(WitnessStatus {
        address,
        votes,
        reachable: is_reachable,
        holder: holder.map(|node| peers.name_of(node)),
        works_alone,
        problem,
        warning,
        has_one_copy: works_alone,
    })
}
