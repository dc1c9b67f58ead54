//! The daemon of one machine, which is called a *node*: what it starts, in which order, and how it stops.
//!
//! This crate connects the others, and decides nothing about data itself. [`run`] opens the data directory. [`start`]
//! then starts what every node has: the *store* (the databases' files), the *mesh* (the TLS connections between nodes),
//! the write path ([`wiring`]), and Raft, which replays its log into the databases. These are the node's [`Parts`]. The
//! [`Services`] on top of them, such as the backup and the failover of applications, share one [`NodeContext`].
//!
//! Then the *engine* serves. The embedded engine mounts the databases with FUSE ([`engines::embedded`]), and the other
//! one supervises LiteFS ([`engines::litefs`]). Both open the HTTP API last, and report to systemd that the node is
//! ready.
//!
//! A stop has the reverse order. The engine refuses new work and lets transactions finish. It hands the leadership
//! over, so that no statement fails on other nodes, and closes the API and the mount. Then [`Parts::stop`] makes the
//! databases durable, and ends the tasks, Raft and the mesh. A restart leaves the mount open in systemd's file
//! descriptor store instead ([`fd_store`]), and the next daemon *inherits* it.
//!
//! The crate also has the commands' work on a stopped node: [`convert`], [`recover`] and [`found_with`].
#![forbid(unsafe_code)]

mod applications;
mod approvals;
mod backup;
mod cluster_settings;
mod console;
mod conversion;
mod data_directory;
mod engines;
mod error;
mod events;
mod fd_store;
mod health;
mod incidents;
mod leader_metadata;
mod machine;
mod parts;
mod recovery;
mod restart;
mod restoration;
mod rpc;
mod runtime_config;
mod safety;
mod scrub;
mod sd_status;
mod services;
mod settings;
pub mod setup;
mod signals;
mod upgrade;
pub mod wiring;
mod witness;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch::{Sender, channel as watch_channel};

pub use applications::{DEV_APPLICATIONS_VARIABLE, LogFile};
pub use conversion::{Conversion, ConvertError, Converted, GroupRole, convert};
pub use data_directory::{BLOCKS, DataDirectory, DataDirectoryError};
use engines::{EngineExit, embedded, litefs};
pub use error::{ErrorCause, NodeError};
pub use fd_store::{MOUNT_DESCRIPTOR, next_daemon_follows};
pub use health::{ContainerProblems, application_problem, is_application_problem};
use parts::{NodeContext, Parts};
pub use recovery::{BlockCount, Recovered, Recovery, probe_voters, recover};
pub use restoration::{FirstDatabase, found_with};
use runtime_config::RuntimeConfig;
use scrub::Scrubber;
use services::Services;
pub use signals::Hangup;
use signals::StopSignals;
use wiring::Wiring;

use litefs_py_base::NodeId;
use litefs_py_blocks::Blocks;
use litefs_py_commit::AllDatabases;
use litefs_py_config::{Config, LogLevel};
pub use litefs_py_events::messages::read_url;
pub use litefs_py_litefs::run_guard as run_litefs_guard;
use litefs_py_members::{
    self as members, Certificates, FirstStep, History, LeaderTracker, MembershipManager, NodeGroup,
    Peers, Roster,
};
pub use litefs_py_members::{founding_file_path as founding_file, known_members};
use litefs_py_mesh::{Listening, Mesh, listening_address};
use litefs_py_mount::{InheritedMount, PausedMount};
pub use litefs_py_mount::{
    MountPointState, Protection, aside_directory_of, clear_litefs, clear_mount, end_by_force,
    is_fuse_mounted, run_mount_helper,
};
use litefs_py_raft::{RaftError, RaftNode, has_log};
use litefs_py_supervision::Tasks;

