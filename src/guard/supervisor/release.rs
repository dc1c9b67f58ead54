//! Runs the user's `--release-command`, such as a migration, before the first start of a new release.

use tokio::time::timeout;

use super::{GrantEnd, Supervisor};
use crate::watchdog::Task;

impl Supervisor<'_> {
    /// Runs `--release-command`, such as a migration, to its end, if this machine has the first instance of a release.
    pub(super) async fn run_release_command(&self) -> Result<(), GrantEnd> {
        let is_due = self.heartbeat.last_answer_says(|answer| answer.is_first_of_release);
        let command = match &self.settings.release_command {
            Some(command) if is_due => command.clone(),
            _ => return Ok(()),
        };
        let run = async {
            self.prepare_directory().await?;
            tracing::info!(epoch = self.epoch, "running the release command");
            let process = self.spawn_watchdog(&Task::Release(command))?;
            let limit = self.settings.start_timeout;
            let ended = async {
                tokio::select! {
                    ended = timeout(limit, process.exited()) => ended,
                    never = self.maintain_trial_firewall() => match never {},
                }
            };
            // `?` returns if the grant has ended. The `Err` that remains is the timeout.
            let why = match self.while_granted(Some(&process), ended).await? {
                Ok(_) if process.has_succeeded() => return Ok(()),
                Ok(how) => {
                    format!(
                        "its release command has failed ({})",
                        process.refused_writes.explain(how)
                    )
                }
                Err(_) => {
                    format!("its release command has not ended within --start-timeout of {limit:?}")
                }
            };
            Err(GrantEnd::Failed(why))
        };
        let outcome = Box::pin(run).await;
        self.kill().await;
        outcome
    }
}
