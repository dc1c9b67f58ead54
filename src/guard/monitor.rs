//! Watches the health of one *instance*, which is one run of the application on this machine.
//!
//! The *guard*, the process that supervises the application, creates a [`Monitor`] for each instance that it starts. The
//! monitor asks systemd or Docker for the instance's [`Condition`], and runs the user's health check. [`Monitor::watch`]
//! follows the instance through these steps:
//!
//! 1. [`Monitor::until_ready`] waits for the first passed check. The instance is then *ready*, and can get clients.
//! 2. [`Monitor::prove_steady`] waits until it is *steady*: fully working for [`STEADY_TIME`]. That proves that the
//!    application can run on this machine, which is reported to the Raft leader and stored in a file.
//! 3. Meanwhile and afterwards, [`Monitor::until_interrupted`] runs the periodic checks. If somebody stops or restarts
//!    the instance, as a backup does, it goes back to step 1, with [`Stage::Returning`].
//!
//! The instance is given up if it does not become ready in time, or if too many checks in a row fail.
//!
//! The first start of a new release has [`Stage::Trial`], and is judged more strictly. A *rolling* release replaces the
//! instances of an application that runs on every machine, one after the other.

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

/// An instance that works only in part gets this long to work fully. After that it counts as ready anyway, or during
/// [`Stage::Trial`] as failed.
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
    /// The guard's link to the leader, which carries the monitor's findings and has the leader's last answer.
    pub heartbeat: &'a Heartbeat,
    /// Collects the source addresses of the health checks during [`Stage::Trial`]. No client may reach the instance then,
    /// and the checks must not be taken for clients.
    pub checks: &'a ProbeSources,
    /// The number of the grant, the leader's permission under which the instance runs.
    pub epoch: u64,
    /// The Unix time at which the instance was started.
    pub started_ms: u64,
    /// The handle of the instance. Its `refusal` has the last write that the instance's sandbox has refused.
    pub instance: &'a Instance,
    /// How the previous instance has ended, if that should be reported as a problem until this one is steady.
    pub last_failure: Option<&'a str>,
}

