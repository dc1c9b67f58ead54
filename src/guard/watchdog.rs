//! The *watchdog* is a process between the guard and the application (`litefs-py run-watchdog`).
//!
//! The *guard* may run the application on this machine only while it has a *grant*, a lease from the cluster's leader.
//! The guard itself could be killed or frozen when that expires, so it starts a watchdog for each *instance* (one run
//! of the application). The watchdog starts the command, the systemd units or the Compose project, and kills all of it
//! when its deadline passes or the guard is gone.
//!
//! Its standard input is a socket to the guard. The guard sends *orders*, which are numbers of 8 bytes, big-endian: a
//! deadline in milliseconds of [`since_boot`], [`TERMINATE`], [`ACTIVATE`], or a signal number. The first order is
//! always a deadline. The watchdog sends back each [`WatchdogEvent`] as one line of JSON.
//!
//! # Rules
//!
//! - **An instance does not outlive its lease.** A quorum confirms each renewal. The guard trusts it for the lease time
//!   from the moment of *sending* its request, by `CLOCK_BOOTTIME`, and this separate process kills the instance after
//!   that. Without this, a late answer starts an instance beside its successor, or a frozen guard leaves one running.

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{self, BufRead, Write};
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::pin::pin;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::blocking;
use super::clock::{CHECK_INTERVAL, since_boot};
use super::compose::Project;
use super::confinement::{Confinement, Launch, Refusals};
use super::exec;
use super::health::Condition;
use super::heartbeat::one_line;
use super::isolation::Isolation;
use super::payload::{Payload, PayloadKind};
use super::processes::terminate_descendants;
use super::release_command::ReleaseCommand;
use super::running::RunningInstance;
use super::signals::Signals;
use super::systemd::Units;
use super::tool::{self, OWN_PROGRAM};
use litefs_py_base::clock::unix_ms;

/// The order that asks the instance to stop gracefully.
pub const TERMINATE: u64 = 0;

/// The order that says that this machine has become the *active* one. If a Compose project runs on every machine, only
/// the active one runs the services that the user has named with `--once`. The value is one above the highest signal
/// number, because the orders between [`TERMINATE`] and this are signals for the main process.
pub const ACTIVATE: u64 = 65;

/// The highest order that is not a deadline.
pub const ORDER_MAX: u64 = ACTIVATE;

/// How often systemd is asked about a service that has no main process to watch.
const UNIT_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pause before the output of containers is followed again, for example after a restart of Docker.
const LOG_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long a planned stop waits for the last lines of the containers.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);

/// What a watchdog runs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Task {
    /// The whole application. This is the normal case. If it runs on every machine, it is that of the active one.
    Active,
    /// A further instance of an application that runs on every machine. It leaves out the services of `--once`.
    Further,
    /// Only the command that prepares a new release, such as a migration.
    Release(ReleaseCommand),
}

/// A message from a watchdog to its guard.
#[derive(Serialize, Deserialize)]
pub enum WatchdogEvent {
    /// The watchdog is prepared, and starts the instance now.
    Starting,
    /// The services that run only on the active machine have been started too.
    Activated,
    /// The release command has exited with 0.
    Succeeded,
    /// The sandbox of the instance has refused a write. The text names the path.
    Refused(String),
    /// Refused writes cannot be watched on this machine. The text is a warning for the user.
    Unwatched(String),
    /// The instance has exited in this way. It is the last message.
    Ended(String),
}

impl WatchdogEvent {
    /// Sends the event to the guard. It never blocks, and a socket takes a short message whole or not at all.
    fn send(&self, mut guard: &std::os::unix::net::UnixStream) {
        if let Ok(json) = serde_json::to_string(self) {
            // The guard may be gone or frozen.
            let _ = guard.write_all((json + "\n").as_bytes());
        }
    }
}