/// How long a stopping node goes on applying what its log has.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a node until SIGTERM, SIGINT or SIGHUP. `set_level` changes which messages are logged.
///
/// # Errors
/// The node could not start, or a failure stopped it.
pub async fn run(config: Config, set_level: fn(LogLevel)) -> Result<(), NodeError> {
    let mut signals = StopSignals::new()?;
    let inherited = fd_store::inherited(&config);
    let opened = restart::open_data_directory(&config, inherited.is_some()).await;
    let directory = opened
        .inspect_err(|why| fd_store::end_mount_if_final(&config, inherited.is_some(), why))?;
    keep_private(&config);
    // The log level may have been changed through the API, and has to apply while the node starts.
    set_level(RuntimeConfig::open(&directory, config.clone()).running().log.level);

    let (parts, services, listening) = start(&config, directory, inherited).await?;
    let config = services.runtime_config.running();
    let ended = match &parts.litefs {
        None => embedded::run(&config, &parts, &services, &mut signals, set_level).await?,
        Some(litefs) => {
            litefs::run(&config, &parts, litefs, &services, &mut signals, set_level).await?
        }
    };

    if matches!(ended, EngineExit::Restart) {
        parts.stop_for_restart(listening).await;
        return Ok(());
    }
    let replayed = !matches!(ended, EngineExit::BeforeReplay);
    let directory =
        parts.stop(listening, if replayed { APPLY_TIMEOUT } else { Duration::ZERO }).await;
    match ended {
        EngineExit::BeforeReplay | EngineExit::Restart => Ok(()),
        EngineExit::Stopped(outcome) => outcome,
        EngineExit::Halted(why) => Err(RaftError::Halted(why).into()),
        EngineExit::Removed(why) => {
            let kept = directory.leave(&why)?.display().to_string();
            Err(DataDirectoryError::Removed { why, kept }.into())
        }
    }
}

/// Restricts the data directory to its owner. It has the content of all databases and files, whatever their own modes
/// are.
fn keep_private(config: &Config) {
    let path = config.data_dir.display();
    if config.api.socket.starts_with(&config.data_dir) {
        tracing::warn!(%path, "the data directory keeps its mode, because api.socket lies in it; move the socket");
    } else if let Err(error) = DataDirectory::make(&config.data_dir) {
        tracing::warn!(%path, %error, "other users may be able to read the data directory; give it the mode 0700");
    }
}

