//! [`Litefs`], the shared state of a node that replicates with LiteFS, and its start and stop.
//!
//! The daemon runs LiteFS as a child process. One node's LiteFS is the *primary* and takes all writes: the one that holds
//! the *lease*, which the daemons keep in their Raft log in place of Consul. LiteFS holds it for a *session*, which it
//! has to renew. The others are replicas, and are *attached* to the primary while they stream its changes. A *tenure*
//! is the serial number of a primary, and a *position* is the last transaction id and checksum of a database.
//!
//! The node creates one [`Litefs`], and reads its status for the API. [`Litefs::start`] spawns the background tasks. To
//! shut down, the node calls [`Litefs::retire`] and then [`Litefs::stop`]. The other modules of the crate add their own
//! methods to the type.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::attachment::keep_attached;
use super::candidacy::resign_when_demoted;
use super::client::Client;
use super::data::{litefs_cluster_id, litefs_positions};
use super::error::HandoverError;
use super::lease::holding::{Confirmation, keep_lease};
use super::lease::leader::{Renewals, watch_lease};
use super::positions::{LitefsStatus, Positions, is_existing};
use super::process::application::BeforeExec;
use super::process::supervisor::{OwnExecutable, supervise};
use super::settings::Settings;
use super::tunnel::{Tunnels, incoming_tunnels};
use super::wal_indexes::WalIndexes;
use super::{access, consul, sockets};
use litefs_py_base::procfs::own_program;
use litefs_py_base::{NodeId, durable};
use litefs_py_config::EngineKind;
use litefs_py_logic::cluster::Lease;
use litefs_py_mesh::{Mesh, StreamHandler};
use litefs_py_raft::RaftNode;

/// The arguments of [`Litefs::new`].
pub struct Parts {
    pub node_id: NodeId,
    /// The TLS connections to the other nodes.
    pub mesh: Mesh,
    pub raft: Arc<RaftNode>,
    pub settings: Settings,
    pub unmount: Unmount,
    pub prepare_mount_point: PrepareMountPoint,
}

/// A blocking function that removes a FUSE mount whose server has exited.
pub type Unmount = Arc<dyn Fn(&Path) -> io::Result<()> + Send + Sync>;

/// A blocking function that empties the directory beneath the mount, and keeps programs from writing there while LiteFS is
/// not mounted.
pub type PrepareMountPoint = Arc<dyn Fn(&Path) -> io::Result<PreparedMountPoint> + Send + Sync>;
/// The result of [`PrepareMountPoint`]. It has to be kept until LiteFS has mounted.
pub type PreparedMountPoint = Box<dyn Send>;

/// The supervisor of this node's LiteFS, and all that it knows about the process and the lease.
pub struct Litefs {
    /// Lets a method with only `&self` get an `Arc` (see [`Self::this`]).
    this: Weak<Self>,

    // The node and its connections.
    pub(super) node_id: NodeId,
    pub(super) mesh: Mesh,
    pub(super) raft: Arc<RaftNode>,
    pub(super) settings: Settings,
    /// The client for the HTTP API of this node's LiteFS.
    pub(super) client: Client,
    /// The local sockets through which this node's LiteFS reaches that of the primary.
    pub(super) tunnels: Tunnels,
    pub(super) unmount: Unmount,
    pub(super) prepare_mount_point: PrepareMountPoint,

    // The state that the background tasks share.
    pub(super) process: ProcessState,
    pub(super) local_lease: LeaseState,
    pub(super) attachment: AttachmentState,
    /// The `-shm` files that the daemon keeps open (see [`Self::open_or_close_shm_files`]).
    wal_indexes: WalIndexes,
    /// Held while this node hands the primary's role over to another one.
    pub(super) switchover: tokio::sync::Mutex<()>,

    pub(super) tasks: Tasks,
}

