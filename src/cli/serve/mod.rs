//! `litefs-py serve`: the first process of a container. It forms a cluster with its peers as the machines of a seed do,
//! runs the node, migrates, and runs the application (docs/internals/decisions/one-seed-for-all-machines.md).

mod application;
mod arguments;
mod migration;
mod monitor;
mod readiness;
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

use crate::output::tell;
use crate::progress::StatusLine;
use crate::runtime::{in_thread, listen_for};
use crate::seed::entry::{Entry, enter};
use crate::seed::host::OwnMachine;
use crate::{Exit, Failure, block_on, logging};
use application::Phase;
use litefs_py_base::procfs::own_program;
use litefs_py_config::LogLevel;
use litefs_py_guard::User;
use litefs_py_seed::exchange::{Host, State};
use litefs_py_supervision::{
    Application, Program, STOP_TIMEOUT, StartError, child_command, reap_orphans,
};
use migration::{HANDOVER_TIMEOUT, MigrationTurn};
use monitor::Monitor;
use readiness::{POLL_INTERVAL, wait_until_current};
use setup::{SECRET_VARIABLE, Setup};

pub use arguments::Args;

/// A cluster limits how many tokens it has, and each attempt to join takes one.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Why `serve` ends.
enum End {
    /// By SIGTERM or Ctrl-C.
    Stopped,
    Exited {
        what: &'static str,
        code: i32,
    },
}

pub fn run(args: &Args) -> Result<(), Failure> {
    logging::init_plain(LogLevel::Info)?;
    // What a failed application leaves behind comes to this process, also if it is not the first one.
    set_child_subreaper(Some(getpid()))
        .map_err(|error| Failure::new(Exit::OsError, format!("cannot adopt orphans: {error}")))?;
    let end = block_on(async {
        tokio::select! {
            end = serve(args) => end,
            never = reap_orphans() => match never {},
        }
    })?;
    if let End::Exited { what, code } = end {
        tell(&format!("litefs-py: {what} has ended with {code}"));
        std::process::exit(code)
    }
    Ok(())
}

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
    let setup = Setup::new(args)?;
    let own = &setup.own;
    let _listening = own.listen()?;
    tokio::select! {
        entered = become_member(own) => entered?,
        end = until_stopped() => return Ok(end),
    }
    let config = setup.renew_config()?;
    let mut turn = MigrationTurn::new(own, &config);
    let mut monitor = Monitor::new(own, &config, setup.health.clone())?;
    share_output_with(&setup.user);
    let me = own_program().map_err(StartError::of("the node"))?;
    let words = [
        me.into(),
        "node".into(),
        "--restart".into(),
        "--config".into(),
        own.target.config.clone().into(),
    ];
    let mut node = program("the node", &words, &User::current())?;
    monitor.problems.give_to(&mut node.command);
    let node = node.start()?;

    let mut application =
        Application::new(|name: &str, words: &Vec<OsString>| program(name, words, &setup.user));
    let (phase, phases) = watch::channel(Phase::Preparing);
    let run_application = async {
        wait_until_current(own).await;
        application::run(&mut application, args, config.engine, &mut turn, &phase).await?;
        Ok(End::Exited { what: "the application", code: 0 })
    };
    let end = tokio::select! {
        end = run_application => end,
        never = monitor.run(phases) => match never {},
        exit = node.wait() => Ok(End::Exited { what: "the node", code: exit.code() }),
        end = until_stopped() => Ok(end),
    };

    // Replicas forward their writes to the primary's application, so that role moves before the application stops. If this
    // fails, the node tries again when it stops.
    let _ = timeout(HANDOVER_TIMEOUT, own.give_up_primary_role(None)).await;
    // The application stops before the node, whose mount it uses. SIGUSR1 tells the node that its stop is not planned.
    application.stop(Signal::TERM, STOP_TIMEOUT).await;
    drop(turn);
    node.stop(
        if matches!(end, Ok(End::Stopped)) { Signal::TERM } else { Signal::USR1 },
        STOP_TIMEOUT,
    )
    .await;
    end
}

fn program(name: &str, words: &[OsString], user: &User) -> Result<Program, StartError> {
    let mut command = child_command(words).map_err(StartError::of(name))?;
    command.env_remove(SECRET_VARIABLE).stdin(Stdio::null());
    user.run(&mut command);
    Ok(Program::new(name, command).with_own_group())
}

/// Lets the user open `/dev/stdout` and `/dev/stderr`, as runc does for the user of a container (`fixStdioPermissions`).
/// A file keeps its owner, and so does a terminal that is not the container's own.
fn share_output_with(user: &User) {
    for output in [std::io::stdout().as_fd(), std::io::stderr().as_fd()] {
        let is_pipe = fstat(output).is_ok_and(|it| FileType::from_raw_mode(it.st_mode).is_fifo());
        if !user.is_current()
            && (is_pipe || (std::process::id() == 1 && output.is_terminal()))
            && let Err(error) = fchown(output, Some(user.uid), None)
        {
            tracing::warn!("{} cannot open /dev/stdout or /dev/stderr: {error}", user.name);
        }
    }
}

async fn become_member(own: &Arc<OwnMachine>) -> Result<(), Failure> {
    let mut progress = StatusLine::default();
    while own.state().map_err(|why| Failure::new(Exit::Config, why))? == State::Blank {
        let entering = Arc::clone(own);
        let (status, pause) = match in_thread(move || enter(&entering)).await {
            Ok(Entry::Done) => (
                format!("{} has entered the cluster {}", own.name(), own.seed.cluster),
                Duration::ZERO,
            ),
            Ok(Entry::Waiting(why)) => (why, 2 * POLL_INTERVAL),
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