/// Starts what every node has, whichever its engine.
///
/// With `engine: litefs` there is an `AllDatabases` with its write path too, although it has no databases. Raft needs a
/// state machine, and the API uses it for old data that was moved to `aside` in the data directory. Making it optional
/// would complicate everything that manages the members.
async fn start(
    config: &Config,
    directory: DataDirectory,
    mut inherited: Option<InheritedMount>,
) -> Result<(Parts, Services, Listening), NodeError> {
    let own_id = NodeId(config.node.id);
    let tasks = Tasks::default();

    // Open the store. If it cannot resume the previous daemon's state, the closure ends the inherited mount.
    let mut can_resume = inherited.is_some();
    let (store, recovered) =
        wiring::open_store(directory.path(), &config.api.socket, can_resume, |why| {
            fd_store::end_inherited_mount(&config.mount.path, why);
            can_resume = false;
        })?;
    if !can_resume {
        inherited = None;
    }
    for (aside, why) in &recovered.set_aside {
        tracing::error!(kept = %aside.directory.display(), %why, "a database was set aside");
    }

    // Create the mesh, which does not listen yet. The roster is this node's list of the members.
    let (roster, founded) = open_roster(config, &directory)?;
    let certificates = Arc::new(Certificates::read(config)?);
    let mesh = members::make_mesh(config, &roster, &certificates)?;
    let runtime_config = Arc::new(RuntimeConfig::open(&directory, with_files(config)));
    let config = &runtime_config.running();

    // The databases come before Raft, which replays its log into them. Staged files hold transactions that are too
    // large for an entry of the log.
    let staged =
        wiring::open_staged(directory.path()).map_err(NodeError::io("open the staged files"))?;
    let group = NodeGroup::new(own_id, roster.clone(), mesh.clone(), staged.clone(), config);
    let wiring = Wiring {
        data_dir: directory.path(),
        socket: &config.api.socket,
        boot: directory.boot(),
        settings: settings::write_settings(config),
        group: Arc::clone(&group) as _,
        links: Arc::new(mesh.clone()),
    };
    let names = Arc::clone(&roster);
    let name_of = move |id| names.now().members.get(&id).map(|member| member.name.clone());
    let (databases, blocks) = wiring.build(store, recovered.databases, name_of);
    // Programs wait on an inherited mount, so a task ends it if this daemon does not serve it in time.
    let time_left = inherited.as_ref().map(InheritedMount::time_left);
    let paused_mount =
        Arc::new(Mutex::new(resume(config, &directory, &databases, &blocks, inherited)?));
    if let Some(time_left) = time_left {
        let paused = Arc::clone(&paused_mount);
        let databases = Arc::clone(&databases);
        tasks.spawn(embedded::end_late_mount(paused, databases, time_left));
    }
    let service = wiring::write_service(&databases);
    // Start Raft. Any part can stop the node by sending a reason to `failure`. The recorder stands between Raft and the
    // databases, and turns the applied entries into events for subscribers.
    let (failure, failed) = watch_channel(None);
    let raft_config = settings::raft_config(config, &directory, &roster, founded, failure.clone());
    let recorder = events::Recorder::new(Arc::clone(&databases) as _, directory.part("events"));
    let raft =
        Arc::new(RaftNode::start(raft_config, mesh.clone(), recorder.clone(), staged).await?);
    group.follow(Arc::clone(&raft), &tasks);
    let litefs = litefs::build(config, &directory, &mesh, &raft)?;

    // These parts answer the other nodes, which can connect once the mesh listens below.
    let leaders = LeaderTracker::new(
        own_id,
        Arc::clone(&roster),
        config.raft.election_timeout_max,
        History::open(directory.part("history")),
        Arc::clone(&raft),
        mesh.clone(),
        tasks.clone(),
    );
    let peers = Peers::new(mesh.clone(), roster, Arc::clone(&raft), Arc::clone(&group));
    let membership = MembershipManager::new(
        config.clone(),
        peers.clone(),
        Arc::clone(&raft),
        Arc::clone(&leaders),
        certificates,
        Arc::clone(&databases),
        Arc::clone(&blocks),
    );
    // Fail if the cluster uses the other engine. Replace an expired certificate by an interim one, and give the mesh
    // the facts that nodes exchange when they connect.
    membership.enforce_engine()?;
    membership.bridge_expiry();
    members::tell_mesh(&membership);
    // The arbiter hands out the databases' write locks while this node leads.
    let arbiter = Arc::clone(&service.arbiter);
    tasks.spawn(members::follow_members(Arc::clone(&membership), Arc::clone(&arbiter)));
    let context = Arc::new(NodeContext {
        files: membership.files(),
        config: config.clone(),
        peers,
        membership,
        raft,
        group,
        leaders,
        databases,
        arbiter,
        blocks,
        tasks,
    });
    let parts = Parts { context, directory, paused_mount, litefs, failure: failed };
    // Start the services, and accept connections. The node fails if a copy of it already runs on another machine.
    let services = Services::start(&parts.context, recorder, runtime_config);
    let handlers = rpc::handlers(&parts, service, services.clone());
    let address = listening_address(config.mesh.listen, config.own_address());
    let listening = mesh.listen_on(&address.to_string(), handlers).await?;
    parts.context.membership.check_for_duplicate().await?;
    // A witness is the third voter of a cluster of two nodes.
    witness::start(&parts.context);
    let is_resuming = time_left.is_some();
    spawn_tasks(&parts, mesh, &services.scrubber, is_resuming, &failure);
    Ok((parts, services, listening))
}