/// The state of LiteFS's process, as of the last poll.
pub struct ProcessState {
    pub status: Mutex<LitefsStatus>,
    pub is_mounted: Mutex<bool>,
    /// How far a replica was behind its primary, and when LiteFS said so.
    pub lag: Mutex<Option<(Duration, Instant)>>,
    /// Why LiteFS does not run. `None` while it does.
    pub failure: Mutex<Option<String>>,
    /// A database that LiteFS cannot open. LiteFS does not start while it is there.
    pub unopenable: Mutex<Option<String>>,
    /// The progress of the commands that run before the application (`litefs.before_exec`).
    pub before_exec: Mutex<BeforeExec>,
}

/// This node's part in the lease.
#[derive(Default)]
pub struct LeaseState {
    /// On the leader: when the holder's session was last renewed.
    pub renewals: Mutex<Renewals>,
    /// On the holder: how recently a quorum has confirmed the lease.
    pub confirmation: Mutex<Confirmation>,
    /// The sessions for which this node has requested the lease. If such a request times out, LiteFS is refused, but the
    /// log may still grant the lease later. So a release of one of these sessions is always proposed to the log.
    pub requested: Mutex<BTreeSet<String>>,
}

/// The state of the check that precedes each attachment. LiteFS overwrites databases that differ from the primary's, so
/// those are first *set aside*: copied to where the operator can export them.
#[derive(Default)]
pub struct AttachmentState {
    /// The tenure of the primary to which LiteFS may attach. `None` until the databases have been compared.
    pub allowed_tenure: Mutex<Option<u64>>,
    /// Whether the commits that a killed LiteFS left in its WALs are recovered. The lock is held during that recovery,
    /// and while the databases are compared.
    pub is_recovered: tokio::sync::Mutex<bool>,
    /// The last tenure in which LiteFS here was primary, or had everything that the primary had.
    pub last_tenure: Mutex<Option<u64>>,
    /// How many databases were set aside since the daemon started.
    pub set_aside_count: AtomicU64,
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
    /// Creates the state. Nothing runs until [`Self::start`].
    #[must_use]
    pub fn new(parts: Parts) -> Arc<Self> {
        let Parts { node_id, mesh, raft, settings, unmount, prepare_mount_point } = parts;
        let process = ProcessState {
            status: Mutex::default(),
            is_mounted: Mutex::new(false),
            lag: Mutex::default(),
            failure: Mutex::new(Some("LiteFS is starting".to_owned())),
            unopenable: Mutex::default(),
            before_exec: Mutex::new(BeforeExec::initial(&settings)),
        };
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            node_id,
            client: Client::new(settings.socket(sockets::LITEFS)),
            tunnels: Tunnels::new(mesh.clone(), settings.private_dir.clone()),
            mesh,
            raft,
            settings,
            unmount,
            prepare_mount_point,
            process,
            local_lease: LeaseState::default(),
            attachment: AttachmentState::default(),
            wal_indexes: WalIndexes::default(),
            switchover: tokio::sync::Mutex::default(),
            tasks: Tasks::default(),
        })
    }

    /// Returns an owning pointer to `self`, or `None` if it is being dropped.
    pub(super) fn this(&self) -> Option<Arc<Self>> {
        self.this.upgrade()
    }

    /// Whether LiteFS must not become primary, because the node is about to stop.
    pub(super) fn is_retiring(&self) -> bool {
        self.tasks.retiring.is_cancelled()
    }

    /// Returns the name of a member, or its number if it is not one.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let membership = self.raft.membership();
        let membership = membership.borrow();
        membership.members.get(&node).map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    /// Whether LiteFS may be this cluster's replication engine. That is false once the Raft log shows that the cluster uses
    /// the other engine, which is built into the daemon.
    pub(super) fn cluster_admits_litefs(&self) -> bool {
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
        // Add what only the daemon knows, for elections. A node without databases has never followed a primary, whatever
        // tenure it remembers. `declines` says that it refuses to become primary.
        let last_tenure = *self.attachment.last_tenure.lock();
        status.tenure = if status.positions.is_empty() { None } else { last_tenure };
        status.declines = !self.settings.candidate;
        status
    }

    /// The cached status, with the positions and the cluster's id as LiteFS's data directory has them now.
    async fn status_from_files(&self) -> LitefsStatus {
        // If the process has exited, the cached status has only positions, so the result says that it does not run.
        let known = self.cached_status();
        let directory = self.settings.directory.clone();
        let read = tokio::task::spawn_blocking(move || {
            let positions = litefs_positions(&directory).unwrap_or_default();
            LitefsStatus { positions, cluster_id: litefs_cluster_id(&directory), ..known }
        });
        read.await.unwrap_or_default()
    }

    /// Returns the status of this node's LiteFS as of the last poll.
    #[must_use]
    pub fn cached_status(&self) -> LitefsStatus {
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

    /// Returns how old the data on this node may be, or `None` if LiteFS has not reported its lag yet.
    #[must_use]
    pub fn lag(&self) -> Option<Duration> {
        let status = self.cached_status();
        if status.primary {
            return Some(Duration::ZERO);
        }
        let (lag, reported_at) = (*self.process.lag.lock())?;
        // An attached LiteFS hears from its primary every second, so its figure is current. A detached one falls further
        // behind with all the time since its last report.
        let unreported =
            if status.attached_to.is_some() { Duration::ZERO } else { reported_at.elapsed() };
        Some(lag + unreported)
    }

    /// Whether applications can use the databases: LiteFS is primary or attached to one.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let status = self.process.status.lock();
        status.running && self.mounted() && (status.primary || status.attached_to.is_some())
    }

    /// Opens or closes the wal-indexes (`-shm` files), as the node's role and its databases now require. If SQLite deleted
    /// and recreated such a file while LiteFS applies a primary's transactions, the application could die of SIGBUS. The
    /// daemon prevents that by holding the locks of an idle connection.
    pub(super) async fn open_or_close_shm_files(&self) {
        self.wal_indexes.update(&self.settings.mount, || self.databases_needing_open_shm()).await;
    }

    /// Returns the databases to which LiteFS may apply another node's transactions, so that their wal-indexes have to stay
    /// open. Those are all databases on a replica and on a primary that is handing over, and none on any other primary.
    fn databases_needing_open_shm(&self) -> Positions {
        let is_handing_over = self.switchover.try_lock().is_err();
        let mut status = self.cached_status();
        let stays_primary = status.primary && !is_handing_over && self.holds_lease();
        // An open file would keep LiteFS from unmounting.
        let is_serving = status.running && self.mounted() && !self.tasks.stopping.is_cancelled();
        // LiteFS still lists deleted databases, which `is_existing` filters out.
        status
            .positions
            .retain(|_, position| is_serving && !stays_primary && is_existing(position));
        status.positions
    }

    /// Returns the reasons why LiteFS or the application does not run here. The list is empty if all is well.
    #[must_use]
    pub fn failures(&self) -> Vec<String> {
        let mut failures = Vec::from_iter(self.process.failure.lock().clone());
        if let BeforeExec::Failed(why) = &*self.process.before_exec.lock() {
            failures.push(why.clone());
        }
        failures
    }

    /// Returns how many databases were set aside since the daemon started.
    #[must_use]
    pub fn number_set_aside(&self) -> u64 {
        self.attachment.set_aside_count.load(Ordering::Relaxed)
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

/// How often a stopping primary checks whether a quorum is still reachable.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why LiteFS could not be started.
#[derive(Debug, thiserror::Error)]
pub enum LitefsError {
    #[error("cannot make {} a private directory: {source}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error(
        "cannot listen on 127.0.0.1:{port}: {source}; stop what has that port, or change litefs.port"
    )]
    Port { port: u16, source: io::Error },
    #[error("cannot open the socket {}, through which LiteFS gets its lease: {source}", path.display())]
    Socket { path: PathBuf, source: io::Error },
    #[error("cannot find the path of this program, which also guards LiteFS: {0}")]
    Program(io::Error),
}

