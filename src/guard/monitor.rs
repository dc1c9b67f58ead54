//! Watches one instance: when it is ready, when it has proven to be steady, and when it has to be given up.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::health::{Check, Checks, Condition, Inquiry, Probe, STEADY_TIME, Stage};
use super::heartbeat::{Heartbeat, one_line};
use super::instance::Instance;
use super::payload::Payload;
use super::settings::Settings;
use super::{instance, proof};

/// During the start, the health is checked at an interval that grows between these two.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const START_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// An instance of which nothing can be checked is ready when it has not exited for this long.
const UNCHECKED_START_TIME: Duration = Duration::from_secs(1);

/// A degraded instance gets this long to become whole, and then serves as it is, unless it is on trial.
const DEGRADED_START_TIME: Duration = Duration::from_secs(30);

/// An instance of a rolling release has failed if it is not steady this long after its first passed check.
const ROLLING_PROOF_TIMEOUT: Duration = Duration::from_secs(30);

/// An instance that somebody has stopped is left alone for this long, which is enough for most backups.
const STOP_TIME_MAX: Duration = Duration::from_mins(15);

/// An instance is looked at this often until it is steady, but only for the time of a start.
const PROOF_INTERVAL: Duration = Duration::from_millis(500);

/// Whether an instance can serve clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    NotReady,
}

pub struct Monitor<'a> {
    pub settings: &'a Arc<Settings>,
    pub payload: &'a Payload,
    pub heartbeat: &'a Heartbeat,
    pub checks: &'a Checks,
    pub epoch: u64,
    /// The Unix time at which the instance was started.
    pub started_ms: u64,
    pub instance: &'a Instance,
    /// How its predecessor has ended, if that is a sign of trouble until this one is steady.
    pub last_failure: Option<&'a str>,
}

impl Monitor<'_> {
    /// Returns why the instance has to be given up. It tells `set_readiness` whenever that changes.
    pub async fn run(&self, stage: Stage, set_readiness: impl FnMut(Readiness)) -> String {
        tokio::select! {
            why = self.watch(stage, set_readiness) => why,
            never = self.instance.refusal.follow(|| self.set_trouble(None)) => match never {},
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

    async fn watch(&self, mut stage: Stage, mut set_readiness: impl FnMut(Readiness)) -> String {
        loop {
            if let Err(why) = self.until_ready(stage).await {
                return why;
            }
            self.set_trouble(None);
            // The other machines serve the clients, so these need not meet a release that crashes soon after its start.
            let is_rolling = stage == Stage::Trial && self.heartbeat.was_told(|it| it.is_rolling);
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
            self.heartbeat.note(|findings| findings.steady_epoch = None);
            if let Err(why) = interrupted {
                return why;
            }
            set_readiness(Readiness::NotReady);
            stage = Stage::Returning;
        }
    }

    fn inquiry(&self, stage: Stage) -> Inquiry {
        Inquiry {
            stage,
            is_probed: !matches!(self.settings.health.probe, Probe::Port),
            started_ms: self.started_ms,
            is_active: self.instance.is_active(),
        }
    }

    /// A container may close its ports long before it ends, which is no failure if somebody is stopping it.
    async fn check(&self, stage: Stage) -> Condition {
        let condition = self.observe(stage).await;
        let project =
            self.payload.project().filter(|_| self.payload.mode.policy().replaces_original);
        match (condition, project) {
            (Condition::Down(why), Some(project))
                if !matches!(stage, Stage::Starting | Stage::Trial)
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
        let condition = match self.payload.condition(self.inquiry(stage)).await {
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

    async fn until_ready(&self, stage: Stage) -> Result<(), String> {
        let began = Instant::now();
        let mut limit = self.settings.start_timeout;
        // The limit counts from the end of the transition.
        let mut activated = began;
        let mut degraded_since = None;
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
                    self.set_trouble(Some(&why));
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

    /// Waits until the next health check is due. An instance that gets no clients meanwhile is checked more often, and the
    /// wait ends when it works again.
    async fn pause(&self, is_shunned: bool) {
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
            () = recovers, if is_shunned => {}
        }
    }

    /// Returns when somebody restarts or stops the instance. Fails when it is unhealthy. If other machines can take its
    /// clients, it is not ready from the first failed check on.
    async fn until_interrupted(
        &self,
        set_readiness: &mut impl FnMut(Readiness),
    ) -> Result<(), String> {
        let health = &self.settings.health;
        let mut failures = 0;
        let mut is_shunned = false;
        loop {
            if is_shunned != (self.settings.every_machine && failures > 0) {
                is_shunned = !is_shunned;
                set_readiness(if is_shunned { Readiness::NotReady } else { Readiness::Ready });
            }
            self.pause(is_shunned).await;
            match self.check(Stage::Running).await {
                Condition::Up | Condition::Unknown(_) => {
                    failures = 0;
                    self.set_trouble(None);
                }
                Condition::Degraded(why) => {
                    failures = 0;
                    self.set_trouble(Some(&why));
                }
                Condition::Restarting(_) | Condition::Stopped(_) => return Ok(()),
                Condition::Down(error) | Condition::Crashed(_, error)
                    if failures + 1 >= health.failures_max =>
                {
                    return Err(format!("its health check fails ({error})"));
                }
                Condition::Down(error) | Condition::Crashed(_, error) => {
                    failures += 1;
                    self.set_trouble(Some(&error));
                    tracing::warn!(%error, failures, "a health check has failed");
                }
            }
        }
    }

    /// Reports when the instance has been fully working for [`STEADY_TIME`].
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
            match self.payload.condition(self.inquiry(Stage::Proving)).await {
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
                    self.set_trouble(Some(&why));
                }
            }
        }
        self.heartbeat.note(|findings| {
            findings.steady_epoch = Some(self.epoch);
            findings.is_proven = true;
            findings.trouble = None;
        });
        let settings = Arc::clone(self.settings);
        tokio::task::spawn_blocking(move || proof::store(&settings));
    }

    fn set_trouble(&self, why: Option<&str>) {
        let why = why
            .map(|why| self.instance.refusal.explain(why.to_owned()))
            .or_else(|| self.instance.refusal.recent());
        self.heartbeat.note(|findings| {
            let unsteady = self.last_failure.filter(|_| findings.steady_epoch.is_none());
            findings.trouble = why.as_deref().or(unsteady).map(one_line);
        });
    }
}
