//! The main loop of a *guard*, the process that supervises one application on one machine.
//!
//! The cluster's leader decides on which machine the application runs. It gives that machine a *grant*, a permission
//! that expires unless it is renewed. Each grant has an *epoch*, a number that only grows. The guard sends *reports* to
//! the leader through the *node*, the litefs-py daemon on this machine, and each answer says whether it has a grant.
//! While it has one, it runs an *instance* of the application. Otherwise it is a *standby*, ready to take over, unless
//! it reports an *obstacle*: a reason why the application could not start here. [`Guard`] lists the steps.
//!
//! `litefs-py run` calls [`run`] for an application that is started by hand. An application of `litefs-py app add`
//! instead has a *definition*, its description that the cluster stores for all machines, and a systemd service calls
//! [`run`]. When root approves a later revision of the definition, this guard ends, and the caller starts the next one
//! in the same process.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Signal, getpid, set_child_subreaper};
use tokio::sync::{broadcast, watch};
use tokio::time::{sleep, timeout};

use super::address::{FloatingAddress, Sources};
use super::blocking;
use super::compose::RetireScope;
use super::error::GuardError;
use super::forwarder::Forwarder;
use super::guard_process::{GuardProcess, KeptGrant, hold_address};
use super::health::{ProbeSources, first_in_use};
use super::heartbeat::{Heartbeat, Renewal, one_line};
use super::holding;
use super::incomplete_copy::check_complete;
use super::inspector::Inspector;
use super::instance;
use super::isolation;
use super::monitor::has_proof;
use super::node::Node;
use super::payload::{Payload, own_service};
use super::settings::{Settings, WriteBehind};
use super::signals::{SignalAction, Signals};
use super::supervisor::Supervisor;
use litefs_py_base::applications::{GuardFindings, GuardReport, InstanceReport};

/// How long an exiting guard waits for the leader to confirm its exit. Otherwise its grant expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often the network interface of the floating address is checked.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How often the source addresses and routing rules for forwarded clients are refreshed.
const SOURCES_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The pause before a guard looks again at an application that cannot start on its machine.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(3);

/// How many signals can be queued for the application.
const SIGNALS_MAX: usize = 16;

/// Offers this machine to the cluster for one application, and runs the application while the machine has the grant.
///
/// # Life cycle
///
/// 1. [`run`] checks the settings, opens the ports and creates the guard. From then on, the [`Heartbeat`] reports to
///    the node, and the [`Forwarder`] accepts clients and relays them to wherever the application runs.
/// 2. When its first report is accepted, the guard kills what an earlier one has left, and removes the floating address.
/// 3. It waits until the [`Payload`] (the command, units or Compose project) can be *resolved*: found on this machine,
///    with all that it needs. Then it installs the hooks that keep anybody from starting the payload without a grant.
/// 4. It is a standby while the [`Inspector`] finds no obstacle. For each grant, a [`Supervisor`] runs the instance.
/// 5. A signal or a later revision of the definition ends it: it stops the instance, releases the grant and returns. If
///    the node refuses the guard, it returns at once, and the instance's watchdog process kills the instance.
///
/// If the application runs on every machine, a later revision does not end the grant. This guard leaves it with the
/// [`GuardProcess`] ([`Self::epoch_for_next_guard`]). The next guard takes it from there as its `inherited_epoch`, and
/// starts its instance under it.
///
/// # Invariants
///
/// - It kills nothing before it is registered, because until then another guard may be running the application here.
/// - It serves one grant at a time, and only one whose epoch is later than its registration and all that it has served.
/// - It reports that it is idle only when no process of its last instance is left, because that releases the grant.
/// - A frozen guard does no harm. The watchdog process kills the instance when the grant expires, and the kernel removes
///   the floating address when its lifetime ends.
struct Guard {
    settings: Arc<Settings>,
    /// The report that is sent to the leader, and the leader's last answer (a [`Renewal`]).
    heartbeat: Heartbeat,
    /// Relays the clients of `--listen` to the machine that runs the application.
    forwarder: Arc<Forwarder>,
    /// The floating IP address of `--address`, if the application has one.
    address: Option<FloatingAddress>,
    /// It turns true when the guard has to exit, and stays so.
    is_stopping: watch::Sender<bool>,
    /// Why the guard exits, once `is_stopping` is true. It stays `Outdated` unless a signal arrives.
    exit_reason: Cell<GuardExit>,
    /// The signals that are meant for the application.
    signals: broadcast::Sender<Signal>,
    /// The limit of open files that the application gets.
    open_files: Option<u64>,
}

