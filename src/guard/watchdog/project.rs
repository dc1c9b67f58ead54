//! Runs a Docker Compose project in the *watchdog*.
//!
//! The *guard* is the process that supervises an application. The watchdog is its child, which kills the application
//! when this machine's lease on it expires, even if the guard is frozen. The guard sends it [`Order`]s. [`run_project`]
//! does this:
//!
//! 1. It creates the *permit*, a file that each container mounts, and runs `docker compose up`. Docker cannot start a
//!    container without that file, so removing it before a kill keeps the containers down.
//! 2. It copies the containers' output to its own.
//! 3. It runs `docker compose stop` on [`Order::Terminate`], which may also arrive during the start.
//!
//! Normally the task is [`Task::Active`], which starts all services. If the project runs on every machine, only one
//! machine has that task, and runs the *active-only* services (`--once`). Another machine leaves those out, until it
//! gets [`Order::Activate`] ([`activate_on_order`]).

use std::io::{self, BufRead, Write};
use std::pin::pin;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use super::{Order, Task, WatchdogEvent};
use crate::compose::Project;
use crate::tool;
use litefs_py_base::clock::unix_ms;

/// The pause before the output of containers is followed again, for example after a restart of Docker.
const LOG_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long a planned stop waits for the last lines of the containers.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a Compose project and shows its output, until the guard orders a stop or a start fails. Returns the reason for
/// the user. Docker restarts a container that crashes, and the health check notices if that does not help.
pub(super) async fn run_project(
    project: &Project,
    task: &Task,
    mut orders: mpsc::UnboundedReceiver<Order>,
    guard: &std::os::unix::net::UnixStream,
) -> io::Result<String> {
    let mut since_ms = unix_ms();
    // Each wait below also polls `terminated`, because that is what reads the orders.
    let activation = Notify::new();
    let mut terminated = pin!(until_terminate_order(&mut orders, &activation));

    let first_up = permit_first_start(project, task)?;
    let started = tokio::select! {
        started = tool::output_async(first_up) => Some(started),
        () = &mut terminated => None,
    };
    let Some(started) = started else { return stop(project).await };
    if started.is_err() {
        show_output(project, since_ms, &[]).await;
        return started;
    }

    let mut activation_failure = pin!(activate_on_order(project, &activation, guard));
    // Follow the containers' output until the guard orders the stop.
    loop {
        // This ends when all containers have stopped, or when Docker does.
        let mut output = pin!(show_output(project, since_ms, &["--follow"]));
        tokio::select! {
            () = &mut output => since_ms = unix_ms(),
            failure = &mut activation_failure => return failure,
            () = &mut terminated => {
                let stopped = stop(project).await;
                let _ = timeout(LAST_LINES_TIMEOUT, output).await;
                return stopped;
            }
        }
        if timeout(LOG_RETRY_DELAY, &mut terminated).await.is_ok() {
            return stop(project).await;
        }
    }
}

/// Reads the orders until the one to stop, and notifies `activation` of [`Order::Activate`].
async fn until_terminate_order(orders: &mut mpsc::UnboundedReceiver<Order>, activation: &Notify) {
    while let Some(order) = orders.recv().await.filter(|order| *order != Order::Terminate) {
        if order == Order::Activate {
            activation.notify_one();
        }
    }
}

/// Creates the permit, and returns the command that starts the containers.
///
/// This blocks on purpose. On another thread, the permit could be created after the watchdog has killed the project,
/// and containers could then start again.
fn permit_first_start(project: &Project, task: &Task) -> io::Result<Command> {
    project.allow_starts()?;
    let mut first_up = up(project);
    if matches!(task, Task::Active) {
        // The active-only services have a permit file of their own.
        project.permit_active_only_services()?;
    } else {
        first_up.args(
            project.active_only_services.iter().map(|service| format!("--scale={service}=0")),
        );
    }
    Ok(first_up)
}

/// Starts the active-only services when `activation` is notified. It returns only with an error, if they cannot start.
async fn activate_on_order(
    project: &Project,
    activation: &Notify,
    guard: &std::os::unix::net::UnixStream,
) -> io::Result<String> {
    activation.notified().await;
    if !project.active_only_services.is_empty() {
        project.permit_active_only_services()?;
        let mut up_active_only = up(project);
        up_active_only.arg("--no-deps").args(&project.active_only_services);
        tool::output_async(up_active_only).await?;
    }
    WatchdogEvent::Activated.send(guard);
    std::future::pending().await
}

fn compose(project: &Project, words: &[&str]) -> Command {
    let mut command = project.compose();
    command.args(words);
    command
}

fn up(project: &Project) -> Command {
    compose(project, &["up", "--detach", "--pull=never", "--no-build", "--remove-orphans"])
}

async fn stop(project: &Project) -> io::Result<String> {
    tool::output_async(compose(project, &["stop"])).await.map(|_| "it was stopped".into())
}

/// Shows what the containers have printed since this Unix time. `options` are for `docker compose logs`.
async fn show_output(project: &Project, since_ms: u64, options: &[&str]) {
    let since = format!("--since={}.{:03}", since_ms / 1000, since_ms % 1000);
    // The application also runs if its output cannot be shown.
    let _ = copy_lines_to_stdout(compose(project, &[&["logs", &since], options].concat())).await;
}

/// Runs `docker compose logs`, and copies its lines to the standard output. Compose 2.26 begins each line with a
/// control sequence, which is removed because journalctl would hide the line.
async fn copy_lines_to_stdout(mut command: Command) -> io::Result<ExitStatus> {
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