/// Creates a directory if it is missing, and removes all permissions of its group and of others.
fn make_private(path: &Path) -> io::Result<()> {
    durable::make_directory(path)?;
    let mode = path.metadata()?.permissions().mode();
    let private = std::fs::Permissions::from_mode(mode & !0o077);
    if private.mode() == mode { Ok(()) } else { std::fs::set_permissions(path, private) }
}

impl Litefs {
    /// Starts LiteFS and the background tasks of this node.
    ///
    /// # Errors
    /// Nothing was started.
    pub async fn start(self: &Arc<Self>) -> Result<(), LitefsError> {
        let settings = &self.settings;
        // LiteFS makes its files readable by all, so a directory above them has to be private. That is `dbs`, and not the
        // whole data directory, in which the user may keep other things too.
        for path in [settings.private_dir.clone(), settings.directory.join("dbs")] {
            make_private(&path).map_err(|source| LitefsError::Directory { path, source })?;
        }
        // Open the listeners first, so that a failure leaves no task running.
        let socket = settings.socket(sockets::DAEMON);
        let from_litefs = socket
            .listen()
            .map_err(|source| LitefsError::Socket { path: socket.path().to_owned(), source })?;
        let from_users = access::bind_port(settings.port)
            .await
            .map_err(|source| LitefsError::Port { port: settings.port, source })?;
        let program = own_program().map_err(LitefsError::Program)?;
        // Answer LiteFS's requests for the lease, in place of Consul, and proxy its HTTP API to permitted local users.
        self.spawn(consul::server::serve(from_litefs, Arc::clone(self)));
        self.spawn(access::serve_port(
            from_users,
            settings.access,
            settings.socket(sockets::LITEFS),
        ));
        // Hand over if this node becomes a learner, and compare the databases with those of each new primary.
        self.spawn(resign_when_demoted(Arc::clone(self)));
        self.spawn(keep_attached(Arc::clone(self)));
        // Tend the lease: `watch_lease` acts while this node is the Raft leader, and `keep_lease` while it is the primary.
        self.spawn(watch_lease(Arc::clone(self)));
        self.spawn(keep_lease(Arc::clone(self)));
        // Run LiteFS itself. When it has stopped for good, all tasks above end too.
        let this = Arc::clone(self);
        self.tasks.running.spawn(async move {
            supervise(&this, &OwnExecutable { program }).await;
            this.tasks.stopped.cancel();
        });
        Ok(())
    }

