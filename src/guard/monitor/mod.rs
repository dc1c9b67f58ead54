//! Watches the health of one *instance*, which is one run of the application on this machine.
//!
//! The *guard*, the process that supervises the application, creates a [`Monitor`] for each instance that it starts. The
//! monitor follows the instance through these steps, each of which is a [`Stage`]:
//!
//! 1. `until_ready` (in [`start`]) waits for the first passed health check. The instance is then *ready*, and can get
//!    clients. This is `Starting`, or the stricter `Trial` for the first start of a new release.
//! 2. `until_stopped_or_failed` runs the periodic checks (`Running`). Beside them, `prove_steady` (in [`proof`]) waits
//!    until the instance is *steady*: fully working for some seconds, which proves that it can run on this machine.
//! 3. If somebody stops or restarts the instance, as a backup does, it goes back to step 1 (`Returning`).
//!
//! Each check yields a [`Condition`]. The instance is given up if it does not become ready in time, or if it is `Down`
//! or `Crashed` too many times in a row. While it does not work fully, the reason goes to the Raft leader as the
//! `trouble` in the guard's report.

mod check;
mod proof;
mod start;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::health::{Condition, ProbeSources, Stage};
use crate::heartbeat::{Heartbeat, one_line};
use crate::instance::Instance;
use crate::payload::Payload;
use crate::settings::Settings;

pub use proof::has_proof;

/// How often an instance is checked while it is *out of rotation*, that is, gets no clients after a failed check.
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An instance of a *rolling* release, which replaces one machine's instance after the other, has failed if it is not
/// steady this long after its first passed check.
const ROLLING_PROOF_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether an instance can serve clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    NotReady,
}

/// The health monitor of one instance.
pub struct Monitor<'a> {
    pub settings: &'a Arc<Settings>,
    /// The command, the units or the Compose project that the instance runs.
    pub payload: &'a Payload,
    /// The guard's link to the leader, which carries the monitor's findings and has the leader's last answer.
    pub heartbeat: &'a Heartbeat,
    /// Collects the source addresses of the health checks during [`Stage::Trial`]. No client may reach the instance then,
    /// and the checks must not be taken for clients.
    pub probe_sources: &'a ProbeSources,
    /// The number of the grant, the leader's permission under which the instance runs.
    pub epoch: u64,
    /// The Unix time at which the instance was started.
    pub started_ms: u64,
    /// The handle of the instance. Its `refused_writes` are the writes that the instance's sandbox has blocked.
    pub instance: &'a Instance,
    /// How the previous instance has ended, if that should be reported as trouble until this one is steady.
    pub last_failure: Option<&'a str>,
}

