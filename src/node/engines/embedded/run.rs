//! The life of the embedded engine, which serves the FUSE mount and replicates through the node's Raft log.
//!
//! The crate's `run` calls [`run`] once Raft has started. [`Parts`] has what lies beneath both engines, such as Raft and
//! the databases (in its `context`), and [`Services`] what is built on that, such as the backup. There are three phases:
//!
//! 1. It waits until the log is replayed into the databases, mounts them, and starts the services and the HTTP API.
//! 2. [`serve`] waits for a reason to end.
//! 3. [`restart`] leaves the mount to the next daemon, so that programs keep their open files. [`stop`] unmounts it.
//!
//! Besides a signal or an error, the node ends when it is removed from its cluster, and when it *halts* because its log
//! contradicts its leader's. A halted node does not serve until the operator has chosen one of the two histories.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::timeout;

use super::engine::EmbeddedEngine;
use super::lag_watch::watch_lag;
use super::mount::mount;
use super::transfers::TreeAwareImporter;
use crate::console::NodeConsole;
use crate::engines::EngineExit;
use crate::error::{NodeError, run_blocking};
use crate::health::Handover;
use crate::parts::Parts;
use crate::services::Services;
use crate::settings::{compaction, write_settings};
use crate::signals::StopSignals;
use crate::wiring::{self, WRITERS_TIMEOUT};
use crate::{fd_store, sd_status};
use litefs_py_api as api;
use litefs_py_base::accounts;
use litefs_py_base::engine::BackupRequest;
use litefs_py_commit::{AllDatabases, UploadImporter, Uploads, before_stopping};
use litefs_py_config::{Config, LogLevel};
use litefs_py_files::Files;
use litefs_py_mount::{Mount, MountWatch, PausedMount, end_by_force};
use litefs_py_store::off_worker;

/// How long a daemon that is about to end may take to compact its log.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(5);

/// A stopping node aborts long work on a database, such as a conversion or a large transaction, after this time.
const WORK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a leader that stops waits for the backup.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the API may take to answer the requests that it has.
const API_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a starting node waits for a leader to tell it what is committed. The commit index on its own disk may lack
/// the last transactions. Without a quorum, the node mounts all the same, because reads must continue, and applications
/// see the databases without those transactions. The timeout is longer than a single node takes to elect itself.
const FIRST_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the node has stopped serving.
struct Ending {
    exit: EngineExit,
    /// The signal that has caused it, if any.
    signal: Option<Signal>,
}

/// Serves until a signal, the removal of the node, or a failure.
///
/// # Errors
/// An unrecoverable failure occurred. Nothing is cleaned up then, and the next start recovers from the log, so the
/// failure cannot undo what the cluster has committed.
pub async fn run(
    config: &Config,
    parts: &Parts,
    services: &Services,
    signals: &mut StopSignals,
    set_level: fn(LogLevel),
) -> Result<EngineExit, NodeError> {
    let databases = &parts.context.databases;
    databases.begin_catching_up();
    // A newcomer, which has just joined, is mounted first and shows its progress. `finish_start` opens its databases later.
    let is_newcomer = parts.directory.is_newcomer();
    if !is_newcomer && !open_databases_unless_stopped(parts, signals).await? {
        tracing::info!("stopping; the log is not replayed to its end");
        sd_status::report_stopping();
        abort_long_work(databases);
        parts.pass_on_leadership().await;
        return Ok(EngineExit::BeforeReplay);
    }
    // A halt is checked only after the replay, so that the databases have all of this node's transactions if the operator
    // saves them. Programs may be waiting on the mount that the previous daemon has left paused, so that is ended.
    let halt = parts.context.raft.halted().borrow().clone();
    if let Some(why) = halt {
        if parts.paused_mount.lock().is_some() {
            fd_store::end_inherited_mount(&config.mount.path, &why);
        }
        return Ok(EngineExit::Halted(why));
    }

    let is_new_mount = parts.paused_mount.lock().as_ref().is_none_or(PausedMount::has_ended);
    let mount = mount(config, parts).await?;
    end_mount_with_process(config);
    let engine = start_engine(config, parts, services, Arc::clone(&mount.files))?;
    // Guards are the processes that supervise the applications on this machine. They may report from now on.
    services.applications.admit_guards(&parts.context, Arc::clone(&mount.files), is_new_mount);
    let api = start_services(config, parts, services, &engine, set_level).await?;
    sd_status::report_ready();
    parts.context.tasks.spawn(sd_status::report(Arc::clone(&engine) as _));
    let raft = Arc::clone(&parts.context.raft);
    parts.context.tasks.spawn(watch_lag(engine, raft, config.data_dir.clone()));

    let Ending { exit, signal } =
        serve(config, parts, services, signals, &mount, is_newcomer).await?;

    tracing::info!("stopping");
    sd_status::report_stopping();
    let tasks = &parts.context.tasks;
    match exit {
        // Long work, such as a large transaction, is not aborted, because a program that waits for it must not get an error.
        EngineExit::Restart => {
            prepare_next_start(parts, services, signal).await;
            tasks.mark_stopping();
            restart(parts, services, api, mount).await?;
            Ok(EngineExit::Restart)
        }
        EngineExit::Stopped(outcome) => {
            abort_long_work(databases);
            if outcome.is_ok() {
                prepare_next_start(parts, services, signal).await;
            }
            tasks.mark_stopping();
            services.applications.stop_instances().await;
            let unmounted = stop(parts, services, mount, api).await?;
            // A failure to unmount is reported only if there is no earlier error.
            Ok(EngineExit::Stopped(outcome.and(unmounted)))
        }
        // The node was removed or has halted.
        exit => {
            tasks.mark_stopping();
            let _unmounted = stop(parts, services, mount, api).await?;
            Ok(exit)
        }
    }
}

