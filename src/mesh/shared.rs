//! What the mesh and its tasks share.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::{broadcast, watch};

use super::members::{Members, Peer};
use crate::Outdated;
use crate::framing::log_throttle::LogThrottle;
use crate::greeting::{LogMembers, Process, Stranger};
use crate::tls::Tls;
use litefs_py_base::NodeId;

/// The tasks hold this and not the mesh itself, so that they do not keep the mesh alive.
#[derive(Debug)]
pub struct Shared {
    pub cluster: String,
    pub me: Peer,
    pub tls: RwLock<Arc<Tls>>,
    pub members: watch::Sender<Members>,
    /// Limits the log lines about refused connections.
    pub refusals: LogThrottle,
    /// A random number of this process. Two copies of one machine have everything else in common.
    pub process: u64,
    /// The process at the address of each peer, while this node is connected to it.
    pub answering: watch::Sender<BTreeMap<NodeId, u64>>,
    pub log: watch::Sender<LogMembers>,
    /// Other addresses at which the peers may be, besides those in the log.
    pub first_contacts: watch::Sender<BTreeMap<NodeId, String>>,
    /// Peers that have just connected to this node.
    pub arrivals: broadcast::Sender<NodeId>,
    pub stranger: watch::Sender<Option<Stranger>>,
    pub removed_by: watch::Sender<Option<NodeId>>,
}

impl Shared {
    /// Rule 108: whether another process than this one answers at the address of that peer. A clone that was admitted
    /// could lead in its original's term.
    pub fn is_clone(&self, peer: NodeId, process: u64) -> bool {
        self.answering.borrow().get(&peer).is_some_and(|answering| *answering != process)
    }

    /// Returns as soon as [`Self::is_clone`] holds.
    pub async fn until_clone(&self, peer: NodeId, process: u64) {
        let mut answering = self.answering.subscribe();
        while !self.is_clone(peer, process) {
            // This cannot fail, because `self` has the sender.
            let _ = answering.changed().await;
        }
    }

    pub fn check_release(&self, process: Process) -> Result<(), Outdated> {
        self.log.borrow().check_release(process.newest)
    }

    /// Returns as soon as [`Self::check_release`] fails.
    pub async fn until_outdated(&self, process: Process) {
        let mut log = self.log.subscribe();
        while self.check_release(process).is_ok() {
            // This cannot fail, because `self` has the sender.
            let _ = log.changed().await;
        }
    }

    /// The current certificates.
    pub fn tls(&self) -> Arc<Tls> {
        Arc::clone(&self.tls.read())
    }
}
