//! The condition of each member's disk and mount, and the round trip to it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::disk::DiskWatch;
use crate::parts::Parts;
use litefs_py_base::NodeId;
use litefs_py_base::engine::DiskCondition;
use litefs_py_commit::Arbiter;
use litefs_py_mount::MountWatch;

/// The nodes report every two seconds, so an older report is not used.
const REPORT_AGE_MAX: Duration = Duration::from_secs(6);

/// The mount is stuck if one request waits this long for a worker.
const MOUNT_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub struct Fitness {
    me: NodeId,
    arbiter: Arc<Arbiter>,
    disk: Arc<DiskWatch>,
    is_mount_stuck: AtomicBool,
    /// Whether this node was unfit when that was last checked, and since when.
    last_check: Mutex<(bool, Instant)>,
    disks: Mutex<BTreeMap<NodeId, (DiskCondition, Instant)>>,
    round_trips: Mutex<BTreeMap<NodeId, (Duration, Instant)>>,
}

fn recent<T: Clone>(all: &Mutex<BTreeMap<NodeId, (T, Instant)>>, node: NodeId) -> Option<T> {
    let (value, at) = all.lock().get(&node).cloned()?;
    (at.elapsed() < REPORT_AGE_MAX).then_some(value)
}

impl Fitness {
    /// `probed` is a file of the data directory that is not empty.
    pub fn start(parts: &Parts, probed: PathBuf) -> Arc<Self> {
        let (has_files, raft) = (parts.config.has_files(), Arc::clone(&parts.raft));
        let disk = Arc::new(DiskWatch::new(probed, has_files, raft));
        parts.tasks.spawn(Arc::clone(&disk).run());
        Arc::new(Self {
            me: parts.peers.me(),
            arbiter: Arc::clone(&parts.arbiter),
            disk,
            is_mount_stuck: AtomicBool::new(false),
            last_check: Mutex::new((false, Instant::now())),
            disks: Mutex::default(),
            round_trips: Mutex::default(),
        })
    }

    /// Runs until the node stops.
    pub async fn watch_mount(self: Arc<Self>, mount: MountWatch) {
        let mut last = None;
        loop {
            tokio::time::sleep(MOUNT_POLL_INTERVAL).await;
            let waiting = mount.waiting_request();
            self.is_mount_stuck.store(waiting.is_some() && waiting == last, Ordering::Relaxed);
            last = waiting;
        }
    }

    /// Programs use the disk through the mount, so a stuck mount counts as a fault of the disk.
    pub fn own_disk(&self) -> DiskCondition {
        let mut disk = self.disk.condition();
        if self.is_mount_stuck.load(Ordering::Relaxed) {
            disk.fault.get_or_insert_with(|| "its mount does not answer".to_owned());
        }
        disk
    }

    /// This node's fault, and for how long it has had one, or has had none. [`super::Handover`] asks twice a second.
    pub fn steady_fault(&self) -> (Option<String>, Duration) {
        let mut last = self.last_check.lock();
        let fault = self.own_disk().fault;
        if last.0 != fault.is_some() {
            *last = (fault.is_some(), Instant::now());
        }
        (fault, last.1.elapsed())
    }

    /// The fault, if it is one that makes programs and threads wait.
    pub fn blocking_fault(&self) -> Option<String> {
        let disk = self.own_disk();
        let blocks = disk.is_slow() || self.is_mount_stuck.load(Ordering::Relaxed);
        disk.fault.filter(|_| blocks)
    }

    /// Returns `None` if the member has not reported lately, or runs a version that does not report.
    pub fn disk_of(&self, node: NodeId) -> Option<DiskCondition> {
        if node == self.me { Some(self.own_disk()) } else { recent(&self.disks, node) }
    }

    pub fn round_trip_to(&self, node: NodeId) -> Option<Duration> {
        recent(&self.round_trips, node)
    }

    pub fn note_disk(&self, node: NodeId, disk: DiskCondition) {
        if disk.is_stalled() && !self.own_disk().is_slow() {
            // It still answers, but it can finish no transaction, and so would never return its write locks.
            self.arbiter.node_lost(node);
        }
        self.disks.lock().insert(node, (disk, Instant::now()));
    }

    pub fn note_round_trip(&self, node: NodeId, time: Duration) {
        self.round_trips.lock().insert(node, (time, Instant::now()));
    }
}
