//! `litefs-py serve`: the first process of a container that runs a node and an application together
//! (docs/internals/decisions/one-seed-for-all-machines.md).
//!
//! It takes these steps:
//!
//! 1. [`Setup`] turns the list of peers and their shared secret into a *seed*, the description from which machines
//!    without data form a cluster by themselves. If the container's volume is still empty, `serve` founds or joins the
//!    cluster.
//! 2. It starts the node as a child process, and waits until the node has caught up with the cluster.
//! 3. [`application`] runs the schema migration, one node at a time ([`MigrationTurn`]), and then the application.
//!    Meanwhile, [`Monitor`] watches the container, and reports what is wrong with it to the node.
//! 4. After a signal, or when the node or the application has ended for good, it stops the application and then the node.
//!
//! The node replicates with the built-in engine or with LiteFS, in which only one node, the *primary*, can write.

mod application;
mod migration;
mod monitor;
mod setup;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::os::unix::fs::fchown;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{FileType, fstat};
use rustix::process::{Signal, getpid, set_child_subreaper};
use tokio::signal::unix::SignalKind;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::output::eprint_line;
use crate::progress::StatusLine;
use crate::runtime::{in_thread, listen_for};
use crate::seed::host::{EnterOutcome, LocalMachine, enter, has_joined};
use crate::{Exit, Failure, block_on, logging};
use application::Phase;
use litefs_py_api::requests::{Barrier, Timeout};
use litefs_py_base::engine::{MemberRole, Status};
use litefs_py_base::procfs::own_program;
use litefs_py_config::LogLevel;
use litefs_py_guard::User;
use litefs_py_seed::exchange::{Host, State};
use litefs_py_supervision::{
    Application, Program, STOP_TIMEOUT, StartError, child_command, reap_orphans,
};
use migration::{HANDOVER_TIMEOUT, MigrationTurn};
use monitor::Monitor;
use setup::{SECRET_VARIABLE, Setup};

pub use setup::Args;

/// The delay after a failed attempt to join. A cluster limits how many join tokens it has, and each attempt takes one.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Why `serve` ends.
enum End {
    /// SIGTERM or Ctrl-C has arrived.
    Stopped,
    /// The node or the application, as `what` says, has ended for good.
    Exited { what: &'static str, code: i32 },
}

pub fn run(args: &Args) -> Result<(), Failure> {
    logging::init_plain(LogLevel::Info)?;
    // The orphans of a failed application become children of this process, even if it is not the container's first one.
    set_child_subreaper(Some(getpid()))
        .map_err(|error| Failure::new(Exit::OsError, format!("cannot adopt orphans: {error}")))?;
    let end = block_on(async {
        tokio::select! {
            end = serve(args) => end,
            never = reap_orphans() => match never {},
        }
    })?;
    if let End::Exited { what, code } = end {
        eprint_line(&format!("litefs-py: {what} has ended with {code}"));
        std::process::exit(code)
    }
    Ok(())
}

/// Takes the steps that the module's comment lists.
async fn serve(args: &Args) -> Result<End, Failure> {
    // This comes first, because the kernel drops the signals for which a container's first process has no handler.
    let mut terminations = listen_for(SignalKind::terminate())?;
    let mut interrupts = listen_for(SignalKind::interrupt())?;
    let mut until_stopped = async || {
        tokio::select! {
            _ = terminations.recv() => End::Stopped,
            _ = interrupts.recv() => End::Stopped,
        }
    };

    // Found or join the cluster. From here on, the other containers can ask for this one's state, and for a join token.
    let setup = Setup::new(args)?;
    let local = &setup.local;
    let _listening = local.listen()?;
    tokio::select! {
        entered = become_member(local) => entered?,
        end = until_stopped() => return Ok(end),
    }
    let config = setup.renew_config()?;

    // Start the node.
    let mut migration_turn = MigrationTurn::new(local, &config);
    let mut monitor = Monitor::new(local, &config, setup.health.clone())?;
    share_output_with(&setup.user);
    let mut node = node_program(local)?;
    // The node inherits the file into which the monitor writes the container's problems.
    monitor.problems.give_to(&mut node.command);
    let node = node.start()?;

    // Run the application until it or the node ends, or a signal comes. The closure builds each of the application's
    // processes. Through the channel, the monitor learns whether the application is preparing, running or has failed.
    let mut application =
        Application::new(|name: &str, words: &Vec<OsString>| program(name, words, &setup.user));
    let (phase_sender, phase_receiver) = watch::channel(Phase::Preparing);
    let run_application = async {
        wait_until_ready_for_application(local).await;
        // This restarts the application after a failure, and returns `Ok` only when it has exited with 0.
        application::run(&mut application, args, config.engine, &mut migration_turn, &phase_sender)
            .await?;
        Ok(End::Exited { what: "the application", code: 0 })
    };
    let end = tokio::select! {
        end = run_application => end,
        never = monitor.run(phase_receiver) => match never {},
        exit = node.wait() => Ok(End::Exited { what: "the node", code: exit.code() }),
        end = until_stopped() => Ok(end),
    };

    // With LiteFS, replicas forward their writes to the primary's application, so that role moves before the
    // application stops. If this fails, the node tries again when it stops.
    let _ = timeout(HANDOVER_TIMEOUT, local.give_up_primary_role(None)).await;
    // The application stops before the node, whose mount it uses.
    application.stop(Signal::TERM, STOP_TIMEOUT).await;
    // This releases the lock of a migration that was cut short.
    drop(migration_turn);
    // SIGUSR1 stops the node too, but tells it that the stop is not planned.
    let signal = if matches!(end, Ok(End::Stopped)) { Signal::TERM } else { Signal::USR1 };
    node.stop(signal, STOP_TIMEOUT).await;
    end
}

/// Builds the node's process. With `--restart`, the node is started again after a crash.
fn node_program(local: &LocalMachine) -> Result<Program, StartError> {
    let executable = own_program().map_err(StartError::for_program("the node"))?;
    let config_file = local.target.config.clone();
    let words = [
        executable.into(),
        "node".into(),
        "--restart".into(),
        "--config".into(),
        config_file.into(),
    ];
    program("the node", &words, &User::current())
}

/// Builds a child process that runs the command `words` as `user`, in its own process group and without the peers'
/// secret.
fn program(name: &str, words: &[OsString], user: &User) -> Result<Program, StartError> {
    let mut command = child_command(words).map_err(StartError::for_program(name))?;
    command.env_remove(SECRET_VARIABLE).stdin(Stdio::null());
    // This only sets the command's user. It does not start it.
    user.run(&mut command);
    Ok(Program::new(name, command).with_own_group())
}

/// Lets the user open `/dev/stdout` and `/dev/stderr`, as runc does for the user of a container (`fixStdioPermissions`).
/// It changes the owner of a pipe, or of the terminal if this is the container's first process. Files keep their owners.
fn share_output_with(user: &User) {
    for output in [std::io::stdout().as_fd(), std::io::stderr().as_fd()] {
        let is_pipe =
            fstat(output).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_fifo());
        if !user.is_current()
            && (is_pipe || (std::process::id() == 1 && output.is_terminal()))
            && let Err(error) = fchown(output, Some(user.uid), None)
        {
            tracing::warn!("{} cannot open /dev/stdout or /dev/stderr: {error}", user.name);
        }
    }
}

