//! [`Litefs`]: what one node knows about its LiteFS, the lease, and its databases.
//!
//! The other modules add methods and background tasks to it. `lifecycle` starts and stops them.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::client::Client;
use super::data::{litefs_cluster_id, litefs_positions};
use super::positions::{LitefsStatus, Positions, is_existing};
use super::process::start::Start;
use super::sessions::confirmation::Confirmation;
use super::sessions::renewals::Renewals;
use super::settings::Settings;
use super::sockets;
use super::tunnel::Tunnels;
use super::wal_indexes::WalIndexes;
use litefs_py_base::NodeId;
use litefs_py_config::EngineKind;
use litefs_py_logic::cluster::Lease;
use litefs_py_mesh::Mesh;
use litefs_py_raft::RaftNode;

/// What [`Litefs::new`] needs.
pub struct Parts {
    pub me: NodeId,
    pub mesh: Mesh,
    pub raft: Arc<RaftNode>,
    pub settings: Settings,
    pub unmount: Unmount,
    pub prepare_mount_point: PrepareMountPoint,
}

/// Removes a mount whose server has ended. Blocks.
pub type Unmount = Arc<dyn Fn(&Path) -> io::Result<()> + Send + Sync>;

/// Empties and protects the directory beneath the mount. Keep the result until LiteFS has mounted. Blocks.
pub type PrepareMountPoint = Arc<dyn Fn(&Path) -> io::Result<PreparedMountPoint> + Send + Sync>;
pub type PreparedMountPoint = Box<dyn Send>;

/// LiteFS on this node.
pub struct Litefs {
    this: Weak<Self>,

    // The node and its connections.
    pub(super) me: NodeId,
    pub(super) mesh: Mesh,
    pub(super) raft: Arc<RaftNode>,
    pub(super) settings: Settings,
    pub(super) client: Client,
    pub(super) tunnels: Tunnels,
    pub(super) unmount: Unmount,
    pub(super) prepare_mount_point: PrepareMountPoint,

    // What is known at present.
    pub(super) process: ProcessState,
    pub(super) lease: LeaseState,
    pub(super) attachment: AttachmentState,
    wal_indexes: WalIndexes,
    /// Held during a switchover.
    pub(super) switchover: tokio::sync::Mutex<()>,

    pub(super) tasks: Tasks,
}

/// LiteFS's process, as last seen.
pub struct ProcessState {
    pub status: Mutex<LitefsStatus>,
    pub is_mounted: Mutex<bool>,
    /// How far a replica was behind its primary, and when LiteFS said so.
    pub lag: Mutex<Option<(Duration, Instant)>>,
    /// Why LiteFS does not run.
    pub failure: Mutex<Option<String>>,
    /// A database that LiteFS cannot open. LiteFS does not start while it is there.
    pub unopenable: Mutex<Option<String>>,
    /// How far the application's start is.
    pub start: Mutex<Start>,
}

/// This node's part in the lease.
#[derive(Default)]
pub struct LeaseState {
    /// On the leader: when the holder's session was last renewed.
    pub renewals: Mutex<Renewals>,
    /// On the holder: how recently a quorum has confirmed the lease.
    pub confirmation: Mutex<Confirmation>,
    /// Sessions for which the lease was requested. The log may have granted it although LiteFS was
    /// told otherwise.
    pub requested: Mutex<BTreeSet<String>>,
}

/// To which primary LiteFS may attach, and what was set aside for that.
#[derive(Default)]
pub struct AttachmentState {
    /// The tenure of the primary to which LiteFS may attach.
    pub allowed: Mutex<Option<u64>>,
    /// Whether the commits that an earlier LiteFS left are finished. It is locked while they are being finished, and while
    /// the databases are compared.
    pub is_recovered: tokio::sync::Mutex<bool>,
    /// The last tenure in which LiteFS here was primary, or had everything that the primary had.
    pub last_tenure: Mutex<Option<u64>>,
    /// Databases that were set aside since the start.
    pub set_aside: AtomicU64,
}

/// The background tasks and the signals that end them.
#[derive(Default)]
pub struct Tasks {
    pub running: TaskTracker,
    /// LiteFS must not become primary any more.
    pub retiring: CancellationToken,
    /// LiteFS must stop, and not be started again.
    pub stopping: CancellationToken,
    /// LiteFS has stopped. This ends all other tasks.
    pub stopped: CancellationToken,
}