/// Why a guard has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuardExit {
    /// The process got a signal to stop.
    Signalled,
    /// Its definition is no longer the approved one.
    Outdated,
}

/// Runs one guard until it gets a signal to stop, or its definition is outdated. `on_start` is called once the guard
/// has passed its checks and is registered.
pub async fn run(
    settings: Settings,
    process: &mut GuardProcess,
    on_start: impl FnOnce(),
) -> Result<GuardExit, GuardError> {
    let node = Arc::clone(&process.node);
    // Step 1: the checks. If the payload cannot be resolved, a guard that was started by hand exits, unless waiting may
    // help. In all other cases, the guard reports the error as an obstacle, and tries again later.
    let resolved = match resolve(&settings, &*node).await {
        Err(error)
            if settings.mode.policy().exits_on_error
                && !matches!(error, GuardError::Obstacle(_) | GuardError::MissingImage(_)) =>
        {
            return Err(error);
        }
        resolved => resolved,
    };
    let address = floating_address(&settings)?;
    process.listen(&settings, address.as_ref()).await?;
    check_unused(&settings, &*node, address.as_ref()).await?;
    set_child_subreaper(Some(getpid()))
        .map_err(|error| GuardError::system("adopt orphaned processes")(error.into()))?;
    // The previous guard of this process may have left a grant, which a background task has renewed until now.
    let inherited_epoch = match process.kept_grant.take() {
        Some(grant) => Some(grant.pass_on().await),
        None => None,
    };
    // The leader must not count this guard as a standby while it may still wait for the network, systemd or Docker, or
    // has not compared this machine with its definition. A plain command without replicated paths needs none of that.
    let needs_inspection = address.is_some()
        || settings.installation.is_some()
        || !resolved.as_ref().is_ok_and(Payload::is_plain);
    let report = first_report(&settings, process.number, inherited_epoch, needs_inspection);
    let guard = Guard {
        heartbeat: Heartbeat::new(Arc::clone(&node), &settings, report),
        forwarder: Arc::clone(&process.forwarder),
        address,
        is_stopping: watch::Sender::new(false),
        exit_reason: Cell::new(GuardExit::Outdated),
        signals: broadcast::Sender::new(SIGNALS_MAX),
        open_files: process.open_files,
        settings: Arc::new(settings),
    };
    if let Err(error) = &resolved {
        guard.heartbeat.set_obstacle(Some(error));
    }
    process.tell_systemd();
    // A machine that can forward clients to other instances keeps the address even while it has no instance itself.
    // Otherwise the `Supervisor` adds and removes the address together with the instance.
    let lasting_address =
        if guard.settings.forwards_to_other_instances() { guard.address.as_ref() } else { None };
    // Steps 2 to 5 are in `serve`. The other branches run beside it, and only a refusal by the node ends one of them.
    let outcome = tokio::select! {
        never = guard.handle_signals(&mut process.signals) => match never {},
        never = guard.watch_approval() => match never {},
        never = guard.watch_link() => match never {},
        never = hold_address(&guard.heartbeat, lasting_address) => match never {},
        outcome = guard.serve(&*node, resolved.ok(), inherited_epoch, on_start) => outcome,
        error = guard.heartbeat.send_reports() => Err(error),
        error = guard.heartbeat.follow(&guard.settings.node, &guard.forwarder) => Err(error),
    };
    // An error may leave an instance behind. Its watchdog kills it as this process exits, and its address expires.
    outcome?;
    let epoch_for_next_guard = guard.epoch_for_next_guard();
    let Guard { settings, heartbeat, forwarder, address, exit_reason, .. } = guard;
    process.kept_grant = epoch_for_next_guard
        .map(|epoch| KeptGrant::keep(epoch, settings.node.clone(), heartbeat, forwarder, address));
    Ok(exit_reason.get())
}

