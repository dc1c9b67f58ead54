//! The main loop of a *guard*, the process that supervises one application on one machine.
//!
//! The cluster's leader decides on which machine the application runs. It gives that machine a *grant*, a permission
//! that expires unless it is renewed, and whose serial number is its *epoch*. The guard sends reports to the leader
//! through the *node*, the litefs-py daemon on this machine, and each answer says whether it has a grant. Without one,
//! it is a *standby*, unless it reports an *obstacle*: a reason why the application could not start here.
//!
//! # Life cycle
//!
//! 1. [`run`] checks the settings, opens the ports, and begins to report and to relay clients.
//! 2. When its first report is accepted, the guard kills what an earlier one has left. It kills nothing before that,
//!    because another guard may be running the application here.
//! 3. It waits until it finds the [`Payload`] (the command, units or Compose project) on this machine, with all that it
//!    needs. Then it installs the hooks that keep anybody from starting the payload without a grant.
//! 4. It serves one grant after the other ([`grants`]), while the [`Inspector`] looks for obstacles.
//! 5. It ends on a signal, or when root approves a later revision of the application's *definition*, the description
//!    that `litefs-py app add` has stored in the cluster. It stops the application, releases the grant and returns.
//!
//! After a new revision, the caller starts the next guard in the same process. If the application runs on every machine
//! at once, step 5 does not release the grant, and the next guard *inherits* it.
//!
//! A frozen guard does no harm, nor does one that returns with an error. A separate watchdog process kills the
//! application when the grant expires, and the kernel removes the floating address when its lifetime ends.

mod background;
mod first_report;
mod grants;
mod preflight;

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Signal, getpid, set_child_subreaper};
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;

use self::first_report::first_report;
use self::preflight::{check_unused, floating_address, resolve};
use crate::address::FloatingAddress;
use crate::blocking;
use crate::compose::RetireScope;
use crate::error::GuardError;
use crate::forwarder::Forwarder;
use crate::guard_process::GuardProcess;
use crate::heartbeat::{Heartbeat, Renewal};
use crate::inspector::Inspector;
use crate::kept_grant::{KeptGrant, hold_address};
use crate::node::Node;
use crate::payload::Payload;
use crate::settings::Settings;
use crate::start_preparation;

pub use preflight::check_address;

/// How long an exiting guard waits for the leader to confirm its exit. Otherwise its grant expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause before a guard looks again at an application that cannot start on its machine.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(3);

/// How many signals can be queued for the application.
const SIGNALS_MAX: usize = 16;

/// Offers this machine to the cluster for one application, and runs the application while the machine has the grant.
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
    /// Whether a signal has asked the guard to exit. The only other reason is a later revision of the definition.
    is_signalled: Cell<bool>,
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
    // Step 1. If the payload cannot run on this machine, a guard that was started by hand exits, unless waiting may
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
        is_signalled: Cell::new(false),
        signals: broadcast::Sender::new(SIGNALS_MAX),
        open_files: process.original_open_files_limit,
        settings: Arc::new(settings),
    };
    if let Err(error) = &resolved {
        guard.heartbeat.set_obstacle(Some(error));
    }
    process.tell_systemd();
    // Steps 2 to 5 are in `serve`. The other branches run beside it, and only a refusal by the node ends one of them.
    let outcome = tokio::select! {
        never = guard.handle_signals(&mut process.signals) => match never {},
        never = guard.watch_approval() => match never {},
        never = guard.watch_link() => match never {},
        never = hold_address(&guard.heartbeat, guard.address_held_by_guard()) => match never {},
        outcome = guard.serve(&*node, resolved.ok(), inherited_epoch, on_start) => outcome,
        error = guard.heartbeat.send_reports() => Err(error),
        never = guard.heartbeat.follow_status(&guard.settings.node, &guard.forwarder) => match never {},
    };
    // An error may leave the application running. Its watchdog kills it as this process exits, and its address expires.
    outcome?;
    let epoch_for_next_guard = guard.epoch_for_next_guard();
    let Guard { settings, heartbeat, forwarder, address, is_signalled, .. } = guard;
    process.kept_grant = epoch_for_next_guard
        .map(|epoch| KeptGrant::keep(epoch, settings.node.clone(), heartbeat, forwarder, address));
    Ok(if is_signalled.get() { GuardExit::Signalled } else { GuardExit::Outdated })
}

impl Guard {
    /// Carries out steps 2 to 5 of the life cycle. `payload` is `None` if it cannot run here yet, and
    /// `inherited_epoch` is the grant that the previous guard of this process has left, if any.
    async fn serve(
        &self,
        node: &dyn Node,
        mut payload: Option<Payload>,
        mut inherited_epoch: Option<u64>,
        on_start: impl FnOnce(),
    ) -> Result<(), GuardError> {
        // Step 2. Any answer means that the first report was accepted, so this is the application's only guard here.
        let Some(registered) = self.until_answer(|_| true).await else { return Ok(()) };
        self.blocking("kill the previous instance", |settings| {
            start_preparation::kill_leftovers(settings);
            Ok(())
        })
        .await?;
        // Without a payload, nothing can start under the inherited grant. So it is released as failed.
        if payload.is_none()
            && let Some(epoch) = inherited_epoch.take()
        {
            self.release(epoch, self.reported_obstacle());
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
        self.install_hooks(&payload).await?;
        self.heartbeat.report.send_modify(|report| report.port = payload.port(&self.settings));
        on_start();
        // Step 4. The inspector keeps checking this machine, and makes the guard a standby while it finds no obstacle.
        let inspector = Inspector::new(
            &self.settings,
            &payload,
            &self.heartbeat,
            self.address.as_ref(),
            &self.forwarder.firewalled_networks,
        );
        // No epoch granted so far is higher than the log index in the first answer. So this guard serves only later
        // epochs, and never takes up a grant that was meant for an earlier guard, apart from the inherited one.
        let epoch_at_registration = registered.answer.index;
        let last_epoch = tokio::select! {
            biased;
            // This comes first, because clients must not be forwarded before their source addresses are set.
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

    /// Waits until this machine has the payload and all that it needs, and reports the obstacle meanwhile. Returns `None` if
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

    /// Makes each start of the payload depend on a grant, and stops whatever of it is running without one.
    async fn install_hooks(&self, payload: &Arc<Payload>) -> Result<(), GuardError> {
        let payload_for_thread = Arc::clone(payload);
        self.blocking("guard the application", move |settings| {
            payload_for_thread.install(settings)?;
            payload_for_thread.kill();
            Ok(())
        })
        .await?;
        // For a Compose project, tell the user what is not replicated, and stop the containers that no guard has started.
        if let Some((_, layout)) = payload.compose_layout.as_deref() {
            for path in &layout.local {
                tracing::info!("{} stays on each machine", path.display());
            }
            for note in &layout.notes {
                tracing::warn!("{note}");
            }
        }
        if let Some(project) = payload.project()
            && let Err(error) = project
                .retire_unguarded(RetireScope::All, payload.takeover_directory.is_some())
                .await
        {
            tracing::warn!("cannot stop the project's earlier containers: {error}");
        }
        Ok(())
    }

    /// Waits for an answer of the leader that `is_wanted` accepts. Returns `None` if the guard has to exit first.
    async fn until_answer(&self, is_wanted: impl Fn(&Renewal) -> bool) -> Option<Renewal> {
        let mut is_stopping = self.is_stopping.subscribe();
        tokio::select! {
            biased;
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => None,
            renewal = self.heartbeat.until_renewal(is_wanted) => Some(renewal),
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
}
