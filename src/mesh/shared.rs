//! What the mesh and its tasks share.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio::sync::{broadcast, watch};

use super::members::{Members, Peer};
use crate::framing::log_throttle::LogThrottle;
use crate::greeting::{LogMembers, Stranger};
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
    pub log: watch::Sender<LogMembers>,
    /// Other addresses at which the peers may be, besides those in the log.
    pub first_contacts: watch::Sender<BTreeMap<NodeId, String>>,
    /// Peers that have just connected to this node.
    pub arrivals: broadcast::Sender<NodeId>,
    pub stranger: watch::Sender<Option<Stranger>>,
    pub removed_by: watch::Sender<Option<NodeId>>,
}

impl Shared {
    /// The current certificates.
    pub fn tls(&self) -> Arc<Tls> {
        Arc::clone(&self.tls.read())
    }
}
