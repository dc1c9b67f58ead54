//! Keeps clients away from a new release until it has passed its first health check.
//!
//! If an update fails, the cluster's leader restores the data from before it, which is safe only if no client has
//! written to the new release. So the release is *on trial* until the Raft log says that it has passed, and the *guard*,
//! the process that supervises the application on this machine, closes its ports with a firewall meanwhile.
//!
//! In its reports to the leader, the guard promises that it can isolate a release like this. If the firewall fails, or
//! the release fetches work by itself, the release is *exposed*. The guard then withdraws the promise, and the leader
//! does not roll the data back.
//!
//! # Invariant
//!
//! The log records an exposure in time: if the ports cannot be closed, before the application starts or before its
//! failure is reported, and in any case before a connection that the application has opened gets a reply from outside.

use std::convert::Infallible;
use std::pin::pin;

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Supervisor;
use crate::clock::CHECK_INTERVAL;
use crate::holding::{ClosedPorts, Hold, remove_firewall};
use litefs_py_base::applications::GuardReport;

/// Whether this report promises the leader that the guard keeps all clients from a release on trial.
fn promises_isolation(report: &GuardReport) -> bool {
    report.findings.as_ref().is_some_and(|findings| findings.can_close_ports)
}

impl Supervisor<'_> {
    /// Closes the ports before the first start of a release on trial. Without a trial, it makes sure that they are open.
    pub(super) async fn set_up_firewall(&self) {
        if self.is_on_trial() {
            // To keep the promise, the firewall also holds back the replies to the application's own connections,
            // through which it could fetch work, as from a queue.
            let has_promised = promises_isolation(&self.last_renewal().await.report);
            let hold = if has_promised { Hold::ClientsAndAnswers } else { Hold::Clients };
            if let Err(error) = self.close_ports(hold).await {
                self.report_exposure(&error).await;
            }
        } else {
            let name = self.settings.name.clone();
            // A killed guard may have left its firewall. Removing it returns no error.
            let _ = spawn_blocking(move || remove_firewall(&name)).await;
        }
    }

    /// Keeps the firewall up to date while the release is on trial, and opens the ports when it has passed. It never
    /// returns.
    pub(super) async fn maintain_trial_firewall(&self) -> Infallible {
        let mut passed = pin!(self.heartbeat.until_renewal(|renewal| !renewal.answer.is_on_trial));
        // This never ends, also if the ports are open already.
        let maintain_firewall = async {
            let mut ports = self.closed_ports.lock().await;
            while let Some(ports) = ports.as_mut() {
                ports.until_due().await;
                if let Err(error) = ports.check_and_update(&self.probe_addresses()).await {
                    self.report_exposure(&error).await;
                    // Once the log has recorded the exposure, the application's own connections may get their replies.
                    let is_exposure_logged = !promises_isolation(&self.last_renewal().await.report);
                    if is_exposure_logged {
                        ports.allow_outbound().await;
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

    /// Reports an exposure unless the firewall was in place for the whole trial. Call it when a trial may have ended
    /// without a pass, before the leader learns of that and rolls the data back.
    pub(super) async fn check_trial_stayed_isolated(&self) {
        if self.is_on_trial()
            && let Some(ports) = self.closed_ports.lock().await.as_mut()
            && let Err(error) = ports.check_stayed_closed(&self.probe_addresses()).await
        {
            self.report_exposure(&error).await;
        }
    }

    /// Tells the leader that clients could reach the release on trial, so that a failure does not roll back what they
    /// have written. Returns when the Raft log has recorded that, or when the grant is lost.
    async fn report_exposure(&self, why: &std::io::Error) {
        if promises_isolation(&self.heartbeat.report.borrow()) {
            tracing::warn!("clients can reach the new release before it has passed: {why}");
            self.heartbeat.update_findings(|findings| findings.can_close_ports = false);
        }
        // An answer to a report without the promise shows that the log has recorded the exposure.
        let mut logged =
            pin!(self.heartbeat.until_renewal(|renewal| !promises_isolation(&renewal.report)));
        while !self.is_lost() && timeout(CHECK_INTERVAL, &mut logged).await.is_err() {}
    }

    /// The addresses from which the guard's own health checks have connected. Those are no clients.
    fn probe_addresses(&self) -> Vec<std::net::SocketAddr> {
        self.probe_sources.borrow().clone()
    }

    /// Tells the local daemon that the application takes no new connections, and installs the firewall unless it is there
    /// already. A planned stop uses this too.
    pub(super) async fn close_ports(&self, hold: Hold) -> std::io::Result<()> {
        self.heartbeat.update_findings(|findings| findings.has_closed_ports = true);
        self.update_forwarder_draining();
        let mut ports = self.closed_ports.lock().await;
        if ports.is_none() {
            *ports = Some(ClosedPorts::close(&self.settings, &self.payload, hold).await?);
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

    /// Puts the guard's relays of client connections into draining mode while the ports are closed, as the local daemon
    /// does with its own relays.
    fn update_forwarder_draining(&self) {
        self.forwarder
            .open_requests
            .set_draining(self.heartbeat.report.borrow().has_closed_ports());
    }
}
