//! Runs the application (`litefs.exec`), after the node's promotion and the commands of `litefs.before_exec`. It starts
//! when the node has the primary's data, and stops before LiteFS does.
//!
//! LiteFS could start it, too. But LiteFS joins the words of the command and splits them again, and
//! removes the mount while the application stops.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::exit::code_of;
use super::start::Start;
use crate::node::Litefs;
use crate::positions::holds_all_of;
use crate::settings::Settings;

/// The interval between checks whether the node is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the application may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the primary may take to report its positions.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The application's process, or that of a command before it.
pub struct Application {
    litefs: Arc<Litefs>,
    child: Option<Child>,
}

impl Application {
    #[must_use]
    pub fn new(litefs: &Arc<Litefs>) -> Self {
        Self { litefs: Arc::clone(litefs), child: None }
    }

    /// Runs the commands once the node is ready, and returns the exit code with which the node has to end. If there is
    /// none, this never returns.
    ///
    /// # Errors
    /// No process can be started.
    pub async fn run(&mut self) -> std::io::Result<i32> {
        let litefs = Arc::clone(&self.litefs);
        let Settings { promote, before_exec, exec, exit_on_error, .. } = litefs.settings();
        if !promote && before_exec.is_empty() && exec.is_empty() {
            return std::future::pending().await;
        }
        until_current(&litefs).await;
        let is_candidate = litefs.is_candidate();
        if *promote && is_candidate {
            litefs.promote("litefs.promote").await;
        }
        for step in before_exec.iter().filter(|step| is_candidate || !step.if_candidate) {
            let code = self.run_command(&step.command).await?;
            if code == 0 {
                continue;
            }
            tracing::error!(
                command = step.command.join(" "),
                code,
                "a command of litefs.before_exec has failed"
            );
            if *exit_on_error {
                return Ok(code);
            }
            let why = format!("a command of litefs.before_exec has ended with exit code {code}");
            *litefs.process.start.lock() = Start::Failed(why);
            return std::future::pending().await;
        }
        *litefs.process.start.lock() = Start::NeedsNothing;
        if exec.is_empty() {
            return std::future::pending().await;
        }
        self.run_command(exec).await
    }

    async fn run_command(&mut self, command: &[String]) -> std::io::Result<i32> {
        tracing::info!(command = command.join(" "), "starting a command of the application");
        let status = self.child.insert(spawn(command)?).wait().await?;
        self.child = None;
        Ok(code_of(status))
    }

    /// Sends a signal to the application, and waits until it has ended.
    pub async fn stop(&mut self, signal: Signal) {
        let Some(mut child) = self.child.take() else { return };
        let pid = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        if let Some(pid) = pid {
            // This fails if the process has just ended.
            let _ = kill_process(pid, signal);
        }
        match timeout(STOP_TIMEOUT, child.wait()).await {
            Ok(Ok(status)) => tracing::info!(code = code_of(status), "the application has ended"),
            Ok(Err(error)) => tracing::warn!(%error, "cannot wait for the application"),
            Err(_) => {
                tracing::warn!(
                    "the application has not stopped within {STOP_TIMEOUT:?}; killing it"
                );
                if let Err(error) = child.kill().await {
                    tracing::warn!(%error, "cannot kill the application");
                }
            }
        }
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

/// Starts a process that the kernel kills when the daemon ends, so that no application writes to a
/// dead mount.
fn spawn(command: &[String]) -> std::io::Result<Child> {
    Command::new(litefs_py_base::procfs::own_program()?)
        .args(["dev-child", "--parent", &std::process::id().to_string(), "--"])
        .args(command)
        .kill_on_drop(true)
        .spawn()
}
