//! Runs the user's application (`litefs.exec`) on a node that replicates with LiteFS.
//!
//! [`Application::run`] does what the `exec` section of LiteFS's own configuration does:
//!
//! 1. It waits until the node has the data of the *primary*, the node that takes all writes.
//! 2. With `litefs.promote`, it makes this node the primary, so that migrations can write.
//! 3. It runs the commands of `litefs.before_exec`, which are typically those migrations.
//! 4. It runs the application. The node stops that before it stops LiteFS.
//!
//! LiteFS could start the application too. But it joins the words of the command and splits them again, and it removes
//! the mount while the application is still stopping.
//!
//! # Rules
//!
//! - **No handover during a migration.** A primary that has promoted itself hands over to nobody until its commands of
//!   `litefs.before_exec` have ended ([`BeforeExec::NeedsPrimary`]). Without it, nodes that start together would make
//!   each other's migrations fail.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::sleep;

use crate::node::Litefs;
use crate::positions::holds_all_of;
use crate::settings::Settings;
use litefs_py_supervision::{
    self as supervision, Migration, Outcome, Program, StartError, Turn, child_command,
};

/// The interval between checks whether the node is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the application may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the primary may take to report its positions.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A command line: the program and its arguments.
type Words = Vec<String>;
/// Builds the process for a command line. The first argument is the process's name in messages.
type MakeProgram = fn(&str, &Words) -> Result<Program, StartError>;

/// The supervisor of the node's application, and of the commands that run before it.
pub struct Application {
    litefs: Arc<Litefs>,
    processes: supervision::Application<MakeProgram>,
}

impl Application {
    /// Creates the supervisor. Nothing runs until [`Self::run`].
    #[must_use]
    pub fn new(litefs: &Arc<Litefs>) -> Self {
        let program: MakeProgram = |name, words| {
            Ok(Program::new(name, child_command(words).map_err(StartError::for_program(name))?))
        };
        Self { litefs: Arc::clone(litefs), processes: supervision::Application::new(program) }
    }

    /// Runs the commands once the node is ready, and returns the exit code with which the node has to end. This never
    /// returns if there is no application, or if a command has failed and `litefs.exit_on_error` is off.
    pub async fn run(&mut self) -> Result<i32, StartError> {
        let litefs = &self.litefs;
        let Settings { promote, before_exec, exec, exit_on_error, .. } = litefs.settings();
        if !promote && before_exec.is_empty() && exec.is_empty() {
            return std::future::pending().await;
        }
        wait_until_current(litefs).await;
        let is_candidate = litefs.is_candidate();
        // A candidate is a node that may become the primary. Some commands are meant only for those.
        let steps = before_exec.iter().filter(|step| is_candidate || !step.if_candidate);
        // There is no command that checks whether a migration is needed, so the commands always run.
        let migration =
            Migration { check: None, commands: steps.map(|step| &step.command).collect() };
        let mut turn = Promotion { litefs, is_wanted: *promote && is_candidate };
        let command = (!exec.is_empty()).then_some(exec);
        // Steps 2 to 4: this calls `turn.take`, runs the migration, calls `turn.end`, and runs the application.
        match self.processes.run(Some(migration), &mut turn, command).await? {
            Outcome::MigrationFailed(_) if !exit_on_error => std::future::pending().await,
            Outcome::MigrationFailed(code) | Outcome::Exited(code) => Ok(code),
        }
    }

    /// Sends a signal to the application, and waits until it has ended.
    pub async fn stop(&mut self, signal: Signal) {
        self.processes.stop(signal, STOP_TIMEOUT).await;
    }
}

/// The way in which a node gets exclusive write access for its migrations (a [`Turn`]): it becomes the primary.
struct Promotion<'a> {
    litefs: &'a Arc<Litefs>,
    /// Whether the node is to become the primary. Otherwise the commands run in whatever role it has.
    is_wanted: bool,
}

impl Turn for Promotion<'_> {
    async fn take(&mut self) {
        if self.is_wanted {
            self.litefs.promote("litefs.promote").await;
        }
    }

    /// Whether the node has lost its turn during a migration, in which case a failed migration would be repeated. It is
    /// always false, because LiteFS never repeats a command, so commands written for it do not expect that.
    async fn is_lost(&mut self) -> bool {
        false
    }

    /// Records the exit code of the migration. From now on, the node may hand the primary's role over again.
    async fn end(&mut self, code: i32) {
        *self.litefs.process.before_exec.lock() = if code == 0 {
            BeforeExec::NeedsNothing
        } else {
            let why = format!("a command of litefs.before_exec has ended with exit code {code}");
            tracing::error!("{why}");
            BeforeExec::Failed(why)
        };
    }
}

/// Waits until this node knows its role, and has all transactions that the primary had at some time since this call.
/// LiteFS does the same before its `exec` (`ReadyCh`, `cmd/litefs/mount_linux.go`).
async fn wait_until_current(litefs: &Litefs) {
    litefs.raft.catch_up().await;
    // The primary's serial number (tenure), and its latest transactions. They are fetched again if the primary changes.
    let mut wanted = None;
    loop {
        if let Some(holder) = litefs.lease().holder()
            && litefs.is_ready()
        {
            match &wanted {
                Some((tenure, positions)) if *tenure == holder.period_number => {
                    if holds_all_of(&litefs.cached_status().positions, positions) {
                        return;
                    }
                }
                _ => {
                    let positions = litefs.positions_of(holder.node, STATUS_TIMEOUT).await;
                    wanted = positions.ok().map(|positions| (holder.period_number, positions));
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// What the commands of `litefs.before_exec` still require of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BeforeExec {
    /// Commands that write have not ended yet. Once this node is the primary, it stays that until they have.
    NeedsPrimary,
    /// The commands have succeeded, or do not depend on this node's role.
    NeedsNothing,
    /// A command has failed, and the node goes on without the application.
    Failed(String),
}

impl BeforeExec {
    /// Returns the state before any command has run.
    pub fn initial(settings: &Settings) -> Self {
        let writes = settings.promote && !settings.before_exec.is_empty();
        if writes { Self::NeedsPrimary } else { Self::NeedsNothing }
    }
}
