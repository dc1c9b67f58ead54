//! The guard's handle on an *instance*, which is one run of the application on this machine.
//!
//! The *guard* (the supervising process) does not start the application itself. It spawns a [watchdog](super::watchdog)
//! process, which starts it, and kills it when the machine's *grant* (its lease for running the application) expires.
//! [`Instance`] is the guard's end of the socket to that watchdog. It sends each [`Order`], and collects the watchdog's
//! events.
//!
//! If an application runs on every machine at once, one of them is the *active* machine. Only that one runs the Compose
//! services of `--once`.

use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};

use super::confinement::{LastRefusal, Writable};
use super::isolation::Isolation;
use super::payload::{Payload, PayloadKind};
use super::settings::Settings;
use super::start_preparation::environment;
use super::tool::{NOT_INHERITED, OWN_PROGRAM};
use super::watchdog::{Order, Task, WatchdogEvent};
use litefs_py_base::applications::EXEC_SOCKET;

/// A running watchdog with the application below it. Dropping this makes the watchdog kill the application.
pub struct Instance {
    /// The socket to the watchdog. Writing to it needs no runtime, and never blocks.
    orders: std::os::unix::net::UnixStream,
    /// How the instance has ended. It is `None` until the watchdog says so.
    end: watch::Receiver<Option<String>>,
    progress: Arc<Progress>,
    /// The watchdog already knows that this machine is the active one.
    has_sent_activate: AtomicBool,
    /// The last write that the kernel has refused because its path is not among those that the instance may write.
    pub refused_writes: LastRefusal,
}

/// What the watchdog has reported so far.
#[derive(Default)]
struct Progress {
    /// It is notified when the watchdog is about to start the application.
    starting: Notify,
    /// The watchdog runs the services of `--once`: from the start with [`Task::Active`], and otherwise since it has
    /// reported their start.
    is_active: AtomicBool,
    /// The watchdog's task was the *release command*, which prepares a new version, and that has exited with 0.
    has_succeeded: AtomicBool,
}

impl Instance {
    /// Spawns a watchdog that runs `task`, which is the application or its release command, under the grant with the number
    /// `epoch`. `payload` describes the command, the systemd units or the Compose project. `deadline` is the time since
    /// boot at which the grant expires. `open_files` is the limit of open files for the application.
    pub fn start(
        settings: &Settings,
        payload: &Payload,
        task: &Task,
        epoch: u64,
        deadline: Duration,
        open_files: Option<u64>,
    ) -> io::Result<Self> {
        // Connect to the future watchdog. Its first order has to be a deadline, which waits for it in the socket.
        let (guard_end, watchdog_end) = std::os::unix::net::UnixStream::pair()?;
        guard_end.set_nonblocking(true)?;
        let (end_sender, end) = watch::channel(None);
        let is_active = matches!(task, Task::Active);
        let progress = Arc::new(Progress { is_active: is_active.into(), ..Progress::default() });
        let instance = Self {
            orders: guard_end.try_clone()?,
            end,
            progress: Arc::clone(&progress),
            has_sent_activate: is_active.into(),
            refused_writes: LastRefusal::default(),
        };
        tokio::spawn(collect_events(
            UnixStream::from_std(guard_end)?,
            progress,
            instance.refused_writes.clone(),
            end_sender,
        ));
        instance.set_deadline(deadline);

        // The watchdog is this same program, with a hidden subcommand.
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("litefs-py").arg("run-watchdog");
        command.args(open_files.map(|limit| format!("--open-files={limit}")));
        command.arg("--task").arg(serde_json::to_string(task)?);
        if let Some(installed) = &settings.installation {
            command.arg("--exec-socket").arg(installed.directory.join(EXEC_SOCKET));
        }
        command.args(settings.user.iter().map(|user| format!("--user={user}")));
        // If the application has a sandbox, these are the only paths that it may write.
        for path in payload.confinement.writable().into_iter().flat_map(Writable::all) {
            command.arg("--writable").arg(path);
        }
        if let Some(isolation) = Isolation::from_settings(settings) {
            command.arg("--isolation").arg(serde_json::to_string(&isolation)?);
        }
        // A command without bind mounts is passed as arguments. For all else, the watchdog reads the application's
        // description from a file that the guard has written.
        match &payload.kind {
            PayloadKind::Command(words) if payload.is_plain() => command.arg("--").args(words),
            _ => command.arg(format!("--application={}", settings.name)),
        };
        // These are the variables for `sd_notify(3)`, which are meant for the guard.
        for variable in NOT_INHERITED {
            command.env_remove(variable);
        }
        command
            .envs(environment(settings, epoch))
            .stdin(OwnedFd::from(watchdog_end))
            .process_group(0);
        // The `Child` is not kept. After each run, the guard kills and reaps all its descendants.
        command.spawn().map(|_| instance)
    }

