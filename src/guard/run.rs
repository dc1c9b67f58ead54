//! The main loop of a guard: it checks its settings, registers, serves one grant after the other, and leaves.

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use rustix::process::{Signal, getpid, set_child_subreaper};
use tokio::sync::{broadcast, watch};
use tokio::time::{sleep, timeout};

use super::address::{FloatingAddress, Sources};
use super::blocking;
use super::compose::Retire;
use super::error::GuardError;
use super::forwarder::Forwarder;
use super::health::Checks;
use super::heartbeat::{Heartbeat, Renewal, one_line};
use super::holding;
use super::inspector::Inspector;
use super::instance;
use super::node::Node;
use super::payload::Payload;
use super::preflight::{check_unused, floating_address, resolve};
use super::proof;
use super::replacement::{KeptGrant, hold_address};
use super::settings::{Settings, WriteBehind};
use super::signals::{Meaning, Signals};
use super::station::Station;
use super::supervisor::Supervisor;
use litefs_py_base::applications::{GuardFindings, GuardReport, InstanceReport};

/// How long a guard that exits waits for the leader to hear of it. Otherwise its grant expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

const SOURCES_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The pause before a guard looks again at an application that cannot start on its machine.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(3);

/// How many signals can wait to be passed on.
const SIGNALS_MAX: usize = 16;

/// Offers this machine to the cluster for one application, and runs the application while the machine has the grant.
///
/// # Life cycle
///
/// 1. [`run`] makes the checks of [`preflight`](super::preflight), opens the ports and creates the guard. From then on,
///    the [`Heartbeat`] reports to the node, and the [`Forwarder`] accepts clients.
/// 2. When its first report is accepted, the guard kills what an earlier one has left, and removes the floating address.
/// 3. It waits until the [`Payload`] can be resolved, and installs it, so that nothing starts it without a grant.
/// 4. It is a standby while the [`Inspector`] finds no obstacle. For each grant, a [`Supervisor`] runs the instance.
/// 5. A signal or a later approval ends it: it stops the instance, releases the grant and returns. If the node refuses it, it returns at
///    once, and the watchdog kills the instance as the process exits.
///
/// If the application runs on every machine, a later approval does not end the grant. The [`Station`] keeps that for the
/// next guard, which starts its instance under it.
///
/// # Invariants
///
/// - It kills nothing before it is registered, because until then another guard may be running the application here.
/// - It serves one grant at a time, and only one whose epoch is later than its registration and all that it has served.
/// - It reports that it is idle only when no process of its last instance is left, because that releases the grant.
/// - No instance depends on it to end in time: the watchdog has the deadline, and the kernel the address's lifetime.
struct Guard {
    settings: Arc<Settings>,
    heartbeat: Heartbeat,
    forwarder: Arc<Forwarder>,
    address: Option<FloatingAddress>,
    /// It turns true when the guard has to exit, and stays so.
    is_stopping: watch::Sender<bool>,
    /// Why it exits, once it has to.
    departure: Cell<Departure>,
    /// The signals that are meant for the application.
    signals: broadcast::Sender<Signal>,
    /// The limit of open files that the application gets.
    open_files: Option<u64>,
}

/// Why a guard has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    Signalled,
    /// Its definition is no longer the approved one.
    Outdated,
}