/// Waits for a reason to stop serving. An error is an unrecoverable failure.
async fn serve(
    config: &Config,
    parts: &Parts,
    services: &Services,
    signals: &mut StopSignals,
    mount: &Mount,
    is_newcomer: bool,
) -> Result<Ending, NodeError> {
    let mut mount_ended = mount.ended();
    let mount_watch = MountWatch::new(mount);
    parts.context.tasks.spawn(Arc::clone(&services.health.disk).watch_mount(mount_watch.clone()));
    let mount_is_gone = async {
        tokio::select! {
            _ = mount_ended.wait_for(|ended| *ended) => {}
            () = mount_watch.detached() => {}
        }
    };
    let mut stop_signal = None;
    let exit = tokio::select! {
        signal = signals.wait() => {
            stop_signal = Some(signal);
            let is_restart = mount.resumable_connection().is_some()
                && run_blocking(move || fd_store::is_restart(signal)).await?;
            if is_restart { EngineExit::Restart } else { EngineExit::Stopped(Ok(())) }
        }
        // `finish_start` runs beside the serving, and returns only with an error.
        failed = finish_start(parts, is_newcomer) => EngineExit::Stopped(failed),
        () = mount_is_gone => {
            let path = config.mount.path.display().to_string();
            EngineExit::Stopped(Err(NodeError::MountEnded(path)))
        }
        // The cluster turns out to use LiteFS.
        other = parts.context.membership.until_other_engine() => EngineExit::Stopped(Err(other.into())),
        why = parts.removed() => EngineExit::Removed(why),
        why = parts.halted() => EngineExit::Halted(why),
        why = parts.failed() => return Err(NodeError::Stopped(why)),
    };
    Ok(Ending { exit, signal: stop_signal })
}

/// Pauses the write path, and leaves the mount to the next daemon.
async fn restart(
    parts: &Parts,
    services: &Services,
    api: api::Serving,
    mount: Mount,
) -> Result<(), NodeError> {
    // The other nodes keep this node's write locks for the next daemon.
    services.exchange.announce_restart().await;
    parts.pass_on_leadership().await;
    services.backups.hand_over().await;
    api.stop(API_TIMEOUT).await;
    wiring::pause_for_restart(&parts.context.databases, move || mount.stop_serving()).await
}

/// Finishes the last writes and the backup, and unmounts. The inner result is that of unmounting.
async fn stop(
    parts: &Parts,
    services: &Services,
    mount: Mount,
    api: api::Serving,
) -> Result<Result<(), NodeError>, NodeError> {
    let databases = &parts.context.databases;
    finish_writes(databases, Arc::clone(&mount.files)).await?;
    if parts.context.membership.leads() {
        // No next leader may follow that would upload the last transactions. The backup logs its own failures.
        let _ = services.backups.back_up_as_leader(BackupRequest::default(), BACKUP_TIMEOUT).await;
    }
    parts.pass_on_leadership().await;
    services.backups.hand_over().await;
    api.stop(API_TIMEOUT).await;
    let mounted_databases = Arc::clone(databases);
    let unmount = move || {
        let unmounted = mount.stop();
        for database in mounted_databases.all() {
            database.close_all_handles();
        }
        unmounted
    };
    let unmounted = run_blocking(unmount).await?;
    fd_store::clear();
    Ok(unmounted.map_err(NodeError::from))
}

/// Aborts long work on a database, such as a change of its journal mode.
fn abort_long_work(databases: &AllDatabases) {
    databases.shared().long_work.cancel_after(WORK_TIMEOUT);
}

/// Compacts the log, so that the next daemon replays it only from this point, and announces the stop if that is
/// planned. Applications continue meanwhile.
async fn prepare_next_start(parts: &Parts, services: &Services, signal: Option<Signal>) {
    let announce = async {
        // `litefs-py serve` sends SIGUSR1 after a failure, so that stop is not planned.
        if signal.is_some_and(|signal| signal != Signal::USR1) {
            services.incidents.announce_stop().await;
        }
    };
    let (durable, ()) =
        tokio::join!(timeout(COMPACTION_TIMEOUT, parts.context.raft.compact()), announce);
    if !matches!(durable, Ok(Ok(()))) {
        tracing::info!(?durable, "the log was not compacted; the next start has more to replay");
    }
}