/// Founds or joins the cluster, and repeats that until it works. Returns at once if this node is a member already.
async fn become_member(local: &Arc<LocalMachine>) -> Result<(), Failure> {
    let mut progress = StatusLine::default();
    while local.state().map_err(|why| Failure::new(Exit::Config, why))? == State::Blank {
        let entering = Arc::clone(local);
        let (status, pause) = match in_thread(move || enter(&entering)).await {
            Ok(EnterOutcome::Done) => (
                format!("{} has entered the cluster {}", local.name(), local.seed.cluster),
                Duration::ZERO,
            ),
            Ok(EnterOutcome::Waiting(why)) => (why, 2 * POLL_INTERVAL),
            // These are the ways in which a join fails that may succeed later.
            Err(Failure {
                exit: Exit::TryAgain | Exit::Unavailable | Exit::NoPermission,
                message,
            }) => (message, RETRY_DELAY),
            Err(failure) => return Err(failure),
        };
        progress.report(&status);
        sleep(pause).await;
    }
    Ok(())
}

/// How often `serve` asks the node while it waits for something.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until the node has caught up with the cluster, and a majority of the peers has joined. Before that, the
/// application would show an empty database, or accept writes that only the founding node has.
async fn wait_until_ready_for_application(local: &LocalMachine) {
    let mut progress = StatusLine::default();
    loop {
        match check_ready_for_application(local).await {
            Ok(()) => return,
            Err(why) => progress.report(&format!("waiting until {why}")),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks the conditions of [`wait_until_ready_for_application`] once. The error says what has to happen first.
async fn check_ready_for_application(local: &LocalMachine) -> Result<(), &'static str> {
    let status = local.status().await.ok().filter(has_joined);
    let Status { members, .. } = status.ok_or("the node is ready and votes")?;
    let voters = members.iter().filter(|member| member.role != MemberRole::Learner).count();
    if 2 * voters <= local.seed.machines.len() {
        return Err("most peers have joined");
    }
    // A barrier returns when the node has applied all that the cluster has committed.
    local
        .target
        .send(&Barrier { timeout: Timeout::DEFAULT })
        .await
        .map(drop)
        .map_err(|_| "the node has caught up")
}