    /// Tells the watchdog to kill the instance at this time of [`since_boot`](super::clock::since_boot), in place of
    /// the earlier deadline.
    pub fn set_deadline(&self, deadline: Duration) {
        self.order(Order::Deadline(deadline));
    }

    /// Asks the instance to stop gracefully.
    pub fn terminate(&self) {
        self.order(Order::Terminate);
    }

    /// Tells the watchdog to start the services that run only on the active machine (`--once`). A further call does
    /// nothing.
    pub fn activate(&self) {
        if !self.has_sent_activate.swap(true, Ordering::Relaxed) {
            self.order(Order::Activate);
        }
    }

    /// Whether this instance runs the services that only the active machine has.
    pub fn is_active(&self) -> bool {
        self.progress.is_active.load(Ordering::Relaxed)
    }

    /// Whether the task was the release command, and that has exited with 0.
    pub fn has_succeeded(&self) -> bool {
        self.progress.has_succeeded.load(Ordering::Relaxed)
    }

    /// Sends a signal to the main process.
    pub fn signal(&self, signal: Signal) {
        self.order(Order::Signal(signal.as_raw().unsigned_abs().into()));
    }

    fn order(&self, order: Order) {
        // It fails if the watchdog has ended or is frozen. In both cases, the guard kills the instance by itself.
        let _ = io::Write::write(&mut &self.orders, &order.encode());
    }

    /// Waits until the watchdog is about to start the application. It may be called only once.
    pub async fn until_starting(&self) {
        self.progress.starting.notified().await;
    }

    /// Waits until the instance has exited, and says how. It may be called again.
    pub async fn exited(&self) -> String {
        let mut end = self.end.clone();
        let how = end.wait_for(Option::is_some).await.ok().and_then(|how| how.clone());
        how.unwrap_or_else(|| "its watchdog was killed".to_owned())
    }
}

/// The watchdog kills the instance when its socket is closed.
impl Drop for Instance {
    fn drop(&mut self) {
        // It fails if the watchdog has ended.
        let _ = self.orders.shutdown(Shutdown::Both);
    }
}

/// Records the events of the watchdog, which are lines of JSON. Returns when the watchdog has reported the end of the
/// instance, or is gone.
async fn collect_events(
    watchdog: UnixStream,
    progress: Arc<Progress>,
    refusal: LastRefusal,
    end: watch::Sender<Option<String>>,
) {
    let mut lines = BufReader::new(watchdog).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str(&line) {
            Ok(WatchdogEvent::Starting) => progress.starting.notify_one(),
            Ok(WatchdogEvent::Activated) => progress.is_active.store(true, Ordering::Relaxed),
            Ok(WatchdogEvent::Succeeded) => progress.has_succeeded.store(true, Ordering::Relaxed),
            Ok(WatchdogEvent::Refused(what)) => refusal.set(what),
            // The watchdog cannot find out which writes are refused on this machine.
            Ok(WatchdogEvent::RefusalsUnobservable(note)) => tracing::warn!("{note}"),
            Ok(WatchdogEvent::Ended(how)) => {
                end.send_replace(Some(how));
                return;
            }
            Err(error) => tracing::warn!("cannot read a message of the watchdog: {error}"),
        }
    }
}
