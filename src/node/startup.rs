//! Starts the parts that every node has, whichever of the two engines (embedded or LiteFS) replicates its databases.
//!
//! Each step of [`start`] needs the ones before it:
//!
//! 1. The *store* opens the databases' files.
//! 2. The [`Network`] is created, but does not listen yet.
//! 3. The [`WritePath`] is built. If the previous daemon has left its FUSE mount open, that *inherited* mount is attached.
//! 4. Raft starts, and replays its log into the write path.
//! 5. The parts that answer other nodes are created, and then the network listens.
//!
//! With LiteFS, the write path has no databases. It exists all the same, because Raft needs a state machine, and the API
//! lists through it the old data that the node has set aside. Making it optional would complicate everything that manages
//! the members.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch::{Sender, channel as watch_channel};

use crate::data_directory::DataDirectory;
use crate::engines::{embedded, litefs};
use crate::error::NodeError;
use crate::parts::{NodeContext, Parts};
use crate::runtime_config::RuntimeConfig;
use crate::scrub::Scrubber;
use crate::services::Services;
use crate::wiring::{self, Wiring};
use crate::{events, fd_store, rpc, settings, witness};
use litefs_py_base::NodeId;
use litefs_py_blocks::Blocks;
use litefs_py_commit::{AllDatabases, Arbiter};
use litefs_py_config::Config;
use litefs_py_members::{
    self as members, Certificates, FirstStep, History, LeaderTracker, MembershipManager, NodeGroup,
    Peers, Roster,
};
use litefs_py_mesh::{Listening, Mesh, listening_address};
use litefs_py_mount::{InheritedMount, PausedMount};
use litefs_py_raft::{RaftNode, StagedFiles, has_log};
use litefs_py_store::{RecoveredDatabases, Store};
use litefs_py_supervision::Tasks;

/// This node's view of the other nodes.
struct Network {
    /// The list of the members.
    roster: Arc<Roster>,
    /// Whether the cluster is known to have been founded.
    is_founded: bool,
    certificates: Arc<Certificates>,
    /// The TLS connections between the nodes.
    mesh: Mesh,
}

/// The parts that take a transaction through the Raft log into the store.
struct WritePath {
    /// The files of transactions that are too large for an entry of the log.
    staged: Arc<dyn StagedFiles>,
    /// Proposes the transactions to Raft.
    group: Arc<NodeGroup>,
    databases: Arc<AllDatabases>,
    /// The content of large files.
    blocks: Arc<Blocks>,
}

/// Returns the node's basic parts, the services that are built on them, and the listener for other nodes.
pub(super) async fn start(
    file_config: &Config,
    directory: DataDirectory,
    mut inherited: Option<InheritedMount>,
) -> Result<(Parts, Services, Listening), NodeError> {
    let tasks = Tasks::default();
    // Steps 1 and 2.
    let (store, recovered) = open_store(file_config, &directory, &mut inherited)?;
    let network = open_network(file_config, &directory)?;
    let Network { roster, is_founded, mesh, .. } = &network;
    // From here on, the settings include the changes that were made through the API.
    let runtime_config =
        Arc::new(RuntimeConfig::open(&directory, ignore_mount_files_setting(file_config)));
    let config = &runtime_config.running();

    // Step 3.
    let write_path = build_write_path(config, &directory, &network, store, recovered)?;
    let WritePath { staged, group, databases, blocks } = &write_path;
    let is_resuming = inherited.is_some();
    // Programs wait on an inherited mount, so a task ends it if this daemon does not serve it in time.
    let time_left = inherited.as_ref().map(InheritedMount::time_left);
    let paused_mount = attach_inherited_mount(config, &directory, databases, blocks, inherited)?;
    let paused_mount = Arc::new(Mutex::new(paused_mount));
    if let Some(time_left) = time_left {
        let paused = Arc::clone(&paused_mount);
        tasks.spawn(embedded::end_mount_after_deadline(paused, Arc::clone(databases), time_left));
    }
    let write_service = wiring::create_write_service(databases);

    // Step 4. Any part can stop the node by sending the reason for a failure.
    let (failure_sender, failure_receiver) = watch_channel(None);
    let raft_config =
        settings::raft_config(config, &directory, roster, *is_founded, failure_sender.clone());
    // The recorder stands between Raft and the databases, and turns the applied entries into events for subscribers.
    let recorder = events::Recorder::new(Arc::clone(databases) as _, directory.part("events"));
    let raft = Arc::new(
        RaftNode::start(raft_config, mesh.clone(), recorder.clone(), Arc::clone(staged)).await?,
    );
    group.connect_raft(Arc::clone(&raft), &tasks);
    let litefs = litefs::build(config, &directory, mesh, &raft)?;

    // Step 5.
    let arbiter = Arc::clone(&write_service.arbiter);
    let context = create_context(config, &directory, &network, write_path, raft, arbiter, tasks)?;
    let parts = Parts { context, directory, paused_mount, litefs, failure: failure_receiver };
    let services = Services::start(&parts.context, recorder, runtime_config);
    let handlers = rpc::handlers(&parts, write_service, services.clone());
    let address = listening_address(config.mesh.listen, config.own_address());
    let listening = mesh.listen_on(&address.to_string(), handlers).await?;
    // The node fails if a copy of it already runs on another machine.
    parts.context.membership.check_for_duplicate().await?;
    // A witness is the third voter of a cluster of two nodes.
    witness::start(&parts.context);
    spawn_tasks(&parts, network.mesh, &services.scrubber, is_resuming, &failure_sender);
    Ok((parts, services, listening))
}

