//! The watchdog: a process between the guard and the instance. It kills the instance when the grant expires, so that
//! happens even if the guard is killed or frozen (Rule 57).
//!
//! Its standard input is a socket. The guard sends numbers of 8 bytes, big-endian: a deadline in milliseconds of
//! [`since_boot`], [`TERMINATE`], or a signal. When the instance has exited, the watchdog answers with a text
//! that says how.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::clock::{CHECK_INTERVAL, since_boot};
use super::processes::{kill_descendants, terminate_descendants};
use super::settings::Payload;
use super::signals::Signals;
use super::unit::Unit;

/// Asks the instance to stop by itself.
pub const TERMINATE: u64 = 0;

/// The other numbers up to this one are signals for the main process.
pub const SIGNAL_MAX: u64 = 64;

/// This program, even if its file has been replaced by an upgrade.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// How often systemd is asked about a service that has no main process to watch.
const UNIT_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub async fn run(payload: &Payload) -> io::Result<()> {
    set_child_subreaper(Some(getpid()))?;
    // systemd and terminals signal all processes at once. The guard then stops the instance gracefully.
    let _ignored = Signals::new()?;
    let guard = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    guard.set_nonblocking(true)?;
    let mut guard = UnixStream::from_std(guard)?;
    let deadline = Duration::from_millis(guard.read_u64().await?);
    let unit = match payload {
        Payload::Unit(unit) => Some(unit),
        Payload::Command(_) => None,
    };
    unit.iter().try_for_each(|unit| unit.permit(deadline))?;
    let (pass_on, orders) = mpsc::unbounded_channel();
    let instance = async {
        match payload {
            Payload::Command(command) => run_command(command, orders).await,
            Payload::Unit(unit) => run_unit(unit, orders).await,
        }
    };
    let how = tokio::select! {
        how = instance => how.unwrap_or_else(|error| error.to_string()),
        () = obey(&mut guard, deadline, unit, &pass_on) => "its grant expired".to_owned(),
    };
    // The guard may be gone.
    let _ = guard.write_all(how.as_bytes()).await;
    let _ = guard.shutdown().await;
    kill_descendants();
    unit.into_iter().for_each(Unit::kill);
    Ok(())
}

/// Returns when the deadline has passed, or the guard is gone.
async fn obey(
    guard: &mut UnixStream,
    mut deadline: Duration,
    unit: Option<&Unit>,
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
            if order <= SIGNAL_MAX {
                // It fails if the instance has ended.
                let _ = pass_on.send(order);
            } else {
                deadline = Duration::from_millis(order);
                // Without a new permit the service keeps running, and only its restarts fail.
                let _ = unit.map(|unit| unit.permit(deadline));
            }
        }
    }
}

fn send_signal(pid: u32, order: u64) {
    let signal = i32::try_from(order).ok().and_then(Signal::from_named_raw);
    if let (Some(pid), Some(signal)) = (Pid::from_raw(pid.cast_signed()), signal) {
        // It fails if the process has just ended.
        let _ = kill_process(pid, signal);
    }
}

/// Returns how the main process ended. After [`TERMINATE`], it waits for all processes, because the main one may be a
/// shell.
async fn run_command(
    command: &[OsString],
    mut orders: mpsc::UnboundedReceiver<u64>,
) -> io::Result<String> {
    let mut child_ended = signal(SignalKind::child())?;
    let child = Command::new(OWN_PROGRAM)
        .args(["dev-child", "--parent", &std::process::id().to_string(), "--"])
        .args(command)
        .stdin(Stdio::null())
        .process_group(0)
        .spawn()?;
    let (main, mut how, mut is_terminating) = (Pid::from_child(&child), None, false);
    loop {
        tokio::select! {
            _ = child_ended.recv() => {}
            Some(order) = orders.recv() => if order == TERMINATE {
                is_terminating = true;
                terminate_descendants();
            } else if how.is_none() {
                send_signal(child.id(), order);
            },
        }
        let has_children = loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == main => {
                    how = Some(ExitStatus::from_raw(status.as_raw()).to_string());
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

async fn on_unit<T: Send + 'static>(
    unit: &Unit,
    work: fn(&Unit) -> io::Result<T>,
) -> io::Result<T> {
    let unit = unit.clone();
    tokio::task::spawn_blocking(move || work(&unit)).await?
}

async fn run_unit(unit: &Unit, mut orders: mpsc::UnboundedReceiver<u64>) -> io::Result<String> {
    let until_terminated = async {
        while let Some(order) = orders.recv().await.filter(|order| *order != TERMINATE) {
            if let Ok(state) = on_unit(unit, Unit::state).await {
                send_signal(state.main_pid, order);
            }
        }
    };
    tokio::select! {
        ended = until_unit_fails(unit) => return ended,
        () = until_terminated => {}
    }
    on_unit(unit, Unit::begin_to_stop).await?;
    while !matches!(on_unit(unit, Unit::state).await?.active.as_str(), "inactive" | "failed") {
        sleep(CHECK_INTERVAL / 4).await;
    }
    Ok("it was stopped".to_owned())
}

async fn until_unit_fails(unit: &Unit) -> io::Result<String> {
    on_unit(unit, Unit::start).await?;
    loop {
        // systemd does not answer while it re-executes itself.
        let Ok(state) = on_unit(unit, Unit::state).await else {
            sleep(UNIT_POLL_INTERVAL).await;
            continue;
        };
        if !matches!(state.active.as_str(), "active" | "reloading" | "refreshing") {
            return Ok(format!("{} is {}", unit.0, state.active));
        }
        let (process, asked) = (format!("/proc/{}", state.main_pid), Instant::now());
        sleep(CHECK_INTERVAL).await;
        while Path::new(&process).exists()
            || (state.main_pid == 0 && asked.elapsed() < UNIT_POLL_INTERVAL)
        {
            sleep(CHECK_INTERVAL).await;
        }
    }
}
