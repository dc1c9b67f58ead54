//! Prepares the source addresses from which forwarded clients are connected to the application on this machine.
//!
//! A proxy can connect with the client's own address only if the application's answers come back to that proxy. A
//! routing rule for each port sees to that: it delivers locally all that leaves that port of the loopback address. Such
//! packets could go nowhere else, so a rule that a killed guard leaves behind does no harm. Where that is not possible,
//! an address of the machine other than localhost stands in for the client.
//!
//! # Rules
//!
//! - **Only a local client looks local.** A forwarded client reaches the application from localhost only if it has come
//!   from there, or if the PROXY protocol names it. Without this, Redis, PostgreSQL's `trust` and many administration
//!   pages let in the whole network.

use std::net::{IpAddr, SocketAddr};

use super::netlink::{self, Address};
use crate::settings::{Settings, Workload};
use litefs_py_base::applications::ClientSources;

/// The routing rules for the application's ports. Dropping it removes them.
pub struct Sources {
    /// The application's ports whose answers can be routed back.
    ports: Vec<SocketAddr>,
}

impl Sources {
    /// Returns `None` if the kernel may choose the source as usual. That is so with the PROXY protocol, because
    /// applications accept its header from localhost, and take the client's address from there.
    pub fn from_settings(settings: &Settings) -> Option<Self> {
        // Docker may pass a published port on to the container, whose answers no rule here catches.
        let is_routable =
            !matches!(settings.workload, Workload::Compose { .. }) && !settings.shares_machine;
        let ports = settings
            .app_addresses
            .iter()
            .copied()
            .filter(|to| is_routable && to.ip().is_loopback())
            .collect();
        (!settings.app_addresses.is_empty() && !settings.options.proxy_protocol)
            .then(|| Self { ports })
    }

    /// Installs the rules, and returns the sources that can be used. Call it again from time to time, because addresses
    /// change and network managers remove rules. It blocks only briefly.
    pub fn prepare(&self) -> ClientSources {
        let mut own: Vec<_> =
            netlink::addresses().unwrap_or_default().into_iter().map(|own| own.address).collect();
        own.retain(|own| match own.ip {
            IpAddr::V4(ip) => !ip.is_loopback(),
            IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
        });
        // A floating address has the longest prefix. It comes last, because it may leave.
        own.sort_by_key(|own| matches!(own, Address { prefix_len: 32 | 128, .. }));
        let first = |is_ipv4| own.iter().map(|own| own.ip).find(|ip| ip.is_ipv4() == is_ipv4);
        ClientSources {
            own: [true, false].into_iter().filter_map(first).collect(),
            // It fails without `CAP_NET_ADMIN`.
            routed_back: self
                .ports
                .iter()
                .copied()
                .filter(|to| netlink::route_back(*to).is_ok())
                .collect(),
        }
    }
}

impl Drop for Sources {
    fn drop(&mut self) {
        for port in &self.ports {
            // It fails if there is none.
            let _ = netlink::remove_route_back(*port);
        }
    }
}