/// Returns the configuration with the obsolete setting `mount.files` turned on, whatever the file says.
fn with_files(config: &Config) -> Config {
    let mut config = config.clone();
    // `has_files` is true for the embedded engine, whose mount always holds ordinary files.
    if config.mount.files.replace(true) == Some(false) && config.has_files() {
        tracing::warn!(
            "mount.files has no effect, and the mount holds directories and files; remove the setting"
        );
    }
    config
}

/// Loads the list of members, and returns with it whether the cluster is known to be founded. Fails if this node has
/// lost its log and would found the cluster a second time.
fn open_roster(
    config: &Config,
    directory: &DataDirectory,
) -> Result<(Arc<Roster>, bool), NodeError> {
    // A file beside the node's certificate remembers the members, and so outlives a lost data directory.
    let remembered = members::remembered(config);
    let founded = remembered.is_some();
    let roster = Arc::new(Roster::open(config, directory.part(members::MEMBERS_FILE), remembered));
    let first_step = members::first_step(members::StartupState {
        has_log: has_log(&directory.part("raft")),
        may_bootstrap: config.bootstrap,
        was_founded: founded,
        others: roster.other_voters(NodeId(config.node.id)).len(),
    });
    if first_step == FirstStep::Stop {
        let remembered = founding_file(&config.mesh.tls.cert).display().to_string();
        return Err(NodeError::Lost { remembered });
    }
    Ok((roster, founded))
}

/// Takes over the inherited mount, if there is one, and the databases that applications have open on it. The mount does
/// not answer requests yet, but from now on changes to the databases reach the kernel's cache.
fn resume(
    config: &Config,
    directory: &DataDirectory,
    databases: &Arc<AllDatabases>,
    blocks: &Arc<Blocks>,
    inherited: Option<InheritedMount>,
) -> Result<Option<PausedMount>, NodeError> {
    let Some(inherited) = inherited else {
        databases.resume_without_mount()?;
        return Ok(None);
    };
    let mount_config = embedded::mount_config(
        config,
        directory,
        databases,
        blocks,
        litefs_py_files::Start::ResumedMount,
    )?;
    if let Err(error) = databases.resume() {
        // The next start then makes a new mount.
        fd_store::end_inherited_mount(&config.mount.path, &error);
        return Err(error.into());
    }
    Ok(Some(inherited.connect(mount_config, Arc::clone(databases) as _)))
}

/// Starts the background tasks that every node has. `is_resuming` says that a mount was inherited.
fn spawn_tasks(
    parts: &Parts,
    mesh: Mesh,
    scrubber: &Scrubber,
    is_resuming: bool,
    failure: &Sender<Option<String>>,
) {
    let NodeContext { tasks, membership, raft, arbiter, leaders, config, .. } = &*parts.context;
    let shared = || Arc::clone(membership);
    // These stop a node that must not take part: one that runs twice, has an old copy of the log, has another engine
    // than the cluster, or was removed.
    tasks.spawn(shared().watch_for_duplicates(failure.clone()));
    tasks.spawn(shared().watch_for_newer_logs());
    tasks.spawn(shared().follow_engine());
    tasks.spawn(members::listen_for_removal(shared()));
    // This lets Raft campaign, once it is clear that the data directory is no old copy.
    tasks.spawn(shared().begin_or_fail(is_resuming, failure.clone()));
    // These keep the write locks, the history of leaders, the members and the certificate up to date.
    tasks.spawn(Arc::clone(arbiter).run());
    tasks.spawn(Arc::clone(leaders).follow());
    tasks.spawn(members::watch_peers(mesh, Arc::clone(raft), Arc::clone(arbiter)));
    tasks.spawn(members::maintain_membership(shared()));
    tasks.spawn(members::keep_certificate(shared()));
    // These find database pages that the disk has damaged, and fetch them from other nodes.
    tasks.spawn(scrubber.clone().repair_on_reads());
    tasks.spawn(scrubber.clone().scrub_unread());
    tasks.spawn(scrubber.clone().scrub_on_schedule(config.scrub_interval));
}
