//! Waits until an application can start on this machine, after the leader has given the machine a *grant*, the
//! permission to run it.
//!
//! [`Supervisor::prepare_first_start`] lists the steps. The grant may end during any wait, so each is wrapped in
//! [`Supervisor::unless_grant_ends`], whose error is a [`GrantEnd`]. The *node* is the litefs-py daemon on this machine.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{GrantEnd, Supervisor};
use crate::error::GuardError;
use crate::health::first_accepting;
use crate::heartbeat::Renewal;
use crate::monitor::Readiness;
use crate::output_gate::GuardGate;
use litefs_py_base::applications::ApplicationState;
use litefs_py_mesh::output_gate::CountersReader;

/// How long the node may take to catch up with the application's data.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a start asks whether the applications of `--with` are running.
const PARTNER_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Supervisor<'_> {
    /// Takes the steps that come before the first start under a grant.
    pub(super) async fn prepare_first_start(&self) -> Result<(), GrantEnd> {
        self.until_node_has_caught_up().await?;
        self.open_output_gate();
        // From here on, the reports to the leader say that the application is starting.
        self.set_readiness(Readiness::NotReady);
        self.unless_grant_ends(self.until_partners_run()).await?;
        self.check_ports_free().await
    }

    /// Waits until the node shows all that the application has committed on any machine, so that it reads no old data.
    async fn until_node_has_caught_up(&self) -> Result<(), GrantEnd> {
        // Until then, the node puts an `obstacle` into its answers to the guard's reports.
        let caught_up =
            self.heartbeat.until_renewal(|renewal: &Renewal| renewal.answer.obstacle.is_none());
        let within_timeout = self.unless_grant_ends(timeout(CATCH_UP_TIMEOUT, caught_up)).await?;
        if within_timeout.is_err() {
            let obstacle = self.last_renewal().await.answer.obstacle;
            return Err(GrantEnd::Failed(obstacle.unwrap_or_default()));
        }
        Ok(())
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
        self.forwarder.output_gate.send_replace(gate);
        self.heartbeat.report.send_modify(|report| report.output_gate = id);
    }

    /// Waits until the *partners*, the applications of `--with`, run on this machine. This one depends on them, and could
    /// not reach them elsewhere. The wait for each ends after the start timeout.
    async fn until_partners_run(&self) {
        for name in &self.settings.partners {
            let began = Instant::now();
            while began.elapsed() < self.settings.start_timeout
                && self.is_partner_awaited(name).await
            {
                sleep(PARTNER_POLL_INTERVAL).await;
            }
        }
    }

    /// Whether this partner does not run here yet, but may soon.
    async fn is_partner_awaited(&self, name: &str) -> bool {
        match self.heartbeat.node.application_status(name).await {
            Ok(Some(partner)) => match partner.state {
                ApplicationState::Running => partner.node.as_ref() != Some(&self.settings.node),
                ApplicationState::Stopped | ApplicationState::Failed => false,
                _ => true,
            },
            // The cluster knows no such application.
            Ok(None) => false,
            // The node does not answer, so ask again.
            Err(_) => true,
        }
    }

    /// Fails if another program has one of the application's ports, because clients would be forwarded to that program.
    async fn check_ports_free(&self) -> Result<(), GrantEnd> {
        match first_accepting(&self.settings.app_addresses).await {
            Some(busy_address) => {
                Err(GrantEnd::Failed(GuardError::TargetInUse(busy_address).to_string()))
            }
            None => Ok(()),
        }
    }
}
