//! Starts one *instance* (one run of the application on this machine), watches it, and stops it.
//!
//! A [`Supervisor`] runs the application while this machine has the *grant*, the leader's permission to do so, whose
//! serial number is `epoch`. Its `payload` is what it runs: a command, systemd units or a Compose project. Its
//! `heartbeat` sends this machine's report to the leader, including the *findings* about the instance, and receives the
//! leader's answers, which renew the grant. The instance runs under a *watchdog*, a process that kills it if the grant
//! expires.
//!
//! The supervisor calls [`Supervisor::run_instance`] for each start. [`Supervisor::watch_instance`] then waits for an
//! [`Interruption`], unless the grant ends first. [`Supervisor::finish_run`] stops the instance according to the cause:
//!
//! | Cause | Open requests are drained | It gets time to stop by itself |
//! |---|---|---|
//! | A restart or a stop was requested | yes | yes |
//! | It is unhealthy, or its containers were replaced | no | yes |
//! | It has exited, or the grant is lost | no | no |
//!
//! After an unhealthy instance, this machine gives up the grant as failed ([`GrantEnd::Failed`]).

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{GrantEnd, RunResult, Supervisor};
use crate::clock::CHECK_INTERVAL;
use crate::compose::replacements;
use crate::confinement::RuleTargets;
use crate::health::Stage;
use crate::heartbeat::Renewal;
use crate::instance::Instance;
use crate::monitor::{Monitor, Readiness};
use crate::watchdog::Task;
use litefs_py_base::applications::{GuardReport, InstanceReport};
use litefs_py_base::clock::unix_ms;

/// What ends the run of an instance while the grant still lasts. Each text is the reason for the user.
enum Interruption {
    /// It has exited by itself.
    Exited(String),
    /// It did not become ready in time, or its health check keeps failing.
    Unhealthy(String),
    /// Somebody has replaced its containers, so it is started again.
    Replaced(String),
    /// An operator has asked for a restart, or a `--local` path (one that stays on this machine) was remounted. The
    /// Landlock rules that confine the instance name inodes, so only a new instance can write to the new mount.
    Restart,
}

