//! Keeps a grant alive between two guards of one process.
//!
//! A guard may run the application only while it has a *grant*, a permission of the Raft leader that expires unless it
//! is renewed. If the application runs on every machine, one of them has the floating IP address for as long as its
//! grant lasts. Moving the address would break the clients' connections. So during an update that machine keeps its
//! grant, and forwards the clients to the other machines.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::address::FloatingAddress;
use super::clock::since_boot;
use super::forwarder::Forwarder;
use super::heartbeat::Heartbeat;

/// The grant is left to expire if no definition is installed within this time.
const INSTALL_TIME_MAX: Duration = Duration::from_mins(1);

/// A grant that a background task keeps renewing, while the application is stopped here for its next definition.
pub struct KeptGrant {
    /// The serial number of the grant.
    epoch: u64,
    renewing: JoinHandle<()>,
}

impl KeptGrant {
    /// Takes over the renewals from a guard that has ended. `node` is the name of this machine's node, and `heartbeat`
    /// is that guard's link to the leader.
    pub fn keep(
        epoch: u64,
        node: String,
        heartbeat: Heartbeat,
        forwarder: Arc<Forwarder>,
        address: Option<FloatingAddress>,
    ) -> Self {
        let renewing = tokio::spawn(async move {
            // The reports renew the grant, and `follow_status` tells the forwarder where the application runs.
            tokio::select! {
                _ = heartbeat.send_reports() => {}
                never = heartbeat.follow_status(&node, &forwarder) => match never {},
                never = hold_address(&heartbeat, address.as_ref()) => match never {},
                () = sleep(INSTALL_TIME_MAX) => {}
            }
        });
        Self { epoch, renewing }
    }

    /// Stops renewing, so that the next guard can go on with the grant. Returns the grant's serial number.
    pub async fn pass_on(self) -> u64 {
        self.renewing.abort();
        // It has either been cancelled, or has ended by itself.
        let _ = self.renewing.await;
        self.epoch
    }
}

/// Keeps the floating address on this machine for as long as the leader has chosen the machine for it, whether the
/// application runs here or not. The address has a lifetime in the kernel, which each renewal of the grant extends.
pub async fn hold_address(heartbeat: &Heartbeat, address: Option<&FloatingAddress>) -> Infallible {
    let mut renewals = heartbeat.renewal.subscribe();
    loop {
        // The sender lives as long as `heartbeat`.
        let _ = renewals.changed().await;
        if let (Some(address), Some(grant_end)) = (address, heartbeat.active_until())
            && let Err(error) = address.hold(grant_end.saturating_sub(since_boot()))
        {
            // If the interface is missing, the guard reports that separately, and the leader chooses another machine.
            tracing::debug!("{error}");
        }
    }
}
