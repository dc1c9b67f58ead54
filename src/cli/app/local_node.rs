//! Connects the crate `applications` to this machine's node and to the terminal.
//!
//! That crate adds, updates, restores and removes applications, but knows nothing of the command line. It works through an
//! [`AppContext`] for one application, which [`open`] and [`open_as_root`] build for the `app` subcommands.
//! [`LocalNode`] gives it the node's API, the mount and the backup, and [`Terminal`] shows its progress. The two `From`
//! implementations carry errors in both directions without losing their exit codes.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backup::source::SourceArgs;
use crate::backup::{LiveMount, back_up_within_timeout, failure_of, node_error};
use crate::output::{eprint_line, show_progress, size};
use crate::progress::Progress;
use crate::target::NodeArgs;
use crate::{Exit, Failure, block_on, dev};
use litefs_py_api::Client;
use litefs_py_applications::{AppContext, Error, Node, ProgressObserver};
use litefs_py_backup::Moment;
use litefs_py_base::engine::BackupRequest;
use litefs_py_restore::{Mount, Source};

/// The width of the progress bar of a copy, and the shortest time between two redraws.
const BAR_COLUMNS: u64 = 24;
const BAR_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the context for working on the application `name`. `target` has the options that say which node to ask, and
/// that node must be running.
pub fn open<'a>(target: &NodeArgs, name: &'a str) -> Result<AppContext<'a>, Failure> {
    let config = target.running_config()?;
    // This is `Some` if the node belongs to a local test cluster of `litefs-py dev`.
    let dev = dev::machine_of(&config);
    let node = Arc::new(LocalNode { options: SourceArgs::for_node(target.clone()) });
    Ok(AppContext { node, observer: &Terminal, config, app_name: name, dev })
}

/// Like [`open`], but only for root on the node's own machine, or for the user who runs a `litefs-py dev` cluster.
///
/// An added application runs as root on all machines, so nobody else may define one. The node enforces that too. This
/// check only gives an early and clear message.
pub fn open_as_root<'a>(target: &NodeArgs, name: &'a str) -> Result<AppContext<'a>, Failure> {
    let refuse = |advice: &str| {
        let why = "only root on the machine of a node can do this, because the application runs as root on all machines";
        Err(Failure::new(Exit::NoPermission, format!("{why}; {advice}")))
    };
    if target.api.is_some() {
        return refuse("run it there, without --api");
    }
    // A failure to open is returned only at the end, so that a user who is not root is told to use sudo instead.
    let context = open(target, name);
    if let Ok(AppContext { dev: Some(dev), .. }) = &context {
        dev.check_user()?;
    } else if target.dir.is_none() && !rustix::process::geteuid().is_root() {
        return refuse("use sudo, or name a dev cluster with --dir");
    }
    context
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        let exit = match error {
            Error::Usage(_) => Exit::Usage,
            Error::Conflict(_) => Exit::Data,
            Error::Missing(_) => Exit::NoInput,
            Error::Exists(_) => Exit::CannotCreate,
            Error::NoPermission(_) => Exit::NoPermission,
            Error::Config(_) => Exit::Config,
            Error::Unavailable(_) | Error::TakenBack(_) | Error::Upgrade(_) => Exit::Unavailable,
            Error::TryAgain(_) => Exit::TryAgain,
            Error::System(_) => Exit::OsError,
            Error::ReleaseFailed(_) => Exit::ReleaseFailed,
            Error::WithAdvice { source, advice } => {
                let Self { exit, message } = Self::from(*source);
                return Self::new(exit, format!("{message}; {advice}"));
            }
            // This is a `Failure` of `LocalNode` that the implementation below has wrapped.
            Error::Node(error) => return failure_of(&error),
            Error::Api(error) => return error.into(),
            Error::Guard(error) => return error.into(),
            Error::Restore(error) => return error.into(),
            Error::Backup(error) => return error.into(),
        };
        Self::new(exit, message)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Node(node_error(failure))
    }
}

/// This machine's node.
struct LocalNode {
    /// The options that say which node to ask, and select the backup in its configuration.
    options: SourceArgs,
}

impl Node for LocalNode {
    // `Node` documents these methods. Each passes on to the code of the commands `backup` and `restore`.
    fn client(&self) -> Result<Client, Error> {
        Ok(block_on(self.options.node.client())?)
    }

    fn mount(&self) -> Result<Mount, Error> {
        Ok(LiveMount::open(&self.options)?.mount)
    }

    fn back_up(&self, request: &BackupRequest) -> Result<(), Error> {
        Ok(back_up_within_timeout(&self.options.node, request).map(drop)?)
    }

    fn back_up_moment(&self, root: &Path) -> Result<Moment, Error> {
        Ok(self.options.back_up_moment(root)?)
    }

    fn backup_at(&self, at_ms: i64) -> Result<Source, Error> {
        let first_working_backup = self.options.open()?;
        Ok(self.options.open_for_time(first_working_backup, at_ms))
    }

    fn find_backup(
        &self,
        suits: &mut dyn FnMut(&Source) -> Result<bool, Error>,
    ) -> Result<Option<Source>, Error> {
        Ok(self.options.open_matching(|source| Ok(suits(source)?))?)
    }
}

/// Shows messages and progress on standard error.
struct Terminal;

impl ProgressObserver for Terminal {
    fn print_line(&self, line: &str) {
        eprint_line(line);
    }

    fn progress(&self, text: &str) {
        show_progress(text);
    }

    fn step(&self, text: String) -> Box<dyn Send> {
        Box::new(Progress::start(text))
    }

    fn abort(&self, why: &str) -> ! {
        Failure::new(Exit::TryAgain, why).print();
        std::process::exit(Exit::TryAgain as i32)
    }

    fn copying(&self, label: &str, done_bytes: u64, all_bytes: u64) {
        // Several threads may report at once. One that finds the lock taken skips its redraw.
        static LAST_DRAWN: Mutex<Option<Instant>> = Mutex::new(None);
        let Some(mut last_drawn) = LAST_DRAWN.try_lock() else { return };
        if last_drawn.is_some_and(|at| at.elapsed() <= BAR_INTERVAL) {
            return;
        }
        *last_drawn = Some(Instant::now());
        let filled = (done_bytes * BAR_COLUMNS).checked_div(all_bytes).unwrap_or(0);
        let bar: String =
            (0..BAR_COLUMNS).map(|column| if column < filled { '#' } else { '.' }).collect();
        show_progress(&format!("[{bar}] {} of {}: {label}", size(done_bytes), size(all_bytes)));
    }
}
