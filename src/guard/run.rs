//! The main loop of a guard: it checks its settings, registers, serves one grant after the other, and leaves.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{
    Resource, Rlimit, Signal, getpid, getrlimit, set_child_subreaper, setrlimit,
};
use sd_notify::NotifyState;
use tokio::sync::{broadcast, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::address::FloatingAddress;
use super::error::GuardError;
use super::forwarder::{self, Forwarder};
use super::health::first_in_use;
use super::heartbeat::{Heartbeat, Renewal};
use super::instance;
use super::node::Node;
use super::settings::Settings;
use super::signals::{Meaning, Signals};
use super::supervisor::Supervisor;
use litefs_py_base::applications::{GuardReport, InstanceReport, TEXT_BYTES_MAX};

/// How long a guard that exits waits for the leader to hear of it. Otherwise its grant expires.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How many signals can wait to be passed on.
const SIGNALS_MAX: usize = 16;

struct Guard {
    settings: Arc<Settings>,
    heartbeat: Heartbeat,
    forwarder: Arc<Forwarder>,
    address: Option<FloatingAddress>,
    is_stopping: watch::Sender<bool>,
    signals: broadcast::Sender<Signal>,
    open_files: Option<u64>,
}

/// Runs until a signal stops it. `on_start` is called once the guard has passed its checks and is registered.
pub async fn run(
    settings: Settings,
    node: Arc<dyn Node>,
    on_start: impl FnOnce(),
) -> Result<(), GuardError> {
    instance::check(&settings.payload)?;
    let signals = Signals::new().map_err(GuardError::system("handle signals"))?;
    let open_files = raise_open_files();
    let listeners = settings.listen.iter().copied().map(forwarder::listen);
    let listeners = listeners.collect::<Result<Vec<_>, _>>()?;
    let address = settings
        .address
        .map(|spec| FloatingAddress::new(spec, settings.interface.as_deref()))
        .transpose()?;
    if let Some(address) = &address {
        listeners.iter().try_for_each(|listener| address.keep_answering(listener))?;
    }
    check_unused(&settings, &*node, address.as_ref()).await?;
    set_child_subreaper(Some(getpid()))
        .map_err(|error| GuardError::system("adopt orphaned processes")(error.into()))?;
    let first = GuardReport {
        guard: rand::random(),
        options: settings.options.clone(),
        version: settings.version.clone(),
        to: settings.to.first().map(ToString::to_string),
        further_to: settings.to.iter().skip(1).map(ToString::to_string).collect(),
        instance: InstanceReport::Unknown,
        is_leaving: false,
        is_cut_off: false,
    };
    let guard = Guard {
        heartbeat: Heartbeat::new(Arc::clone(&node), settings.lease(), first),
        forwarder: Forwarder::new(node, settings.to.clone(), settings.options.proxy_protocol),
        address,
        is_stopping: watch::Sender::new(false),
        signals: broadcast::Sender::new(SIGNALS_MAX),
        open_files,
        settings: Arc::new(settings),
    };
    for (port, listener) in listeners.into_iter().enumerate() {
        tokio::spawn(Arc::clone(&guard.forwarder).serve(listener, port));
    }
    tokio::spawn(notify_systemd());
    let outcome = tokio::select! {
        never = guard.obey(signals) => match never {},
        never = guard.watch_link() => match never {},
        outcome = guard.serve(on_start) => outcome,
        error = guard.heartbeat.beat() => Err(error),
        error = guard.heartbeat.follow(&guard.settings.node, &guard.forwarder) => Err(error),
    };
    // If an instance is left, its watchdog kills it as this process exits, and its address expires.
    outcome
}

/// Fails if something else has the port or the address. Once the application has run, that may be its own instance.
async fn check_unused(
    settings: &Settings,
    node: &dyn Node,
    address: Option<&FloatingAddress>,
) -> Result<(), GuardError> {
    let has_run = async || {
        node.watch(0)
            .await
            .is_ok_and(|status| status.grants > 0 && status.options == settings.options)
    };
    if has_run().await {
        return Ok(());
    }
    if let Some(address) = address
        && address.answers_elsewhere().await?
        && !has_run().await
    {
        return Err(GuardError::AddressInUse(address.ip()));
    }
    match first_in_use(&settings.to).await {
        Some(to) if !has_run().await => Err(GuardError::TargetInUse(to)),
        _ => Ok(()),
    }
}

/// Each connection takes two descriptors. Returns the previous limit, which the application gets.
fn raise_open_files() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    // With the lower limit, further clients wait in the backlog.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    limit.current
}

async fn notify_systemd() {
    // These fail if systemd is not listening.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let Some(limit) = sd_notify::watchdog_enabled() else { return };
    loop {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        sleep(limit / 3).await;
    }
}

impl Guard {
    async fn obey(&self, mut signals: Signals) -> Infallible {
        loop {
            match signals.receive().await {
                Meaning::Stop => _ = self.is_stopping.send_replace(true),
                // Without an instance on this machine, nobody gets it.
                Meaning::PassOn(signal) => _ = self.signals.send(signal),
            }
        }
    }

    /// Tells the leader whether clients could reach the floating address here.
    async fn watch_link(&self) -> Infallible {
        let Some(address) = &self.address else { return std::future::pending().await };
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

    /// `None`: the guard has to exit.
    async fn until(&self, is_wanted: impl Fn(&Renewal) -> bool) -> Option<Renewal> {
        let mut is_stopping = self.is_stopping.subscribe();
        tokio::select! {
            biased;
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => None,
            renewal = self.heartbeat.until(is_wanted) => Some(renewal),
        }
    }

    async fn serve(&self, on_start: impl FnOnce()) -> Result<(), GuardError> {
        // Once the first report is accepted, this is the only guard of the application on this machine.
        let Some(registered) = self.until(|_| true).await else { return Ok(()) };
        let settings = Arc::clone(&self.settings);
        let cleaned = spawn_blocking(move || instance::kill_leftovers(&settings)).await;
        cleaned
            .map_err(|error| GuardError::system("kill the previous instance")(error.into()))??;
        self.address.iter().try_for_each(FloatingAddress::remove)?;
        on_start();
        let (mut last_epoch, mut failure) = (registered.answer.index, None);
        loop {
            self.heartbeat
                .set_instance(InstanceReport::Idle { last_epoch, failure: failure.take() });
            let granted = self.until(|renewal| renewal.answer.epoch > Some(last_epoch)).await;
            let Some(epoch) = granted.and_then(|renewal| renewal.answer.epoch) else { break };
            let supervisor = Supervisor {
                settings: Arc::clone(&self.settings),
                heartbeat: &self.heartbeat,
                forwarder: &self.forwarder,
                address: self.address.as_ref(),
                is_stopping: &self.is_stopping,
                signals: &self.signals,
                open_files: self.open_files,
                epoch,
            };
            failure = supervisor.run().await;
            if let Some(why) = &mut failure {
                why.truncate(why.floor_char_boundary(TEXT_BYTES_MAX));
            }
            last_epoch = epoch;
        }
        if timeout(LEAVE_TIMEOUT, self.leave(last_epoch)).await.is_err() {
            tracing::warn!(
                "cannot tell the leader that this guard exits; a grant that it holds will expire"
            );
        }
        Ok(())
    }

    /// Releases the grant, including one that has arrived just now.
    async fn leave(&self, mut last_epoch: u64) {
        self.heartbeat.report.send_modify(|report| report.is_leaving = true);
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