/// `on_start` is called once the guard has passed its checks and is registered.
pub async fn run(
    settings: Settings,
    station: &mut Station,
    on_start: impl FnOnce(),
) -> Result<Departure, GuardError> {
    let node = Arc::clone(&station.node);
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
    station.listen(&settings, address.as_ref()).await?;
    check_unused(&settings, &*node, address.as_ref()).await?;
    set_child_subreaper(Some(getpid()))
        .map_err(|error| GuardError::system("adopt orphaned processes")(error.into()))?;
    let kept_epoch = OptionFuture::from(station.kept_grant.take().map(KeptGrant::pass_on)).await;
    let first = GuardReport {
        guard: station.number,
        options: settings.options.clone(),
        every_machine: settings.every_machine,
        version: settings.version.clone(),
        to: settings.to.first().map(ToString::to_string),
        further_to: settings.to.iter().skip(1).map(ToString::to_string).collect(),
        port: None,
        sources: None,
        instance: kept_epoch.map_or(InstanceReport::Unknown, |epoch| InstanceReport::Running {
            epoch,
            is_ready: false,
        }),
        // It would otherwise be listed as a standby while it still waits for systemd, Docker or the network, or before it
        // has compared this machine with its definition.
        is_leaving: address.is_some()
            || settings.installation.is_some()
            || !resolved.as_ref().is_ok_and(Payload::is_plain),
        is_cut_off: false,
        obstacle: None,
        gaps: Vec::new(),
        write_behind: settings.write_behind.is_some(),
        commits_behind: settings.write_behind == Some(WriteBehind::All),
        output_gate: None,
        findings: Some(GuardFindings {
            is_proven: proof::exists(&settings),
            with: settings.ties(),
            revision: settings.installation.as_ref().map(|it| it.revision),
            definition: settings.installation.as_ref().and_then(|it| it.definition.clone()),
            ..GuardFindings::default()
        }),
    };
    let guard = Guard {
        heartbeat: Heartbeat::new(Arc::clone(&node), &settings, first),
        forwarder: Arc::clone(&station.forwarder),
        address,
        is_stopping: watch::Sender::new(false),
        departure: Cell::new(Departure::Outdated),
        signals: broadcast::Sender::new(SIGNALS_MAX),
        open_files: station.open_files,
        settings: Arc::new(settings),
    };
    if let Err(error) = &resolved {
        guard.heartbeat.set_obstacle(Some(error));
    }
    station.tell_systemd();
    let lasting_address =
        guard.address.as_ref().filter(|_| guard.settings.forwards_to_other_instances());
    let outcome = tokio::select! {
        never = guard.obey(&mut station.signals) => match never {},
        never = guard.watch_approval() => match never {},
        never = guard.watch_link() => match never {},
        never = hold_address(&guard.heartbeat, lasting_address) => match never {},
        outcome = guard.serve(&*node, resolved.ok(), kept_epoch, on_start) => outcome,
        error = guard.heartbeat.beat() => Err(error),
        error = guard.heartbeat.follow(&guard.settings.node, &guard.forwarder) => Err(error),
    };
    // If an instance is left, its watchdog kills it as this process exits, and its address expires.
    outcome?;
    let kept_epoch = guard.kept_epoch();
    let Guard { settings, heartbeat, forwarder, address, departure, .. } = guard;
    station.kept_grant = kept_epoch
        .map(|epoch| KeptGrant::keep(epoch, settings.node.clone(), heartbeat, forwarder, address));
    Ok(departure.get())
}

impl Guard {
    async fn obey(&self, signals: &mut Signals) -> Infallible {
        loop {
            match signals.receive().await {
                Meaning::Stop => {
                    self.departure.set(Departure::Signalled);
                    self.is_stopping.send_replace(true);
                }
                // Without an instance on this machine, nobody gets it.
                Meaning::PassOn(signal) => _ = self.signals.send(signal),
            }
        }
    }

    async fn watch_approval(&self) -> Infallible {
        if let Some(installed) = &self.settings.installation {
            self.heartbeat
                .until(|renewal| renewal.answer.revision > Some(installed.revision))
                .await;
            self.is_stopping.send_replace(true);
        }
        std::future::pending().await
    }

    /// Tells the leader whether clients could reach the floating address here.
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

    /// Tells the forwarder and the node from which addresses they can reach the instance.
    async fn keep_sources(&self) -> Infallible {
        let Some(sources) = Sources::of(&self.settings) else {
            match std::future::pending::<Infallible>().await {}
        };
        loop {
            let now = Some(sources.prepare());
            self.forwarder.sources.send_replace(now.clone());
            self.heartbeat.report.send_if_modified(|report| {
                std::mem::replace(&mut report.sources, now.clone()) != now
            });
            sleep(SOURCES_CHECK_INTERVAL).await;
        }
    }

    /// `None`: the guard has to exit.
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

    /// Waits until the application can start on this machine. `None`: the guard has to exit.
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

    async fn serve(
        &self,
        node: &dyn Node,
        mut payload: Option<Payload>,
        mut kept_epoch: Option<u64>,
        on_start: impl FnOnce(),
    ) -> Result<(), GuardError> {
        // Once the first report is accepted, this is the only guard of the application on this machine.
        let Some(registered) = self.until(|_| true).await else { return Ok(()) };
        self.blocking("kill the previous instance", |settings| {
            instance::kill_leftovers(settings);
            Ok(())
        })
        .await?;
        if let Some(epoch) = kept_epoch.take_if(|_| payload.is_none()) {
            self.release(epoch, self.obstacle());
        }
        if kept_epoch.is_none() {
            self.address.iter().try_for_each(FloatingAddress::remove)?;
        }
        if payload.is_none() {
            payload = self.until_resolved(node).await;
        }
        let Some(payload) = payload.map(Arc::new) else { return Ok(()) };
        self.install(&payload).await?;
        // It becomes a standby when the inspector has found no obstacle.
        self.heartbeat.report.send_modify(|report| report.port = payload.port(&self.settings));
        on_start();
        let inspector = Inspector::new(
            &self.settings,
            &payload,
            &self.heartbeat,
            self.address.as_ref(),
            &self.forwarder.dropped_clients,
        );
        let last_epoch = tokio::select! {
            biased;
            // No client may reach an instance before this has run once.
            never = self.keep_sources() => match never {},
            last_epoch = self.serve_grants(&payload, registered.answer.index, kept_epoch) => last_epoch,
            never = inspector.run() => match never {},
        };
        if self.kept_epoch().is_none()
            && timeout(LEAVE_TIMEOUT, self.leave(last_epoch)).await.is_err()
        {
            tracing::warn!(
                "cannot tell the leader that this guard exits; a lease that it holds will expire"
            );
        }
        Ok(())
    }

