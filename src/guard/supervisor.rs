//! Runs the application on this machine for as long as one grant lasts.
//!
//! The *guard* is the process that supervises an application on this machine. It may run the application only while it
//! has a *grant*, a permission of the cluster's leader, whose serial number is its *epoch*. The [`Heartbeat`] keeps
//! sending the guard's *report* to the leader, through the local daemon (the *node*). Each answer is a [`Renewal`],
//! which extends the grant and carries the leader's instructions.
//!
//! For each grant, the guard's main loop creates one [`Supervisor`]. That starts the *instance* (the application's
//! processes), restarts it after a crash, and stops it. The instance runs below a *watchdog* process, to which the
//! supervisor passes each renewal as a deadline for killing it.
//!
//! # The first start of a new version
//!
//! An update brings a new *release*. If that fails, the cluster restores the data from before the update, which is safe
//! only if no client has written to the release. So the release is *on trial* until it has passed its first health
//! check, and a firewall closes its ports meanwhile ([`Supervisor::hold_until_passed`]). If the firewall fails, or the
//! release fetches work by itself, the release is *exposed*. The supervisor tells the leader
//! ([`Supervisor::report_exposure`]), which then does not roll the data back.
//!
//! # Rules
//!
//! - **An instance starts on current data, and alone.** An instance starts only after its node has applied the grant,
//!   and after the processes of earlier instances on that machine are gone. Without this, it reads old data, or an
//!   orphaned process writes under the new grant.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{Mutex, broadcast, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::address::FloatingAddress;
use super::clock::{CHECK_INTERVAL, since_boot};
use super::compose::{images, replacements};
use super::confinement::RuleTargets;
use super::drain::DirectClients;
use super::error::GuardError;
use super::forwarder::{Forwarder, GuardGate};
use super::health::{ProbeSources, Stage, first_in_use};
use super::heartbeat::{Heartbeat, Renewal, one_line};
use super::holding::{ClosedPorts, Hold, remove_firewall};
use super::inspector::check_start;
use super::instance::{self, Instance};
use super::monitor::{Monitor, Readiness};
use super::payload::Payload;
use super::restarts::Restarts;
use super::settings::Settings;
use super::sharing;
use super::watchdog::Task;
use litefs_py_base::applications::{ApplicationState, GuardReport, InstanceReport};
use litefs_py_base::clock::unix_ms;
use litefs_py_mesh::output_gate::Counters;

/// How long the node may take to prepare the directory.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a start asks whether the applications of `--with` are running.
const PARTNER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How often a planned stop looks for open requests.
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);

/// Without a quorum, the node does not say whether it has open requests. A stop waits this long for its answer.
const DRAIN_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The grant is no longer renewed if killed processes take longer than this to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a grant ends on this machine.
enum End {
    /// The cluster or a signal to the guard has requested it, so the instance is stopped gracefully.
    Requested,
    /// The grant is gone, or may be, so the instance is killed.
    Lost,
    /// The application cannot run on this machine, for this reason, and should move to another one.
    Failed(String),
}

/// Why one run of the instance has ended while the grant still lasts. Each text is the reason for the user.
enum Outcome {
    /// It has exited by itself.
    Exited(String),
    /// It did not become ready in time, or its health check keeps failing.
    Unhealthy(String),
    /// Somebody has replaced its containers, so it is started again.
    Replaced(String),
    /// An operator has asked for a restart, or a `--local` path was remounted, which needs new Landlock rules.
    Restart,
}

/// An exit of the instance, after which it may be started again.
struct Exit {
    /// The reason for the user, such as the exit status.
    how: String,
    /// How long ago the instance first became ready. `None` if it never did.
    ready_for: Option<Duration>,
}

/// Whether this report tells the leader that the guard can keep all clients from a release on trial. The guard reports
/// an exposure by withdrawing that promise.
fn can_close_ports(report: &GuardReport) -> bool {
    report.findings.as_ref().is_some_and(|findings| findings.can_close_ports)
}