/// The main function of a watchdog. It runs `task` until that ends, the deadline passes or the guard is gone, and then
/// kills all its processes.
///
/// `payload` is the application, and `launch` has the user and the writable paths of a command. With `exec_socket`, it
/// accepts the commands of `litefs-py app exec` there. `isolation` does nothing unless the application is a test clone.
pub async fn run(
    payload: &Payload,
    task: &Task,
    launch: &Launch,
    exec_socket: Option<&Path>,
    isolation: &Isolation,
) -> io::Result<()> {
    // The application can run without this socket, for example on a full disk. `app exec` then says that it is missing.
    let exec_listener = exec_socket.and_then(|path| exec::listen(path).ok());
    // A test clone gets namespaces of its own. The bridges are the machine's ports that are relayed into its network.
    let bridges = isolation
        .enter()
        .map_err(|error| io::Error::other(format!("the clone cannot be isolated: {error}")))?;
    set_child_subreaper(Some(getpid()))?;
    // systemd and terminals send their signals to the guard and the watchdog at once. The watchdog must survive them, so
    // that the guard can stop the instance gracefully.
    let _ignored = Signals::new()?;
    // The socket to the guard: events are written to `events`, and orders are read from `guard`.
    let guard = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    guard.set_nonblocking(true)?;
    let events = Arc::new(guard.try_clone()?);
    let mut guard = UnixStream::from_std(guard)?;
    let deadline = Duration::from_millis(guard.read_u64().await?);
    // A release command starts no units, even if the application is a service.
    let units = if matches!(task, Task::Release(_)) { None } else { payload.units() };
    let refusals = watch_refusals(units, launch, &events);
    WatchdogEvent::Starting.send(&events);
    // A drop-in lets each unit start only while its *permit*, a file with the deadline, names a time in the future.
    if let Some(units) = units {
        units.permit(deadline)?;
    }
    let (pass_on, orders) = mpsc::unbounded_channel();
    // The id of a command's main process, or 0 until it has been started.
    let main_pid = Cell::new(0);
    // Tells `app exec` and the bridges where the application's processes are.
    let running = || match &payload.kind {
        PayloadKind::Command(_) => {
            RunningInstance::Process { pid: main_pid.get(), writable: launch.writable.clone() }
        }
        PayloadKind::Units(units) => RunningInstance::Service(units.main.clone()),
        PayloadKind::Compose(project) => RunningInstance::Project(project.clone()),
    };
    // Runs the task to its end, and describes that end for the user.
    let instance = async {
        let how = match (task, &payload.kind) {
            (Task::Release(command), kind) => {
                let status = run_release_command(command, kind, launch, orders).await?;
                if status.success() {
                    WatchdogEvent::Succeeded.send(&events);
                }
                Ok(status.to_string())
            }
            (_, PayloadKind::Command(words)) => {
                let status = run_command(child_for(words), launch, orders, &main_pid).await;
                status.map(|status| status.to_string())
            }
            (_, PayloadKind::Units(units)) => run_units(units, orders).await,
            (_, PayloadKind::Compose(project)) => run_project(project, task, orders, &events).await,
        };
        // The guard has to get the last refused writes before the end, because they may explain it.
        if let Some(refusals) = &refusals {
            refusals.flush().await;
        }
        how
    };
    // Run until the task ends, the deadline passes or the guard is gone. Then kill whatever is left.
    let how = tokio::select! {
        how = instance => how.unwrap_or_else(|error| error.to_string()),
        () = follow_orders(&mut guard, deadline, units, &pass_on) => "its lease expired".to_owned(),
        never = exec::serve(exec_listener, running) => match never {},
        never = bridges.serve(running) => match never {},
    };
    WatchdogEvent::Ended(how).send(&events);
    payload.kill_with_descendants();
    Ok(())
}

/// Starts reporting to the guard each write that the sandbox refuses. Returns `None` if the instance has no sandbox, or
/// if the kernel cannot be watched, in which case the instance runs all the same.
fn watch_refusals(
    units: Option<&Units>,
    launch: &Launch,
    guard: &Arc<std::os::unix::net::UnixStream>,
) -> Option<Refusals> {
    // Without writable paths, the instance has no sandbox.
    if launch.writable.is_empty() {
        return None;
    }
    let for_thread = Arc::clone(guard);
    let on_refusal =
        move |refused| WatchdogEvent::Refused(one_line(&format!("{refused}"))).send(&for_thread);
    Refusals::watch(units, &launch.writable, on_refusal)
        .inspect_err(|why| WatchdogEvent::Unwatched(Confinement::unwatched_note(why)).send(guard))
        .ok()
}

/// Reads the guard's orders. It applies the deadlines itself, also to the permit files of `units`, and sends all other
/// orders to `pass_on`. Returns when the deadline has passed, or the guard is gone.
async fn follow_orders(
    guard: &mut UnixStream,
    mut deadline: Duration,
    units: Option<&Units>,
    pass_on: &mpsc::UnboundedSender<u64>,
) {
    let mut received = Vec::new();
    loop {
        tokio::select! {
            biased;
            // The end of the input, or an error, means that the guard is gone.
            read = guard.read_buf(&mut received) => if !matches!(read, Ok(1..)) { return },
            () = sleep(CHECK_INTERVAL) => if since_boot() >= deadline { return },
        }
        while let Some(order) = received.first_chunk().copied().map(u64::from_be_bytes) {
            received.drain(..size_of::<u64>());
            if order <= ORDER_MAX {
                // It fails if the instance has ended.
                let _ = pass_on.send(order);
            } else {
                deadline = Duration::from_millis(order);
                if let Some(units) = units {
                    // Without a new permit the service keeps running, and only its restarts fail.
                    let _ = units.permit(deadline);
                }
            }
        }
    }
}

