//! Supervises the LiteFS child process: starts it, polls its health, restarts it when it exits, and stops it with the
//! node.
//!
//! The daemon stands in for Consul, through which LiteFS elects its primary: each LiteFS has a *session*, and the one
//! whose session holds the *lease* is the primary. [`Litefs`] is the daemon's state for all that. This file uses its
//! `settings`, its `tasks.stopping`, which is cancelled when the node stops, and its `process`, which has the last
//! polled `status` and the `failure` that says why LiteFS does not run.
//!
//! [`supervise`] is a background task of the daemon. It calls [`Litefs::run_once`] in a loop, which takes these steps:
//!
//! 1. [`Litefs::prepare`] writes LiteFS's configuration, and cleans up after the previous run. A database that LiteFS
//!    cannot open is *set aside*: moved to where the operator can export it.
//! 2. [`Litefs::start_process`] starts LiteFS under the *watchdog*, an intermediate process that kills LiteFS unless
//!    the daemon keeps writing heartbeats to its standard input. Requests to stop LiteFS go the same way.
//! 3. [`Litefs::watch_process`] sends those heartbeats, while [`watch_health`] polls LiteFS and caches its status.
//! 4. When LiteFS has exited, `finish_commits` recovers the commits that SQLite had acknowledged, but that LiteFS had
//!    not recorded yet. Then `end_session` releases the lease if this node has it, so that the other nodes can elect a
//!    new primary without waiting for a timeout.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, interval, sleep, timeout};

use super::health::{is_mounted, watch_health};
use super::output::explain_exit_code;
use super::output::log_output;
use super::program::{ProgramError, find};
use super::watchdog::{ALIVE, HEARTBEAT_INTERVAL, KILL, TERMINATE, kill_leftover};
use crate::error::SetAsideError;
use crate::node::{Litefs, PreparedMountPoint};
use crate::positions::LitefsStatus;
use crate::{sockets, timing};
use litefs_py_base::{Backoff, durable};
use litefs_py_logic::cluster::SessionEnd;
use litefs_py_supervision::exit_code;

/// The first and the longest delay before LiteFS is started again.
const RESTART_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
/// If LiteFS ran at least this long, it is started again at once.
const STABLE_RUN: Duration = Duration::from_millis(500);
/// How long a killed process may take to disappear.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long LiteFS may take to stop. It waits until nobody uses its mount.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long releasing the lease may take.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// Environment variables that LiteFS does not inherit: they would change how it finds Consul, or
/// where it believes to run.
const NOT_INHERITED: [&str; 6] = [
    "NOTIFY_SOCKET",
    "WATCHDOG_PID",
    "WATCHDOG_USEC",
    "JOURNAL_STREAM",
    "LITEFS_CLOUD_TOKEN",
    "LITEFS_CLOUD_ENDPOINT",
];
const NOT_INHERITED_PREFIXES: [&str; 2] = ["CONSUL_", "FLY_"];