/// Runs the application on this machine for one grant, which `epoch` names.
///
/// # Life cycle
///
/// 1. It waits until the node has caught up with the application's directory, and until the applications of `--with`
///    run. The first instance of a release also waits for the release command, such as a migration.
/// 2. It starts an [`Instance`], which a [`Monitor`] watches. One that exits is started again while [`Restarts`] allows
///    it.
/// 3. It comes to an [`End`]. Unless the grant is lost, the instance first gets time to stop by itself. Before a
///    planned stop, it also gets time to answer its open requests.
/// 4. It kills what is left, and removes the floating IP address.
///
/// # Invariants
///
/// - There is one instance at most: all processes of one have ended before the next starts.
/// - The watchdog's deadline is the end of the last renewal of this epoch, unless the user has given `--keep-running`.
///   The address lives no longer than that renewal in either case.
/// - New clients are forwarded to the instance only while it is ready.
/// - Until the Raft log says that a release on trial has passed, no client is forwarded to it, and a firewall closes
///   its ports. If they cannot be closed, the log records that the release is *exposed* before the instance starts, or
///   before its failure is reported. It also records that before the instance gets an answer from outside.
pub struct Supervisor<'a> {
    pub settings: Arc<Settings>,
    /// What is run: a command, systemd units or a Compose project.
    pub payload: Arc<Payload>,
    pub heartbeat: &'a Heartbeat,
    /// Relays the clients of `--listen` to the instance.
    pub forwarder: &'a Forwarder,
    /// The floating IP address, if the supervisor has to add and remove it together with the instance. It is `None` if
    /// there is none, or if the guard's main loop keeps it even without an instance.
    pub address: Option<&'a FloatingAddress>,
    /// It turns true when the guard has to exit.
    pub is_stopping: &'a watch::Sender<bool>,
    /// The signals that are meant for the application.
    pub signals: &'a broadcast::Sender<Signal>,
    /// The limit of open files that the application gets. `None` leaves the limit as it is.
    pub open_files: Option<u64>,
    pub epoch: u64,
    /// The firewall in front of the instance, during a trial or a [drain](Self::drain). `None` while the ports are open.
    pub closed_ports: Mutex<Option<ClosedPorts>>,
    /// The source addresses of the guard's own health checks, which must not be taken for clients.
    pub checks: ProbeSources,
}