/// Sends a process the signal whose number is `order`. It ignores a number that is no signal.
fn send_signal(pid: u32, order: u64) {
    let Some(pid) = Pid::from_raw(pid.cast_signed()) else { return };
    let Some(signal) = i32::try_from(order).ok().and_then(Signal::from_named_raw) else { return };
    // It fails if the process has just ended.
    let _ = kill_process(pid, signal);
}

/// Builds the command that runs a program through `litefs-py dev-child`, which makes it end with the watchdog.
fn child_for(words: &[OsString]) -> Command {
    let mut child = Command::new(OWN_PROGRAM);
    child
        .args(["dev-child", "--parent", &std::process::id().to_string(), "--"])
        .args(words)
        .stdin(Stdio::null())
        .process_group(0);
    child
}

/// Runs the release command, and returns its exit status. For a service, it gets the service's user, variables and
/// working directory. For a Compose project, it runs in a new container.
async fn run_release_command(
    command: &ReleaseCommand,
    kind: &PayloadKind,
    launch: &Launch,
    orders: mpsc::UnboundedReceiver<u64>,
) -> io::Result<ExitStatus> {
    let mut child = child_for(&command.words());
    let mut launch = launch.clone();
    match kind {
        PayloadKind::Command(_) => {}
        PayloadKind::Units(units) => {
            let why = "a release command cannot run as a DynamicUser";
            launch.user = Some(units.user().ok_or_else(|| io::Error::other(why))?.name);
            units.main.apply_environment(&mut child)?;
        }
        PayloadKind::Compose(project) => {
            // This lets the project's containers start, which they cannot do without the grant.
            project.open()?;
            let run = command.in_container(project)?;
            return tokio::process::Command::from(run).kill_on_drop(true).status().await;
        }
    }
    // Nobody needs the id of this process.
    run_command(child, &launch, orders, &Cell::new(0)).await
}

/// Runs a command, stores its id in `main_pid`, and returns its exit status. After [`TERMINATE`], it waits for all
/// descendants too, because the main process may be a shell.
async fn run_command(
    child: Command,
    launch: &Launch,
    mut orders: mpsc::UnboundedReceiver<u64>,
    main_pid: &Cell<u32>,
) -> io::Result<ExitStatus> {
    let mut child_ended = signal(SignalKind::child())?;
    let pid = launch.start(child).await?;
    let main = Pid::from_raw(pid.cast_signed());
    main_pid.set(pid);
    // The exit status of the main process, once it has been reaped.
    let mut main_status = None;
    let mut is_terminating = false;
    loop {
        tokio::select! {
            _ = child_ended.recv() => {}
            Some(order) = orders.recv() => if order == TERMINATE {
                is_terminating = true;
                terminate_descendants();
            } else if main_status.is_none() {
                send_signal(pid, order);
            },
        }
        // Reaps all children that have ended, including adopted orphans. `wait` fails when there are none left.
        let has_children = loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == main => {
                    main_status = Some(ExitStatus::from_raw(status.as_raw()));
                }
                Ok(Some(_)) => {}
                waited => break waited.is_ok(),
            }
        };
        let awaits_descendants = is_terminating && has_children;
        if !awaits_descendants && let Some(status) = main_status.take() {
            return Ok(status);
        }
    }
}

/// Runs a call of `systemctl` on a thread that may block.
async fn on_units<T: Send + 'static>(
    units: &Units,
    work: fn(&Units) -> io::Result<T>,
) -> io::Result<T> {
    let units = units.clone();
    blocking::run(move || work(&units)).await
}

/// Runs systemd units until the main one crashes or the guard orders a stop. Returns the reason for the user.
async fn run_units(units: &Units, mut orders: mpsc::UnboundedReceiver<u64>) -> io::Result<String> {
    let until_terminated = async {
        while let Some(order) = orders.recv().await.filter(|order| *order != TERMINATE) {
            if let Ok(state) = on_units(units, Units::main_state).await {
                send_signal(state.pid, order);
            }
        }
    };
    tokio::select! {
        ended = until_crash(units) => return ended,
        () = until_terminated => {}
    }
    on_units(units, |units| units.systemctl(&["stop"])).await?;
    Ok("it was stopped".to_owned())
}

