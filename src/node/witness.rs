//! The node's part in a loan of the witness's vote: the room that it needs, what the partner has to get besides the log,
//! and the report.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::parts::Parts;
use super::services::Services;
use super::upgrade::Files;
use litefs_py_base::engine::WitnessStatus;
use litefs_py_files::content_reserve_bytes;
use litefs_py_members::{LateFiles, Peers};
use litefs_py_raft::{CheckRoom, RaftNode, WitnessReport};

pub fn start(parts: &Parts, services: &Services) {
    let raft = Arc::clone(&parts.raft);
    let files = Arc::clone(&parts.files);
    let services = services.clone();
    parts.tasks.spawn(async move { raft.manage_loan(|| share(&services, &files)).await });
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

/// The proxy is stopped, so each of these exchanges needs the partner.
async fn share(services: &Services, files: &LateFiles) -> bool {
    // Rule 99: the partner may be the next one to work alone, and would refuse its own backup without this node's
    // claims, while those are not in the log.
    let is_shared = services.upgrade.exchange(Files::default()).await.is_ok();
    match files.get() {
        Some(files) if is_shared => files.retention.outdate_sent_blocks().await.is_ok(),
        _ => is_shared,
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
