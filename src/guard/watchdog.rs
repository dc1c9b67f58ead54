//! The watchdog: a process between the guard and the instance. It kills the instance when the grant expires, so that
//! happens even if the guard is killed or frozen (Rule 57).
//!
//! Its standard input is a socket. The guard sends numbers of 8 bytes, big-endian: a deadline in milliseconds of
//! [`since_boot`], [`TERMINATE`], [`ACTIVATE`], or a signal. The watchdog answers with [`News`], as one line of JSON each.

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
use super::confinement::launch::Launch;
use super::confinement::{Confinement, Refusals};
use super::exec;
use super::health::Condition;
use super::heartbeat::one_line;
use super::isolation::Isolation;
use super::payload::{Kind, Payload};
use super::processes::terminate_descendants;
use super::release_command::ReleaseCommand;
use super::running::Running;
use super::signals::Signals;
use super::systemd::Units;
use super::tool::{self, OWN_PROGRAM};
use litefs_py_base::clock::unix_ms;

/// Asks the instance to stop by itself.
pub const TERMINATE: u64 = 0;

/// Says that the machine has become the active one. The numbers between this and [`TERMINATE`] are signals for the main
/// process.
pub const ACTIVATE: u64 = 65;

/// All higher numbers are deadlines.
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
    /// The whole application, on its active machine.
    Active,
    /// The application beside that of the active machine, so without the services that run once.
    Further,
    Release(ReleaseCommand),
}

/// What a watchdog tells its guard.
#[derive(Serialize, Deserialize)]
pub enum News {
    /// The watchdog is prepared, and starts the instance now.
    Starting,
    /// The services that run only on the active machine have been started too.
    Activated,
    /// The release command has exited with 0.
    Succeeded,
    /// The confinement has refused a write.
    Refused(String),
    /// Refused writes cannot be watched.
    Unwatched(String),
    /// The instance has exited in this way. It is the last message.
    Ended(String),
}

impl News {
    /// It never blocks, and a socket takes a short message whole or not at all.
    fn tell(&self, mut guard: &std::os::unix::net::UnixStream) {
        // The guard may be gone or frozen.
        let _ = serde_json::to_string(self).map(|json| guard.write_all((json + "\n").as_bytes()));
    }
}

/// With `exec_socket`, it takes the commands of `litefs-py app exec`.
pub async fn run(
    payload: &Payload,
    task: &Task,
    launch: &Launch,
    exec_socket: Option<&Path>,
    isolation: &Isolation,
) -> io::Result<()> {
    // The application can run without it, for example on a full disk, and `app exec` says that it is missing.
    let commands = exec_socket.and_then(|path| exec::listen(path).ok());
    let bridges = isolation
        .enter()
        .map_err(|error| io::Error::other(format!("the clone cannot be isolated: {error}")))?;
    set_child_subreaper(Some(getpid()))?;
    // systemd and terminals signal all processes at once. The guard then stops the instance gracefully.
    let _ignored = Signals::new()?;
    let guard = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    guard.set_nonblocking(true)?;
    let answers = Arc::new(guard.try_clone()?);
    let mut guard = UnixStream::from_std(guard)?;
    let deadline = Duration::from_millis(guard.read_u64().await?);
    let units = payload.units().filter(|_| !matches!(task, Task::Release(_)));
    let refusals = watch_refusals(units, launch, &answers);
    News::Starting.tell(&answers);
    units.iter().try_for_each(|units| units.permit(deadline))?;
    let (pass_on, orders) = mpsc::unbounded_channel();
    let main_pid = Cell::new(0);
    let running = || match &payload.kind {
        Kind::Command(_) => {
            Running::Process { pid: main_pid.get(), writable: launch.writable.clone() }
        }
        Kind::Units(units) => Running::Service(units.main.clone()),
        Kind::Compose(project) => Running::Project(project.clone()),
    };
    let instance = async {
        let how = match (task, &payload.kind) {
            (Task::Release(command), kind) => {
                let status = run_release_command(command, kind, launch, orders).await?;
                if status.success() {
                    News::Succeeded.tell(&answers);
                }
                Ok(status.to_string())
            }
            (_, Kind::Command(words)) => {
                let status = run_command(child_for(words), launch, orders, &main_pid).await;
                status.map(|status| status.to_string())
            }
            (_, Kind::Units(units)) => run_units(units, orders).await,
            (_, Kind::Compose(project)) => run_project(project, task, orders, &answers).await,
        };
        if let Some(refusals) = &refusals {
            refusals.settle().await;
        }
        how
    };
    let how = tokio::select! {
        how = instance => how.unwrap_or_else(|error| error.to_string()),
        () = obey(&mut guard, deadline, units, &pass_on) => "its lease expired".to_owned(),
        never = exec::serve(commands, running) => match never {},
        never = bridges.serve(running) => match never {},
    };
    News::Ended(how).tell(&answers);
    payload.kill_with_descendants();
    Ok(())
}

