//! Watches the health of one *instance*, which is one run of the application on this machine.
//!
//! The supervisor creates a [`Monitor`] for each instance that it starts. The monitor asks systemd or Docker, runs the
//! user's health check, and follows the instance through these states:
//!
//! 1. It is *ready* when it first passes, and can then get clients.
//! 2. It is *steady* when it has been fully working for [`STEADY_TIME`]. That *proves* that the application can run on
//!    this machine, which is reported to the leader and stored in a file.
//! 3. If somebody stops or restarts it, as a backup does, it is not ready for a while, and returns to step 1.
//! 4. It is given up if it does not become ready in time, or if too many checks in a row fail.
//!
//! A new release of the application is *on trial* until its first passed check, and is judged more strictly. A
//! *rolling* release replaces the instances of an application that runs on every machine, one after the other.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::health::{Check, Condition, ConditionQuery, Probe, ProbeSources, STEADY_TIME, Stage};
use super::heartbeat::{Heartbeat, one_line};
use super::instance::{self, Instance};
use super::payload::Payload;
use super::settings::Settings;

/// During the start, the health is checked at an interval that grows from the first of these values to the second.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const START_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// An instance of which nothing can be checked is ready when it has not exited for this long.
const UNCHECKED_START_TIME: Duration = Duration::from_secs(1);

/// An instance that works only in part gets this long to work fully, and then serves as it is, unless it is on trial.
const DEGRADED_START_TIME: Duration = Duration::from_secs(30);

/// An instance of a rolling release has failed if it is not steady this long after its first passed check.
const ROLLING_PROOF_TIMEOUT: Duration = Duration::from_secs(30);

/// An instance that somebody has stopped is left alone for this long, which is enough for most backups.
const STOP_TIME_MAX: Duration = Duration::from_mins(15);

/// The interval of the checks until an instance is steady. After the start timeout, the usual health interval applies.
const PROOF_INTERVAL: Duration = Duration::from_millis(500);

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
    /// Carries the monitor's findings to the leader.
    pub heartbeat: &'a Heartbeat,
    /// Collects the source addresses of the health checks during a trial, so that they are not taken for clients.
    pub checks: &'a ProbeSources,
    /// The number of the grant, the leader's permission under which the instance runs.
    pub epoch: u64,
    /// The Unix time at which the instance was started.
    pub started_ms: u64,
    pub instance: &'a Instance,
    /// How the previous instance has ended, if that should be reported as a problem until this one is steady.
    pub last_failure: Option<&'a str>,
}

