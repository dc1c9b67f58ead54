//! The *watchdog* is a process between the guard and the application (`litefs-py run-watchdog`).
//!
//! The *guard* may run the application on this machine only while it has a *grant*, a lease from the cluster's leader.
//! The guard itself could be killed or frozen when that expires, so it starts a watchdog for each *instance* (one run
//! of the application). The watchdog starts the command, the systemd units or the Compose project, and kills all of it
//! when its deadline passes or the guard is gone.
//!
//! The watchdog's standard input is a socket to the guard. It reads each [`Order`] from there, the first of which is
//! always a deadline, and writes back each [`WatchdogEvent`]. This file keeps the deadline. The modules [`command`],
//! [`units`] and [`project`] each run one kind of application, and carry out the other orders.
//!
//! The [`Task`] is the application itself, or the *release command*, such as a migration, that precedes a new release.
//! If a sandbox limits where the instance can write, the watchdog also reports each write that it refuses.
//!
//! # Rules
//!
//! - **An instance does not outlive its lease.** A quorum confirms each renewal. The guard trusts it for the lease time
//!   from the moment of *sending* its request, by `CLOCK_BOOTTIME`, and this separate process kills the instance after
//!   that. Without this, a late answer starts an instance beside its successor, or a frozen guard leaves one running.

mod command;
mod project;
mod protocol;
mod units;

use std::cell::Cell;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{getpid, set_child_subreaper};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::sleep;

use self::command::{command_ending_with_watchdog, run_command, run_release_command};
use self::project::run_project;
use self::units::run_units;
use crate::clock::{CHECK_INTERVAL, since_boot};
use crate::confinement::{Confinement, Launch, Refusals};
use crate::exec;
use crate::heartbeat::one_line;
use crate::isolation::Isolation;
use crate::payload::{Payload, PayloadKind};
use crate::running::RunningInstance;
use crate::signals::Signals;
use crate::systemd::Units;

pub use protocol::{Order, Task, WatchdogEvent};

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
    let _signal_handlers = Signals::new()?;
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    // Events and orders use two handles of this one socket. An order is a number of 8 bytes, and the first is a deadline.
    let events = Arc::new(socket.try_clone()?);
    let mut order_socket = UnixStream::from_std(socket)?;
    let deadline = Duration::from_millis(order_socket.read_u64().await?);

    // A release command starts no units, even if the application is a service.
    let units = if matches!(task, Task::Release(_)) { None } else { payload.units() };
    let refusals = watch_refusals(units, launch, &events);
    WatchdogEvent::Starting.send(&events);
    // A drop-in lets each unit start only while its *permit*, a file with the deadline, names a time in the future.
    if let Some(units) = units {
        units.permit(deadline)?;
    }

    let (order_sender, orders) = mpsc::unbounded_channel();
    // The id of a command's main process, or 0 until it has been started.
    let main_pid = Cell::new(0);
    // Tells `app exec` and the bridges where the application's processes are.
    let locate_instance = || match &payload.kind {
        PayloadKind::Command(_) => {
            RunningInstance::Process { pid: main_pid.get(), writable: launch.writable.clone() }
        }
        PayloadKind::Units(units) => RunningInstance::Service(units.main.clone()),
        PayloadKind::Compose(project) => RunningInstance::Project(project.clone()),
    };
    let task_end = async {
        let how = run_task(task, payload, launch, orders, &events, &main_pid).await;
        // The guard has to get the last refused writes before the end, because they may explain it.
        if let Some(refusals) = &refusals {
            refusals.flush().await;
        }
        how
    };
    // Run until the task ends, the deadline passes or the guard is gone. Then kill whatever is left.
    let how = tokio::select! {
        how = task_end => how.unwrap_or_else(|error| error.to_string()),
        // This also ends if the guard is gone, but then nobody reads the reason.
        () = follow_orders(&mut order_socket, deadline, units, &order_sender) => "its lease expired".to_owned(),
        never = exec::serve(exec_listener, locate_instance) => match never {},
        never = bridges.serve(locate_instance) => match never {},
    };
    WatchdogEvent::Ended(how).send(&events);
    payload.kill_with_descendants();
    Ok(())
}

/// Runs the task to its end, and describes that end for the user. For a command, it stores the process id in `main_pid`.
async fn run_task(
    task: &Task,
    payload: &Payload,
    launch: &Launch,
    orders: mpsc::UnboundedReceiver<Order>,
    events: &std::os::unix::net::UnixStream,
    main_pid: &Cell<u32>,
) -> io::Result<String> {
    match (task, &payload.kind) {
        (Task::Release(command), kind) => {
            let status = run_release_command(command, kind, launch, orders).await?;
            if status.success() {
                WatchdogEvent::Succeeded.send(events);
            }
            Ok(status.to_string())
        }
        (_, PayloadKind::Command(words)) => {
            let child = command_ending_with_watchdog(words);
            Ok(run_command(child, launch, orders, main_pid).await?.to_string())
        }
        (_, PayloadKind::Units(units)) => run_units(units, orders).await,
        (_, PayloadKind::Compose(project)) => run_project(project, task, orders, events).await,
    }
}

/// Starts reporting to the guard each write that the sandbox refuses. Returns `None` if the instance has no sandbox, or
/// if the kernel cannot be watched, in which case the instance runs all the same.
fn watch_refusals(
    units: Option<&Units>,
    launch: &Launch,
    events: &Arc<std::os::unix::net::UnixStream>,
) -> Option<Refusals> {
    // Without writable paths, the instance has no sandbox.
    if launch.writable.is_empty() {
        return None;
    }
    let for_thread = Arc::clone(events);
    let on_refusal =
        move |refused| WatchdogEvent::Refused(one_line(&format!("{refused}"))).send(&for_thread);
    Refusals::watch(units, &launch.writable, on_refusal)
        .inspect_err(|why| {
            WatchdogEvent::RefusalsUnobservable(Confinement::unreported_refusals_note(why))
                .send(events);
        })
        .ok()
}

/// Reads the guard's orders. It applies the deadlines itself, also to the permit files of `units`, and sends all other
/// orders to `order_sender`. Returns when the deadline has passed, or the guard is gone.
async fn follow_orders(
    socket: &mut UnixStream,
    mut deadline: Duration,
    units: Option<&Units>,
    order_sender: &mpsc::UnboundedSender<Order>,
) {
    let mut received = Vec::new();
    loop {
        tokio::select! {
            biased;
            // The end of the input, or an error, means that the guard is gone.
            read = socket.read_buf(&mut received) => if !matches!(read, Ok(1..)) { return },
            // Frequent orders put this check off. The guard is then alive, and kills the instance in time itself.
            () = sleep(CHECK_INTERVAL) => if since_boot() >= deadline { return },
        }
        while let Some(order) = received.first_chunk().copied().map(Order::decode) {
            received.drain(..size_of::<u64>());
            if let Order::Deadline(new_deadline) = order {
                deadline = new_deadline;
                if let Some(units) = units {
                    // Without a new permit the service keeps running, and only its restarts fail.
                    let _ = units.permit(deadline);
                }
            } else {
                // It fails if the instance has ended.
                let _ = order_sender.send(order);
            }
        }
    }
}