impl Supervisor<'_> {
    /// Runs one instance, and fails if the grant ends. The caller then kills whatever is left of the instance.
    /// `last_failure` describes the previous crash, which is reported until this instance has worked for a while.
    pub(super) async fn run_instance(
        &self,
        last_failure: Option<&str>,
    ) -> Result<RunResult, GrantEnd> {
        // The leader's answer names each `litefs-py app restart` by a random number. This start fulfils the latest request,
        // so its number is reported back, and only a different number causes another restart.
        let fulfilled_restart =
            self.heartbeat.renewal.borrow().as_ref().and_then(|renewal| renewal.answer.restart);
        self.heartbeat.update_findings(|findings| findings.restart = fulfilled_restart);
        let writable_inodes = self.prepare_directory().await?;
        tracing::info!(epoch = self.epoch, "starting the application");
        let started_ms = unix_ms();
        // If the application runs on every machine, only the *active* one also runs the Compose services that the user has
        // limited to one machine (`--once`). Otherwise the machine with the grant is always the active one.
        let is_active = self.heartbeat.active_until().is_some();
        let instance =
            self.spawn_watchdog(if is_active { &Task::Active } else { &Task::Secondary })?;
        let monitor = Monitor {
            settings: &self.settings,
            payload: &self.payload,
            heartbeat: self.heartbeat,
            probe_sources: &self.probe_sources,
            epoch: self.epoch,
            started_ms,
            instance: &instance,
            last_failure,
        };

        let mut ready_since = None;
        let on_readiness = |readiness| {
            self.set_readiness(readiness);
            if readiness == Readiness::Ready && ready_since.is_none() {
                ready_since = Some(Instant::now());
            }
        };
        let watching =
            self.watch_instance(&monitor, on_readiness, writable_inodes, fulfilled_restart);
        let interruption = self.while_granted(Some(&instance), Box::pin(watching)).await;
        // The monitor, which runs the health checks, has ended. So its findings are withdrawn: that the instance has
        // worked for a while (`steady_epoch`), and what was wrong with it (`trouble`).
        self.heartbeat.update_findings(|findings| {
            findings.steady_epoch = None;
            findings.trouble = None;
        });
        let ready_for = ready_since.map(|since: Instant| since.elapsed());
        self.finish_run(&instance, interruption, ready_for).await
    }

    /// Watches the monitor's instance, and passes signals on to it, until something interrupts it. `writable_inodes` are the
    /// inodes that its Landlock rules let it write.
    async fn watch_instance(
        &self,
        monitor: &Monitor<'_>,
        on_readiness: impl FnMut(Readiness),
        writable_inodes: RuleTargets,
        fulfilled_restart: Option<u32>,
    ) -> Interruption {
        let instance = monitor.instance;
        let mut signals = self.signals.subscribe();
        // After an update, the first start of the new release is a *trial*: its checks are stricter, and a firewall
        // keeps clients away.
        let stage = if self.is_new_release() { Stage::Trial } else { Stage::Starting };
        let mut unhealthy = pin!(async {
            // The health checks begin only once the instance's watchdog process starts the application. Before that, a
            // check that only asks whether it has not exited would pass.
            match timeout(self.settings.start_timeout, instance.until_starting()).await {
                Ok(()) => monitor.run(stage, on_readiness).await,
                Err(_) => "its watchdog has not started it within --start-timeout".to_owned(),
            }
        });
        let mut remounted = pin!(writable_inodes.until_replaced());
        let mut trial_firewall = pin!(self.maintain_trial_firewall());
        let mut replaced = pin!(self.watch_project());
        let asks_for_restart = |renewal: &Renewal| {
            renewal.answer.restart.is_some_and(|request| Some(request) != fulfilled_restart)
        };
        // `explain` adds the last write that Landlock has refused, which may have caused the failure.
        loop {
            tokio::select! {
                how = instance.exited() => return Interruption::Exited(instance.refused_writes.explain(how)),
                path = &mut remounted => {
                    tracing::info!("starting the application again, so that it can write the new {}", path.display());
                    return Interruption::Restart;
                }
                never = &mut trial_firewall => match never {},
                why = &mut unhealthy => return Interruption::Unhealthy(instance.refused_writes.explain(why)),
                _ = self.heartbeat.until_renewal(asks_for_restart) => return Interruption::Restart,
                why = &mut replaced => return Interruption::Replaced(why),
                signal = signals.recv() => if let Ok(signal) = signal { instance.signal(signal) },
            }
        }
    }

    /// Stops the instance as the table above says. `ready_for` is how long ago it first became ready, if it did.
    async fn finish_run(
        &self,
        instance: &Instance,
        interruption: Result<Interruption, GrantEnd>,
        ready_for: Option<Duration>,
    ) -> Result<RunResult, GrantEnd> {
        let was_ready = ready_for.is_some();
        match interruption {
            Ok(Interruption::Exited(how)) => Ok(RunResult::Crashed { how, ready_for }),
            Ok(Interruption::Restart) => {
                self.drain(instance).await;
                self.stop(instance, was_ready).await;
                Ok(RunResult::StoppedForRestart)
            }
            Ok(Interruption::Replaced(why)) => {
                // This becomes a warning in the status, so that the user learns that the change was undone.
                self.heartbeat.undone_change.send_replace(Some(why.clone()));
                self.stop(instance, was_ready).await;
                Ok(RunResult::Crashed { how: why, ready_for })
            }
            Ok(Interruption::Unhealthy(why)) | Err(GrantEnd::Failed(why)) => {
                self.stop(instance, was_ready).await;
                Err(GrantEnd::Failed(why))
            }
            Err(GrantEnd::Requested) => {
                self.drain(instance).await;
                self.stop(instance, was_ready).await;
                Err(GrantEnd::Requested)
            }
            Err(GrantEnd::Lost) => Err(GrantEnd::Lost),
        }
    }

    /// Lets the instance stop by itself, for as long as the grant and the stop timeout allow.
    async fn stop(&self, instance: &Instance, was_ready: bool) {
        tracing::info!(epoch = self.epoch, "stopping the application");
        // The floating IP address, which moves with the application, is removed first. A client then repeats its SYN
        // until the next machine has the address, instead of being reset.
        self.remove_address();
        self.set_readiness(Readiness::NotReady);
        instance.terminate();
        let deadline = Instant::now() + self.payload.stop_timeout(&self.settings, was_ready);
        while Instant::now() < deadline && !self.is_grant_lost() {
            // The instance's watchdog process kills it when the grant expires, so renewals are still passed on.
            instance.set_deadline(self.grant_deadline());
            if timeout(CHECK_INTERVAL, instance.exited()).await.is_ok() {
                return;
            }
        }
        tracing::warn!(
            epoch = self.epoch,
            "the application has not stopped in time, and is killed"
        );
    }

    /// Watches the Compose project of an application that `litefs-py app add` has taken over, for containers that
    /// somebody else creates. Returns only if those must not stay, with the reason. It also restarts the containers
    /// outside the project that mount its data, such as a backup tool, so that they see the replicated data.
    async fn watch_project(&self) -> String {
        let project = match self.payload.project() {
            Some(project) if self.payload.takeover_directory.is_some() => project,
            _ => return std::future::pending().await,
        };
        let restart_other_containers = async {
            if let Err(error) = project.restart_neighbours_that_mount(&self.payload.places).await {
                tracing::warn!("{error}");
            }
        };
        let watch = async {
            // Until the instance is ready, the containers of an earlier one may be left.
            let is_ready = |report: &GuardReport| {
                report.instance == InstanceReport::Running { epoch: self.epoch, is_ready: true }
            };
            let _ = self.heartbeat.report.subscribe().wait_for(is_ready).await;
            replacements::watch(project, &self.settings).await
        };
        let ((), why) = tokio::join!(restart_other_containers, watch);
        why
    }
}