/// Opens the store. If that cannot resume the previous daemon's state, the inherited mount is ended and set to `None`.
fn open_store(
    config: &Config,
    directory: &DataDirectory,
    inherited: &mut Option<InheritedMount>,
) -> Result<(Store, RecoveredDatabases), NodeError> {
    let mut can_resume = inherited.is_some();
    let (store, recovered) =
        wiring::open_store(directory.path(), &config.api.socket, can_resume, |why| {
            fd_store::end_inherited_mount(&config.mount.path, why);
            can_resume = false;
        })?;
    if !can_resume {
        *inherited = None;
    }
    for (aside, why) in &recovered.set_aside {
        tracing::error!(kept = %aside.directory.display(), %why, "a database was set aside");
    }
    Ok((store, recovered))
}

/// Loads the list of members and the certificates, and creates the mesh. Fails if this node has lost its log, and would
/// found the cluster a second time.
fn open_network(config: &Config, directory: &DataDirectory) -> Result<Network, NodeError> {
    // The *founding file* beside the node's certificate remembers the members, and so outlives a lost data directory.
    let remembered = members::remembered(config);
    let is_founded = remembered.is_some() || members::has_damaged_founding_file(config);
    let roster = Arc::new(Roster::open(config, directory.part(members::MEMBERS_FILE), remembered));
    let first_step = members::first_step(members::StartupState {
        has_log: has_log(&directory.part("raft")),
        may_bootstrap: config.bootstrap,
        was_founded: is_founded,
        others: roster.other_voters(NodeId(config.node.id)).len(),
    });
    if first_step == FirstStep::Stop {
        let founding_file = members::founding_file_path(&config.mesh.tls.cert);
        return Err(NodeError::Lost { remembered: founding_file.display().to_string() });
    }
    let certificates = Arc::new(Certificates::read(config)?);
    let mesh = members::make_mesh(config, &roster, &certificates)?;
    Ok(Network { roster, is_founded, certificates, mesh })
}

fn build_write_path(
    config: &Config,
    directory: &DataDirectory,
    Network { roster, mesh, .. }: &Network,
    store: Store,
    recovered: RecoveredDatabases,
) -> Result<WritePath, NodeError> {
    let own_id = NodeId(config.node.id);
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
    let names = Arc::clone(roster);
    let name_of = move |id| names.current().members.get(&id).map(|member| member.name.clone());
    let (databases, blocks) = wiring.build(store, recovered.databases, name_of);
    Ok(WritePath { staged, group, databases, blocks })
}

/// Creates the parts that manage the membership, and collects all that the services share. The `arbiter` hands out the
/// databases' write locks while this node leads.
fn create_context(
    config: &Config,
    directory: &DataDirectory,
    Network { roster, certificates, mesh, .. }: &Network,
    WritePath { group, databases, blocks, .. }: WritePath,
    raft: Arc<RaftNode>,
    arbiter: Arc<Arbiter>,
    tasks: Tasks,
) -> Result<Arc<NodeContext>, NodeError> {
    let leaders = LeaderTracker::new(
        NodeId(config.node.id),
        Arc::clone(roster),
        config.raft.election_timeout_max,
        History::open(directory.part("history")),
        Arc::clone(&raft),
        mesh.clone(),
        tasks.clone(),
    );
    let peers = Peers::new(mesh.clone(), Arc::clone(roster), Arc::clone(&raft), Arc::clone(&group));
    let membership = MembershipManager::new(
        config.clone(),
        peers.clone(),
        Arc::clone(&raft),
        Arc::clone(&leaders),
        Arc::clone(certificates),
        Arc::clone(&databases),
        Arc::clone(&blocks),
    );
    // Fail if the cluster uses the other engine.
    membership.enforce_engine()?;
    // Replace an expired certificate by an interim one.
    membership.update_interim_certificate();
    // Give the mesh the facts that nodes exchange when they connect.
    members::tell_mesh(&membership);
    tasks.spawn(members::follow_members(Arc::clone(&membership), Arc::clone(&arbiter)));
    Ok(Arc::new(NodeContext {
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
    }))
}

/// Returns the configuration with the obsolete setting `mount.files` turned on, whatever the file says.
fn ignore_mount_files_setting(config: &Config) -> Config {
    let mut config = config.clone();
    // `has_files` is true for the embedded engine, whose mount always holds ordinary files.
    if config.mount.files.replace(true) == Some(false) && config.has_files() {
        tracing::warn!(
            "mount.files has no effect, and the mount holds directories and files; remove the setting"
        );
    }
    config
}

/// Takes over the inherited mount, if there is one, and the databases that applications have open on it. The mount does
/// not answer requests yet, but from now on changes to the databases reach the kernel's cache.
fn attach_inherited_mount(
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
    let mount_config = embedded::load_mount_config(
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
    Ok(Some(inherited.attach_databases(mount_config, Arc::clone(databases) as _)))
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
    tasks.spawn(shared().allow_raft_or_fail(is_resuming, failure.clone()));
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