impl Litefs {
    #[must_use]
    pub fn new(parts: Parts) -> Arc<Self> {
        let Parts { me, mesh, raft, settings, unmount, prepare_mount_point } = parts;
        let process = ProcessState {
            status: Mutex::default(),
            is_mounted: Mutex::new(false),
            lag: Mutex::default(),
            failure: Mutex::new(Some("LiteFS is starting".to_owned())),
            unopenable: Mutex::default(),
            start: Mutex::new(Start::of(&settings)),
        };
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            me,
            client: Client::new(settings.socket(sockets::LITEFS)),
            tunnels: Tunnels::new(mesh.clone(), settings.own.clone()),
            mesh,
            raft,
            settings,
            unmount,
            prepare_mount_point,
            process,
            lease: LeaseState::default(),
            attachment: AttachmentState::default(),
            wal_indexes: WalIndexes::default(),
            switchover: tokio::sync::Mutex::default(),
            tasks: Tasks::default(),
        })
    }

    pub(super) fn this(&self) -> Option<Arc<Self>> {
        self.this.upgrade()
    }

    /// Whether LiteFS must not become primary, because the node is about to stop.
    pub(super) fn is_retiring(&self) -> bool {
        self.tasks.retiring.is_cancelled()
    }

    pub(super) fn name_of(&self, node: NodeId) -> String {
        let membership = self.raft.membership();
        let membership = membership.borrow();
        membership.members.get(&node).map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    /// Whether the log allows LiteFS to write. It does not once another engine has been used too.
    pub(super) fn has_engine(&self) -> bool {
        self.raft.state().engine().admits(EngineKind::Litefs)
    }

    /// Whether so few voters can be reached that nothing can be committed.
    pub(super) fn lacks_quorum(&self) -> bool {
        let voters = self.raft.membership().borrow().voters.clone();
        !self.mesh.reaches_majority(&voters)
    }

    /// Asks LiteFS for its status. If it does not answer in time, reads the positions from its
    /// files.
    pub async fn current_status(&self, within: Duration) -> LitefsStatus {
        let mut status = match self.client.status(within).await {
            Ok(status) => status,
            Err(_) => self.status_from_files().await,
        };
        // A node without databases has never followed a primary.
        status.tenure = self.attachment.last_tenure.lock().filter(|_| !status.positions.is_empty());
        status.declines = !self.settings.candidate;
        status
    }

    async fn status_from_files(&self) -> LitefsStatus {
        // If the process has ended, this status has nothing but its positions.
        let known = self.seen();
        let directory = self.settings.directory.clone();
        let read = tokio::task::spawn_blocking(move || {
            let positions = litefs_positions(&directory).unwrap_or_default();
            LitefsStatus { positions, cluster_id: litefs_cluster_id(&directory), ..known }
        });
        read.await.unwrap_or_default()
    }

    /// The status of LiteFS on this node, as last seen.
    #[must_use]
    pub fn seen(&self) -> LitefsStatus {
        self.process.status.lock().clone()
    }

    /// Whether LiteFS's mount exists.
    #[must_use]
    pub fn mounted(&self) -> bool {
        *self.process.is_mounted.lock()
    }

    /// The lease, as this node has applied it from the log.
    #[must_use]
    pub fn lease(&self) -> Lease {
        self.raft.state().lease().clone()
    }

    /// How old the data on this node may be. `None`: it has not been attached to a primary yet.
    #[must_use]
    pub fn lag(&self) -> Option<Duration> {
        let status = self.seen();
        if status.primary {
            return Some(Duration::ZERO);
        }
        let (lag, at) = (*self.process.lag.lock())?;
        // An attached LiteFS hears from its primary every second.
        let silent = if status.attached_to.is_some() { Duration::ZERO } else { at.elapsed() };
        Some(lag + silent)
    }

    /// Whether applications can use the databases: LiteFS is primary or attached to one.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let status = self.process.status.lock();
        status.running && self.mounted() && (status.primary || status.attached_to.is_some())
    }

    /// Takes or releases the locks on the wal-indexes, as the node's role and its databases now require.
    pub(super) async fn update_wal_indexes(&self) {
        self.wal_indexes.update(&self.settings.mount, || self.replicated_databases()).await;
    }

    /// The databases that LiteFS may change by itself. A primary does that too when it hands over.
    fn replicated_databases(&self) -> Positions {
        let is_handing_over = self.switchover.try_lock().is_err();
        let mut status = self.seen();
        let stays_primary = status.primary && !is_handing_over && self.holds_lease();
        // An open file would keep LiteFS from unmounting.
        let is_serving = status.running && self.mounted() && !self.tasks.stopping.is_cancelled();
        status.positions.retain(|_, at| is_serving && !stays_primary && is_existing(at));
        status.positions
    }

    /// Why LiteFS or the application does not run here. Empty if all is well.
    #[must_use]
    pub fn troubles(&self) -> Vec<String> {
        let mut troubles = Vec::from_iter(self.process.failure.lock().clone());
        if let Start::Failed(why) = &*self.process.start.lock() {
            troubles.push(why.clone());
        }
        troubles
    }

    /// Databases that were set aside since the start.
    #[must_use]
    pub fn number_set_aside(&self) -> u64 {
        self.attachment.set_aside.load(Ordering::Relaxed)
    }

    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }
}