impl Monitor<'_> {
    /// Watches the instance until it has to be given up, and returns the reason. It calls `set_readiness` whenever the
    /// readiness changes, and reports each write that the instance's sandbox refuses.
    pub async fn run(&self, stage: Stage, set_readiness: impl FnMut(Readiness)) -> String {
        tokio::select! {
            why = self.watch(stage, set_readiness) => why,
            never = self.instance.refusal.follow(|| self.report_problem(None)) => match never {},
        }
    }

    /// Whether no port and no check of the user can show that the instance works.
    fn is_unchecked(&self) -> bool {
        let has_observed_ports = self
            .payload
            .mode
            .observation()
            .is_some_and(|it| it.ports.values().any(|all| !all.is_empty()));
        matches!(self.settings.health.probe, Probe::Port)
            && self.settings.to.is_empty()
            && self.payload.port(self.settings).is_none()
            && !has_observed_ports
    }

    /// Follows the instance through the states in the module's comment, and returns why it has to be given up.
    async fn watch(&self, mut stage: Stage, mut set_readiness: impl FnMut(Readiness)) -> String {
        loop {
            if let Err(why) = self.until_ready(stage).await {
                return why;
            }
            self.report_problem(None);
            // In a rolling release, the other machines serve the clients. So this instance counts as ready only once it
            // is steady, and no client meets a release that crashes soon after its start.
            let is_rolling =
                stage == Stage::Trial && self.heartbeat.last_answer_says(|it| it.is_rolling);
            if is_rolling && timeout(ROLLING_PROOF_TIMEOUT, self.prove()).await.is_err() {
                let trouble =
                    self.heartbeat.report.borrow().findings.clone().and_then(|it| it.trouble);
                let why = trouble.as_deref().unwrap_or("its health check fails");
                return format!("it does not work steadily ({why})");
            }
            set_readiness(Readiness::Ready);
            tracing::info!(epoch = self.epoch, "the application is ready");
            let prove = async {
                if !is_rolling {
                    self.prove().await;
                }
                std::future::pending().await
            };
            let interrupted = tokio::select! {
                interrupted = self.until_interrupted(&mut set_readiness) => interrupted,
                interrupted = prove => interrupted,
            };
            self.heartbeat.update_findings(|findings| findings.steady_epoch = None);
            if let Err(why) = interrupted {
                return why;
            }
            set_readiness(Readiness::NotReady);
            stage = Stage::Returning;
        }
    }

    fn query(&self, stage: Stage) -> ConditionQuery {
        ConditionQuery {
            stage,
            is_probed: !matches!(self.settings.health.probe, Probe::Port),
            started_ms: self.started_ms,
            is_active: self.instance.is_active(),
        }
    }

    /// Determines the condition of the instance. A container may close its ports long before it ends, so if somebody is
    /// stopping one, that counts as a restart and not as a failure.
    async fn check(&self, stage: Stage) -> Condition {
        let condition = self.observe(stage).await;
        match (condition, self.payload.project()) {
            (Condition::Down(why), Some(project))
                if self.payload.mode.policy().replaces_original
                    && !matches!(stage, Stage::Starting | Stage::Trial)
                    && project.is_stopping(self.started_ms).await =>
            {
                Condition::Restarting(why)
            }
            (condition, _) => condition,
        }
    }

    /// Asks systemd or Docker about the instance, and then runs the health check.
    async fn observe(&self, stage: Stage) -> Condition {
        let Settings { health, to, options, .. } = &**self.settings;
        let condition = match self.payload.condition(self.query(stage)).await {
            Condition::Unknown(_) if !stage.awaits_readiness() => Condition::Up,
            serving @ (Condition::Up | Condition::Degraded(_)) => serving,
            other => return other,
        };
        let environment = &instance::environment(self.settings, self.epoch);
        let checks = (stage == Stage::Trial).then_some(self.checks);
        let check =
            Check { checks, health, to, proxy_protocol: options.proxy_protocol, environment };
        match check.run().await {
            Ok(()) => condition,
            Err(error) => Condition::Down(error.to_string()),
        }
    }

    /// How long systemd or Docker may work on the instance before its own time to become ready begins.
    fn transition_time(&self, stage: Stage) -> Duration {
        let Some(observed) = self.payload.mode.observation() else { return Duration::ZERO };
        let activation = Duration::from_secs(observed.activation_seconds);
        if stage == Stage::Returning { activation.max(STOP_TIME_MAX) } else { activation }
    }

    /// Checks the instance repeatedly until it is ready. Fails with the reason if it crashes or runs out of time.
    async fn until_ready(&self, stage: Stage) -> Result<(), String> {
        let began = Instant::now();
        let mut limit = self.settings.start_timeout;
        // The limit counts from the end of the transition.
        let mut activated = began;
        let mut degraded_since = None;
        // Docker's count of restarts when a crash was first seen.
        let mut first_restarts = None;
        let mut has_waited = !self.is_unchecked();
        loop {
            let why = match self.check(stage).await {
                Condition::Up if has_waited => return Ok(()),
                Condition::Up => {
                    sleep(UNCHECKED_START_TIME).await;
                    has_waited = true;
                    continue;
                }
                Condition::Degraded(why) => {
                    if degraded_since.get_or_insert_with(Instant::now).elapsed()
                        >= DEGRADED_START_TIME
                        || activated.elapsed() > limit
                    {
                        return if stage == Stage::Trial { Err(why) } else { Ok(()) };
                    }
                    why
                }
                // It may have crashed for want of a part that has only just come up, so it gets one more whole start.
                Condition::Crashed(Some(restarts), why)
                    if restarts <= *first_restarts.get_or_insert(restarts) + 1 =>
                {
                    why
                }
                Condition::Crashed(_, why) => {
                    return Err(format!("it exits before it is ready ({why})"));
                }
                Condition::Restarting(why) if began.elapsed() < self.transition_time(stage) => {
                    activated = Instant::now();
                    why
                }
                Condition::Stopped(why) if stage == Stage::Returning => {
                    self.report_problem(Some(&why));
                    limit = limit.max(STOP_TIME_MAX);
                    why
                }
                Condition::Restarting(why)
                | Condition::Down(why)
                | Condition::Stopped(why)
                | Condition::Unknown(why) => why,
            };
            if activated.elapsed() > limit {
                return Err(format!(
                    "it was not ready within its --start-timeout of {limit:?} ({why})"
                ));
            }
            sleep((began.elapsed() / 20).clamp(START_CHECK_INTERVAL, START_CHECK_INTERVAL_MAX))
                .await;
        }
    }

    /// Waits until the next health check is due. An instance that is out of rotation, and so gets no clients, is
    /// checked more often, and the wait ends when it works again.
    async fn pause(&self, is_out_of_rotation: bool) {
        let recovers = async {
            loop {
                sleep(START_CHECK_INTERVAL_MAX).await;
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

    /// Runs the periodic health checks of a ready instance. Returns when somebody restarts or stops it, and fails after
    /// too many failed checks in a row. If other machines can take its clients, it is not ready from the first failed
    /// check on.
    async fn until_interrupted(
        &self,
        set_readiness: &mut impl FnMut(Readiness),
    ) -> Result<(), String> {
        let health = &self.settings.health;
        let mut failures = 0;
        let mut is_out_of_rotation = false;
        loop {
            if is_out_of_rotation != (self.settings.every_machine && failures > 0) {
                is_out_of_rotation = !is_out_of_rotation;
                set_readiness(if is_out_of_rotation {
                    Readiness::NotReady
                } else {
                    Readiness::Ready
                });
            }
            self.pause(is_out_of_rotation).await;
            match self.check(Stage::Running).await {
                Condition::Up | Condition::Unknown(_) => {
                    failures = 0;
                    self.report_problem(None);
                }
                Condition::Degraded(why) => {
                    failures = 0;
                    self.report_problem(Some(&why));
                }
                Condition::Restarting(_) | Condition::Stopped(_) => return Ok(()),
                Condition::Down(error) | Condition::Crashed(_, error)
                    if failures + 1 >= health.failures_max =>
                {
                    return Err(format!("its health check fails ({error})"));
                }
                Condition::Down(error) | Condition::Crashed(_, error) => {
                    failures += 1;
                    self.report_problem(Some(&error));
                    tracing::warn!(%error, failures, "a health check has failed");
                }
            }
        }
    }

    /// Waits until the instance has been fully working for [`STEADY_TIME`], and then reports and stores that proof.
    async fn prove(&self) {
        let began = Instant::now();
        let mut up_since = began;
        loop {
            sleep(if began.elapsed() < self.settings.start_timeout {
                PROOF_INTERVAL
            } else {
                self.settings.health.interval
            })
            .await;
            match self.payload.condition(self.query(Stage::Proving)).await {
                _ if self.instance.refusal.recent().is_some() => up_since = Instant::now(),
                // The user's own check runs once, because it may be expensive.
                Condition::Up if up_since.elapsed() >= STEADY_TIME => {
                    match self.check(Stage::Proving).await {
                        Condition::Up => break,
                        _ => up_since = Instant::now(),
                    }
                }
                Condition::Up | Condition::Unknown(_) => {}
                Condition::Degraded(why)
                | Condition::Restarting(why)
                | Condition::Crashed(_, why)
                | Condition::Down(why)
                | Condition::Stopped(why) => {
                    up_since = Instant::now();
                    self.report_problem(Some(&why));
                }
            }
        }
        self.heartbeat.update_findings(|findings| {
            findings.steady_epoch = Some(self.epoch);
            findings.is_proven = true;
            findings.trouble = None;
        });
        let settings = Arc::clone(self.settings);
        tokio::task::spawn_blocking(move || store_proof(&settings));
    }

    /// Reports why the instance is not fully working, together with a write that its sandbox has refused recently. With
    /// `None`, it reports only such a write, or else the previous instance's failure until this one is steady.
    fn report_problem(&self, why: Option<&str>) {
        let why = why
            .map(|why| self.instance.refusal.explain(why.to_owned()))
            .or_else(|| self.instance.refusal.recent());
        self.heartbeat.update_findings(|findings| {
            let unsteady = if findings.steady_epoch.is_none() { self.last_failure } else { None };
            findings.trouble = why.as_deref().or(unsteady).map(one_line);
        });
    }
}

/// This file has the revision of the application's definition that has had a steady instance on this machine. It is in
/// the local directory of the installed definition, so a machine that is set up anew has to prove itself again.
const PROOF_FILE: &str = "proven";

/// The path of [`PROOF_FILE`], and the revision that it should have. Returns `None` without an installed definition.
fn proof_location(settings: &Settings) -> Option<(PathBuf, &String)> {
    Some((settings.installation.as_ref()?.directory.join(PROOF_FILE), settings.version.as_ref()?))
}

/// Whether the present definition has had a steady instance on this machine.
pub fn has_proof(settings: &Settings) -> bool {
    proof_location(settings)
        .is_some_and(|(path, revision)| fs::read_to_string(path).is_ok_and(|it| it == *revision))
}

/// Stores that the present definition has had a steady instance on this machine. This call blocks.
fn store_proof(settings: &Settings) {
    if let Some((path, revision)) = proof_location(settings)
        && !has_proof(settings)
        && let Err(error) = fs::write(&path, revision)
    {
        tracing::warn!("cannot write {}: {error}", path.display());
    }
}
