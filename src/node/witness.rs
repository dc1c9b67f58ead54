//! The node's part in a loan of the witness's vote: the room that it needs, what the partner has to get besides the log,
//! and the report.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::parts::Parts;
use litefs_py_base::engine::WitnessStatus;
use litefs_py_files::content_reserve_bytes;
use litefs_py_members::{LateFiles, Peers};
use litefs_py_raft::{CheckRoom, RaftNode, WitnessReport};

pub fn start(parts: &Parts) {
    let raft = Arc::clone(&parts.raft);
    let files = Arc::clone(&parts.files);
    parts.tasks.spawn(async move { raft.manage_loan(|| share(&files)).await });
}

/// Rule 101: a node whose disk is full must not borrow the vote, and so lock the healthy one out. A disk that is merely
/// unfit still borrows, because the alternative is that nobody writes.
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

/// Gives the partner the blocks that it lacks. The proxy is stopped, so this needs the partner itself.
async fn share(files: &LateFiles) -> bool {
    match files.get() {
        Some(files) => files.retention.outdate_sent_blocks().await.is_ok(),
        None => true,
    }
}

/// `safety` adds what the members say about copies.
pub fn status(raft: &RaftNode, peers: &Peers) -> Option<WitnessStatus> {
    let WitnessReport { address, votes, is_reachable, holder, problem, warning } =
        raft.witness()?;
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
