//! Computes how large the *tree* may grow, which is the internal database that stores the mount's ordinary files.
//!
//! Each node keeps a *reserve* of free space on its disk, and reports the size at which the tree would reach it. The
//! limit is derived from the reports of all members. Otherwise an upload through the node with the largest disk would
//! fill the others, and the cluster could not even delete it.

use super::messages::Capacity;
use litefs_py_base::QuorumSet;
use litefs_py_base::engine::DiskMetrics;
use litefs_py_files::{SizeLimit, content_reserve_bytes};

/// Derives this node's [`Capacity`] from the free space on its disk.
#[derive(Default)]
pub struct CapacityMeter {
    /// The size that the tree had when the disk last had a quarter more than its reserve.
    tree_bytes_with_room: Option<u64>,
}

impl CapacityMeter {
    /// Returns the size to which the tree may grow on this disk.
    ///
    /// If something other than files takes the reserve, the tree may still grow by an eighth of it, as long as a
    /// quarter stays free. Otherwise a full disk on a standby would fail every write of an application that would work
    /// without the cluster (do-no-harm).
    pub fn measure(&mut self, disk: DiskMetrics, tree_bytes: u64) -> Capacity {
        let reserve_bytes = content_reserve_bytes(disk.bytes);
        if disk.free >= reserve_bytes + reserve_bytes / 4 {
            self.tree_bytes_with_room = Some(tree_bytes);
        }
        // The size of the tree that would leave this many bytes free.
        let leaving = |free_bytes| (tree_bytes + disk.free).saturating_sub(free_bytes);
        let grown = self.tree_bytes_with_room.map_or(0, |bytes| bytes + reserve_bytes / 8);
        Capacity {
            tree_bytes_max: grown.clamp(leaving(reserve_bytes), leaving(reserve_bytes / 4)),
            is_exhausted: disk.free < reserve_bytes / 4,
        }
    }
}

/// What [`size_limit`] needs to know of one member.
pub struct MemberCapacity {
    pub name: String,
    pub is_voter: bool,
    pub is_up: bool,
    /// What the member reported last.
    pub room: Option<Capacity>,
}

/// Returns the limit, with the node that causes it, or `None` if too few members have reported.
///
/// The tree has to fit on every node that works. One that is down, or whose disk something else has filled, does not
/// stop the files of all others, as long as a majority has room. A witness that votes is part of that majority, and
/// needs no room, because it stores no data.
pub fn size_limit(members: &[MemberCapacity], witness_votes: bool) -> Option<SizeLimit> {
    let limit = |member: &MemberCapacity| {
        member.room.map(|room| SizeLimit { bytes: room.tree_bytes_max, node: member.name.clone() })
    };
    let voters = members.iter().filter(|member| member.is_voter);
    let mut limits: Vec<_> = voters.clone().filter_map(limit).collect();
    limits.sort();
    let voter_count = voters.count() + usize::from(witness_votes);
    let may_lack_room = voter_count.saturating_sub(QuorumSet::size(voter_count));
    let works = |member: &&MemberCapacity| {
        member.is_up && member.room.is_some_and(|room| !room.is_exhausted)
    };
    members
        .iter()
        .filter(works)
        .filter_map(limit)
        .chain(limits.into_iter().nth(may_lack_room))
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each voter with its limit, whether it is up, and whether its disk is exhausted.
    /// Two voters have a witness.
    fn limit<const VOTERS: usize>(members: [(u64, bool, bool); VOTERS]) -> u64 {
        let member = |(tree_bytes_max, is_up, is_exhausted)| MemberCapacity {
            name: String::new(),
            is_voter: true,
            is_up,
            room: Some(Capacity { tree_bytes_max, is_exhausted }),
        };
        size_limit(&members.map(member), VOTERS == 2).unwrap().bytes
    }

    /// Files must not fill the disk, but another program's data must not stop them.
    #[test]
    fn only_a_reserve_that_something_else_has_taken_leaves_the_files_some_room() {
        let limit_mib = |steps: &[(u64, u64)]| {
            let mut meter = CapacityMeter::default();
            let measure = |(free, tree): &(u64, u64)| {
                meter.measure(DiskMetrics { bytes: 1 << 40, free: free << 20 }, tree << 20)
            };
            steps.iter().map(measure).collect::<Vec<_>>().pop().unwrap().tree_bytes_max >> 20
        };
        assert_eq!(limit_mib(&[(1000, 100), (640, 460), (512, 588)]), 588, "files have filled it");
        assert_eq!(limit_mib(&[(1000, 100), (300, 100)]), 164);
        assert_eq!(limit_mib(&[(1000, 100), (300, 100), (236, 164)]), 164);
        assert_eq!(limit_mib(&[(1000, 100), (130, 100)]), 102, "a quarter always stays");
        assert_eq!(limit_mib(&[(300, 100)]), 0, "the cause is unknown");
    }

    /// An upload through the node with the largest disk must not fill the others.
    #[test]
    fn the_smallest_disk_that_works_is_the_limit_and_a_majority_always_has_room() {
        assert_eq!(limit([(500, true, false), (400, true, false), (300, true, false)]), 300);
        assert_eq!(limit([(500, true, false), (400, true, false), (300, false, false)]), 400);
        assert_eq!(limit([(500, true, false), (400, true, false), (0, true, true)]), 400);
        assert_eq!(limit([(500, true, false), (7, true, true), (0, true, true)]), 7);
    }

    /// The witness counts toward the quorum, so a full partner does not stop the files.
    #[test]
    fn one_node_with_room_is_enough_beside_a_witness() {
        assert_eq!(limit([(500, true, false), (300, true, false)]), 300);
        assert_eq!(limit([(500, true, false), (300, false, false)]), 500);
        assert_eq!(limit([(500, true, false), (0, true, true)]), 500);
        assert_eq!(limit([(7, true, true), (0, true, true)]), 7);
    }
}
