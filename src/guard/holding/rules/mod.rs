//! Writes the script for `nft(8)` that closes an application's ports to all but itself and its *guard*, the process
//! that supervises it.
//!
//! That is needed while a new release is *on trial* (has not passed its first health check), and before a planned stop.
//! [`Rules::script`] joins two groups of chains:
//!
//! - [`inbound`] keeps clients from connecting to the application.
//! - [`outbound`] keeps a release on trial from connecting to others, so that it cannot fetch work by itself.

mod inbound;
mod outbound;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::control_groups::ControlGroup;
use super::networks::Addresses;
use crate::observation::{Port, list};

pub use outbound::ANSWERS_CHAIN;
use outbound::Family;

/// Matches the packet that opens a TCP connection.
const FIRST_PACKET: &str = "tcp flags & (syn | ack) == syn";

/// The bit of a packet's mark (`meta mark`) which says that an admitted program has sent it to its own machine.
const SENT_BY_ADMITTED: u32 = 1 << 27;

/// Address families of nftables.
pub type Families = &'static [&'static str];

/// All that decides the content of one application's tables. [`Self::script`] turns it into rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// The guard's own ports, which stay open.
    pub guard_ports: Vec<SocketAddr>,
    /// The ports of the machine that are closed, whoever has them.
    pub closed_ports: BTreeSet<Port>,
    /// The control groups of the guard and of the application. Their programs are *admitted*: they may connect to the
    /// application. All their own ports are closed.
    pub admitted_cgroups: Vec<ControlGroup>,
    /// The control group of Docker. Its proxy may reach the containers, because the published ports in front of it are
    /// closed.
    pub docker_cgroup: Option<ControlGroup>,
    /// The addresses in a Compose project's networks. They are empty for other applications.
    pub containers: Addresses,
    /// The UDP ports inside the containers.
    pub container_udp_ports: BTreeSet<u16>,
    /// The application may not connect to others either.
    pub blocks_outbound: bool,
    /// The highest index of a network interface before the application's start. A bridge with a higher one may be a
    /// network that Docker has just made for the project.
    pub last_interface: u32,
}

/// The name of an application's tables.
pub fn table_name(application: &str) -> String {
    format!("litefs-py-{application}")
}

/// The script that removes the table of this family. It declares the table first, so that a missing one is no error.
pub fn removal_script(family: &str, table: &str) -> String {
    format!("table {family} {table}\ndelete table {family} {table}\n")
}

/// Matches the packets whose local socket is in a control group.
fn sockets_of(ControlGroup { path, level, .. }: &ControlGroup) -> String {
    format!("socket cgroupv2 level {level} \"{path}\"")
}

/// One rule for each IP version that has some of these addresses. `direction` is `saddr` or `daddr`.
fn for_addresses(direction: &str, addresses: &BTreeSet<String>, verdict: &str) -> Vec<String> {
    let rule = |(family, is_ipv6): (&str, bool)| {
        let of_version = list(addresses.iter().filter(|address| address.contains(':') == is_ipv6));
        (!of_version.is_empty())
            .then(|| format!("{family} {direction} {{ {of_version} }} {verdict}"))
    };
    [("ip", false), ("ip6", true)].into_iter().filter_map(rule).collect()
}

fn chain(name: &str, rules: &[String]) -> String {
    format!("chain {name} {{\n{}\n}}\n", rules.join("\n"))
}

impl Rules {
    /// The families in which these rules have a table. A Docker network that other projects share also needs `bridge`.
    pub fn families(&self) -> Families {
        if self.containers.is_shared { &["inet", "bridge"] } else { &["inet"] }
    }

    /// The script that replaces the tables in one transaction.
    pub fn script(&self, table: &str) -> String {
        let containers = self.containers_chain();
        let forward = self.forward_chain();
        let host = [self.output_chain(), self.prerouting_chain(), self.input_chain()].concat();
        let outbound = self.outbound_chains(Family::Inet);
        let inet = format!(
            "{}table inet {table} {{\n{containers}{host}{forward}{outbound}}}\n",
            removal_script("inet", table)
        );
        if !self.containers.is_shared {
            return inet;
        }
        // Packets between the containers of one network pass the table `inet` only with the module `br_netfilter`. So
        // the table `bridge` repeats the chains for containers.
        let outbound = self.outbound_chains(Family::Bridge);
        format!(
            "{inet}{}table bridge {table} {{\n{containers}{forward}{outbound}}}\n",
            removal_script("bridge", table)
        )
    }
}