impl Supervisor<'_> {
    /// Serves the grant, and returns when no process and no address is left. Returns the reason if the application
    /// cannot run on this machine.
    pub async fn run(&self) -> Option<String> {
        let end = self.run_instances().await;
        self.remove_address();
        // If a trial ends without a pass, the leader may roll the data back. So before that can happen, check that the
        // firewall was in place for the whole time.
        if self.is_on_trial()
            && let Some(ports) = self.closed_ports.lock().await.as_mut()
            && let Err(error) = ports.check_stayed_closed(&self.probe_sources()).await
        {
            self.report_exposure(&error).await;
        }
        self.open_ports().await;
        // Connections whose answers still wait for this grant's writes have to fail now (see `open_output_gate`).
        if let Some(gate) = self.forwarder.gate.borrow().as_ref() {
            gate.end();
        }
        self.heartbeat.update_findings(|findings| findings.trouble = None);
        match end {
            End::Requested => {
                tracing::info!(epoch = self.epoch, "the application has stopped here");
                // The leader may have requested the stop because clients cannot reach the floating address here. That
                // is then returned as the failure, so that the status shows it.
                if !self.settings.every_machine {
                    return self.address.and_then(FloatingAddress::obstacle);
                }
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

    /// Prepares the start, and then runs one instance after the other until the grant ends.
    async fn run_instances(&self) -> End {
        if let Err(end) = self.prepare().await {
            return end;
        }
        if self.is_on_trial() {
            // If the guard has promised the leader to keep all work from the release, the firewall also holds back the
            // answers to the instance's own connections, through which it could fetch work, as from a queue.
            let has_promised = can_close_ports(&self.last_renewal().await.report);
            let hold = if has_promised { Hold::ClientsAndAnswers } else { Hold::Clients };
            if let Err(error) = self.close_ports(hold).await {
                self.report_exposure(&error).await;
            }
        } else {
            let name = self.settings.name.clone();
            // A killed guard may have left its firewall. Removing it returns no error.
            let _ = spawn_blocking(move || remove_firewall(&name)).await;
        }
        if let Err(end) = self.run_release_command().await {
            return end;
        }
        // Start the instance again after each exit, until the grant ends or `restarts` gives up.
        let mut restarts = Restarts::default();
        let mut last_failure = None;
        loop {
            let ran = self.run_instance(last_failure.as_deref()).await;
            self.kill().await;
            let Exit { how, ready_for } = match ran {
                Ok(Some(exit)) => exit,
                // A requested restart is no failure. Its drain has closed the ports, so they are opened again.
                Ok(None) => {
                    self.open_ports().await;
                    continue;
                }
                Err(end) => return end,
            };
            if let Some(end) = self.reason_to_end() {
                return end;
            }
            // A new release gets one start, because each further one would run its migrations again.
            let delay = if self.is_new_release() { None } else { restarts.after_exit(ready_for) };
            let Some(delay) = delay else {
                let when =
                    if ready_for.is_some() { "keeps crashing" } else { "exits before it is ready" };
                return End::Failed(format!("it {when} ({how})"));
            };
            tracing::warn!(epoch = self.epoch, "the application has exited ({how}); restarting it");
            // A single crash of an instance that had worked is only logged. Anything worse is shown in the status.
            last_failure = restarts
                .is_failing()
                .then(|| one_line(&format!("it had to be started again ({how})")));
            self.heartbeat.update_findings(|findings| findings.trouble.clone_from(&last_failure));
            self.set_readiness(Readiness::NotReady);
            if let Err(end) = self.while_granted(None, sleep(delay)).await {
                return end;
            }
        }
    }

    /// Waits until the node shows everything that earlier instances have committed, so that the next one reads no old
    /// data. Then it waits for the applications of `--with`, and checks that the application's ports are free.
    async fn prepare(&self) -> Result<(), End> {
        // The answer has an obstacle, a reason why the instance cannot start yet, until the node has caught up.
        let is_prepared = |renewal: &Renewal| renewal.answer.obstacle.is_none();
        let prepared = timeout(PREPARE_TIMEOUT, self.heartbeat.until(is_prepared));
        if self.while_granted(None, prepared).await?.is_err() {
            let obstacle = self.last_renewal().await.answer.obstacle;
            return Err(End::Failed(obstacle.unwrap_or_default()));
        }
        self.open_output_gate();
        self.set_readiness(Readiness::NotReady);
        self.while_granted(None, self.until_partners_run()).await?;
        // If another program has one of the application's ports, the clients would be forwarded to that program.
        match first_in_use(&self.settings.to).await {
            Some(busy_address) => {
                Err(End::Failed(GuardError::TargetInUse(busy_address).to_string()))
            }
            None => Ok(()),
        }
    }

    /// Opens the *output gate* that the node offers with `--write-behind`, and reports that. The gate holds the
    /// application's answers to clients until a quorum has the writes before them. Until the node gets this report, it
    /// lets no write return early, because an answer could overtake that write.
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
        let id = counters.as_ref().map(Counters::id);
        let gate = counters.map(|counters| GuardGate::new(Arc::clone(node), self.epoch, counters));
        self.forwarder.gate.send_replace(gate);
        self.heartbeat.report.send_modify(|report| report.output_gate = id);
    }

    /// Checks that the instance may start, creates its directory, and records which container images run on the data.
    /// Returns the inodes that a command's Landlock rules will refer to. A rule stays with its inode, so the command has
    /// to be restarted if a writable path later leads to another one.
    async fn prepare_start(&self) -> Result<RuleTargets, End> {
        let checked = self.while_granted(None, check_start(&self.settings, &self.payload)).await?;
        let images = checked.map_err(|error| End::Failed(error.to_string()))?;
        let settings = Arc::clone(&self.settings);
        let payload = Arc::clone(&self.payload);
        let has_other_instances = settings.every_machine && !self.is_on_trial();
        let making = spawn_blocking(move || -> std::io::Result<_> {
            // The instances on other machines use the same files. So those must not be a database server's, and
            // their owners must not be changed to this machine's user ids.
            if has_other_instances {
                sharing::check_servers(&settings, &payload).map_err(std::io::Error::other)?;
                sharing::check_owners(&settings, &payload)?;
            }
            instance::prepare_data_directory(&settings, &payload)?;
            if let Some(data) = settings.data_with_images()
                && !images.is_empty()
            {
                // A failed rolling update goes back to the older images on the same data. The record has to follow.
                if settings.rolls() && images::first_older(&images, &data).is_some() {
                    settings.forget_images().map_err(std::io::Error::other)?;
                }
                images::record(&images, &data)?;
            }
            if payload.units().is_some() {
                // A service gets later mounts by propagation (`mount_namespaces(7)`), so nothing has to be watched.
                return Ok(RuleTargets::default());
            }
            Ok(payload.confinement.writable().map_or_default(RuleTargets::from_writable))
        });
        let made = self.while_granted(None, making).await?;
        made.unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| End::Failed(format!("its directory cannot be used: {error}")))
    }

    /// Spawns a watchdog that runs `task`.
    fn start(&self, task: &Task) -> Result<Instance, End> {
        let Self { settings, payload, epoch, open_files, .. } = self;
        let started =
            Instance::start(settings, payload, task, *epoch, self.deadline(), *open_files);
        started.map_err(|error| End::Failed(format!("it cannot be started: {error}")))
    }

    /// Runs `--release-command`, such as a migration, to its end, if this machine has the first instance of a release.
    async fn run_release_command(&self) -> Result<(), End> {
        let is_due = self.heartbeat.last_answer_says(|answer| answer.is_first_of_release);
        let command = match &self.settings.release_command {
            Some(command) if is_due => command.clone(),
            _ => return Ok(()),
        };
        let run = async {
            self.prepare_start().await?;
            tracing::info!(epoch = self.epoch, "running the release command");
            let process = self.start(&Task::Release(command))?;
            let limit = self.settings.start_timeout;
            let ended = async {
                tokio::select! {
                    ended = timeout(limit, process.exited()) => ended,
                    never = self.hold_until_passed() => match never {},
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
            Err(End::Failed(why))
        };
        let outcome = Box::pin(run).await;
        self.kill().await;
        outcome
    }

    /// Starts one instance, and watches it until it ends. Returns `None` if it was stopped for a requested restart, and
    /// an error if the grant ends. `last_failure` describes the previous exit, which is reported until this instance is
    /// stable.
    async fn run_instance(&self, last_failure: Option<&str>) -> Result<Option<Exit>, End> {
        // The node announces each `litefs-py app restart` with a random number. This start fulfils the latest request,
        // so its number is reported back, and only a different number causes another restart.
        let fulfilled_restart =
            self.heartbeat.renewal.borrow().as_ref().and_then(|renewal| renewal.answer.restart);
        self.heartbeat.update_findings(|findings| findings.restart = fulfilled_restart);
        let rule_targets = self.prepare_start().await?;
        tracing::info!(epoch = self.epoch, "starting the application");
        let started_ms = unix_ms();
        // If the application runs on every machine, only the *active* one also runs the services of `--once`. Otherwise
        // the machine with the grant is always the active one.
        let is_active = self.heartbeat.active_until().is_some();
        let instance = self.start(if is_active { &Task::Active } else { &Task::Further })?;
        let mut ready_since = None;
        // Watch the instance, and pass signals on to it, until something ends this run.
        let watched = async {
            let mut signals = self.signals.subscribe();
            let monitor = Monitor {
                settings: &self.settings,
                payload: &self.payload,
                heartbeat: self.heartbeat,
                checks: &self.checks,
                epoch: self.epoch,
                started_ms,
                instance: &instance,
                last_failure,
            };
            let stage = if self.is_new_release() { Stage::Trial } else { Stage::Starting };
            let monitoring = monitor.run(stage, |readiness| {
                self.set_readiness(readiness);
                if readiness == Readiness::Ready && ready_since.is_none() {
                    ready_since = Some(Instant::now());
                }
            });
            let mut unhealthy = pin!(async {
                // The health checks begin only once the watchdog starts the application. Before that, a check that
                // only asks whether it has not exited would pass.
                match timeout(self.settings.start_timeout, instance.until_starting()).await {
                    Ok(()) => monitoring.await,
                    Err(_) => "its watchdog has not started it within --start-timeout".to_owned(),
                }
            });
            let mut remounted = pin!(rule_targets.until_replaced());
            let mut trial_firewall = pin!(self.hold_until_passed());
            let mut replaced = pin!(self.watch_project());
            let asks_for_restart = |renewal: &Renewal| {
                renewal.answer.restart.is_some_and(|request| Some(request) != fulfilled_restart)
            };
            // `refusal.explain` adds the last write that the sandbox has refused, which may have caused the failure.
            loop {
                tokio::select! {
                    how = instance.exited() => return Outcome::Exited(instance.refusal.explain(how)),
                    path = &mut remounted => {
                        tracing::info!("starting the application again, so that it can write the new {}", path.display());
                        return Outcome::Restart;
                    }
                    never = &mut trial_firewall => match never {},
                    why = &mut unhealthy => return Outcome::Unhealthy(instance.refusal.explain(why)),
                    _ = self.heartbeat.until(asks_for_restart) => return Outcome::Restart,
                    why = &mut replaced => return Outcome::Replaced(why),
                    signal = signals.recv() => if let Ok(signal) = signal { instance.signal(signal) },
                }
            }
        };
        let outcome = self.while_granted(Some(&instance), Box::pin(watched)).await;
        // What the monitor has reported about the instance's health is no longer true.
        self.heartbeat.update_findings(|findings| {
            findings.steady_epoch = None;
            findings.trouble = None;
        });
        let ready_for = ready_since.map(|since: Instant| since.elapsed());
        // Stop the instance gracefully, if it still runs. The caller then kills whatever is left.
        let end = match outcome {
            Ok(Outcome::Exited(how)) => return Ok(Some(Exit { how, ready_for })),
            Ok(Outcome::Restart) => {
                self.drain(&instance).await;
                self.stop(&instance, ready_for.is_some()).await;
                return Ok(None);
            }
            Ok(Outcome::Replaced(why)) => {
                // This becomes a warning in the status, so that the user learns that the change was undone.
                self.heartbeat.undone_change.send_replace(Some(why.clone()));
                self.stop(&instance, ready_for.is_some()).await;
                return Ok(Some(Exit { how: why, ready_for }));
            }
            Ok(Outcome::Unhealthy(why)) => End::Failed(why),
            Err(end) => end,
        };
        // The grant ends. Only a planned stop waits for open requests, and a lost grant leaves no time for any stop.
        if matches!(end, End::Requested) {
            self.drain(&instance).await;
        }
        if !matches!(end, End::Lost) {
            self.stop(&instance, ready_for.is_some()).await;
        }
        Err(end)
    }

    /// Watches the Compose project of an application that `litefs-py app add` has taken over, for containers that
    /// somebody else creates. Returns only if those must not stay, with the reason. It also restarts the containers
    /// outside the project that mount its data, such as a backup tool, so that they see the replicated data.
    async fn watch_project(&self) -> String {
        let project = match self.payload.project() {
            Some(project) if self.payload.installation.is_some() => project,
            _ => return std::future::pending().await,
        };
        let restart_readers = async {
            if let Err(error) = project.restart_readers(&self.payload.places).await {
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
        let ((), why) = tokio::join!(restart_readers, watch);
        why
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

    /// The leader's last answer, with the report that it answers. It waits only if there has been none yet.
    async fn last_renewal(&self) -> Renewal {
        self.heartbeat.until(|_| true).await
    }

    /// The addresses from which the guard's own health checks have connected.
    fn probe_sources(&self) -> Vec<std::net::SocketAddr> {
        self.checks.borrow().clone()
    }

    /// Tells the node that the instance takes no new connections, and installs the firewall unless it is there already.
    async fn close_ports(&self, hold: Hold) -> std::io::Result<()> {
        self.heartbeat.update_findings(|findings| findings.has_closed_ports = true);
        self.update_forwarder_draining();
        let mut ports = self.closed_ports.lock().await;
        if ports.is_none() {
            *ports = Some(ClosedPorts::close(&self.settings, &self.payload, hold).await?);
        }
        Ok(())
    }

    /// Undoes [`Self::close_ports`]. It does no harm if the ports are open.
    async fn open_ports(&self) {
        let mut ports = self.closed_ports.lock().await;
        if let Some(ports) = ports.as_ref() {
            ports.open().await;
        }
        self.heartbeat.update_findings(|findings| findings.has_closed_ports = false);
        self.update_forwarder_draining();
        *ports = None;
    }

    /// Puts the forwarder's relays into draining mode while the ports are closed, as the node does with its own relays.
    fn update_forwarder_draining(&self) {
        self.forwarder.requests.set_draining(self.heartbeat.report.borrow().has_closed_ports());
    }

    /// Tells the leader that clients could reach the release on trial, so that a failure does not roll back what they
    /// have written. Returns when the Raft log has recorded that, or when the grant is lost.
    async fn report_exposure(&self, why: &std::io::Error) {
        if can_close_ports(&self.heartbeat.report.borrow()) {
            tracing::warn!("clients can reach the new release before it has passed: {why}");
            self.heartbeat.update_findings(|findings| findings.can_close_ports = false);
        }
        // An answer to a report without the promise shows that the log has recorded the exposure.
        let mut logged = pin!(self.heartbeat.until(|renewal| !can_close_ports(&renewal.report)));
        while !self.is_lost() && timeout(CHECK_INTERVAL, &mut logged).await.is_err() {}
    }

    /// Keeps the firewall up to date while the release is on trial, and opens the ports when it has passed. It never
    /// returns.
    async fn hold_until_passed(&self) -> Infallible {
        let mut passed = pin!(self.heartbeat.until(|renewal| !renewal.answer.is_on_trial));
        // This never ends, also if the ports are open already.
        let maintain_firewall = async {
            let mut ports = self.closed_ports.lock().await;
            while let Some(ports) = ports.as_mut() {
                ports.until_due().await;
                if let Err(error) = ports.check_and_update(&self.probe_sources()).await {
                    self.report_exposure(&error).await;
                    // Once the log has recorded the exposure, the instance's own connections may get their answers.
                    if !can_close_ports(&self.last_renewal().await.report) {
                        ports.admit_answers().await;
                    }
                }
            }
            drop(ports);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            _ = &mut passed => {}
            () = maintain_firewall => {}
        }
        self.open_ports().await;
        std::future::pending().await
    }

    /// Prepares a planned stop: makes new connections wait, and returns when the open requests are answered, or the stop
    /// timeout is over.
    async fn drain(&self, instance: &Instance) {
        // The forwarder has a local route only while the instance is ready and not on trial.
        let has_clients = self.forwarder.route.borrow().local.is_some();
        if !has_clients {
            return;
        }
        let stop_timeout = self.payload.stop_timeout(&self.settings, has_clients);
        self.set_readiness(Readiness::NotReady);
        let drained = timeout(stop_timeout, self.until_answered(stop_timeout));
        // The grant has to be renewed meanwhile. This ends only if it is lost.
        let keep_running = async {
            let mut renewals = self.heartbeat.renewal.subscribe();
            while !self.is_lost() {
                if timeout(CHECK_INTERVAL, renewals.changed()).await.is_ok() {
                    // This fails only if the floating address cannot be held. The instance can still answer other clients.
                    let _ = self.pass_on_renewal(Some(instance));
                }
            }
        };
        tokio::select! {
            drained = drained => if drained.is_err() {
                tracing::warn!(epoch = self.epoch, "the application has not answered all requests in time");
            },
            () = keep_running => {}
            _ = instance.exited() => {}
        }
    }

    /// Closes the ports, and returns when no request is open. A request's *silence* is the time since it last made
    /// progress. One that has been silent for longer than `silence_max` is not waited for. Requests come in three ways:
    /// relayed by the node from other machines, directly to the instance's own port, or through the forwarder.
    async fn until_answered(&self, silence_max: Duration) {
        if let Err(error) = self.close_ports(Hold::Clients).await {
            tracing::debug!(%error, "direct clients can connect until the stop");
        }
        let (settings, payload) = (Arc::clone(&self.settings), Arc::clone(&self.payload));
        let found = spawn_blocking(move || Arc::new(DirectClients::find(&settings, &payload)));
        let Ok(direct) = found.await else { return };
        loop {
            let mut renewals = self.heartbeat.renewal.subscribe();
            // An empty change sends a report at once. While the report says that the ports are closed, the node's answer
            // has the shortest silence among the requests that it relays, or `None` if none is open.
            self.heartbeat.report.send_modify(|_| ());
            let knows_closed_ports = |renewal: &Option<Renewal>| {
                renewal.as_ref().is_some_and(|renewal| renewal.report.has_closed_ports())
            };
            let answer = async {
                renewals.changed().await.ok()?;
                renewals
                    .wait_for(knows_closed_ports)
                    .await
                    .ok()?
                    .as_ref()?
                    .answer
                    .request_silence_ms
            };
            let relayed_silence_ms = timeout(DRAIN_ANSWER_TIMEOUT, answer).await.ok().flatten();
            let direct = Arc::clone(&direct);
            let silences = [
                relayed_silence_ms.map(Duration::from_millis),
                spawn_blocking(move || direct.shortest_silence()).await.ok().flatten(),
                self.forwarder.requests.shortest_silence(),
            ];
            if silences.into_iter().flatten().all(|silence| silence > silence_max) {
                return;
            }
            sleep(DRAIN_INTERVAL).await;
        }
    }

    /// Lets the instance stop by itself, for as long as the grant and the stop timeout allow.
    async fn stop(&self, instance: &Instance, was_ready: bool) {
        tracing::info!(epoch = self.epoch, "stopping the application");
        // The address goes first. A client then repeats its SYN until the next machine has it, instead of being reset.
        self.remove_address();
        self.set_readiness(Readiness::NotReady);
        instance.terminate();
        let deadline = Instant::now() + self.payload.stop_timeout(&self.settings, was_ready);
        while Instant::now() < deadline && !self.is_lost() {
            instance.set_deadline(self.deadline());
            if timeout(CHECK_INTERVAL, instance.exited()).await.is_ok() {
                return;
            }
        }
        tracing::warn!(
            epoch = self.epoch,
            "the application has not stopped in time, and is killed"
        );
    }

    /// Kills all processes of the instance, and returns when they are gone.
    async fn kill(&self) {
        self.forwarder.route.send_modify(|route| route.local = None);
        let payload = Arc::clone(&self.payload);
        let mut killed = spawn_blocking(move || payload.kill_with_descendants());
        if timeout(KILL_TIMEOUT, &mut killed).await.is_err() {
            tracing::warn!(
                epoch = self.epoch,
                "a process of the application does not end; it may be waiting for the mount"
            );
            // Reporting `Unknown` stops the renewals. The grant expires, so another machine need not wait for this one.
            self.heartbeat.set_instance(InstanceReport::Unknown);
            self.remove_address();
            let _ = killed.await;
        }
        // If the application's port still answers, some process has survived, and the user gets a warning. A Compose
        // project is not checked, because Docker's proxy closes its port only some time after the container's end.
        if self.payload.project().is_none() {
            self.heartbeat.surviving_port.send_replace(first_in_use(&self.settings.to).await);
        }
    }

    /// Runs `work` unless the grant ends first. Meanwhile it passes each renewal on to the watchdog of `instance`, and to
    /// the floating address. `instance` is `None` while nothing runs.
    async fn while_granted<T>(
        &self,
        instance: Option<&Instance>,
        work: impl Future<Output = T>,
    ) -> Result<T, End> {
        let mut work = pin!(work);
        let mut renewals = self.heartbeat.renewal.subscribe();
        let mut is_stopping = self.is_stopping.subscribe();
        renewals.mark_changed();
        loop {
            if let Some(end) = self.reason_to_end() {
                return Err(end);
            }
            tokio::select! {
                biased;
                _ = renewals.changed() => self.pass_on_renewal(instance)?,
                _ = is_stopping.changed() => {}
                value = &mut work => return self.reason_to_end().map_or(Ok(value), Err),
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Extends the watchdog's deadline after a renewal. On the active machine, it also starts the services of `--once`,
    /// and extends the lifetime of the floating address.
    fn pass_on_renewal(&self, instance: Option<&Instance>) -> Result<(), End> {
        let Some(instance) = instance else { return Ok(()) };
        let Some(until) = self.granted_until() else { return Ok(()) };
        instance.set_deadline(self.deadline());
        self.admit_clients();
        if self.heartbeat.active_until().is_none() {
            return Ok(());
        }
        instance.activate();
        let Some(address) = self.address else { return Ok(()) };
        let held = address.hold(until.saturating_sub(since_boot()));
        held.map_err(|error| End::Failed(error.to_string()))
    }

    /// The time since boot at which the grant expires. Returns `None` if the leader says that this epoch is over.
    fn granted_until(&self) -> Option<Duration> {
        let renewal = self.heartbeat.renewal.borrow();
        let renewal = renewal.as_ref()?;
        (renewal.answer.epoch == Some(self.epoch)).then_some(renewal.until)
    }

    /// The time since boot at which the instance has to be dead, unless the grant is renewed. With `--keep-running`, the
    /// grant never expires by time, and only the leader's answer ends it.
    fn deadline(&self) -> Duration {
        match self.granted_until() {
            None => Duration::ZERO,
            Some(_) if self.settings.options.keep_running => Duration::MAX,
            Some(until) => until,
        }
    }

    /// Whether the grant has expired or was revoked.
    fn is_lost(&self) -> bool {
        since_boot() >= self.deadline()
    }

    /// Why the grant has to end now. Returns `None` if it goes on.
    fn reason_to_end(&self) -> Option<End> {
        if self.is_lost() {
            return Some(End::Lost);
        }
        let is_ending = self.heartbeat.last_answer_says(|answer| answer.is_ending);
        (is_ending || *self.is_stopping.borrow()).then_some(End::Requested)
    }

    /// Tells the leader and the forwarder whether the instance is ready for clients.
    fn set_readiness(&self, readiness: Readiness) {
        let is_ready = readiness == Readiness::Ready;
        self.heartbeat.set_instance(InstanceReport::Running { epoch: self.epoch, is_ready });
        self.admit_clients();
    }

    fn is_on_trial(&self) -> bool {
        self.heartbeat.last_answer_says(|answer| answer.is_on_trial)
    }

    /// Whether the instance belongs to a release that has not proven itself, so that its failure fails the release. That
    /// is one on trial, or one that is *rolling*: replacing the instances of all machines, one after the other.
    fn is_new_release(&self) -> bool {
        self.heartbeat.last_answer_says(|answer| answer.is_on_trial || answer.is_rolling)
    }

    /// Lets the forwarder send clients to the instance if that is ready and not on trial, and stops that otherwise.
    fn admit_clients(&self) {
        let ready = InstanceReport::Running { epoch: self.epoch, is_ready: true };
        let is_open = self.heartbeat.report.borrow().instance == ready && !self.is_on_trial();
        let local_epoch = is_open.then_some(self.epoch);
        self.forwarder.route.send_if_modified(|route| {
            let previous = std::mem::replace(&mut route.local, local_epoch);
            previous != local_epoch
        });
    }

    fn remove_address(&self) {
        if let Some(address) = self.address
            && let Err(error) = address.remove()
        {
            tracing::warn!("{error}");
        }
    }
}
