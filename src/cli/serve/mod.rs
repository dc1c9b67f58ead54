//! `litefs-py serve`: the first process of a container. It forms a cluster with its peers as the machines of a seed do,
//! runs the node, migrates, and runs the application (docs/internals/decisions/one-seed-for-all-machines.md).

mod arguments;
mod migration;
mod readiness;
mod setup;

use std::ffi::OsString;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::SignalKind;
use tokio::time::{sleep, timeout};

use crate::output::tell;
use crate::progress::StatusLine;
use crate::runtime::{in_thread, listen_for};
use crate::seed::entry::{Entry, enter};
use crate::seed::host::OwnMachine;
use crate::{Exit, Failure, block_on, logging};
use litefs_py_base::procfs::own_program;
use litefs_py_config::LogLevel;
use litefs_py_guard::User;
use litefs_py_seed::exchange::{Host, State};
use litefs_py_supervision::{
    Application, Migration, Outcome, Program, STOP_TIMEOUT, StartError, child_command, reap_orphans,
};
use migration::{HANDOVER_TIMEOUT, MigrationTurn};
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
    let mut turn = MigrationTurn::new(own, &setup.renew_config()?);
    let me = own_program().map_err(StartError::of("the node"))?;
    let words = [
        me.into(),
        "node".into(),
        "--restart".into(),
        "--config".into(),
        own.target.config.clone().into(),
    ];
    let node = program("the node", &words, &User::current())?.start()?;

    let mut application =
        Application::new(|name: &str, words: &Vec<OsString>| program(name, words, &setup.user));
    let in_shell = |command: &String| ["sh", "-c", command].map(OsString::from).to_vec();
    let (check, command) =
        (args.migrate_unless.as_ref().map(in_shell), args.migrate.as_ref().map(in_shell));
    let migration =
        command.as_ref().map(|it| Migration { check: check.as_ref(), commands: vec![it] });
    let run_application = async {
        wait_until_current(own).await;
        Ok(match application.run(migration, &mut turn, Some(&args.command)).await? {
            Outcome::MigrationFailed(code) => End::Exited { what: "the migration", code },
            Outcome::Exited(code) => End::Exited { what: "the application", code },
        })
    };
    let end = tokio::select! {
        end = run_application => end,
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
