//! The life of the LiteFS engine, in which the node supervises a LiteFS process that serves the mount.
//!
//! The node calls [`build`] while it starts, and [`run`] once Raft is up. Raft's only task here is the lease that makes
//! one LiteFS the primary. If `litefs.exec` names an application, the node runs that too, and stops when it ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::Signal;

use super::engine::LitefsEngine;
use crate::console::NodeConsole;
use crate::data_directory::DataDirectory;
use crate::engines::EngineExit;
use crate::error::NodeError;
use crate::parts::Parts;
use crate::sd_status;
use crate::services::Services;
use crate::settings::compaction;
use crate::signals::StopSignals;
use litefs_py_api as api;
use litefs_py_base::{NodeId, accounts};
use litefs_py_commit::before_stopping;
use litefs_py_config::{Config, EngineKind, Immutable, LogLevel};
use litefs_py_litefs::{Access, Application, Litefs, Parts as LitefsParts, Settings};
use litefs_py_mesh::Mesh;
use litefs_py_mount::{BareDirectory, IfForeign, end_by_force};
use litefs_py_raft::RaftNode;

/// How long a stopping primary waits for another node to take over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the API may take to answer the requests that it has.
const API_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The subdirectory of the data directory in which the daemon keeps its own files about LiteFS.
const OWN_DIRECTORY: &str = "litefs-daemon";

/// Creates the supervisor of LiteFS, without starting it. Returns `None` if another engine is configured.
///
/// # Errors
/// The mount's owner or group is unknown, or they keep this node out.
pub fn build(
    config: &Config,
    directory: &DataDirectory,
    mesh: &Mesh,
    raft: &Arc<RaftNode>,
) -> Result<Option<Arc<Litefs>>, NodeError> {
    if config.engine != EngineKind::Litefs {
        return Ok(None);
    }
    // The owner and the mode that the mount and all its files have.
    let access = Access {
        uid: accounts::user(&config.mount.owner)?,
        gid: accounts::group(Some(&config.mount.group))?.unwrap_or(0),
        mode: u32::from(config.mount.mode.0 & 0o666),
        allow_other: config.mount.allow_other,
    };
    let access = access.for_this_process();
    if !access.admits_this_process() {
        return Err(NodeError::LockedOut);
    }
    let data = directory.path().to_owned();
    // Whether the bare mount point is protected, so that programs cannot write into it while nothing is mounted.
    let protects = config.mount.immutable == Immutable::Auto;
    Ok(Some(Litefs::new(LitefsParts {
        node_id: NodeId(config.node.id),
        mesh: mesh.clone(),
        raft: Arc::clone(raft),
        settings: Settings::new(
            config,
            access,
            directory.part(OWN_DIRECTORY),
            directory.part("aside"),
        ),
        unmount: Arc::new(end_by_force),
        // This runs before LiteFS mounts. Like LiteFS itself, it mounts over files that are in the mount point.
        prepare_mount_point: Arc::new(move |path| {
            let bare = BareDirectory::prepare(path, &data, protects, IfForeign::Hide);
            Ok(Box::new(bare.map_err(std::io::Error::other)?))
        }),
    })))
}

/// Serves until a signal, the end of the application, the removal of the node, or a failure.
///
/// # Errors
/// An unrecoverable failure occurred. Nothing is cleaned up then. Without Raft nobody renews the lease, and LiteFS ends
/// with this process.
pub async fn run(
    config: &Config,
    parts: &Parts,
    litefs: &Arc<Litefs>,
    services: &Services,
    signals: &mut StopSignals,
    set_level: fn(LogLevel),
) -> Result<EngineExit, NodeError> {
    // Start LiteFS, make changes of the settings take effect, and start the API.
    end_mount_with_process(config);
    litefs.start().await?;
    let engine = LitefsEngine::new(config, parts, services, Arc::clone(litefs))?;
    let socket_group = accounts::group(config.api.socket_group.as_deref())?;
    let options = api::Options::new(&config.api, socket_group);
    let expose_metrics = Arc::clone(&options.expose_metrics);
    let raft = Arc::clone(&parts.context.raft);
    services.runtime_config.follow(move |config| {
        set_level(config.log.level);
        expose_metrics.store(config.api.expose_metrics, Ordering::Relaxed);
        raft.set_compaction(compaction(config));
    });
    let console = NodeConsole::new(Arc::clone(&engine) as _, &parts.context, services);
    let api = api::serve(Arc::clone(&engine) as _, console, options).await?;
    parts.context.tasks.spawn(report_ready_when_mounted(Arc::clone(litefs)));
    parts.context.tasks.spawn(sd_status::report(engine));

    // Serve, and run the application of `litefs.exec`, until one branch gives a reason to stop.
    let mut application = Application::new(litefs);
    // What the application is sent when the node stops.
    let mut signal = Signal::TERM;
    let outcome = tokio::select! {
        received = signals.wait() => {
            signal = received;
            EngineExit::Stopped(Ok(()))
        }
        code = application.run() => {
            let code = code.map_err(|error| NodeError::io("start litefs.exec")(error.source))?;
            EngineExit::Stopped(Err(NodeError::Application { code }))
        }
        other = parts.context.membership.until_other_engine() => EngineExit::Stopped(Err(other.into())),
        why = parts.removed() => EngineExit::Removed(why),
        why = parts.halted() => EngineExit::Halted(why),
        why = parts.failed() => return Err(NodeError::Stopped(why)),
    };

    tracing::info!("stopping");
    sd_status::report_stopping();
    // A planned stop is recorded as an incident, so that the node's absence causes no notification. SIGUSR1 says that
    // something has failed, so that stop is not recorded, and the application gets an ordinary SIGTERM.
    if signal == Signal::USR1 {
        signal = Signal::TERM;
    } else if matches!(outcome, EngineExit::Stopped(Ok(()))) {
        services.incidents.announce_stop().await;
    }
    // This only marks the node as stopping. Its tasks keep running.
    parts.context.tasks.mark_stopping();
    // Another node becomes primary first, so that writes elsewhere go on while the application here stops.
    // LiteFS stops last: the application still uses its mount.
    litefs.retire(HANDOVER_TIMEOUT).await;
    application.stop(signal).await;
    litefs.stop().await;
    // Raft's leadership is separate from the primary's role, and is passed on too.
    parts.pass_on_leadership().await;
    api.stop(API_TIMEOUT).await;
    Ok(outcome)
}

/// Tells systemd that the node is ready, once LiteFS has mounted. systemd then starts the applications, and they must
/// not find the empty mount point.
async fn report_ready_when_mounted(litefs: Arc<Litefs>) {
    while !litefs.mounted() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    sd_status::report_ready();
}

/// Makes sure that LiteFS's mount is ended first if the process has to exit at once.
fn end_mount_with_process(config: &Config) {
    let mounted = config.mount.path.clone();
    before_stopping(move || {
        if let Err(error) = end_by_force(&mounted) {
            tracing::debug!(path = %mounted.display(), %error, "no mount is left behind");
        }
    });
}
