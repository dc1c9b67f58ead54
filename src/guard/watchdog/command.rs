//! How a watchdog runs a command: the application itself, or the release command that prepares a new version.

use std::cell::Cell;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::Order;
use crate::confinement::Launch;
use crate::payload::PayloadKind;
use crate::processes::terminate_descendants;
use crate::release_command::ReleaseCommand;
use crate::tool::OWN_PROGRAM;

/// Sends a process the signal with this number. It ignores a number that is no signal.
pub(super) fn send_signal(pid: u32, number: u64) {
    let Some(pid) = Pid::from_raw(pid.cast_signed()) else { return };
    let Some(signal) = i32::try_from(number).ok().and_then(Signal::from_named_raw) else { return };
    // It fails if the process has just ended.
    let _ = kill_process(pid, signal);
}

/// Builds the command that runs a program through `litefs-py dev-child`, which makes it end with the watchdog.
pub(super) fn command_ending_with_watchdog(words: &[OsString]) -> Command {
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
pub(super) async fn run_release_command(
    command: &ReleaseCommand,
    kind: &PayloadKind,
    launch: &Launch,
    orders: mpsc::UnboundedReceiver<Order>,
) -> io::Result<ExitStatus> {
    let mut child = command_ending_with_watchdog(&command.words());
    let mut launch = launch.clone();
    match kind {
        PayloadKind::Command(_) => {}
        PayloadKind::Units(units) => {
            let why = "a release command cannot run as a DynamicUser";
            launch.user = Some(units.main_user().ok_or_else(|| io::Error::other(why))?.name);
            units.main.apply_environment(&mut child)?;
        }
        PayloadKind::Compose(project) => {
            // This lets the project's containers start, which they cannot do without the grant.
            project.allow_starts()?;
            let run = command.in_container(project)?;
            return tokio::process::Command::from(run).kill_on_drop(true).status().await;
        }
    }
    // Nobody needs the id of this process.
    run_command(child, &launch, orders, &Cell::new(0)).await
}

/// Runs a command, stores its id in `main_pid`, and returns its exit status. After [`Order::Terminate`], it waits for all
/// descendants too, because the main process may be a shell.
pub(super) async fn run_command(
    child: Command,
    launch: &Launch,
    mut orders: mpsc::UnboundedReceiver<Order>,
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
            Some(order) = orders.recv() => match order {
                Order::Terminate => {
                    is_terminating = true;
                    terminate_descendants();
                }
                Order::Signal(number) if main_status.is_none() => send_signal(pid, number),
                _ => {}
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