/// Why LiteFS was not started, or did not end.
#[derive(Debug, thiserror::Error)]
pub(super) enum RunError {
    #[error("it was killed but has not ended yet; its lease will expire")]
    StillRunning,
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot unmount: {0}")]
    Unmount(io::Error),
    #[error("cannot prepare the mount point: {0}")]
    MountPoint(io::Error),
    /// Starting a process, or waiting for one, has failed.
    #[error(transparent)]
    Process(io::Error),
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    SetAside(#[from] SetAsideError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// The path of the daemon's own executable, which also runs the watchdog.
#[derive(Debug, Clone)]
pub struct OwnExecutable {
    pub program: PathBuf,
}

/// Keeps LiteFS running until the node stops.
pub async fn supervise(litefs: &Arc<Litefs>, executable: &OwnExecutable) {
    let stopping = &litefs.tasks.stopping;
    let mut backoff = Backoff::new(RESTART_DELAY.0, RESTART_DELAY.1);
    let mut is_first = true;
    while !stopping.is_cancelled() {
        let started = Instant::now();
        let outcome = litefs.run_once(executable, is_first).await;
        is_first = false;
        let why = match outcome {
            Ok(code) if stopping.is_cancelled() => {
                tracing::info!("LiteFS has ended: {}", explain_exit_code(code));
                break;
            }
            Ok(code) => {
                tracing::warn!(code, "LiteFS has ended: {}", explain_exit_code(code));
                format!("LiteFS ended: {}", explain_exit_code(code))
            }
            Err(error) => {
                let why = error.to_string();
                tracing::error!(why, "LiteFS cannot run");
                why
            }
        };
        *litefs.process.failure.lock() = Some(why);
        // Restart at once after a long run, and with a growing delay after each short one.
        let was_stable = started.elapsed() > STABLE_RUN;
        if was_stable {
            backoff.reset();
        }
        let delay = backoff.next_delay();
        tokio::select! {
            () = stopping.cancelled() => {}
            () = sleep(if was_stable { Duration::ZERO } else { delay }) => {}
        }
    }
}

/// The handles of a running watchdog, whose child is LiteFS.
struct WatchedProcess {
    watchdog: Child,
    /// The watchdog's standard input.
    stdin: ChildStdin,
    /// The tasks that copy stdout and stderr to the log. They end when the pipes are closed.
    outputs: Vec<JoinHandle<()>>,
}

impl Litefs {
    /// Starts LiteFS and waits until it has exited. Returns its exit code. `is_first` is true for the daemon's first run.
    async fn run_once(
        self: &Arc<Self>,
        executable: &OwnExecutable,
        is_first: bool,
    ) -> Result<i32, RunError> {
        let (program, mount_point) = self.prepare(is_first).await?;
        let mut process = self.start_process(executable, &program).map_err(RunError::Process)?;
        let end = self.watch_process(&mut process, mount_point).await;
        // Closing the watchdog's input makes it kill LiteFS, if that still runs.
        drop(process.stdin);
        let status = timeout(KILL_TIMEOUT, process.watchdog.wait()).await;
        let outputs = futures::future::join_all(process.outputs.iter_mut());
        let outputs_closed = timeout(KILL_TIMEOUT, outputs).await;
        // Of the cached status, only the positions (each database's last transaction) stay true without a process.
        {
            let mut status = self.process.status.lock();
            let positions = std::mem::take(&mut status.positions);
            *status = LitefsStatus { positions, ..LitefsStatus::default() };
        }
        // While LiteFS runs, the daemon may keep the `-shm` files on the mount open, so that SQLite does not delete
        // them under LiteFS. The process is gone, so this call closes them.
        self.open_or_close_shm_files().await;
        // The outputs are closed only when both the watchdog and LiteFS are gone.
        let code = match (status, outputs_closed) {
            (Ok(Ok(status)), Ok(_)) => exit_code(status),
            (Ok(Err(error)), _) => return Err(RunError::Process(error)),
            _ => return Err(RunError::StillRunning),
        };
        // Recover before the lease is released, so that the next election sees all commits that this node has
        // acknowledged.
        self.finish_commits().await;
        self.end_session(end, RELEASE_TIMEOUT).await;
        Ok(code)
    }

    /// Writes the configuration file, and removes everything that could keep LiteFS from starting: a LiteFS of an earlier
    /// daemon, its socket and its mount. Returns the path of the LiteFS program, and the prepared mount point.
    ///
    /// The caller has to keep the [`PreparedMountPoint`] until LiteFS has mounted. Dropping it may make the directory
    /// read-only, and fusermount3 refuses to mount on such a directory.
    async fn prepare(
        self: &Arc<Self>,
        is_first: bool,
    ) -> Result<(PathBuf, PreparedMountPoint), RunError> {
        let settings = self.settings.clone();
        let config = settings.render();
        let unmount = Arc::clone(&self.unmount);
        let prepare_mount_point = Arc::clone(&self.prepare_mount_point);
        let prepared = tokio::task::spawn_blocking(move || {
            kill_leftover(&settings.private_dir.join("pid"), KILL_TIMEOUT)
                .map_err(RunError::Process)?;
            let (program, version) = find(settings.binary.as_deref())?;
            if is_first {
                tracing::info!(program = %program.display(), version, "found LiteFS");
            }
            let file = settings.private_dir.join("litefs.yml");
            durable::write(&file, config.as_bytes())
                .map_err(|source| RunError::File { path: file.clone(), source })?;
            let socket = settings.socket(sockets::LITEFS);
            socket
                .remove()
                .map_err(|source| RunError::File { path: socket.path().to_owned(), source })?;
            if is_mounted(&settings.mount) {
                tracing::warn!(path = %settings.mount.display(), "removing a mount that LiteFS left behind");
                unmount(&settings.mount).map_err(RunError::Unmount)?;
            }
            std::fs::create_dir_all(&settings.mount).map_err(RunError::MountPoint)?;
            let mount_point = prepare_mount_point(&settings.mount).map_err(RunError::MountPoint)?;
            Ok::<_, RunError>((program, mount_point))
        });
        let prepared = prepared.await??;
        // If the previous daemon died together with LiteFS, nobody has done these two steps yet.
        self.finish_commits().await;
        self.end_session(SessionEnd::Died, RELEASE_TIMEOUT).await;
        self.set_unopenable_aside().await?;
        Ok(prepared)
    }

    /// Spawns the watchdog, with the command line of the LiteFS `program` as its arguments.
    fn start_process(
        &self,
        executable: &OwnExecutable,
        program: &Path,
    ) -> io::Result<WatchedProcess> {
        let private_dir = &self.settings.private_dir;
        // The watchdog is this executable's hidden subcommand `litefs-guard`. It kills LiteFS after this long without a
        // heartbeat.
        let silence = timing::silent_daemon(self.settings.ttl).as_millis().to_string();
        let arguments: [OsString; 6] = [
            "litefs-guard".into(),
            "--silence-ms".into(),
            silence.into(),
            "--pid-file".into(),
            private_dir.join("pid").into(),
            "--".into(),
        ];
        let mut command = Command::new(&executable.program);
        command
            .args(arguments)
            .arg(program)
            .args(["mount", "-no-expand-env", "-config"])
            .arg(private_dir.join("litefs.yml"))
            .current_dir(private_dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // In its own process group, Ctrl-C reaches the daemon alone, which then stops LiteFS.
            .process_group(0)
            .kill_on_drop(true);
        for (variable, _) in std::env::vars_os() {
            let name = variable.to_string_lossy();
            if NOT_INHERITED.contains(&&*name)
                || NOT_INHERITED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            {
                command.env_remove(&variable);
            }
        }
        let mut watchdog = command.spawn()?;
        let missing = || io::Error::other("a pipe is missing");
        let stdin = watchdog.stdin.take().ok_or_else(missing)?;
        let outputs = vec![
            tokio::spawn(log_output(watchdog.stdout.take().ok_or_else(missing)?, self.this())),
            tokio::spawn(log_output(watchdog.stderr.take().ok_or_else(missing)?, self.this())),
        ];
        Ok(WatchedProcess { watchdog, stdin, outputs })
    }

    /// Sends heartbeats to the watchdog until LiteFS ends or hangs. When the node stops, it first asks LiteFS to exit.
    /// Returns why LiteFS's session ends.
    async fn watch_process(
        self: &Arc<Self>,
        process: &mut WatchedProcess,
        mount_point: PreparedMountPoint,
    ) -> SessionEnd {
        let mut beat = interval(HEARTBEAT_INTERVAL);
        let health = watch_health(Arc::clone(self), mount_point);
        tokio::pin!(health);
        let may_stop = async {
            self.tasks.stopping.cancelled().await;
            // This closes the `-shm` files that the daemon keeps open, which would keep LiteFS from unmounting.
            self.open_or_close_shm_files().await;
        };
        tokio::pin!(may_stop);
        // When `TERMINATE` was sent. The health check ends then, because a LiteFS that is stopping may not answer.
        let mut stop_sent: Option<Instant> = None;
        loop {
            tokio::select! {
                _ = process.watchdog.wait() => return SessionEnd::Died,
                _ = beat.tick() => {
                    if process.stdin.write_all(&[ALIVE]).await.is_err() {
                        return SessionEnd::Died;
                    }
                    if stop_sent.is_some_and(|at| at.elapsed() > STOP_TIMEOUT) {
                        tracing::warn!("LiteFS has not stopped in time; killing it");
                        drop(process.stdin.write_all(&[KILL]).await);
                        return SessionEnd::Died;
                    }
                }
                () = &mut may_stop, if stop_sent.is_none() => {
                    stop_sent = Some(Instant::now());
                    drop(process.stdin.write_all(&[TERMINATE]).await);
                }
                why = &mut health, if stop_sent.is_none() => {
                    tracing::error!(why, "killing LiteFS");
                    drop(process.stdin.write_all(&[KILL]).await);
                    return SessionEnd::Hung;
                }
            }
        }
    }
}