/// The report with which a guard registers. `guard_number` tells its process from other guards on this machine.
fn first_report(
    settings: &Settings,
    guard_number: u32,
    inherited_epoch: Option<u64>,
    needs_inspection: bool,
) -> GuardReport {
    let installed = settings.installation.as_ref();
    GuardReport {
        guard: guard_number,
        options: settings.options.clone(),
        every_machine: settings.every_machine,
        version: settings.version.clone(),
        // The addresses on which the application itself listens (`--to`): the first one, and all others.
        to: settings.to.first().map(ToString::to_string),
        further_to: settings.to.iter().skip(1).map(ToString::to_string).collect(),
        port: None,
        sources: None,
        // Only `Running` keeps renewing an inherited grant. `Unknown` neither renews nor releases a grant.
        instance: match inherited_epoch {
            Some(epoch) => InstanceReport::Running { epoch, is_ready: false },
            None => InstanceReport::Unknown,
        },
        // Despite its name, this flag means "not a standby", whatever the reason. It is set before the first inspection,
        // while there is an obstacle, and when the guard exits.
        is_leaving: needs_inspection,
        is_cut_off: false,
        obstacle: None,
        // The warnings about what a failover would lose are added later.
        gaps: Vec::new(),
        write_behind: settings.write_behind.is_some(),
        commits_behind: settings.write_behind == Some(WriteBehind::All),
        output_gate: None,
        findings: Some(GuardFindings {
            // Whether this definition has already run steadily on this machine.
            is_proven: has_proof(settings),
            // The applications that have to run on the same machine as this one.
            with: settings.ties(),
            revision: installed.map(|installed| installed.revision),
            definition: installed.and_then(|installed| installed.definition.clone()),
            ..GuardFindings::default()
        }),
    }
}

impl Guard {
    /// Begins the guard's exit on a signal to stop, and passes all other signals on to the instance.
    async fn handle_signals(&self, signals: &mut Signals) -> Infallible {
        loop {
            match signals.receive().await {
                SignalAction::Stop => {
                    self.exit_reason.set(GuardExit::Signalled);
                    self.is_stopping.send_replace(true);
                }
                // The send fails if no instance runs on this machine, and the signal is then dropped.
                SignalAction::PassOn(signal) => _ = self.signals.send(signal),
            }
        }
    }

    /// Begins the guard's exit when the leader names a later revision of the definition than the installed one.
    async fn watch_approval(&self) -> Infallible {
        if let Some(installed) = &self.settings.installation {
            self.heartbeat
                .until(|renewal| {
                    renewal.answer.revision.is_some_and(|approved| approved > installed.revision)
                })
                .await;
            self.is_stopping.send_replace(true);
        }
        std::future::pending().await
    }

    /// Keeps telling the leader whether clients could reach the floating address on this machine.
    async fn watch_link(&self) -> Infallible {
        let Some(address) = &self.address else {
            match std::future::pending::<Infallible>().await {}
        };
        loop {
            let obstacle = address.obstacle();
            if self.heartbeat.report.borrow().is_cut_off != obstacle.is_some() {
                self.heartbeat.report.send_modify(|report| report.is_cut_off = obstacle.is_some());
                if let Some(why) = obstacle {
                    tracing::warn!("clients cannot reach this machine: {why}");
                } else {
                    tracing::info!("clients can reach this machine again");
                }
            }
            sleep(LINK_CHECK_INTERVAL).await;
        }
    }

    /// Keeps telling the forwarder and the node from which source addresses they can connect to the instance, so that
    /// the instance sees the address of the real client where that is possible.
    async fn refresh_sources(&self) -> Infallible {
        let Some(sources) = Sources::from_settings(&self.settings) else {
            match std::future::pending::<Infallible>().await {}
        };
        loop {
            let usable = Some(sources.prepare());
            self.forwarder.sources.send_replace(usable.clone());
            self.heartbeat.report.send_if_modified(|report| {
                let previous = std::mem::replace(&mut report.sources, usable.clone());
                previous != usable
            });
            sleep(SOURCES_CHECK_INTERVAL).await;
        }
    }

    /// Waits for an answer of the leader that `is_wanted` accepts. Returns `None` if the guard has to exit first.
    async fn until(&self, is_wanted: impl Fn(&Renewal) -> bool) -> Option<Renewal> {
        let mut is_stopping = self.is_stopping.subscribe();
        tokio::select! {
            biased;
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => None,
            renewal = self.heartbeat.until(is_wanted) => Some(renewal),
        }
    }

