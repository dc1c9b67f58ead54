//! The condition of each member's disk, and the round trip to it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::disk::DiskWatch;
use crate::core::NodeId;
use crate::core::engine::DiskCondition;
use crate::members::Membership;

/// The nodes report every two seconds, so an older report is not used.
const REPORT_AGE_MAX: Duration = Duration::from_secs(6);

pub struct Fitness {
    pub(super) membership: Arc<Membership>,
    disk: Arc<DiskWatch>,
    disks: Mutex<BTreeMap<NodeId, (DiskCondition, Instant)>>,
    round_trips: Mutex<BTreeMap<NodeId, (Duration, Instant)>>,
}

fn recent<T: Clone>(all: &Mutex<BTreeMap<NodeId, (T, Instant)>>, node: NodeId) -> Option<T> {
    let (value, at) = all.lock().get(&node).cloned()?;
    (at.elapsed() < REPORT_AGE_MAX).then_some(value)
}

impl Fitness {
    /// `probed` is a file of the data directory that is not empty.
    pub fn start(membership: &Arc<Membership>, probed: PathBuf) -> Arc<Self> {
        let (has_files, raft) = (membership.config.has_files(), Arc::clone(&membership.raft));
        let disk = Arc::new(DiskWatch::new(probed, has_files, raft));
        membership.tasks.spawn(Arc::clone(&disk).run());
        let membership = Arc::clone(membership);
        Arc::new(Self { membership, disk, disks: Mutex::default(), round_trips: Mutex::default() })
    }

    pub fn own_disk(&self) -> DiskCondition {
        self.disk.condition()
    }

    /// Returns `None` if the member has not reported lately, or runs a version that does not report.
    pub fn disk_of(&self, node: NodeId) -> Option<DiskCondition> {
        if node == self.membership.me { Some(self.own_disk()) } else { recent(&self.disks, node) }
    }

    pub fn round_trip_to(&self, node: NodeId) -> Option<Duration> {
        recent(&self.round_trips, node)
    }

    pub fn note_disk(&self, node: NodeId, disk: DiskCondition) {
        if disk.is_stalled() && !self.own_disk().is_slow() {
            // It still answers, but it can finish no transaction, and so would never return its write locks.
            self.membership.arbiter.node_lost(node);
        }
        self.disks.lock().insert(node, (disk, Instant::now()));
    }

    pub fn note_round_trip(&self, node: NodeId, time: Duration) {
        self.round_trips.lock().insert(node, (time, Instant::now()));
    }
}
