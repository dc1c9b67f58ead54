//! Keeps a guard from taking a floating IP address that an unrelated machine of the network uses.
//!
//! The *guard*, the process that supervises an application, calls [`AddressConflict::check`] every few seconds. That may
//! *probe* the network: ask by ARP or neighbour discovery who has the address. An answer proves a conflict only while no
//! machine runs the application. So there is no probe while the application's status names a machine. That one may still
//! answer during a failover, or a network switch may answer for it (proxy ARP).
//!
//! | [`AddressDemand`] | It probes | State if another machine answers |
//! |---|---|---|
//! | `Held` | no; the state becomes `Free` | |
//! | `Stopped` | yes | `TakenAtLastProbe` |
//! | `Wanted` | unless the state is `TakenWhileWaiting` | `TakenWhileWaiting` |

use super::floating::FloatingAddress;
use super::neighbours::ConflictingHost;
use crate::error::GuardError;
use crate::node::Node;
use crate::settings::Settings;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};

/// Whether the application has or wants its address, according to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AddressDemand {
    /// One of its machines has the address.
    Held,
    /// The application is stopped, so it does not want the address now.
    Stopped,
    /// It gets the address as soon as a guard is ready.
    Wanted,
}

/// Whether an unrelated machine uses the floating address, as far as this guard knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AddressConflict {
    /// No such machine has answered.
    #[default]
    Free,
    /// That machine answered at the last probe, while the application was stopped. The next check probes again.
    TakenAtLastProbe(ConflictingHost),
    /// That machine answered while the application was waiting to start. The guard does not probe again as long as it
    /// waits. The address may belong to another cluster, in which nobody answers during a failover, and a probe
    /// at that time would take it for free.
    TakenWhileWaiting(ConflictingHost),
}

/// Derives the demand from the application's status, which is `None` if the cluster does not know it.
fn demand(status: Option<&ApplicationStatus>, settings: &Settings) -> AddressDemand {
    match status {
        // The cluster may still have the application with another address than this guard's, which is then not held.
        Some(status)
            if status.node.is_some() && status.options.address == settings.options.address =>
        {
            AddressDemand::Held
        }
        Some(status) if status.state == ApplicationState::Stopped => AddressDemand::Stopped,
        _ => AddressDemand::Wanted,
    }
}

impl AddressConflict {
    /// The next state, if that is known without asking the network. Otherwise it returns `None`.
    fn without_probe(self, demand: AddressDemand) -> Option<Self> {
        match (self, demand) {
            (_, AddressDemand::Held) => Some(Self::Free),
            (Self::TakenWhileWaiting(_), AddressDemand::Wanted) => {
                cov_mark::hit!(refused_address_stays_refused);
                Some(self)
            }
            _ => None,
        }
    }

    /// Determines the next state. It reads the status before and after asking the network, because the application may
    /// start on another machine meanwhile, which then answers for the address.
    async fn next(
        self,
        address: &FloatingAddress,
        settings: &Settings,
        node: &dyn Node,
    ) -> Result<Self, GuardError> {
        // If the status cannot be read, the state stays as it is.
        let Ok(status_before) = node.application_status(&settings.name).await else {
            return Ok(self);
        };
        if let Some(next) = self.without_probe(demand(status_before.as_ref(), settings)) {
            return Ok(next);
        }
        let Some(rival) = address.find_lasting_conflict().await? else { return Ok(Self::Free) };
        let Ok(status_after) = node.application_status(&settings.name).await else {
            return Ok(Self::TakenAtLastProbe(rival));
        };
        // `grants` counts how often the application was started on any machine.
        let grants_before = status_before.map_or(0, |status| status.grants);
        let grants_after = status_after.as_ref().map_or(0, |status| status.grants);
        let has_started = grants_after != grants_before;
        Ok(match demand(status_after.as_ref(), settings) {
            AddressDemand::Held => Self::Free,
            _ if has_started => Self::Free,
            AddressDemand::Stopped => Self::TakenAtLastProbe(rival),
            AddressDemand::Wanted => Self::TakenWhileWaiting(rival),
        })
    }

    /// Updates the state, and fails while this machine must not take the address.
    pub async fn check(
        &mut self,
        address: &FloatingAddress,
        settings: &Settings,
        node: &dyn Node,
    ) -> Result<(), GuardError> {
        *self = self.next(address, settings, node).await?;
        let (rival, advice) = match *self {
            Self::Free => return Ok(()),
            Self::TakenAtLastProbe(rival) => (rival, "free it, or choose another --address"),
            Self::TakenWhileWaiting(rival) => (
                rival,
                "it will not take that by itself, so choose another --address, or free it and restart the guard",
            ),
        };
        Err(GuardError::Obstacle(format!(
            "the address {} is in use by the machine {rival}; {advice}",
            address.ip()
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a copy for tests takes the address of production while that moves.
    #[test]
    fn a_refused_address_is_not_asked_for_again_while_it_is_wanted() {
        cov_mark::check!(refused_address_stays_refused);
        let refused = AddressConflict::TakenWhileWaiting(ConflictingHost([1; 6]));
        assert_eq!(refused.without_probe(AddressDemand::Wanted), Some(refused));
        assert_eq!(refused.without_probe(AddressDemand::Stopped), None);
        assert_eq!(refused.without_probe(AddressDemand::Held), Some(AddressConflict::Free));
        assert_eq!(
            AddressConflict::TakenAtLastProbe(ConflictingHost([1; 6]))
                .without_probe(AddressDemand::Wanted),
            None
        );
    }
}
