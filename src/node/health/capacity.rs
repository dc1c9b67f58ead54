//! Computes how large the *tree* may grow, which is the internal database that stores the mount's ordinary files.
//!
//! File content has to leave a *reserve* of free space on each node's disk. Each node reports the size to which the tree
//! may grow there ([`CapacityMeter`]), and [`size_limit`] derives one limit from all reports. Otherwise an upload
//! through the node with the largest disk would fill the others, and the cluster could not even delete it.

use super::messages::Capacity;
use litefs_py_base::QuorumSet;
use litefs_py_base::engine::DiskMetrics;
use litefs_py_files::{SizeLimit, content_reserve_bytes};

/// Derives this node's [`Capacity`] from the free space on its disk.
#[derive(Default)]
pub struct CapacityMeter {
    /// The size that the tree had when the disk last had ample room: a quarter more free space than the reserve.
    tree_bytes_before_shortage: Option<u64>,
}

impl CapacityMeter {
    /// Returns the size to which the tree may grow on this disk. Normally that is the size that leaves the reserve free.
    ///
    /// If another program takes the reserve, that would fail every write of an application, even one that runs on
    /// another machine. So the tree may grow a little beyond its size before the shortage. For example, with a reserve of
    /// 512 MiB and a tree of 100 MiB:
    ///
    /// | Free space | Limit | Reason |
    /// |---|---|---|
    /// | 1000 MiB | 588 MiB | That leaves the reserve free. |
    /// | then 300 MiB | 164 MiB | The tree may grow by an eighth of the reserve. |
    /// | then 130 MiB | 102 MiB | A quarter of the reserve always stays free. |
    pub fn measure(&mut self, disk: DiskMetrics, tree_bytes: u64) -> Capacity {
        let reserve_bytes = content_reserve_bytes(disk.bytes);
        if disk.free >= reserve_bytes + reserve_bytes / 4 {
            self.tree_bytes_before_shortage = Some(tree_bytes);
        }
        let size_that_leaves_free = |bytes| (tree_bytes + disk.free).saturating_sub(bytes);
        let normal_limit = size_that_leaves_free(reserve_bytes);
        let hard_limit = size_that_leaves_free(reserve_bytes / 4);
        // If the tree itself has filled the disk, this is below the normal limit, and has no effect.
        let emergency_limit =
            self.tree_bytes_before_shortage.map_or(0, |bytes| bytes + reserve_bytes / 8);
        Capacity {
            tree_bytes_max: normal_limit.max(emergency_limit.min(hard_limit)),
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
    pub capacity: Option<Capacity>,
}

impl MemberCapacity {
    /// The limit that this member alone would set. A [`SizeLimit`] is ordered by its bytes.
    fn limit(&self) -> Option<SizeLimit> {
        Some(SizeLimit { bytes: self.capacity?.tree_bytes_max, node: self.name.clone() })
    }

    /// Whether the member is up, and nothing else has filled its disk.
    fn is_working(&self) -> bool {
        self.is_up && self.capacity.is_some_and(|capacity| !capacity.is_exhausted)
    }
}

/// Returns the limit, with the node that causes it, or `None` if the reports give none.
///
/// The tree has to fit on every working node. Any other node does not stop the files of the rest, as long as a majority
/// has room.
pub fn size_limit(members: &[MemberCapacity], witness_votes: bool) -> Option<SizeLimit> {
    let fits_majority = largest_limit_that_fits_majority(members, witness_votes);
    let working = members.iter().filter(|member| member.is_working());
    working.filter_map(MemberCapacity::limit).chain(fits_majority).min()
}

/// The largest size for which a majority of the voters has room, whether they are working or not. A witness that votes
/// is part of that majority, and needs no room, because it stores no data.
fn largest_limit_that_fits_majority(
    members: &[MemberCapacity],
    witness_votes: bool,
) -> Option<SizeLimit> {
    let voters = members.iter().filter(|member| member.is_voter);
    let mut smallest_first: Vec<_> = voters.clone().filter_map(MemberCapacity::limit).collect();
    smallest_first.sort();
    let voter_count = voters.count() + usize::from(witness_votes);
    let dispensable_voters = voter_count.saturating_sub(QuorumSet::size(voter_count));
    smallest_first.into_iter().nth(dispensable_voters)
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
            capacity: Some(Capacity { tree_bytes_max, is_exhausted }),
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
