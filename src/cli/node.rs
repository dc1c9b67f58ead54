//! `litefs-py node`: runs the daemon until it is told to stop. This file prepares the process: the configuration, the
//! log, the limit of open files and the tokio runtime. The node itself is in the crate `node`.

use std::fmt::Display;
use std::num::NonZero;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{sched_getaffinity, sched_setaffinity};

use super::config_file::load_config;
use super::output::eprint_line;
use super::target::ConfigFile;
use super::{Exit, Failure, logging};
use litefs_py_config::Config;
use litefs_py_node::{ErrorCause, NodeError};

/// The arguments of `litefs-py node`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    pub config: ConfigFile,
    /// Run a small parent process that restarts the node when it exits, and holds the mount meanwhile, so that
    /// applications keep running. Use it in containers, where systemd does not do that. SIGUSR2 restarts the node.
    #[arg(long)]
    pub restart: bool,
}

/// An error that has ended a node. It is a trait so that tests can run something else than a real node.
pub trait FatalError: Display {
    /// Returns the exit code for this error.
    fn exit(&self) -> Exit {
        Exit::Software
    }

    /// The exit code of another program, if this process should exit with it.
    fn foreign_exit_code(&self) -> Option<i32> {
        None
    }
}

impl FatalError for NodeError {
    fn exit(&self) -> Exit {
        match self.cause_kind() {
            ErrorCause::Configuration => Exit::Config,
            ErrorCause::InUse => Exit::TryAgain,
            ErrorCause::Unavailable => Exit::Unavailable,
            ErrorCause::Disk => Exit::Io,
            ErrorCause::Node => Exit::Software,
        }
    }

    fn foreign_exit_code(&self) -> Option<i32> {
        match self {
            NodeError::Application { code } => Some(*code),
            _ => None,
        }
    }
}

/// How long threads may block the exit once the node has ended. The next start recovers the rest.
const THREADS_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
impl FatalError for String {}

/// Loads the configuration, starts the log, and runs `node` to its end.
///
/// # Errors
/// A wrong configuration (exit code 78), or what ended the node.
pub fn run<E: FatalError, F: Future<Output = Result<(), E>>>(
    args: &Args,
    node: impl FnOnce(Config) -> F,
) -> Result<(), Failure> {
    let config = load_config(&args.config.path()?)?;
    logging::init(&config.log)?;
    raise_file_limit();
    let cores = sched_getaffinity(None);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers())
        // A FUSE thread that is pinned to one core may start a blocking thread, which must not inherit that affinity.
        .on_thread_start(move || _ = cores.map(|cores| sched_setaffinity(None, &cores)))
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Exit::OsError, format!("cannot start: {error}")))?;
    let ended = runtime.block_on(node(config));
    // A blocked thread may wait for something that never comes once the node has stopped.
    runtime.shutdown_timeout(THREADS_TIMEOUT);
    if let Err(error) = &ended
        && let Some(code) = error.foreign_exit_code()
    {
        eprint_line(&format!("litefs-py: {error}"));
        std::process::exit(code);
    }
    ended.map_err(|error| Failure::new(error.exit(), format!("the node ended: {error}")))
}

/// Allows as many open files as the system permits. The default, 1024 with systemd, is too low for some hundred
/// databases and the connections that strangers may open before they are refused. A node that cannot open a file
/// of its log stops.
fn raise_file_limit() {
    let now = getrlimit(Resource::Nofile);
    let wanted = Rlimit { current: now.maximum, maximum: now.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, wanted) {
        tracing::warn!(%error, limit = now.current, "cannot raise the limit of open files");
    }
}

/// Returns how many threads run tasks. A commit is a chain of short steps that cannot run in parallel. On few cores,
/// waking a second thread for them costs a fifth of the throughput. Work that blocks has other threads.
fn workers() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    (cores / 2).clamp(1, 4)
}