    /// Runs `work` on the guard's settings, on a thread that may block.
    async fn blocking<T: Send + 'static>(
        &self,
        what: &'static str,
        work: impl FnOnce(&Settings) -> io::Result<T> + Send + 'static,
    ) -> Result<T, GuardError> {
        let settings = Arc::clone(&self.settings);
        blocking::run(move || work(&settings)).await.map_err(GuardError::system(what))
    }

    /// Waits until the payload can be resolved on this machine, and reports the obstacle meanwhile. Returns `None` if
    /// the guard has to exit first.
    async fn until_resolved(&self, node: &dyn Node) -> Option<Payload> {
        let mut is_stopping = self.is_stopping.subscribe();
        loop {
            let stopped = is_stopping.wait_for(|is_stopping| *is_stopping);
            if timeout(RESOLVE_RETRY_DELAY, stopped).await.is_ok() {
                return None;
            }
            match resolve(&self.settings, node).await {
                Ok(payload) => return Some(payload),
                Err(error) => self.heartbeat.set_obstacle(Some(&error)),
            }
        }
    }

    /// Carries out steps 2 to 5 of the life cycle. `payload` is `None` if it could not be resolved yet, and
    /// `inherited_epoch` is the grant that the previous guard of this process has left, if any.
    async fn serve(
        &self,
        node: &dyn Node,
        mut payload: Option<Payload>,
        mut inherited_epoch: Option<u64>,
        on_start: impl FnOnce(),
    ) -> Result<(), GuardError> {
        // Step 2. Any answer means that the first report was accepted, so this is the application's only guard here.
        let Some(registered) = self.until(|_| true).await else { return Ok(()) };
        self.blocking("kill the previous instance", |settings| {
            instance::kill_leftovers(settings);
            Ok(())
        })
        .await?;
        // Without a payload, nothing can start under the inherited grant. So it is released as failed.
        if payload.is_none()
            && let Some(epoch) = inherited_epoch.take()
        {
            self.release(epoch, self.obstacle());
        }
        // An earlier guard may have left the floating address. Only a machine with a grant may keep it.
        if inherited_epoch.is_none()
            && let Some(address) = &self.address
        {
            address.remove()?;
        }
        // Step 3. The payload stays `None` only if the guard has to exit while it waits.
        if payload.is_none() {
            payload = self.until_resolved(node).await;
        }
        let Some(payload) = payload.map(Arc::new) else { return Ok(()) };
        self.install(&payload).await?;
        self.heartbeat.report.send_modify(|report| report.port = payload.port(&self.settings));
        on_start();
        // Step 4. The inspector keeps checking this machine, and makes the guard a standby while it finds no obstacle.
        let inspector = Inspector::new(
            &self.settings,
            &payload,
            &self.heartbeat,
            self.address.as_ref(),
            &self.forwarder.dropped_clients,
        );
        // No epoch granted so far is higher than the log index in the first answer. So this guard serves only later
        // epochs, and never takes up a grant that was meant for an earlier guard, apart from the inherited one.
        let epoch_at_registration = registered.answer.index;
        let last_epoch = tokio::select! {
            biased;
            // This comes first, because the sources have to be set before a client can reach an instance.
            never = self.refresh_sources() => match never {},
            last_epoch = self.serve_grants(&payload, epoch_at_registration, inherited_epoch) => last_epoch,
            never = inspector.run() => match never {},
        };
        // Step 5. If the next guard goes on with the grant, the leader is not told of the exit.
        if self.epoch_for_next_guard().is_none()
            && timeout(LEAVE_TIMEOUT, self.leave(last_epoch)).await.is_err()
        {
            tracing::warn!(
                "cannot tell the leader that this guard exits; a lease that it holds will expire"
            );
        }
        Ok(())
    }

    /// Makes each start of the payload depend on a grant, and stops whatever of it is running without one.
    async fn install(&self, payload: &Arc<Payload>) -> Result<(), GuardError> {
        let installed = Arc::clone(payload);
        self.blocking("guard the application", move |settings| {
            installed.install(settings)?;
            installed.kill();
            Ok(())
        })
        .await?;
        // For a Compose project, tell the user what is not replicated, and stop the containers that no guard has started.
        if let Some((_, layout)) = payload.plan.as_deref() {
            for path in &layout.local {
                tracing::info!("{} stays on each machine", path.display());
            }
            for note in &layout.notes {
                tracing::warn!("{note}");
            }
        }
        if let Some(project) = payload.project()
            && let Err(error) =
                project.retire_unguarded(RetireScope::All, payload.installation.is_some()).await
        {
            tracing::warn!("cannot stop the project's earlier containers: {error}");
        }
        Ok(())
    }

    /// The obstacle that the guard is reporting, if any.
    fn obstacle(&self) -> Option<String> {
        self.heartbeat.report.borrow().obstacle.clone()
    }

    /// Releases the grant: tells the leader that no process and no address of this epoch or an earlier one is left.
    /// `failure` says why the application has failed here, if it has.
    fn release(&self, last_epoch: u64, failure: Option<String>) {
        if self.settings.forwards_to_other_instances()
            && let Some(address) = &self.address
            && let Err(error) = address.remove()
        {
            tracing::warn!("{error}");
        }
        self.heartbeat.set_instance(InstanceReport::Idle { last_epoch, failure });
    }

    /// The epoch of the grant that has to outlast this guard, because only its definition is being replaced. Returns
    /// `None` if the grant has to be released, or if the guard is not exiting.
    fn epoch_for_next_guard(&self) -> Option<u64> {
        let InstanceReport::Running { epoch, .. } = self.heartbeat.report.borrow().instance else {
            return None;
        };
        let is_being_replaced =
            *self.is_stopping.borrow() && self.exit_reason.get() == GuardExit::Outdated;
        // The *active* machine is the one with the floating address. Without `--listen`, its clients connect straight to
        // the local instance, which is down between the two guards, and cannot be forwarded elsewhere. So the grant has
        // to end, which moves the address to a machine that serves them.
        let has_direct_clients = self.address.is_some()
            && !self.settings.forwards_to_other_instances()
            && self.heartbeat.last_answer_says(|answer| answer.is_active);
        let is_still_granted = self
            .heartbeat
            .last_answer_says(|answer| answer.epoch == Some(epoch) && !answer.is_ending);
        let keeps_grant = self.settings.every_machine
            && is_being_replaced
            && is_still_granted
            && !has_direct_clients;
        keeps_grant.then_some(epoch)
    }

    /// Waits until the inspector has looked at the machine, and returns the obstacle that it has found, if any.
    async fn until_inspected(&self) -> Option<String> {
        // The first report has `is_leaving` without an obstacle. An inspection either clears the flag, or adds an obstacle.
        let is_inspected = |report: &GuardReport| !report.is_leaving || report.obstacle.is_some();
        // The sender lives as long as `self`.
        let _ = self.heartbeat.report.subscribe().wait_for(is_inspected).await;
        self.obstacle()
    }

    /// Serves one grant after the other: first that of `inherited_epoch` if there is one, and then each whose epoch is
    /// above `last_epoch`. When the guard has to exit, it returns the last epoch that it has served.
    async fn serve_grants(
        &self,
        payload: &Arc<Payload>,
        mut last_epoch: u64,
        inherited_epoch: Option<u64>,
    ) -> u64 {
        // Why the application has failed here under the last grant. The leader gets this when that grant is released.
        let mut failure = None;
        if let Some(epoch) = inherited_epoch {
            failure = match self.until_inspected().await {
                None => self.supervise(payload, epoch).await,
                obstacle => obstacle,
            };
            last_epoch = epoch;
        }
        loop {
            // A grant that the next guard takes over must not be released.
            if failure.is_none() && self.epoch_for_next_guard().is_some() {
                return last_epoch;
            }
            // Tell the leader whether a firewall here could keep clients from a new version until its first health
            // check. Only then can a failed update be rolled back with its data, without losing a client's writes.
            let can_close_ports =
                holding::obstacle(&self.settings, payload, payload.mode.observation()).is_none();
            self.heartbeat.update_findings(|findings| findings.can_close_ports = can_close_ports);
            // Release the last grant, and wait for the next one.
            self.release(last_epoch, failure);
            let granted = self
                .until(|renewal| renewal.answer.epoch.is_some_and(|epoch| epoch > last_epoch))
                .await;
            let Some(epoch) = granted.and_then(|renewal| renewal.answer.epoch) else {
                return last_epoch;
            };
            failure = self.supervise(payload, epoch).await;
            last_epoch = epoch;
        }
    }

    /// Runs the application for one grant. Returns why it has failed here, if it has.
    async fn supervise(&self, payload: &Arc<Payload>, epoch: u64) -> Option<String> {
        let supervisor = Supervisor {
            settings: Arc::clone(&self.settings),
            payload: Arc::clone(payload),
            heartbeat: &self.heartbeat,
            forwarder: &self.forwarder,
            address: if self.settings.forwards_to_other_instances() {
                None
            } else {
                self.address.as_ref()
            },
            is_stopping: &self.is_stopping,
            signals: &self.signals,
            open_files: self.open_files,
            epoch,
            closed_ports: tokio::sync::Mutex::default(),
            checks: ProbeSources::default(),
        };
        supervisor.run().await.map(|why| one_line(&why))
    }

    /// Tells the leader that the guard exits, and returns when the leader has confirmed that it holds no grant. It also
    /// releases a grant that arrives meanwhile.
    async fn leave(&self, mut last_epoch: u64) {
        self.heartbeat.report.send_modify(|report| {
            report.is_leaving = true;
            report.obstacle = None;
        });
        loop {
            // Wait for an answer to a report that announces the exit, and that has either no grant or a new one.
            let is_decisive = |renewal: &Renewal| {
                renewal.report.is_leaving
                    && renewal.answer.epoch.is_none_or(|epoch| epoch > last_epoch)
            };
            let Some(epoch) = self.heartbeat.until(is_decisive).await.answer.epoch else { return };
            last_epoch = epoch;
            self.heartbeat.set_instance(InstanceReport::Idle { last_epoch, failure: None });
        }
    }
}

