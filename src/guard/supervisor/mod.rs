//! Runs the application on this machine for as long as one grant lasts.
//!
//! The *guard* is the process that supervises an application on this machine. It may run the application only while it
//! has a *grant*, a permission of the cluster's leader that expires unless it is renewed. The grant's serial number is
//! its *epoch*. For each grant, the guard creates one [`Supervisor`], which takes these steps:
//!
//! 1. It waits until the application can start here ([`preparation`]), and runs the command of a new [`release`].
//! 2. It prepares the [`directory`], starts an *instance* (the application's processes), watches it and stops it
//!    ([`instance_run`], [`drain`]). It starts another one after a crash, for as long as [`Restarts`] allows that.
//! 3. When the grant ends, it kills what is left, removes the floating IP address, and opens the ports again.
//!
//! All the while it passes the grant's renewals on to the *watchdog*, the process that kills the instance when the grant
//! expires ([`grant`]). After an update, the new release is *on trial* until it has passed its first health check, and a
//! [`firewall`] keeps clients from it, so that a failed update can be rolled back without losing their writes.
//! Clients that come through the [`Forwarder`], the guard's TCP proxy, wait there instead.
//!
//! # Rules
//!
//! - **An instance starts on current data, and alone.** An instance starts only after its node has applied the grant,
//!   and after the processes of earlier instances on that machine are gone. Without this, it reads old data, or an
//!   orphaned process writes under the new grant.

mod directory;
mod drain;
mod firewall;
mod grant;
mod instance_run;
mod preparation;
mod release;

use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::{Mutex, broadcast, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::address::FloatingAddress;
use crate::forwarder::Forwarder;
use crate::health::{ProbeSources, first_accepting};
use crate::heartbeat::{Heartbeat, one_line};
use crate::holding::ClosedPorts;
use crate::instance::Instance;
use crate::monitor::Readiness;
use crate::payload::Payload;
use crate::restarts::Restarts;
use crate::settings::Settings;
use crate::watchdog::Task;
use litefs_py_base::applications::InstanceReport;

/// The grant is no longer renewed if killed processes take longer than this to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a grant ends on this machine.
enum GrantEnd {
    /// The cluster or a signal to the guard has requested it, so the instance is stopped gracefully.
    Requested,
    /// The grant is gone, or may be, so the instance is killed.
    Lost,
    /// The application cannot run on this machine, for this reason, and should move to another one.
    Failed(String),
}

/// What has become of one instance.
enum RunResult {
    /// It has ended without being asked to, and may be started again.
    Crashed {
        /// The reason for the user, such as the exit status.
        how: String,
        /// How long ago the instance first became ready. `None` if it never did.
        ready_for: Option<Duration>,
    },
    /// It was stopped in order to be started again, which is no failure.
    StoppedForRestart,
}

/// Runs the application on this machine for one grant, which `epoch` names.
///
/// # Invariants
///
/// - There is one instance at most: all processes of one have ended before the next starts.
/// - The watchdog's deadline is the end of the last renewal of this epoch, unless the user has given `--keep-running`.
///   The address lives no longer than that renewal in either case.
/// - New clients are forwarded to the instance only while it is ready.
pub struct Supervisor<'a> {
    pub settings: Arc<Settings>,
    /// What is run: a command, systemd units or a Compose project.
    pub payload: Arc<Payload>,
    /// Sends the guard's report to the leader, and has the leader's last answer.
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
    pub open_files_limit: Option<u64>,
    pub epoch: u64,
    /// The firewall in front of the instance, during a trial or before a planned stop. `None` while the ports are open.
    pub closed_ports: Mutex<Option<ClosedPorts>>,
    /// The source addresses of the guard's own health checks, which must not be taken for clients.
    pub probe_sources: ProbeSources,
}

impl Supervisor<'_> {
    /// Serves the grant, and returns when no process and no address is left. Returns the reason if the application
    /// cannot run on this machine.
    pub async fn run(&self) -> Option<String> {
        let end = self.run_instances().await;
        self.remove_address();
        self.check_trial_stayed_isolated().await;
        self.open_ports().await;
        // With `--write-behind`, replies to clients wait at this gate until a quorum has the writes before them. Those
        // that still wait have to fail now.
        if let Some(gate) = self.forwarder.output_gate.borrow().as_ref() {
            gate.end();
        }
        self.heartbeat.update_findings(|findings| findings.trouble = None);
        match end {
            GrantEnd::Requested => {
                tracing::info!(epoch = self.epoch, "the application has stopped here");
                // The leader may have requested the stop because clients cannot reach the floating address here. That
                // is then returned as the failure, so that the status shows it. An application that runs on every machine at
                // once is exempt.
                if !self.settings.every_machine {
                    return self.address.and_then(FloatingAddress::obstacle);
                }
            }
            GrantEnd::Lost => tracing::warn!(
                epoch = self.epoch,
                "the lease was not renewed; the application was killed"
            ),
            GrantEnd::Failed(why) => {
                tracing::error!(epoch = self.epoch, "the application has failed here: {why}");
                return Some(why);
            }
        }
        None
    }

    /// Prepares the start, and then runs one instance after the other until the grant ends.
    async fn run_instances(&self) -> GrantEnd {
        if let Err(end) = self.prepare_first_start().await {
            return end;
        }
        self.set_up_firewall().await;
        if let Err(end) = self.run_release_command().await {
            return end;
        }
        // Start the instance again after each exit, until the grant ends or `restarts` gives up.
        let mut restarts = Restarts::default();
        let mut last_failure = None;
        loop {
            let result = self.run_instance(last_failure.as_deref()).await;
            self.kill().await;
            let (how, ready_for) = match result {
                Ok(RunResult::Crashed { how, ready_for }) => (how, ready_for),
                Ok(RunResult::StoppedForRestart) => {
                    // The stop has closed the ports to drain the open requests. During a trial, they have to stay closed
                    // until the next instance has passed.
                    if !self.is_on_trial() {
                        self.open_ports().await;
                    }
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
                return GrantEnd::Failed(format!("it {when} ({how})"));
            };
            tracing::warn!(epoch = self.epoch, "the application has exited ({how}); restarting it");
            // A single crash of an instance that had worked is only logged. Anything worse is shown in the status.
            last_failure = restarts
                .is_failing()
                .then(|| one_line(&format!("it had to be started again ({how})")));
            self.heartbeat.update_findings(|findings| findings.trouble.clone_from(&last_failure));
            self.set_readiness(Readiness::NotReady);
            if let Err(end) = self.unless_grant_ends(sleep(delay)).await {
                return end;
            }
        }
    }

    /// Spawns a watchdog that runs `task`.
    fn spawn_watchdog(&self, task: &Task) -> Result<Instance, GrantEnd> {
        let Self { settings, payload, epoch, open_files_limit, .. } = self;
        let started = Instance::start(
            settings,
            payload,
            task,
            *epoch,
            self.grant_deadline(),
            *open_files_limit,
        );
        started.map_err(|error| GrantEnd::Failed(format!("it cannot be started: {error}")))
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
            self.heartbeat
                .surviving_port
                .send_replace(first_accepting(&self.settings.app_addresses).await);
        }
    }

    /// Tells the leader and the forwarder whether the instance is ready for clients.
    fn set_readiness(&self, readiness: Readiness) {
        let is_ready = readiness == Readiness::Ready;
        self.heartbeat.set_instance(InstanceReport::Running { epoch: self.epoch, is_ready });
        self.update_client_route();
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
    fn update_client_route(&self) {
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