/// Starts the backup and the webhooks, makes changes of the settings take effect, and then starts the API.
async fn start_services(
    config: &Config,
    parts: &Parts,
    services: &Services,
    engine: &Arc<EmbeddedEngine>,
    set_level: fn(LogLevel),
) -> Result<api::Serving, NodeError> {
    let socket_group = accounts::group(config.api.socket_group.as_deref())?;
    let mut options = api::Options::new(&config.api, socket_group);
    let expose_metrics = Arc::clone(&options.expose_metrics);
    let raft = Arc::clone(&parts.context.raft);
    let writes = parts.context.databases.shared().settings.clone();
    let Services { backups, health, webhooks, applications, .. } = services.clone();
    options.applications = Some(applications as _);
    parts.context.tasks.spawn(Arc::clone(&backups).run());
    parts.context.tasks.spawn(Arc::clone(&webhooks).run(Arc::clone(engine) as _));
    services.runtime_config.follow(move |config| {
        set_level(config.log.level);
        expose_metrics.store(config.api.expose_metrics, Ordering::Relaxed);
        writes.set(write_settings(config));
        raft.set_compaction(compaction(config));
        backups.apply_settings(&config.backup);
        webhooks.set(&config.webhooks);
    });
    // This task gives up the leadership when this node's disk has a fault.
    parts.context.tasks.spawn(Handover::new(&parts.context, health).leave_faulty_disk());
    let console = NodeConsole::new(Arc::clone(engine) as _, &parts.context, services);
    Ok(api::serve(Arc::clone(engine) as _, console, options).await?)
}

/// Commits the writes to ordinary files that only this node has, and gives transactions a moment to finish, before the
/// mount ends.
async fn finish_writes(databases: &AllDatabases, files: Arc<Files>) -> Result<(), NodeError> {
    run_blocking(move || files.writeback.publish_all()).await?;
    if !databases.closing().close_to_writers(WRITERS_TIMEOUT).await {
        tracing::warn!(
            "an application keeps a transaction open, or its COMMIT has no outcome; it is cut off"
        );
    }
    Ok(())
}

/// Starts the background work on ordinary files, and creates the type that answers the API.
fn start_engine(
    config: &Config,
    parts: &Parts,
    services: &Services,
    files: Arc<Files>,
) -> Result<Arc<EmbeddedEngine>, NodeError> {
    files.start(config.scrub_interval).map_err(NodeError::io("start the maintenance of files"))?;
    // This cannot fail, because nothing else sets the cell.
    let _ = parts.context.files.set(Arc::clone(&files));
    let databases = Arc::clone(&parts.context.databases);
    let importer: Arc<dyn UploadImporter> =
        Arc::new(TreeAwareImporter { databases, files: Arc::clone(&files) });
    let uploads = Uploads::open(&parts.directory.part("imports"), importer);
    let uploads = uploads.map_err(NodeError::io("create the directory for imports"))?;
    Ok(EmbeddedEngine::new(config, &parts.context, services, uploads, Some(files)))
}

/// Makes sure that the mount is ended first if the process has to exit at once.
fn end_mount_with_process(config: &Config) {
    let mounted = config.mount.path.clone();
    before_stopping(move || {
        if let Err(error) = end_by_force(&mounted) {
            tracing::warn!(path = %mounted.display(), %error, "cannot end the mount; it is left behind");
        }
    });
}

/// Waits until readers see everything that was committed before the node started, and then marks the node as caught up.
/// It returns only if that fails.
async fn finish_start(parts: &Parts, is_newcomer: bool) -> Result<(), NodeError> {
    let databases = &parts.context.databases;
    let committed = parts.context.raft.catch_up().await;
    if is_newcomer {
        open_databases(parts).await?;
    }
    databases.visibility().until_all_show(committed).await;
    databases.end_catching_up();
    std::future::pending().await
}

/// Calls [`open_databases`], which takes longer with a longer log. Returns false if the node is told to stop meanwhile.
async fn open_databases_unless_stopped(
    parts: &Parts,
    signals: &mut StopSignals,
) -> Result<bool, NodeError> {
    let open = async {
        let _ = timeout(FIRST_CATCH_UP_TIMEOUT, parts.context.raft.catch_up()).await;
        open_databases(parts).await
    };
    tokio::select! {
        opened = open => opened.map(|()| true),
        _ = signals.wait() => Ok(false),
        why = parts.failed() => Err(NodeError::Stopped(why)),
    }
}

/// Lets applications open the databases. A node that has just joined does so only once it has caught up. Otherwise it
/// would show databases that were deleted long ago, while it replays the log.
async fn open_databases(parts: &Parts) -> Result<(), NodeError> {
    let databases = &parts.context.databases;
    wiring::begin_to_serve(databases).await?;
    // This finds files that contradict the log before programs read them. The result is stored, and each status repeats
    // the comparison.
    off_worker(|| databases.close_databases_of_other_history(&parts.context.raft.state()));
    // Databases that were damaged here are fetched from other nodes in the background.
    parts.context.tasks.spawn(Arc::clone(databases).fetch_lost());
    Ok(())
}
