//! Finds the *payload* (the command, units or Compose project) on this machine, and puts it under the guard's control.
//!
//! From then on it starts only under a *grant*, the leader's permission to run it here.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::Guard;
use super::preflight::find_payload;
use crate::compose::{Layout, RetireScope};
use crate::error::GuardError;
use crate::node::Node;
use crate::payload::Payload;

/// The pause before a guard looks again at an application that cannot start on its machine.
const RETRY_DELAY: Duration = Duration::from_secs(3);

impl Guard {
    /// Waits until this machine has the payload and all that it needs, and reports the obstacle meanwhile. Returns `None` if
    /// the guard has to exit first.
    pub(super) async fn wait_for_payload(&self, node: &dyn Node) -> Option<Payload> {
        let mut is_stopping = self.is_stopping.subscribe();
        loop {
            let stopped = is_stopping.wait_for(|is_stopping| *is_stopping);
            if timeout(RETRY_DELAY, stopped).await.is_ok() {
                return None;
            }
            match find_payload(&self.settings, node).await {
                Ok(payload) => return Some(payload),
                Err(error) => self.heartbeat.set_obstacle(Some(&error)),
            }
        }
    }

    /// Makes each start of the payload depend on a grant, and stops whatever of it is running without one.
    pub(super) async fn take_control_of(&self, payload: &Arc<Payload>) -> Result<(), GuardError> {
        let payload_for_thread = Arc::clone(payload);
        self.blocking("guard the application", move |settings| {
            payload_for_thread.install(settings)?;
            payload_for_thread.kill();
            Ok(())
        })
        .await?;
        if let Some((_, layout)) = payload.compose_layout.as_deref() {
            log_what_is_not_replicated(layout);
        }
        // Stop the containers that no guard has started.
        let is_old_data_set_aside = payload.takeover_directory.is_some();
        if let Some(project) = payload.project()
            && let Err(error) =
                project.retire_unguarded(RetireScope::All, is_old_data_set_aside).await
        {
            tracing::warn!("cannot stop the project's earlier containers: {error}");
        }
        Ok(())
    }
}

fn log_what_is_not_replicated(layout: &Layout) {
    for path in &layout.local {
        tracing::info!("{} stays on each machine", path.display());
    }
    for note in &layout.notes {
        tracing::warn!("{note}");
    }
}
