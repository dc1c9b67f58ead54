//! Undoes an operation on an application, such as an update or a restore, whose command has died halfway.
//!
//! The application would otherwise stay stopped. Bringing its data back means writing through the mount, which the
//! daemon must not do itself, so it runs `litefs-py app revert` as a child process.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::sleep;

use super::coordinator::Coordinator;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::applications::{Applications, Operation};

/// The leader tries first, so that usually only one process is started.
const FOLLOWER_DELAY: Duration = Duration::from_secs(2);

/// The pause after an attempt that has not ended the operation.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// The applications whose data this node could bring back now.
fn waiting(all: &Applications, me: NodeId) -> Vec<String> {
    let is_waiting = |(name, operation): &(&String, &Operation)| {
        operation.is_stuck()
            && operation.can_revert_on(me)
            && all.get(name).is_some_and(|application| !application.has_blocked_writes(me))
    };
    all.operations().filter(is_waiting).map(|(name, _)| name.clone()).collect()
}

/// Reverts each abandoned operation, until the node stops. `socket` is the path of the node's API.
pub async fn revert_abandoned(coordinator: Arc<Coordinator>, socket: PathBuf) {
    let me = coordinator.context.peers.own_id();
    loop {
        coordinator.until(|all| !waiting(all, me).is_empty()).await;
        if !coordinator.context.membership.leads() {
            sleep(FOLLOWER_DELAY).await;
        }
        for application in waiting(&coordinator.applications(), me) {
            let mut command = Command::new("/proc/self/exe");
            command.arg0("litefs-py").args(["app", "revert", &application]);
            command.arg(format!("--api=unix:{}", socket.display()));
            command.env_remove("LITEFS_PY_TOKEN_FILE").stdin(Stdio::null()).kill_on_drop(true);
            match command.output().await {
                Ok(output) if output.status.success() => {
                    tracing::info!(application, "an interrupted operation was taken back");
                }
                Ok(output) => {
                    let said = String::from_utf8_lossy(&output.stderr);
                    tracing::warn!(application, "cannot take an operation back: {}", said.trim());
                }
                Err(error) => tracing::warn!(application, %error, "cannot take an operation back"),
            }
        }
        if !waiting(&coordinator.applications(), me).is_empty() {
            sleep(RETRY_DELAY).await;
        }
    }
}