/// Whether the application has had a grant in this cluster, with the same options as these settings.
async fn has_run(settings: &Settings, node: &dyn Node) -> bool {
    // `watch` waits for a status after the given log index, so with 0 it returns the present one.
    node.watch(0).await.is_ok_and(|status| status.grants > 0 && status.options == settings.options)
}

/// Examines the application on this machine, and returns it as a payload. Fails if it could not start here, or if it
/// would start without data that it has on the local disk. The latter check is skipped for an application with a
/// definition, whose data `app add` has copied to the mount.
pub async fn resolve(settings: &Settings, node: &dyn Node) -> Result<Payload, GuardError> {
    // A test clone of a service needs units of its own before it can be examined. For others, this does nothing.
    isolation::units::install(settings)?;
    let payload = Payload::resolve(settings).await?;
    if settings.mode.policy().has_copied_data {
        return Ok(payload);
    }
    if let Some(project) = payload.project()
        && project.runs_unguarded().await?
        && !has_run(settings, node).await
    {
        let why = "the project is running; litefs-py app add takes it over with its data";
        return Err(GuardError::Input(why.to_owned()));
    }
    // The places are the application's directories that are kept on the mount. Each has to have been copied there, and
    // not by an `app add` that was interrupted.
    if !payload.places.is_empty() {
        check_complete(&settings.data())?;
    }
    payload.places.iter().try_for_each(|place| place.check_copied(&settings.data()))?;
    Ok(payload)
}