impl Monitor<'_> {
    /// Watches the instance until it has to be given up, and returns the reason. `stage` is the one in which it begins. It
    /// calls `set_readiness` whenever the readiness changes, and reports each write that the instance's sandbox refuses.
    pub async fn run(&self, stage: Stage, set_readiness: impl FnMut(Readiness)) -> String {
        tokio::select! {
            why = self.watch(stage, set_readiness) => why,
            never = self.instance.refusal.follow(|| self.report_problem(None)) => match never {},
        }
    }

    /// Whether there is neither a known port nor a health check of the user that could show that the instance works.
    fn has_nothing_to_check(&self) -> bool {
        // `litefs-py app add` may have observed ports when it took the application over.
        let has_observed_ports = self
            .payload
            .mode
            .observation()
            .is_some_and(|observed| observed.ports.values().any(|ports| !ports.is_empty()));
        // `Probe::Port` is the default, and tries the first address of `--to`.
        matches!(self.settings.health.probe, Probe::Port)
            && self.settings.to.is_empty()
            && self.payload.port(self.settings).is_none()
            && !has_observed_ports
    }

    /// Follows the instance through the steps in the module's comment, and returns why it has to be given up.
    async fn watch(&self, mut stage: Stage, mut set_readiness: impl FnMut(Readiness)) -> String {
        loop {
            if let Err(why) = self.until_ready(stage).await {
                return why;
            }
            self.report_problem(None);
            // In a rolling release, the other machines serve the clients. So this instance counts as ready only once it
            // is steady, and no client meets a release that crashes soon after its start.
            let is_rolling = stage == Stage::Trial
                && self.heartbeat.last_answer_says(|answer| answer.is_rolling);
            if is_rolling && timeout(ROLLING_PROOF_TIMEOUT, self.prove_steady()).await.is_err() {
                // `trouble` is what `report_problem` has reported last.
                let trouble = self
                    .heartbeat
                    .report
                    .borrow()
                    .findings
                    .clone()
                    .and_then(|findings| findings.trouble);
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
                outcome = self.until_interrupted(&mut set_readiness) => outcome,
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

    /// What the code for units and for Compose projects needs to know to determine a [`Condition`].
    fn query(&self, stage: Stage) -> ConditionQuery {
        ConditionQuery {
            stage,
            is_probed: !matches!(self.settings.health.probe, Probe::Port),
            started_ms: self.started_ms,
            is_active: self.instance.is_active(),
        }
    }

    /// Like [`Self::condition_and_probe`], but it takes a failure for a restart if somebody is stopping a container. A
    /// container may close its ports long before it ends.
    async fn check(&self, stage: Stage) -> Condition {
        let condition = self.condition_and_probe(stage).await;
        match (condition, self.payload.project()) {
            // Users keep running their own Docker commands only on a project that `app add` has taken over.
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

    /// Asks systemd or Docker about the instance. If they say that it serves clients, it also runs the health check.
    async fn condition_and_probe(&self, stage: Stage) -> Condition {
        let Settings { health, to, options, .. } = &**self.settings;
        let condition = match self.payload.condition(self.query(stage)).await {
            // A ready instance is not failed only because systemd or Docker does not answer.
            Condition::Unknown(_) if !stage.awaits_readiness() => Condition::Up,
            serving @ (Condition::Up | Condition::Degraded(_)) => serving,
            other => return other,
        };
        let check = Check {
            environment: &instance::environment(self.settings, self.epoch),
            sources: (stage == Stage::Trial).then_some(self.checks),
            health,
            app_addresses: to,
            proxy_protocol: options.proxy_protocol,
        };
        match check.run().await {
            Ok(()) => condition,
            Err(error) => Condition::Down(error.to_string()),
        }
    }

    /// How long the instance may be in [`Condition::Restarting`] before the start timeout begins to count. That is the
    /// time that the units allow for their start, as `app add` has observed it, and more after somebody's stop.
    fn restart_allowance(&self, stage: Stage) -> Duration {
        let Some(observed) = self.payload.mode.observation() else { return Duration::ZERO };
        let unit_start_time = Duration::from_secs(observed.activation_seconds);
        if stage == Stage::Returning { unit_start_time.max(STOP_TIME_MAX) } else { unit_start_time }
    }

    /// Checks the instance repeatedly until it is ready. Fails with the reason if it crashes or runs out of time.
    async fn until_ready(&self, stage: Stage) -> Result<(), String> {
        let began = Instant::now();
        let mut limit = self.settings.start_timeout;
        // The limit counts from this time, which moves on while systemd or Docker is still restarting the instance.
        let mut limit_since = began;
        let mut degraded_since = None;
        // Docker's count of restarts when a crash was first seen.
        let mut restarts_at_first_crash = None;
        let mut must_survive_first = self.has_nothing_to_check();
        loop {
            // Each arm that does not return yields the reason why the instance is not ready yet. The arms with a
            // condition have to come before those for the same variant without one.
            let why = match self.check(stage).await {
                Condition::Up if must_survive_first => {
                    sleep(UNCHECKED_START_TIME).await;
                    must_survive_first = false;
                    continue;
                }
                Condition::Up => return Ok(()),
                Condition::Degraded(why) => {
                    let degraded_for = degraded_since.get_or_insert_with(Instant::now).elapsed();
                    if degraded_for >= DEGRADED_START_TIME || limit_since.elapsed() > limit {
                        return if stage == Stage::Trial { Err(why) } else { Ok(()) };
                    }
                    why
                }
                // A container may have crashed because another one that it needs has only just come up. So it fails only
                // when Docker has restarted it twice more, which gives it one whole further start.
                Condition::Crashed(Some(restarts), why)
                    if restarts <= *restarts_at_first_crash.get_or_insert(restarts) + 1 =>
                {
                    why
                }
                Condition::Crashed(_, why) => {
                    return Err(format!("it exits before it is ready ({why})"));
                }
                Condition::Restarting(why) if began.elapsed() < self.restart_allowance(stage) => {
                    limit_since = Instant::now();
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
            if limit_since.elapsed() > limit {
                return Err(format!(
                    "it was not ready within its --start-timeout of {limit:?} ({why})"
                ));
            }
            // The pause is 5% of the time so far, so a quick start is noticed at once, and a slow one costs few checks.
            sleep((began.elapsed() / 20).clamp(START_CHECK_INTERVAL, START_CHECK_INTERVAL_MAX))
                .await;
        }
    }

    /// Waits until the next periodic check is due. An instance that is out of rotation, and so gets no clients, is
    /// checked meanwhile, and the wait ends early when it works again.
    async fn until_check_is_due(&self, is_out_of_rotation: bool) {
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

    /// Runs the periodic health checks of a ready instance. Returns `Ok` when somebody restarts or stops it, and fails
    /// after too many failed checks in a row.
    async fn until_interrupted(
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
    async fn prove_steady(&self) {
        let began = Instant::now();
        let mut up_since = began;
        loop {
            let is_early = began.elapsed() < self.settings.start_timeout;
            sleep(if is_early { PROOF_INTERVAL } else { self.settings.health.interval }).await;
            match self.payload.condition(self.query(Stage::Proving)).await {
                // An instance whose sandbox has recently refused a write is not fully working, whatever its condition.
                _ if self.instance.refusal.recent().is_some() => up_since = Instant::now(),
                // The user's health check may be expensive, so it runs only at the end of the time.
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

    /// Sets the `trouble` in the guard's report, which says why the instance is not fully working. It is the first of
    /// these that exists, and is cleared if none does:
    ///
    /// 1. `why`, together with a write that the sandbox has refused recently;
    /// 2. such a refused write alone;
    /// 3. the previous instance's failure, until this one is steady.
    fn report_problem(&self, why: Option<&str>) {
        let problem = match why {
            Some(why) => Some(self.instance.refusal.explain(why.to_owned())),
            None => self.instance.refusal.recent(),
        };
        self.heartbeat.update_findings(|findings| {
            let previous_failure =
                if findings.steady_epoch.is_none() { self.last_failure } else { None };
            findings.trouble = problem.as_deref().or(previous_failure).map(one_line);
        });
    }
}

/// This file has the revision of the application's *definition*, its description that all machines share, with which
/// this machine has had a steady instance. It is on the local disk, beside the machine's copy of the definition, so a
/// machine that is set up anew has to prove itself again.
const PROOF_FILE: &str = "proven";

/// The path of [`PROOF_FILE`], and the revision that it should have. Returns `None` without an installed definition.
fn proof_location(settings: &Settings) -> Option<(PathBuf, &String)> {
    // For an application with a definition, `version` is the revision.
    Some((settings.installation.as_ref()?.directory.join(PROOF_FILE), settings.version.as_ref()?))
}

/// Whether the present definition has had a steady instance on this machine.
pub fn has_proof(settings: &Settings) -> bool {
    proof_location(settings).is_some_and(|(path, revision)| {
        fs::read_to_string(path).is_ok_and(|stored| stored == *revision)
    })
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
