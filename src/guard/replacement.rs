//! Keeps a machine's grant while its guard installs the next definition of an application that runs on every machine.
//!
//! The floating address belongs to the grant, and moving it would break the connections of its clients. So the process goes on
//! renewing the grant between two guards, and forwards its clients to the instances of the other machines meanwhile.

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

/// A grant whose instance has been stopped for the next definition.
pub struct KeptGrant {
    epoch: u64,
    renewing: JoinHandle<()>,
}

/// Keeps the address on this machine for as long as that is the active one, whether it has an instance or not.
pub async fn hold_address(heartbeat: &Heartbeat, address: Option<&FloatingAddress>) -> Infallible {
    let mut renewals = heartbeat.renewal.subscribe();
    loop {
        // The sender lives as long as `heartbeat`.
        let _ = renewals.changed().await;
        if let Some((address, until)) = address.zip(heartbeat.active_until())
            && let Err(error) = address.hold(until.saturating_sub(since_boot()))
        {
            // The guard also reports the missing interface, and the leader then chooses another machine.
            tracing::debug!("{error}");
        }
    }
}

impl KeptGrant {
    /// Takes over from a guard that has ended. `node` is the name of this machine's node.
    pub fn keep(
        epoch: u64,
        node: String,
        heartbeat: Heartbeat,
        forwarder: Arc<Forwarder>,
        address: Option<FloatingAddress>,
    ) -> Self {
        let renewing = tokio::spawn(async move {
            tokio::select! {
                _ = heartbeat.beat() => {}
                _ = heartbeat.follow(&node, &forwarder) => {}
                never = hold_address(&heartbeat, address.as_ref()) => match never {},
                () = sleep(INSTALL_TIME_MAX) => {}
            }
        });
        Self { epoch, renewing }
    }

    /// Leaves the grant to the next guard, and returns its epoch.
    pub async fn pass_on(self) -> u64 {
        self.renewing.abort();
        // It has either been cancelled, or has ended by itself.
        let _ = self.renewing.await;
        self.epoch
    }
}
