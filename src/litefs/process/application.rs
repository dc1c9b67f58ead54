//! Runs the application (`litefs.exec`). It starts when the node is ready, and stops before LiteFS
//! does.
//!
//! LiteFS could start it, too. But LiteFS joins the words of the command and splits them again, and
//! removes the mount while the application stops.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::exit::code_of;
use crate::node::Litefs;

/// The interval between checks whether the node is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the application may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The application's process, if one is configured.
pub struct Application {
    litefs: Arc<Litefs>,
    child: Option<Child>,
}

impl Application {
    #[must_use]
    pub fn new(litefs: &Arc<Litefs>) -> Self {
        Self { litefs: Arc::clone(litefs), child: None }
    }

    /// Starts the application once the node is ready, waits until it ends by itself, and returns
    /// its exit code. If none is configured, this never returns. The future can be dropped, and the
    /// method called again.
    ///
    /// # Errors
    /// The application cannot be started.
    pub async fn run(&mut self) -> std::io::Result<i32> {
        let command = self.litefs.settings().exec.clone();
        if command.is_empty() {
            return std::future::pending().await;
        }
        if self.child.is_none() {
            while !self.litefs.is_ready() {
                sleep(POLL_INTERVAL).await;
            }
            tracing::info!(command = command.join(" "), "starting the application");
            self.child = Some(spawn(&command)?);
        }
        let Some(child) = &mut self.child else { return std::future::pending().await };
        let status = child.wait().await?;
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

/// Starts a process that the kernel kills when the daemon ends, so that no application writes to a
/// dead mount.
fn spawn(command: &[String]) -> std::io::Result<Child> {
    Command::new(litefs_py_base::procfs::own_program()?)
        .args(["dev-child", "--parent", &std::process::id().to_string(), "--"])
        .args(command)
        .kill_on_drop(true)
        .spawn()
}
