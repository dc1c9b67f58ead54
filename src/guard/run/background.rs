//! The loops that run beside a guard's main loop, for its whole life.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::sleep;

use super::Guard;
use crate::address::Sources;
use crate::signals::{SignalAction, Signals};

/// How often the network interface of the floating address is checked.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How often the source addresses and routing rules for forwarded clients are refreshed.
const SOURCES_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Guard {
    /// Begins the guard's exit on a signal to stop, and passes all other signals on to the instance.
    pub(super) async fn handle_signals(&self, signals: &mut Signals) -> Infallible {
        loop {
            match signals.receive().await {
                SignalAction::Stop => {
                    self.is_signalled.set(true);
                    self.is_stopping.send_replace(true);
                }
                // The send fails if no instance runs on this machine, and the signal is then dropped.
                SignalAction::PassOn(signal) => _ = self.signals.send(signal),
            }
        }
    }

    /// Begins the guard's exit when the leader names a later revision of the definition than the installed one.
    pub(super) async fn watch_approval(&self) -> Infallible {
        if let Some(installed) = &self.settings.installation {
            self.heartbeat
                .until_renewal(|renewal| {
                    renewal.answer.revision.is_some_and(|approved| approved > installed.revision)
                })
                .await;
            self.is_stopping.send_replace(true);
        }
        std::future::pending().await
    }

    /// Keeps telling the leader whether clients could reach the floating address on this machine.
    pub(super) async fn report_interface_state(&self) -> Infallible {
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
    pub(super) async fn refresh_source_addresses(&self) -> Infallible {
        let Some(sources) = Sources::from_settings(&self.settings) else {
            match std::future::pending::<Infallible>().await {}
        };
        loop {
            let usable = Some(sources.prepare());
            self.forwarder.source_addresses.send_replace(usable.clone());
            self.heartbeat.report.send_if_modified(|report| {
                let previous = std::mem::replace(&mut report.sources, usable.clone());
                previous != usable
            });
            sleep(SOURCES_CHECK_INTERVAL).await;
        }
    }
}