/// Starts the units, and returns a description when the main one has crashed or has not come up. A stop or a restart
/// that somebody has asked systemd for is no crash. If the service stays down then, the guard's health check notices.
async fn until_crash(units: &Units) -> io::Result<String> {
    on_units(units, Units::start).await?;
    // systemd's count of automatic restarts at the last look. A rise means a crash. The first look has nothing to compare.
    let mut restarts = u32::MAX;
    let mut is_first = true;
    loop {
        // systemd does not answer while it re-executes itself.
        let Ok(state) = on_units(units, Units::main_state).await else {
            sleep(UNIT_POLL_INTERVAL).await;
            continue;
        };
        if state.has_crashed || state.restarts > restarts {
            return Ok(format!("{} has crashed", units.main.0));
        }
        if is_first && let Condition::Down(why) = &state.condition {
            return Ok(why.clone());
        }
        is_first = false;
        restarts = state.restarts;
        // Looking into `/proc` is cheaper than asking systemd, so systemd is asked again only when the main process is gone.
        // A service that is up without a main process is asked every `UNIT_POLL_INTERVAL` instead.
        let process = format!("/proc/{}", state.pid);
        let asked = Instant::now();
        let has_no_process = state.pid == 0 && matches!(state.condition, Condition::Up);
        sleep(CHECK_INTERVAL).await;
        while Path::new(&process).exists()
            || (has_no_process && asked.elapsed() < UNIT_POLL_INTERVAL)
        {
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Runs `docker compose logs`, and copies its lines to the standard output. Compose 2.26 begins each line with a
/// control sequence, which is removed because journalctl would hide the line.
async fn show_logs(mut command: Command) -> io::Result<ExitStatus> {
    let (reader, writer) = io::pipe()?;
    command.stdout(writer).stderr(Stdio::null());
    // It has a thread, because a stuck journal must not delay the kill.
    std::thread::Builder::new().spawn(|| {
        io::BufReader::new(reader).split(b'\n').try_for_each(|line| {
            let line = line?;
            io::stdout()
                .write_all(&[line.strip_prefix(b"\x1b[2K").unwrap_or(&line), b"\n"].concat())
        })
    })?;
    tokio::process::Command::from(command).kill_on_drop(true).status().await
}

/// Runs a Compose project and shows its output, until the guard orders a stop or a start fails. Returns the reason for
/// the user. Docker restarts a container that crashes, and the health check notices if that does not help.
async fn run_project(
    project: &Project,
    task: &Task,
    mut orders: mpsc::UnboundedReceiver<u64>,
    guard: &std::os::unix::net::UnixStream,
) -> io::Result<String> {
    let compose = |words: &[&str]| {
        let mut command = project.compose();
        command.args(words);
        command
    };
    let show_output = async |since_ms: u64, follow: &[&str]| {
        let since = format!("--since={}.{:03}", since_ms / 1000, since_ms % 1000);
        // The application also runs if its output cannot be shown.
        let _ = show_logs(compose(&[&["logs", &since], follow].concat())).await;
    };
    let mut since_ms = unix_ms();
    let up = || compose(&["up", "--detach", "--pull=never", "--no-build", "--remove-orphans"]);
    // `terminated` reads the orders: it notifies `activation` of `ACTIVATE`, and completes at `TERMINATE`.
    let activation = Notify::new();
    let mut terminated = pin!(async {
        while let Some(order) = orders.recv().await.filter(|order| *order != TERMINATE) {
            if order == ACTIVATE {
                activation.notify_one();
            }
        }
    });
    let stop =
        async || tool::output_async(compose(&["stop"])).await.map(|_| "it was stopped".into());
    // Start the project. Its containers can start only once `open` has created their control group and their permit file.
    // That call must not run on another thread, where it could finish after the final kill, and let containers start again.
    project.open()?;
    let mut first_up = up();
    if matches!(task, Task::Active) {
        // The services of `--once` have a permit file of their own.
        project.permit_active_only_services()?;
    } else {
        first_up.args(project.once.iter().map(|service| format!("--scale={service}=0")));
    }
    let started = tokio::select! {
        started = tool::output_async(first_up) => Some(started),
        () = &mut terminated => None,
    };
    let Some(started) = started else { return stop().await };
    if started.is_err() {
        show_output(since_ms, &[]).await;
        return started;
    }
    // This starts the services of `--once` when the order comes. It returns only if they cannot be started.
    let mut activated = pin!(async {
        activation.notified().await;
        if !project.once.is_empty() {
            project.permit_active_only_services()?;
            let mut up_once = up();
            up_once.arg("--no-deps").args(&project.once);
            tool::output_async(up_once).await?;
        }
        WatchdogEvent::Activated.send(guard);
        std::future::pending().await
    });
    // Follow the containers' output until the guard orders the stop.
    loop {
        // This ends when all containers have stopped, or when Docker does.
        let mut output = pin!(show_output(since_ms, &["--follow"]));
        tokio::select! {
            () = &mut output => since_ms = unix_ms(),
            failed = &mut activated => return failed,
            () = &mut terminated => {
                let stopped = stop().await;
                let _ = timeout(LAST_LINES_TIMEOUT, output).await;
                return stopped;
            }
        }
        if timeout(LOG_RETRY_DELAY, &mut terminated).await.is_ok() {
            return stop().await;
        }
    }
}
