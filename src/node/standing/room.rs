//! How large the tree may grow, so that files never fill the disks of the cluster (Rule 52).

use super::message::Room;
use crate::core::engine::Disk;
use crate::files::{SizeLimit, content_reserve_bytes};

/// The room on a disk that has a tree of this size.
pub fn room_of(disk: Disk, tree_bytes: u64) -> Room {
    let reserve_bytes = content_reserve_bytes(disk.bytes);
    Room {
        tree_bytes_max: (tree_bytes + disk.free).saturating_sub(reserve_bytes),
        is_exhausted: disk.free < reserve_bytes / 4,
    }
}

pub struct MemberRoom {
    pub name: String,
    pub is_voter: bool,
    pub is_up: bool,
    /// What the member reported last.
    pub room: Option<Room>,
}

/// The tree has to fit on every node that works. One that is down, or whose disk something else has filled, does not
/// stop the files of all others, as long as a majority has room.
pub fn size_limit(members: &[MemberRoom]) -> Option<SizeLimit> {
    let limit = |member: &MemberRoom| {
        member.room.map(|room| SizeLimit { bytes: room.tree_bytes_max, node: member.name.clone() })
    };
    let voters = members.iter().filter(|member| member.is_voter);
    let mut limits: Vec<_> = voters.clone().filter_map(limit).collect();
    limits.sort();
    let may_lack_room = voters.count().saturating_sub(1) / 2;
    let works =
        |member: &&MemberRoom| member.is_up && member.room.is_some_and(|room| !room.is_exhausted);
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
    fn limit(members: [(u64, bool, bool); 3]) -> u64 {
        let member = |(tree_bytes_max, is_up, is_exhausted)| MemberRoom {
            name: String::new(),
            is_voter: true,
            is_up,
            room: Some(Room { tree_bytes_max, is_exhausted }),
        };
        size_limit(&members.map(member)).unwrap().bytes
    }

    /// Rule 52.
    #[test]
    fn the_smallest_disk_that_works_is_the_limit_and_a_majority_always_has_room() {
        assert_eq!(limit([(500, true, false), (400, true, false), (300, true, false)]), 300);
        assert_eq!(limit([(500, true, false), (400, true, false), (300, false, false)]), 400);
        assert_eq!(limit([(500, true, false), (400, true, false), (0, true, true)]), 400);
        assert_eq!(limit([(500, true, false), (7, true, true), (0, true, true)]), 7);
    }
}
