//! Keeps clients away from a new release until it has passed its first health check.
//!
//! If an update fails, the cluster's leader restores the data from before it, which is safe only if no client has
//! written to the new release. So the release is *on trial* until the Raft log says that it has passed, and the *guard*,
//! the process that supervises the application on this machine, closes its ports with a firewall meanwhile.
//!
//! A [`Supervisor`] is the part of the guard that runs the application. Its `closed_ports` is the firewall, and is
//! `None` while the ports are open. Its `heartbeat` keeps sending `heartbeat.report` to the leader, and a [`Renewal`]
//! is an answer of the leader together with the report that it answers. Two flags in the report's `findings` matter:
//!
//! - `has_closed_ports` says that the application gets no new connections at present.
//! - `can_close_ports` is the *promise* that no client reaches a release on trial.
//!
//! If the firewall fails, or the release opens a connection by which it could fetch work, the release is *exposed*.
//! [`Supervisor::report_exposure`] then withdraws the promise, so that the leader does not roll the data back. A
//! promise or its withdrawal counts as *logged* once the leader has answered a report that has it. The withdrawal has
//! to be logged in time:
//!
//! | Cause of the exposure | It is logged before | In |
//! |---|---|---|
//! | The ports cannot be closed | the application starts | [`Supervisor::set_up_firewall`] |
//! | The release connects outwards | that connection gets a reply | [`Supervisor::watch_firewall`] |
//! | The firewall was removed | a failure of the release is reported | [`Supervisor::check_trial_stayed_isolated`] |

use std::convert::Infallible;
use std::pin::pin;

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Supervisor;
use crate::clock::CHECK_INTERVAL;
use crate::heartbeat::Renewal;
use crate::holding::{BlockedTraffic, ClosedPorts, remove_firewall};
use litefs_py_base::applications::GuardReport;

/// Whether this report promises the leader that the guard keeps all clients from a release on trial.
fn promises_isolation(report: &GuardReport) -> bool {
    report.findings.as_ref().is_some_and(|findings| findings.can_close_ports)
}

impl Supervisor<'_> {
    /// Closes the ports before the first start of a release on trial. Without a trial, it makes sure that they are open.
    pub(super) async fn set_up_firewall(&self) {
        if self.is_on_trial() {
            // The promise also covers outbound connections, through which the release could fetch work, as from a queue.
            let blocked = if self.is_promise_logged().await {
                BlockedTraffic::InboundAndOutbound
            } else {
                BlockedTraffic::Inbound
            };
            if let Err(why) = self.close_ports(blocked).await {
                self.report_exposure(&why).await;
            }
        } else {
            let name = self.settings.name.clone();
            // A killed guard may have left its firewall. Removing it returns no error.
            let _ = spawn_blocking(move || remove_firewall(&name)).await;
        }
    }

    /// Watches the firewall while the release is on trial, and opens the ports when it has passed. It never returns.
    pub(super) async fn maintain_trial_firewall(&self) -> Infallible {
        tokio::select! {
            biased;
            _passed = self.heartbeat.until_renewal(|renewal| !renewal.answer.is_on_trial) => {}
            never = self.watch_firewall() => match never {},
        }
        self.open_ports().await;
        std::future::pending().await
    }

    /// Several times a second, looks for an exposure, and adds the application's new processes to the firewall. It does
    /// nothing if the ports are open.
    async fn watch_firewall(&self) -> Infallible {
        if let Some(ports) = self.closed_ports.lock().await.as_mut() {
            loop {
                ports.until_next_check().await;
                // An error says how the release is exposed, such as by a counted packet of an outbound connection.
                if let Err(why) =
                    ports.check_isolation_and_update_rules(&self.probe_addresses()).await
                {
                    self.report_exposure(&why).await;
                    // Outbound traffic stays blocked unless the withdrawal is logged. The wait above also ends without
                    // that, if this machine may no longer run the application.
                    if !self.is_promise_logged().await {
                        ports.allow_outbound().await;
                    }
                }
            }
        }
        std::future::pending().await
    }

    /// Reports an exposure unless the firewall was in place for the whole trial. Call it when a trial may have ended
    /// without a pass, before the leader learns of that and rolls the data back.
    pub(super) async fn check_trial_stayed_isolated(&self) {
        if self.is_on_trial()
            && let Some(ports) = self.closed_ports.lock().await.as_mut()
            && let Err(why) = ports.check_stayed_closed(&self.probe_addresses()).await
        {
            self.report_exposure(&why).await;
        }
    }

    /// Whether the last report that the leader has answered has the promise.
    async fn is_promise_logged(&self) -> bool {
        let Renewal { report: answered_report, .. } = self.last_renewal().await;
        promises_isolation(&answered_report)
    }

    /// Withdraws the promise, so that a failure does not roll back what clients have written. Returns when that is
    /// logged, or when this machine has lost its *grant*, the leader's permission to run the application.
    async fn report_exposure(&self, why: &std::io::Error) {
        let next_report_promises = promises_isolation(&self.heartbeat.report.borrow());
        if next_report_promises {
            tracing::warn!("clients can reach the new release before it has passed: {why}");
            self.heartbeat.update_findings(|findings| findings.can_close_ports = false);
        }
        let mut withdrawal_logged =
            pin!(self.heartbeat.until_renewal(|renewal| !promises_isolation(&renewal.report)));
        while !self.is_grant_lost()
            && timeout(CHECK_INTERVAL, &mut withdrawal_logged).await.is_err()
        {}
    }

    /// The addresses from which the guard's own health checks have connected. Those are no clients.
    fn probe_addresses(&self) -> Vec<std::net::SocketAddr> {
        self.probe_sources.borrow().clone()
    }

    /// Installs the firewall unless it is there already, and tells the litefs-py daemon on this machine that the
    /// application takes no new connections. A planned stop uses this too.
    pub(super) async fn close_ports(&self, blocked: BlockedTraffic) -> std::io::Result<()> {
        self.heartbeat.update_findings(|findings| findings.has_closed_ports = true);
        self.update_forwarder_draining();
        let mut ports = self.closed_ports.lock().await;
        if ports.is_none() {
            *ports = Some(ClosedPorts::close(&self.settings, &self.payload, blocked).await?);
        }
        Ok(())
    }

    /// Undoes [`Self::close_ports`]. It does no harm if the ports are open.
    pub(super) async fn open_ports(&self) {
        let mut ports = self.closed_ports.lock().await;
        if let Some(ports) = ports.as_ref() {
            ports.open().await;
        }
        self.heartbeat.update_findings(|findings| findings.has_closed_ports = false);
        self.update_forwarder_draining();
        *ports = None;
    }

    /// Puts the forwarder, the guard's TCP proxy for clients, into draining mode while the ports are closed.
    fn update_forwarder_draining(&self) {
        self.forwarder
            .open_requests
            .set_draining(self.heartbeat.report.borrow().has_closed_ports());
    }
}
