//! Runs the instance for as long as one grant lasts: it starts it, restarts it after a crash, and stops it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{broadcast, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::address::FloatingAddress;
use super::clock::{CHECK_INTERVAL, since_boot};
use super::compose::Project;
use super::error::GuardError;
use super::forwarder::Forwarder;
use super::health::{Check, Condition, Probe, first_in_use};
use super::heartbeat::{Heartbeat, Renewal};
use super::instance::{self, Instance};
use super::payload::Payload;
use super::restarts::Restarts;
use super::settings::Settings;
use litefs_py_base::applications::InstanceReport;

/// How long the node may take to prepare the directory.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// During the start, the health is checked at an interval that grows between these two.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const START_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Before a planned stop, requests that are under way get this long to finish.
const DRAIN_TIME: Duration = Duration::from_millis(100);

/// The grant is no longer renewed if killed processes take longer than this to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a grant ends on this machine.
enum End {
    /// The cluster or a signal to the guard has requested it, so the instance is stopped gracefully.
    Requested,
    /// The grant is gone, or may be, so the instance is killed.
    Lost,
    Failed(String),
}

pub struct Supervisor<'a> {
    pub settings: Arc<Settings>,
    pub payload: Arc<Payload>,
    pub heartbeat: &'a Heartbeat,
    pub forwarder: &'a Forwarder,
    pub address: Option<&'a FloatingAddress>,
    /// It turns true when the guard has to exit.
    pub is_stopping: &'a watch::Sender<bool>,
    /// The signals that are meant for the application.
    pub signals: &'a broadcast::Sender<Signal>,
    pub open_files: Option<u64>,
    pub epoch: u64,
}