    async fn install(&self, payload: &Arc<Payload>) -> Result<(), GuardError> {
        let installed = Arc::clone(payload);
        self.blocking("guard the application", move |settings| {
            installed.install(settings)?;
            installed.kill();
            Ok(())
        })
        .await?;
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
                project.retire_unguarded(Retire::All, payload.installation.is_some()).await
        {
            tracing::warn!("cannot stop the project's earlier containers: {error}");
        }
        Ok(())
    }

    fn obstacle(&self) -> Option<String> {
        self.heartbeat.report.borrow().obstacle.clone()
    }

    /// Tells the leader that no process and no address of this epoch or an earlier one is left.
    fn release(&self, last_epoch: u64, failure: Option<String>) {
        let address = self.address.as_ref().filter(|_| self.settings.forwards_to_other_instances());
        if let Some(Err(error)) = address.map(FloatingAddress::remove) {
            tracing::warn!("{error}");
        }
        self.heartbeat.set_instance(InstanceReport::Idle { last_epoch, failure });
    }

    /// The epoch of the grant that has to outlast this guard, because its instance is being replaced.
    fn kept_epoch(&self) -> Option<u64> {
        let InstanceReport::Running { epoch, .. } = self.heartbeat.report.borrow().instance else {
            return None;
        };
        let is_replaced = *self.is_stopping.borrow() && self.departure.get() == Departure::Outdated;
        // The clients of an address that nothing forwards have to get to another machine.
        let has_direct_clients = self.address.is_some()
            && !self.settings.forwards_to_other_instances()
            && self.heartbeat.was_told(|answer| answer.is_active);
        let lasts =
            self.heartbeat.was_told(|answer| answer.epoch == Some(epoch) && !answer.is_ending);
        (self.settings.every_machine && is_replaced && lasts && !has_direct_clients)
            .then_some(epoch)
    }

    /// Waits until the inspector has looked at the machine, and returns the obstacle that it has found.
    async fn until_inspected(&self) -> Option<String> {
        let has_verdict = |report: &GuardReport| !report.is_leaving || report.obstacle.is_some();
        // The sender lives as long as `self`.
        let _ = self.heartbeat.report.subscribe().wait_for(has_verdict).await;
        self.obstacle()
    }

    /// Returns the last epoch, when the guard has to exit. It begins with the grant of `kept_epoch`, if there is one.
    async fn serve_grants(
        &self,
        payload: &Arc<Payload>,
        mut last_epoch: u64,
        kept_epoch: Option<u64>,
    ) -> u64 {
        let mut failure = None;
        if let Some(epoch) = kept_epoch {
            failure = match self.until_inspected().await {
                None => self.supervise(payload, epoch).await,
                obstacle => obstacle,
            };
            last_epoch = epoch;
        }
        loop {
            if failure.is_none() && self.kept_epoch().is_some() {
                return last_epoch;
            }
            let can_close_ports =
                holding::obstacle(&self.settings, payload, payload.mode.observation()).is_none();
            self.heartbeat.note(|findings| findings.can_close_ports = can_close_ports);
            self.release(last_epoch, failure);
            let granted = self.until(|renewal| renewal.answer.epoch > Some(last_epoch)).await;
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
            address: self.address.as_ref().filter(|_| !self.settings.forwards_to_other_instances()),
            is_stopping: &self.is_stopping,
            signals: &self.signals,
            open_files: self.open_files,
            epoch,
            closed_ports: tokio::sync::Mutex::default(),
            checks: Checks::default(),
        };
        supervisor.run().await.map(|why| one_line(&why))
    }

    /// Releases the grant, including one that has arrived just now.
    async fn leave(&self, mut last_epoch: u64) {
        self.heartbeat.report.send_modify(|report| {
            report.is_leaving = true;
            report.obstacle = None;
        });
        loop {
            let is_new = |renewal: &Renewal| {
                renewal.report.is_leaving
                    && renewal.answer.epoch.is_none_or(|epoch| epoch > last_epoch)
            };
            let Some(epoch) = self.heartbeat.until(is_new).await.answer.epoch else { return };
            last_epoch = epoch;
            self.heartbeat.set_instance(InstanceReport::Idle { last_epoch, failure: None });
        }
    }
}