impl Monitor<'_> {
    /// Watches the instance until it has to be given up, and returns the reason. `stage` is the one in which it begins. It
    /// calls `set_readiness` whenever the readiness changes, and reports each write that the instance's sandbox refuses.
    pub async fn run(&self, stage: Stage, set_readiness: impl FnMut(Readiness)) -> String {
        tokio::select! {
            why = self.watch(stage, set_readiness) => why,
            never = self.instance.refused_writes.on_each(|| self.report_remaining_trouble()) => match never {},
        }
    }

    /// Follows the instance through the steps in the module's comment, and returns why it has to be given up.
    async fn watch(&self, mut stage: Stage, mut set_readiness: impl FnMut(Readiness)) -> String {
        loop {
            if let Err(why) = self.until_ready(stage).await {
                return why;
            }
            self.report_remaining_trouble();
            // A *rolling* release replaces the instances of all machines, one after the other, while the others serve the
            // clients. So this instance counts as ready only once it is steady, and no client meets a release that
            // crashes soon after its start.
            let is_rolling = stage == Stage::Trial
                && self.heartbeat.last_answer_says(|answer| answer.is_rolling);
            if is_rolling && timeout(ROLLING_PROOF_TIMEOUT, self.prove_steady()).await.is_err() {
                let trouble = self.reported_trouble();
                let why = trouble.as_deref().unwrap_or("its health check fails");
                return format!("it does not work steadily ({why})");
            }
            set_readiness(Readiness::Ready);
            tracing::info!(epoch = self.epoch, "the application is ready");

            // The proof runs beside the periodic checks, and only those end the `select!`.
            let prove_then_idle = async {
                if !is_rolling {
                    self.prove_steady().await;
                }
                std::future::pending().await
            };
            let outcome = tokio::select! {
                outcome = self.until_stopped_or_failed(&mut set_readiness) => outcome,
                never = prove_then_idle => never,
            };
            // The instance has failed, or somebody has stopped it. Either way, it is not steady any more.
            self.heartbeat.update_findings(|findings| findings.steady_epoch = None);
            if let Err(why) = outcome {
                return why;
            }
            set_readiness(Readiness::NotReady);
            stage = Stage::Returning;
        }
    }

    /// Waits until the next periodic check is due. An instance that is out of rotation, and so gets no clients, is
    /// checked meanwhile, and the wait ends early when it works again.
    async fn until_check_is_due(&self, is_out_of_rotation: bool) {
        let recovers = async {
            loop {
                sleep(RECOVERY_CHECK_INTERVAL).await;
                if matches!(
                    self.check(Stage::Running).await,
                    Condition::Up | Condition::Degraded(_)
                ) {
                    return;
                }
            }
        };
        tokio::select! {
            () = sleep(self.settings.health.interval) => {}
            () = recovers, if is_out_of_rotation => {}
        }
    }

    /// Runs the periodic health checks of a ready instance. Returns `Ok` when somebody restarts or stops it, and fails
    /// after too many failed checks in a row.
    async fn until_stopped_or_failed(
        &self,
        set_readiness: &mut impl FnMut(Readiness),
    ) -> Result<(), String> {
        let health = &self.settings.health;
        let mut failures = 0;
        let mut is_out_of_rotation = false;
        loop {
            // If the application runs on every machine, the others can take the clients. So one failed check takes this
            // instance out of rotation, until it passes again.
            let should_be_out = self.settings.every_machine && failures > 0;
            if is_out_of_rotation != should_be_out {
                is_out_of_rotation = should_be_out;
                set_readiness(if should_be_out { Readiness::NotReady } else { Readiness::Ready });
            }
            self.until_check_is_due(is_out_of_rotation).await;
            match self.check(Stage::Running).await {
                // `Unknown` is no sign of a failure, so it ends a run of failed checks too.
                Condition::Up | Condition::Unknown(_) => {
                    failures = 0;
                    self.report_remaining_trouble();
                }
                Condition::Degraded(why) => {
                    failures = 0;
                    self.update_trouble(Some(&why));
                }
                Condition::Restarting(_) | Condition::Stopped(_) => return Ok(()),
                Condition::Down(error) | Condition::Crashed(_, error)
                    if failures + 1 >= health.failures_max =>
                {
                    return Err(format!("its health check fails ({error})"));
                }
                Condition::Down(error) | Condition::Crashed(_, error) => {
                    failures += 1;
                    self.update_trouble(Some(&error));
                    tracing::warn!(%error, failures, "a health check has failed");
                }
            }
        }
    }

    /// Sets the `trouble` in the guard's report, which says why the instance is not fully working. It is the first of
    /// these that exists, and is cleared if none does:
    ///
    /// 1. `why`, together with a write that the sandbox has refused recently;
    /// 2. such a refused write alone;
    /// 3. the previous instance's failure, until this one is steady.
    fn update_trouble(&self, why: Option<&str>) {
        let trouble = match why {
            Some(why) => Some(self.instance.refused_writes.explain(why.to_owned())),
            None => self.instance.refused_writes.recent(),
        };
        self.heartbeat.update_findings(|findings| {
            let previous_failure =
                if findings.steady_epoch.is_none() { self.last_failure } else { None };
            findings.trouble = trouble.as_deref().or(previous_failure).map(one_line);
        });
    }

    /// Updates the `trouble` when no health check fails, so that only cases 2 and 3 of [`Self::update_trouble`] remain.
    fn report_remaining_trouble(&self) {
        self.update_trouble(None);
    }

    /// What [`Self::update_trouble`] has reported last.
    fn reported_trouble(&self) -> Option<String> {
        self.heartbeat.report.borrow().findings.as_ref()?.trouble.clone()
    }
}