    /// Runs a task until LiteFS has stopped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stopped = self.tasks.stopped.clone();
        self.tasks.running.spawn(async move { stopped.run_until_cancelled(task).await });
    }

    /// Returns the mesh's handler for connections from other nodes' LiteFS to this one.
    #[must_use]
    pub fn tunnel_handler(&self) -> Arc<dyn StreamHandler> {
        incoming_tunnels(self.settings.socket(sockets::LITEFS))
    }

    /// Prepares for a shutdown: a primary hands over to another node, if it can. This node's LiteFS does not become
    /// primary again.
    pub async fn retire(self: &Arc<Self>, within: Duration) {
        self.tasks.retiring.cancel();
        if !self.cached_status().primary {
            return;
        }
        // If all nodes stop at the same time, there is soon nobody to hand over to.
        let quorum_lost = async {
            while !self.lacks_quorum() {
                sleep(POLL_INTERVAL).await;
            }
        };
        // No target is named, so the most up-to-date replica is chosen, and no requester is recorded.
        let handed_over = tokio::select! {
            result = self.switch_over_as_primary(None, None, within) => result,
            () = quorum_lost => Err(HandoverError::NoQuorum),
        };
        match handed_over {
            Ok(to) => tracing::info!("handed over to {}", self.name_of(to)),
            Err(error) => {
                let why = error.to_string();
                tracing::warn!(why, "cannot hand over; the other nodes will elect a primary");
            }
        }
    }

    /// Stops LiteFS and waits until it has ended.
    pub async fn stop(&self) {
        self.tasks.retiring.cancel();
        self.tasks.stopping.cancel();
        self.tasks.running.close();
        self.tasks.running.wait().await;
    }
}
