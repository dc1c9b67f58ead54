//! What the pending changes of all applications need of their node.

use std::sync::{Arc, OnceLock, Weak};

use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use super::draft_writes::DraftSource;
use super::record_store::RecordStore;
use crate::consensus::propose::Proposer;
use crate::settings::LiveSettings;
use litefs_py_base::EntryId;
use litefs_py_logic::cluster::applications::Applications;

/// The parts of the node that the queues of all applications use.
pub struct Surroundings {
    pub proposer: Arc<Proposer>,
    pub runtime: Runtime,
    pub settings: LiveSettings,
    /// The origin of the queues' clock.
    pub started: Instant,
    /// The last log entry that this node has applied.
    pub applied: watch::Receiver<EntryId>,
    /// The applications with their grants.
    pub applications: watch::Receiver<Arc<Applications>>,
    /// The records that this node has made, which a COMMIT must not overtake.
    pub record_store: OnceLock<Weak<dyn RecordStore>>,
    /// The open files of this node, whose writes an application's answer to a client must not overtake.
    pub draft_source: OnceLock<Weak<dyn DraftSource>>,
}

impl Surroundings {
    /// The record store. It is `None` before that is set at the start, and after it is dropped at the end.
    pub fn records(&self) -> Option<Arc<dyn RecordStore>> {
        self.record_store.get().and_then(Weak::upgrade)
    }

    pub fn drafts(&self) -> Option<Arc<dyn DraftSource>> {
        self.draft_source.get().and_then(Weak::upgrade)
    }

    /// The directory of the application that has the grant of this epoch.
    pub fn directory_of(&self, epoch: u64) -> Option<String> {
        self.applications.borrow().in_epoch(epoch).map(|it| it.options.directory.clone())
    }

    /// Whether the applied log has a grant of this epoch.
    pub fn is_granted(&self, epoch: u64) -> bool {
        self.applications.borrow().in_epoch(epoch).is_some()
    }

    /// Whether the epoch is over. An epoch is the log index of its grant, so that is the case if the applied log has reached
    /// that index, and has no such grant.
    pub fn has_ended(&self, epoch: u64) -> bool {
        let applied = self.applied.borrow().index;
        applied >= epoch && !self.is_granted(epoch)
    }
}