/// An instance also runs where its refused writes cannot be watched.
fn watch_refusals(
    units: Option<&Units>,
    launch: &Launch,
    guard: &Arc<std::os::unix::net::UnixStream>,
) -> Option<Refusals> {
    if launch.writable.is_empty() {
        return None;
    }
    let of_thread = Arc::clone(guard);
    let tell = move |refused| News::Refused(one_line(&format!("{refused}"))).tell(&of_thread);
    Refusals::watch(units, &launch.writable, tell)
        .inspect_err(|why| News::Unwatched(Confinement::unnamed(why)).tell(guard))
        .ok()
}

/// Returns when the deadline has passed, or the guard is gone.
async fn obey(
    guard: &mut UnixStream,
    mut deadline: Duration,
    units: Option<&Units>,
    pass_on: &mpsc::UnboundedSender<u64>,
) {
    let mut received = Vec::new();
    loop {
        tokio::select! {
            biased;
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
                // Without a new permit the service keeps running, and only its restarts fail.
                let _ = units.map(|units| units.permit(deadline));
            }
        }
    }
}

fn send_signal(pid: u32, order: u64) {
    let Some(pid) = Pid::from_raw(pid.cast_signed()) else { return };
    let Some(signal) = i32::try_from(order).ok().and_then(Signal::from_named_raw) else { return };
    // It fails if the process has just ended.
    let _ = kill_process(pid, signal);
}

/// The process that runs a program, and ends with the watchdog.
fn child_for(words: &[OsString]) -> Command {
    let mut child = Command::new(OWN_PROGRAM);
    child
        .args(["dev-child", "--parent", &std::process::id().to_string(), "--"])
        .args(words)
        .stdin(Stdio::null())
        .process_group(0);
    child
}

/// Returns how the command has ended. That of a service gets the service's user, variables and working directory.
async fn run_release_command(
    command: &ReleaseCommand,
    kind: &Kind,
    launch: &Launch,
    orders: mpsc::UnboundedReceiver<u64>,
) -> io::Result<ExitStatus> {
    let mut child = child_for(&command.words());
    let mut launch = launch.clone();
    match kind {
        Kind::Command(_) => {}
        Kind::Units(units) => {
            let why = "a release command cannot run as a DynamicUser";
            launch.user = Some(units.user().ok_or_else(|| io::Error::other(why))?.name);
            units.main.lend_surroundings(&mut child)?;
        }
        Kind::Compose(project) => {
            project.open()?;
            let run = command.in_container(project)?;
            return tokio::process::Command::from(run).kill_on_drop(true).status().await;
        }
    }
    run_command(child, &launch, orders, &Cell::new(0)).await
}

/// Returns how the main process ended. After [`TERMINATE`], it waits for all processes, because the main one may be a
/// shell.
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
    let mut how = None;
    let mut is_terminating = false;
    loop {
        tokio::select! {
            _ = child_ended.recv() => {}
            Some(order) = orders.recv() => if order == TERMINATE {
                is_terminating = true;
                terminate_descendants();
            } else if how.is_none() {
                send_signal(pid, order);
            },
        }
        let has_children = loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == main => {
                    how = Some(ExitStatus::from_raw(status.as_raw()));
                }
                Ok(Some(_)) => {}
                waited => break waited.is_ok(),
            }
        };
        if let Some(how) = how.take_if(|_| !has_children || !is_terminating) {
            return Ok(how);
        }
    }
}

async fn on_units<T: Send + 'static>(
    units: &Units,
    work: fn(&Units) -> io::Result<T>,
) -> io::Result<T> {
    let units = units.clone();
    blocking::run(move || work(&units)).await
}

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

/// A stop or a restart that somebody has asked systemd for is no crash. The health check notices if it lasts.
async fn until_crash(units: &Units) -> io::Result<String> {
    on_units(units, Units::start).await?;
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

/// Passes on the output of `docker compose logs`. Compose 2.26 begins each line with a control sequence, for which
/// journalctl would hide the line.
async fn show(mut command: Command) -> io::Result<ExitStatus> {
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

/// Docker restarts a container that crashes, and the health check notices if that does not help.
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
        // The output is a help, and the application runs without it.
        let _ = show(compose(&[&["logs", &since], follow].concat())).await;
    };
    let mut since_ms = unix_ms();
    let up = || compose(&["up", "--detach", "--pull=never", "--no-build", "--remove-orphans"]);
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
    // Not on another thread, where it could end after the kill.
    project.open()?;
    let mut first_up = up();
    if matches!(task, Task::Active) {
        project.permit_once()?;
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
    // This returns only if the services that run once cannot be started.
    let mut activated = pin!(async {
        activation.notified().await;
        if !project.once.is_empty() {
            project.permit_once()?;
            let mut up_once = up();
            up_once.arg("--no-deps").args(&project.once);
            tool::output_async(up_once).await?;
        }
        News::Activated.tell(guard);
        std::future::pending().await
    });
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