impl Supervisor<'_> {
    /// Returns when no process and no address is left, with the reason if the application has failed here.
    pub async fn run(&self) -> Option<String> {
        let end = self.run_instances().await;
        self.remove_address();
        match end {
            End::Requested => {
                tracing::info!(epoch = self.epoch, "the application has stopped here");
                // If that is why it has to move, the status shows it.
                return self.address.and_then(FloatingAddress::obstacle);
            }
            End::Lost => tracing::warn!(
                epoch = self.epoch,
                "the lease was not renewed; the application was killed"
            ),
            End::Failed(why) => {
                tracing::error!(epoch = self.epoch, "the application has failed here: {why}");
                return Some(why);
            }
        }
        None
    }

    async fn run_instances(&self) -> End {
        if let Err(end) = self.prepare().await {
            return end;
        }
        let mut restarts = Restarts::default();
        loop {
            let ran = self.run_instance().await;
            self.kill().await;
            let (how, ready_for) = match ran {
                Ok(exit) => exit,
                Err(end) => return end,
            };
            if let Some(end) = self.end_by_renewal() {
                return end;
            }
            let Some(delay) = restarts.after_exit(ready_for) else {
                let when =
                    if ready_for.is_some() { "keeps crashing" } else { "exits before it is ready" };
                return End::Failed(format!("it {when} ({how})"));
            };
            tracing::warn!(epoch = self.epoch, "the application has exited ({how}); restarting it");
            self.set_ready(false);
            if let Err(end) = self.while_granted(None, sleep(delay)).await {
                return end;
            }
        }
    }

    /// Rule 56: waits until the node shows everything that earlier instances have committed.
    async fn prepare(&self) -> Result<(), End> {
        let is_prepared = |renewal: &Renewal| renewal.answer.obstacle.is_none();
        let prepared = timeout(PREPARE_TIMEOUT, self.heartbeat.until(is_prepared));
        if self.while_granted(None, prepared).await?.is_err() {
            let obstacle = self.heartbeat.until(|_| true).await.answer.obstacle;
            return Err(End::Failed(obstacle.unwrap_or_default()));
        }
        self.set_ready(false);
        // Otherwise the clients would be sent to whatever listens there.
        let in_use = first_in_use(&self.settings.to).await;
        in_use.map_or(Ok(()), |to| Err(End::Failed(GuardError::TargetInUse(to).to_string())))
    }

    /// Runs the instance until it exits. Returns how, and for how long it had been ready.
    async fn run_instance(&self) -> Result<(String, Option<Duration>), End> {
        let (settings, payload) = (Arc::clone(&self.settings), Arc::clone(&self.payload));
        let mut images = None;
        if let Some(project) = self.payload.project() {
            let checked = self.while_granted(None, project.check(settings.data_of_own_images()));
            images = Some(checked.await?.map_err(|error| End::Failed(error.to_string()))?);
        }
        let making = spawn_blocking(move || {
            instance::make_directory(&settings, &payload)?;
            let record = images.zip(settings.data_of_own_images());
            record.iter().try_for_each(|(images, data)| Project::record(images, data))
        });
        let made = self.while_granted(None, making).await?;
        let failed = |what: &str, error: std::io::Error| End::Failed(format!("{what}: {error}"));
        made.unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| failed("its directory cannot be created", error))?;
        tracing::info!(epoch = self.epoch, "starting the application");
        let instance = Instance::start(
            &self.settings,
            &self.payload,
            self.epoch,
            self.deadline(),
            self.open_files,
        );
        let instance = instance.map_err(|error| failed("it cannot be started", error))?;
        let mut ready_since = None;
        let watched = async {
            let mut signals = self.signals.subscribe();
            let mut unhealthy = pin!(self.watch_health(&mut ready_since));
            loop {
                tokio::select! {
                    () = instance.exited() => return None,
                    why = &mut unhealthy => return Some(why),
                    signal = signals.recv() => if let Ok(signal) = signal { instance.signal(signal) },
                }
            }
        };
        let end = match self.while_granted(Some(&instance), watched).await {
            Ok(None) => {
                return Ok((instance.outcome().await, ready_since.map(|at: Instant| at.elapsed())));
            }
            Ok(Some(why)) => End::Failed(why),
            Err(end) => end,
        };
        if !matches!(end, End::Lost) {
            self.stop(&instance).await;
        }
        Err(end)
    }

    /// Asks systemd or Docker about the instance, and then runs the health check.
    async fn check_health(&self, is_starting: bool) -> Condition {
        let Settings { health, to, options, .. } = &*self.settings;
        let is_probed = !matches!(health.probe, Probe::Port);
        match self.payload.condition(is_starting, is_probed).await {
            Condition::Up => {}
            Condition::Unknown(_) if !is_starting => {}
            other => return other,
        }
        let environment = &instance::environment(&self.settings, self.epoch);
        let check = Check { health, to, proxy_protocol: options.proxy_protocol, environment };
        check
            .run()
            .await
            .map_or_else(|error| Condition::Down(error.to_string()), |()| Condition::Up)
    }

    /// Returns why the instance is unhealthy.
    async fn watch_health(&self, ready_since: &mut Option<Instant>) -> String {
        loop {
            if let Err(why) = self.until_ready().await {
                return why;
            }
            ready_since.get_or_insert_with(Instant::now);
            self.set_ready(true);
            tracing::info!(epoch = self.epoch, "the application is ready");
            if let Err(why) = self.until_restart().await {
                return why;
            }
            self.set_ready(false);
        }
    }

    async fn until_ready(&self) -> Result<(), String> {
        let (started, start_timeout) = (Instant::now(), self.settings.start_timeout);
        while let Condition::Restarting(why) | Condition::Down(why) | Condition::Unknown(why) =
            self.check_health(true).await
        {
            if started.elapsed() > start_timeout {
                return Err(format!("it was not ready within {start_timeout:?} ({why})"));
            }
            sleep((started.elapsed() / 20).clamp(START_CHECK_INTERVAL, START_CHECK_INTERVAL_MAX))
                .await;
        }
        Ok(())
    }

    /// Returns when somebody restarts the instance, and fails when it is unhealthy.
    async fn until_restart(&self) -> Result<(), String> {
        let (health, mut failures) = (&self.settings.health, 0);
        loop {
            sleep(health.interval).await;
            match self.check_health(false).await {
                Condition::Up | Condition::Unknown(_) => failures = 0,
                Condition::Restarting(_) => return Ok(()),
                Condition::Down(error) if failures + 1 >= health.failures_max => {
                    return Err(format!("its health check fails ({error})"));
                }
                Condition::Down(error) => {
                    failures += 1;
                    tracing::warn!(%error, failures, "a health check has failed");
                }
            }
        }
    }

    /// Lets the instance stop by itself, for as long as the grant and the stop timeout allow.
    async fn stop(&self, instance: &Instance) {
        tracing::info!(epoch = self.epoch, "stopping the application");
        // The address goes first. A client then repeats its SYN until the next machine has it, instead of being reset.
        if self.address.is_some() {
            let mut open = self.forwarder.open.subscribe();
            let _ = timeout(DRAIN_TIME, open.wait_for(|open| *open == 0)).await;
            self.remove_address();
        }
        self.set_ready(false);
        sleep(DRAIN_TIME).await;
        instance.terminate();
        let deadline = Instant::now() + self.payload.stop_timeout(&self.settings);
        while Instant::now() < deadline && !self.is_lost() {
            instance.run_until(self.deadline());
            if timeout(CHECK_INTERVAL, instance.exited()).await.is_ok() {
                return;
            }
        }
        tracing::warn!(
            epoch = self.epoch,
            "the application has not stopped in time, and is killed"
        );
    }

    async fn kill(&self) {
        self.forwarder.route.send_modify(|route| route.local = None);
        let payload = Arc::clone(&self.payload);
        let mut killed = spawn_blocking(move || instance::kill(&payload));
        if timeout(KILL_TIMEOUT, &mut killed).await.is_err() {
            tracing::warn!(
                epoch = self.epoch,
                "a process of the application does not end; it may be waiting for the mount"
            );
            // The grant then expires, so that another machine does not have to wait for this one.
            self.heartbeat.set_instance(InstanceReport::Unknown);
            self.remove_address();
            let _ = killed.await;
        }
        // Docker's proxy closes its port only some time after the container's end.
        if self.payload.project().is_none() {
            self.heartbeat.survivor.send_replace(first_in_use(&self.settings.to).await);
        }
    }

    /// Runs `work` unless the grant ends first. Meanwhile it passes each renewal on to the watchdog and the address.
    async fn while_granted<T>(
        &self,
        instance: Option<&Instance>,
        work: impl Future<Output = T>,
    ) -> Result<T, End> {
        let (mut work, mut renewals) = (pin!(work), self.heartbeat.renewal.subscribe());
        let mut is_stopping = self.is_stopping.subscribe();
        renewals.mark_changed();
        loop {
            if let Some(end) = self.end_by_renewal() {
                return Err(end);
            }
            tokio::select! {
                biased;
                _ = renewals.changed() => self.pass_on_renewal(instance)?,
                _ = is_stopping.changed() => {}
                value = &mut work => return self.end_by_renewal().map_or(Ok(value), Err),
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    fn pass_on_renewal(&self, instance: Option<&Instance>) -> Result<(), End> {
        let (Some(instance), Some(until)) = (instance, self.granted_until()) else { return Ok(()) };
        instance.run_until(self.deadline());
        let held =
            self.address.map_or(Ok(()), |address| address.hold(until.saturating_sub(since_boot())));
        held.map_err(|error| End::Failed(error.to_string()))
    }

    /// `None`: the leader says that this epoch is over.
    fn granted_until(&self) -> Option<Duration> {
        let renewal = self.heartbeat.renewal.borrow();
        renewal.as_ref().filter(|it| it.answer.epoch == Some(self.epoch)).map(|it| it.until)
    }

    /// When the instance has to be dead, unless the grant is renewed.
    fn deadline(&self) -> Duration {
        let keep_running = self.settings.options.keep_running;
        self.granted_until()
            .map_or(Duration::ZERO, |until| if keep_running { Duration::MAX } else { until })
    }

    fn is_lost(&self) -> bool {
        since_boot() >= self.deadline()
    }

    fn end_by_renewal(&self) -> Option<End> {
        if self.is_lost() {
            return Some(End::Lost);
        }
        let is_ending =
            self.heartbeat.renewal.borrow().as_ref().is_some_and(|it| it.answer.is_ending);
        (is_ending || *self.is_stopping.borrow()).then_some(End::Requested)
    }

    fn set_ready(&self, is_ready: bool) {
        self.heartbeat.set_instance(InstanceReport::Running { epoch: self.epoch, is_ready });
        self.forwarder.route.send_modify(|route| route.local = is_ready.then_some(self.epoch));
    }

    fn remove_address(&self) {
        if let Some(Err(error)) = self.address.map(FloatingAddress::remove) {
            tracing::warn!("{error}");
        }
    }
}
