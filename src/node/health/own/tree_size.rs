//! Derives from the members' free space how large the *tree* may grow, which is the internal database that stores the
//! ordinary files.

use super::OwnHealth;
use crate::health::capacity::{CapacityMeter, MemberCapacity, size_limit};
use crate::health::messages::Capacity;
use litefs_py_base::engine::DiskMetrics;
use litefs_py_base::{DatabaseName, NodeId};

impl OwnHealth {
    /// Measures how much room the disk has for the tree. Returns `None` if the file system does not report its size.
    pub(super) fn measure_capacity(&self, meter: &mut CapacityMeter) -> Option<Capacity> {
        // The tree's size is read before the free space. If the tree grows in between, the result is then too small,
        // which is safe, and not too large.
        let tree = self.context.databases.find(&DatabaseName::tree());
        let tree_bytes = tree.map_or(0, |tree| {
            u64::from(tree.store().pages()) * u64::from(tree.store().page_size())
        });
        let disk = rustix::fs::statvfs(&self.context.config.data_dir)
            .ok()
            .filter(|disk| disk.f_blocks > 0)?;
        let [bytes, free] =
            [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
        Some(meter.measure(DiskMetrics { bytes, free }, tree_bytes))
    }

    /// Sets the size limit of the tree from the members' last reports, so that files fill no member's disk.
    pub fn update_file_size_limit(&self) {
        let Some(files) = self.context.files.get() else { return };
        let known = self.context.peers.member_list();
        let member = |id: &NodeId| MemberCapacity {
            name: known.name_of(*id),
            is_voter: known.voters.contains(id),
            is_up: self.context.peers.is_up(*id),
            capacity: self.view.last_capacity(*id),
        };
        let members: Vec<_> = known.members.keys().map(member).collect();
        files.set_size_limit(size_limit(&members, self.context.peers.witness_votes()));
    }
}
