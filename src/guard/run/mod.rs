//! The main loop of a *guard*, the process that supervises one application on one machine.
//!
//! The cluster's leader decides on which machine the application runs. It gives that machine a *grant*, a permission
//! that expires unless it is renewed. A grant is identified by its *epoch*, the index of its entry in the Raft log. The
//! guard sends reports to the leader through the *node*, the litefs-py daemon on this machine, and each answer says
//! whether it has a grant. A report may name an *obstacle*: a reason why the application could not start here.
//!
//! # Life cycle
//!
//! 1. [`run`] checks the settings, opens the ports, and begins to report and to relay clients.
//! 2. When its first report is accepted, the guard kills what an earlier one has left. It kills nothing before that,
//!    because another guard may be running the application here.
//! 3. It waits until it finds the [`Payload`] (the command, units or Compose project) on this machine, and then keeps
//!    anybody from starting that without a grant ([`payload_control`]).
//! 4. It serves one grant after the other ([`grants`]), while the [`Inspector`] looks for obstacles.
//! 5. It ends on a signal, or when root approves a later revision of the application's *definition*, the description
//!    that `litefs-py app add` has stored in the cluster. It stops the application, releases the grant and returns.
//!
//! After a new revision, the caller starts the next guard in the same process, which may *inherit* the grant instead
//! ([`inheritance`]).
//!
//! A frozen guard does no harm, nor does one that returns with an error. A separate watchdog process kills the
//! application when the grant expires, and the kernel removes the floating address when its lifetime ends.

mod background;
mod first_report;
mod grants;
mod inheritance;
mod payload_control;
mod preflight;

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Signal, getpid, set_child_subreaper};
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;

use self::first_report::first_report;
use self::inheritance::inherit_grant;
use self::preflight::{check_port_and_address_free, find_payload, floating_address};
use crate::address::FloatingAddress;
use crate::blocking;
use crate::error::GuardError;
use crate::forwarder::Forwarder;
use crate::guard_process::GuardProcess;
use crate::heartbeat::{Heartbeat, Renewal};
use crate::inspector::Inspector;
use crate::kept_grant::hold_address;
use crate::node::Node;
use crate::payload::Payload;
use crate::settings::Settings;
use crate::start_preparation;

pub use preflight::check_address;

/// How long an exiting guard waits for the leader to confirm its exit. Otherwise its grant expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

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
    open_files_limit: Option<u64>,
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
    // Step 1. An error that is not fatal is reported as an obstacle, and step 3 tries again.
    let payload = match find_payload(&settings, &*node).await {
        Err(error) if is_fatal(&error, &settings) => return Err(error),
        payload_or_obstacle => payload_or_obstacle,
    };
    let address = floating_address(&settings)?;
    process.listen(&settings, address.as_ref()).await?;
    check_port_and_address_free(&settings, &*node, address.as_ref()).await?;
    set_child_subreaper(Some(getpid()))
        .map_err(|error| GuardError::system("adopt orphaned processes")(error.into()))?;
    let inherited_epoch = inherit_grant(process).await;
    let guard = Guard::new(settings, process, address, payload.as_ref(), inherited_epoch);
    process.tell_systemd();

    let outcome = tokio::select! {
        // These two begin the exit: after a signal, and after a later revision of the definition.
        never = guard.handle_signals(&mut process.signals) => match never {},
        never = guard.watch_approval() => match never {},
        // These two look after the floating address: they report a dead network interface, and renew the address.
        never = guard.report_interface_state() => match never {},
        never = hold_address(&guard.heartbeat, guard.address_held_by_guard()) => match never {},
        // Steps 2 to 5.
        outcome = guard.serve(&*node, payload.ok(), inherited_epoch, on_start) => outcome,
        // This ends only if the node refuses the guard.
        error = guard.heartbeat.send_reports() => Err(error),
        // This tells the forwarder on which other machines the application runs.
        never = guard.heartbeat.follow_status(&guard.settings.node, &guard.forwarder) => match never {},
    };
    // An error may leave the application running. Its watchdog kills it as this process exits, and its address expires.
    outcome?;
    let exit = if guard.is_signalled.get() { GuardExit::Signalled } else { GuardExit::Outdated };
    process.kept_grant = guard.into_kept_grant();
    Ok(exit)
}

/// Whether the guard exits on this error about its payload. Only one that was started by hand does, and only if
/// waiting cannot help.
fn is_fatal(error: &GuardError, settings: &Settings) -> bool {
    let may_pass = matches!(error, GuardError::Obstacle(_) | GuardError::MissingImage(_));
    settings.mode.policy().exits_on_error && !may_pass
}

impl Guard {
    /// Creates the guard with its first report, which has the error in `payload` as its obstacle.
    fn new(
        settings: Settings,
        process: &GuardProcess,
        address: Option<FloatingAddress>,
        payload: Result<&Payload, &GuardError>,
        inherited_epoch: Option<u64>,
    ) -> Self {
        // The first report declines grants until step 4 has inspected the machine, if there is anything to inspect: the
        // network for a floating address, an installed definition, or a payload that is more than a plain command.
        let needs_inspection = address.is_some()
            || settings.installation.is_some()
            || !payload.is_ok_and(Payload::is_plain);
        let report = first_report(&settings, process.random_id, inherited_epoch, needs_inspection);
        let heartbeat = Heartbeat::new(Arc::clone(&process.node), &settings, report);
        if let Err(error) = payload {
            heartbeat.set_obstacle(Some(error));
        }
        Self {
            heartbeat,
            forwarder: Arc::clone(&process.forwarder),
            address,
            is_stopping: watch::Sender::new(false),
            is_signalled: Cell::new(false),
            signals: broadcast::Sender::new(SIGNALS_MAX),
            open_files_limit: process.original_open_files_limit,
            settings: Arc::new(settings),
        }
    }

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

        // Step 3.
        if payload.is_none() {
            payload = self.wait_for_payload(node).await;
        }
        // It is still `None` if the guard has to exit.
        let Some(payload) = payload.map(Arc::new) else { return Ok(()) };
        self.take_control_of(&payload).await?;
        self.heartbeat.report.send_modify(|report| report.port = payload.port(&self.settings));
        on_start();

        // Step 4.
        let inspector = Inspector::new(
            &self.settings,
            &payload,
            &self.heartbeat,
            self.address.as_ref(),
            &self.forwarder.firewalled_networks,
        );
        // An epoch is a log index, so all grants so far are at or below the index of the first answer. This guard
        // serves only later ones, and so none that was meant for an earlier guard, apart from the inherited one.
        let epoch_at_registration = registered.answer.index;
        let last_epoch = tokio::select! {
            biased;
            // The forwarder needs to know from which addresses it can connect to the application, so this comes first.
            never = self.refresh_source_addresses() => match never {},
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
