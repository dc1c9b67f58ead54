//! Runs the application (`litefs.exec`), after the node's promotion and the commands of `litefs.before_exec`. It starts
//! when the node has the primary's data, and stops before LiteFS does.
//!
//! LiteFS could start it, too. But LiteFS joins the words of the command and splits them again, and
//! removes the mount while the application stops.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::sleep;

use super::start::Start;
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

type Words = Vec<String>;
type MakeProgram = fn(&str, &Words) -> Result<Program, StartError>;

/// The application of a node, with the commands before it.
pub struct Application {
    litefs: Arc<Litefs>,
    processes: supervision::Application<MakeProgram>,
}

impl Application {
    #[must_use]
    pub fn new(litefs: &Arc<Litefs>) -> Self {
        let program: MakeProgram = |name, words| {
            Ok(Program::new(name, child_command(words).map_err(StartError::of(name))?))
        };
        Self { litefs: Arc::clone(litefs), processes: supervision::Application::new(program) }
    }

    /// Runs the commands once the node is ready, and returns the exit code with which the node has to end. If there is
    /// none, this never returns.
    pub async fn run(&mut self) -> Result<i32, StartError> {
        let litefs = &self.litefs;
        let Settings { promote, before_exec, exec, exit_on_error, .. } = litefs.settings();
        if !promote && before_exec.is_empty() && exec.is_empty() {
            return std::future::pending().await;
        }
        until_current(litefs).await;
        let is_candidate = litefs.is_candidate();
        let steps = before_exec.iter().filter(|step| is_candidate || !step.if_candidate);
        let migration = Migration { check: None, commands: steps.map(|it| &it.command).collect() };
        let mut turn = Promotion { litefs, is_wanted: *promote && is_candidate };
        let command = (!exec.is_empty()).then_some(exec);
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

/// The turn of a node that makes itself the primary, and stays that until its commands have ended (Rule 186).
struct Promotion<'a> {
    litefs: &'a Arc<Litefs>,
    is_wanted: bool,
}

impl Turn for Promotion<'_> {
    async fn take(&mut self) {
        if self.is_wanted {
            self.litefs.promote("litefs.promote").await;
        }
    }

    /// LiteFS itself never repeats a command, so these need not expect that.
    async fn is_lost(&mut self) -> bool {
        false
    }

    async fn end(&mut self, code: i32) {
        *self.litefs.process.start.lock() = if code == 0 {
            Start::NeedsNothing
        } else {
            let why = format!("a command of litefs.before_exec has ended with exit code {code}");
            tracing::error!("{why}");
            Start::Failed(why)
        };
    }
}

/// Waits until this node knows its role, and has what the primary had at some moment since the start. LiteFS does the same
/// before its `exec` (`ReadyCh`, `cmd/litefs/mount_linux.go`).
async fn until_current(litefs: &Litefs) {
    litefs.raft.catch_up().await;
    let mut wanted = None;
    loop {
        if let Some(holder) = litefs.lease().holder().filter(|_| litefs.is_ready()) {
            match &wanted {
                Some((tenure, positions)) if *tenure == holder.tenure => {
                    if holds_all_of(&litefs.seen().positions, positions) {
                        return;
                    }
                }
                _ => {
                    let positions = litefs.positions_of(holder.node, STATUS_TIMEOUT).await;
                    wanted = positions.ok().map(|positions| (holder.tenure, positions));
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
