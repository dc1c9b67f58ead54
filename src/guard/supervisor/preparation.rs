//! What the supervisor does before it starts the application under a *grant*, the leader's permission to run it here.
//!
//! 1. [`Supervisor::wait_for_preconditions`] waits until the *node*, the litefs-py daemon on this machine, has caught up
//!    with the application's data, and until the applications that this one depends on are running.
//! 2. [`Supervisor::run_release_command`] runs the user's migration, if this is the first start after an update.
//! 3. [`Supervisor::prepare_directory`] comes before that command, and before each start of the application.
//!
//! A step fails with a [`GrantEnd`] if the application cannot run here, or if the grant ends while it waits.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::{GrantEnd, Supervisor};
use crate::compose::images;
use crate::confinement::RuleTargets;
use crate::error::GuardError;
use crate::health::first_accepting;
use crate::heartbeat::Renewal;
use crate::inspector::check_start;
use crate::monitor::Readiness;
use crate::output_gate::GuardGate;
use crate::settings::Settings;
use crate::sharing;
use crate::start_preparation;
use crate::watchdog::Task;
use litefs_py_base::applications::ApplicationState;
use litefs_py_mesh::output_gate::CountersReader;

/// How long the node may take to prepare the directory.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a start asks whether the applications of `--with` are running.
const PARTNER_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Supervisor<'_> {
    /// Waits until the node shows everything that earlier instances have committed, so that the next one reads no old
    /// data. Then it waits for the applications of `--with`, and checks that the application's ports are free.
    pub(super) async fn wait_for_preconditions(&self) -> Result<(), GrantEnd> {
        // The answer has an obstacle, a reason why the instance cannot start yet, until the node has caught up.
        let is_prepared = |renewal: &Renewal| renewal.answer.obstacle.is_none();
        let prepared = timeout(PREPARE_TIMEOUT, self.heartbeat.until_renewal(is_prepared));
        if self.while_granted(None, prepared).await?.is_err() {
            let obstacle = self.last_renewal().await.answer.obstacle;
            return Err(GrantEnd::Failed(obstacle.unwrap_or_default()));
        }
        self.open_output_gate();
        self.set_readiness(Readiness::NotReady);
        self.while_granted(None, self.until_partners_run()).await?;
        // If another program has one of the application's ports, the clients would be forwarded to that program.
        match first_accepting(&self.settings.to).await {
            Some(busy_address) => {
                Err(GrantEnd::Failed(GuardError::TargetInUse(busy_address).to_string()))
            }
            None => Ok(()),
        }
    }

    /// Waits until the applications of `--with` run on this machine, because this one depends on them and could not
    /// reach them elsewhere. It does not wait for one that is stopped, failed or unknown, nor beyond the start timeout
    /// for each.
    async fn until_partners_run(&self) {
        for name in &self.settings.with {
            let began = Instant::now();
            while began.elapsed() < self.settings.start_timeout {
                let is_awaited = match self.heartbeat.node.other(name).await {
                    Ok(Some(partner)) => match partner.state {
                        ApplicationState::Running => {
                            partner.node.as_ref() != Some(&self.settings.node)
                        }
                        ApplicationState::Stopped | ApplicationState::Failed => false,
                        _ => true,
                    },
                    // The cluster knows no such application.
                    Ok(None) => false,
                    // The node does not answer, so ask again.
                    Err(_) => true,
                };
                if !is_awaited {
                    break;
                }
                sleep(PARTNER_POLL_INTERVAL).await;
            }
        }
    }

    /// Opens the *output gate* that the node offers with `--write-behind`, and reports that. The gate holds the
    /// application's replies to clients until a quorum has the writes before them. Until the node gets this report, it
    /// lets no write return early, because a reply could overtake that write.
    fn open_output_gate(&self) {
        let is_offered = self.heartbeat.last_answer_says(|answer| answer.output_gate.is_some());
        let node = &self.heartbeat.node;
        // The counters tell the gate how many of the application's writes a quorum has.
        let counters = if is_offered {
            let failed = |error: &_| tracing::warn!(%error, "write-behind stays off, because its output gate cannot be opened");
            node.counters(self.epoch).inspect_err(failed).ok()
        } else {
            None
        };
        let id = counters.as_ref().map(CountersReader::id);
        let gate = counters.map(|counters| GuardGate::new(Arc::clone(node), self.epoch, counters));
        self.forwarder.gate.send_replace(gate);
        self.heartbeat.report.send_modify(|report| report.output_gate = id);
    }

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
            let process = self.start(&Task::Release(command))?;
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
                    format!("its release command has failed ({})", process.refusal.explain(how))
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

    /// Checks that the instance may start, creates its directory, and records which container images run on the data.
    /// Returns the inodes that a command's Landlock rules will refer to. A rule stays with its inode, so the command has
    /// to be restarted if a writable path later leads to another one.
    pub(super) async fn prepare_directory(&self) -> Result<RuleTargets, GrantEnd> {
        let checked = self.while_granted(None, check_start(&self.settings, &self.payload)).await?;
        let images = checked.map_err(|error| GrantEnd::Failed(error.to_string()))?;
        let settings = Arc::clone(&self.settings);
        let payload = Arc::clone(&self.payload);
        let has_other_instances = settings.every_machine && !self.is_on_trial();
        let preparing = spawn_blocking(move || -> std::io::Result<_> {
            // The instances on other machines use the same files. So those must not be a database server's, and
            // their owners must not be changed to this machine's user ids.
            if has_other_instances {
                sharing::check_servers(&settings, &payload).map_err(std::io::Error::other)?;
                sharing::check_owners(&settings, &payload)?;
            }
            start_preparation::prepare_data_directory(&settings, &payload)?;
            record_images(&settings, &images)?;
            if payload.units().is_some() {
                // A service gets later mounts by propagation (`mount_namespaces(7)`), so nothing has to be watched.
                return Ok(RuleTargets::default());
            }
            Ok(payload.confinement.writable().map_or_default(RuleTargets::from_writable))
        });
        let prepared = self.while_granted(None, preparing).await?;
        prepared
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| GrantEnd::Failed(format!("its directory cannot be used: {error}")))
    }
}

/// Records in the application's directory which container images run on it, so that no machine starts older ones later.
/// This call blocks.
fn record_images(settings: &Settings, images: &images::Images) -> std::io::Result<()> {
    if let Some(data) = settings.image_record_directory()
        && !images.is_empty()
    {
        // A failed rolling update goes back to the older images on the same data, so the record of the newer ones goes.
        if settings.has_rolling_updates() && images::first_older(images, &data).is_some() {
            settings.forget_images().map_err(std::io::Error::other)?;
        }
        images::record(images, &data)?;
    }
    Ok(())
}