/// The floating address of the application, if it has one. Fails if this process could not manage it.
pub fn floating_address(settings: &Settings) -> Result<Option<FloatingAddress>, GuardError> {
    let Some(spec) = settings.address else { return Ok(None) };
    FloatingAddress::new(spec, settings.interface.as_deref()).map(Some)
}

/// Fails if something else has the application's port or floating address. Once the application has run in this
/// cluster, the user of either may be its own instance, so it is no error. That is asked again after each conflict,
/// because another guard may have started the application during the check.
pub async fn check_unused(
    settings: &Settings,
    node: &dyn Node,
    address: Option<&FloatingAddress>,
) -> Result<(), GuardError> {
    let has_run = async || has_run(settings, node).await;
    if has_run().await {
        return Ok(());
    }
    // If this guard is a systemd service, systemd would restart it again and again until the address is free. So such a
    // guard does not exit, and its inspector reports the conflict instead.
    let may_exit = settings.mode.policy().exits_on_error && own_service().is_none();
    if may_exit && let Some(address) = address {
        match address.check_free().await {
            Err(GuardError::AddressInUse(_)) if has_run().await => {}
            checked => checked?,
        }
    }
    match first_in_use(&settings.to).await {
        Some(busy_address) if !has_run().await => Err(GuardError::TargetInUse(busy_address)),
        _ => Ok(()),
    }
}

/// Fails if a guard could not have the floating address, or if another machine has it.
pub async fn check_address(settings: &Settings) -> Result<(), GuardError> {
    match floating_address(settings)? {
        Some(address) => address.check_free().await,
        None => Ok(()),
    }
}
