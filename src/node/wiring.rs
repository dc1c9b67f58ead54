//! Builds the *write path*, starts it, and pauses it for a restart.
//!
//! The write path, in the crate `commit`, takes a transaction from SQLite through the Raft log to the *store*, which
//! holds the databases' files. A starting node calls [`open_store`], [`Wiring::build`] and [`create_write_service`], then
//! starts Raft, and finally calls [`begin_to_serve`]. Nothing here depends on real network connections, the mount or
//! the configuration file, so the simulation in the tests builds its nodes with the same code.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::runtime::Handle;

use super::data_directory::BLOCKS;
use super::error::{NodeError, run_blocking};
use litefs_py_base::{Boot, NodeId, SystemClock};
use litefs_py_blocks::Blocks;
use litefs_py_commit::peers::SharedGroup;
use litefs_py_commit::{AllDatabases, Service, Settings, Shared, StagedFetches};
use litefs_py_mesh::output_gate::find_counters;
use litefs_py_raft::links::Links;
use litefs_py_raft::{StagedDirectory, StagedFiles};
use litefs_py_store::{self as store, RecoveredDatabases, Store, StoreError};

/// The subdirectory for staged files, which hold the transactions that are too large for an entry of the log.
const STAGED: &str = "staged";

/// How long applications may take to finish their current write transaction when the daemon stops.
pub const WRITERS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a daemon waits before a restart to learn whether its last transactions are committed. The next daemon can
/// learn that too.
const COMMIT_OUTCOME_TIMEOUT: Duration = Duration::from_millis(200);

/// Opens the store. If `has_inherited_mount`, applications still have databases open, and these are opened as the
/// previous daemon left them. If that fails, `end_mount` is called, and the store is opened without resuming.
/// `socket` is that of the API.
pub fn open_store(
    data_dir: &Path,
    socket: &Path,
    has_inherited_mount: bool,
    end_mount: impl FnOnce(&StoreError),
) -> Result<(Store, RecoveredDatabases), StoreError> {
    let now = SystemTime::now();
    if has_inherited_mount {
        match Store::start(data_dir, now, store::Start::MountKept) {
            Ok(opened) => return Ok(opened),
            Err(why) => end_mount(&why),
        }
    }
    // The node shares files of counters with the applications' supervisors, beside its socket. A reboot removes them, so
    // if there are any, the machine has kept running. The databases' files then still have what was written but not
    // synced, and `Start::MountEnded` keeps that.
    let has_kept_running = !find_counters(socket).is_empty();
    let start = if has_kept_running { store::Start::MountEnded } else { store::Start::Afresh };
    Store::start(data_dir, now, start)
}

/// Opens the directory of staged files.
pub fn open_staged(data_dir: &Path) -> io::Result<Arc<dyn StagedFiles>> {
    Ok(Arc::new(StagedDirectory::open(&data_dir.join(STAGED))?))
}

/// What the write path is built from.
pub struct Wiring<'a> {
    pub data_dir: &'a Path,
    /// The API's socket, beside which the write path keeps the counters that it shares with applications' supervisors.
    pub socket: &'a Path,
    /// The number of this start of the node.
    pub boot: Boot,
    pub settings: Settings,
    /// The Raft group, to which transactions are proposed.
    pub group: SharedGroup,
    /// The connections to the other nodes, for the content of large files.
    pub links: Arc<dyn Links>,
}

impl Wiring<'_> {
    /// Builds the write path on the current runtime, and returns the databases and the store for the content of large
    /// files. `recovered` are the databases that [`open_store`] has found, and `name_of` gives the
    /// name of a member.
    pub fn build(
        self,
        store: Store,
        recovered: Vec<Arc<store::Database>>,
        name_of: impl Fn(NodeId) -> Option<String> + Send + Sync + 'static,
    ) -> (Arc<AllDatabases>, Arc<Blocks>) {
        let Self { data_dir, socket, boot, settings, group, links } = self;
        let own_id = group.own_id();
        let shared = Shared::new(
            group,
            Handle::current(),
            boot,
            settings,
            data_dir.join(STAGED),
            socket.into(),
        );
        let databases = AllDatabases::new(&shared, store, recovered, Box::new(name_of));
        (databases, Blocks::new(own_id, data_dir.join(BLOCKS), links, Handle::current()))
    }
}

/// Creates the arbiter, which hands out the write locks while this node leads, and the service that answers other
/// nodes. It is called once, after inherited databases were resumed and before Raft starts.
pub fn create_write_service(databases: &Arc<AllDatabases>) -> Service {
    Service {
        group: Arc::clone(&databases.shared().group),
        arbiter: databases.create_arbiter(Arc::new(SystemClock::default())),
        databases: Arc::clone(databases),
        fetching: StagedFetches::default(),
    }
}

/// Lets applications open the databases, once the log is replayed.
pub async fn begin_to_serve(databases: &Arc<AllDatabases>) -> Result<(), NodeError> {
    let databases = Arc::clone(databases);
    Ok(run_blocking(move || databases.begin_to_serve()).await??)
}

/// Pauses the write path, so that the next daemon can resume it. `leave_mount` stops answering the kernel's requests,
/// and may block.
pub async fn pause_for_restart(
    databases: &Arc<AllDatabases>,
    leave_mount: impl FnOnce() + Send + 'static,
) -> Result<(), NodeError> {
    // A writer with a rollback journal cannot be resumed by the next daemon, so it has to finish first.
    if !databases.closing().prepare_restart(WRITERS_TIMEOUT).await {
        tracing::warn!(
            "an application keeps a transaction with a rollback journal open; it will fail"
        );
    }
    let paused_databases = Arc::clone(databases);
    let leave = move || {
        leave_mount();
        // Other nodes need not wait for the next daemon to get write locks that no application here uses.
        paused_databases.closing().give_back_unused_locks();
    };
    run_blocking(leave).await?;
    databases.closing().until_decided(COMMIT_OUTCOME_TIMEOUT).await;
    Ok(())
}
