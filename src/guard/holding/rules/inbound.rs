//! The nftables chains that keep clients from connecting to an application, as while a new release is being checked.
//!
//! They drop the first packet of a connection, so a client repeats it until the ports open. They do not use connection
//! tracking for TCP, because it would take the connections that are already open for new ones. Within a chain, the
//! first `accept` or `drop` that matches decides.
//!
//! [`Rules`] describes one application, and each `*_chain` method returns the text of one chain from these fields:
//!
//! - `admitted_cgroups`: the control groups of the application and of its *guard*, the process that supervises it.
//!   Their programs are *admitted*: they may still connect to the application. `sockets_of` matches their sockets.
//! - `closed_ports`: the ports of this machine that are closed by number, whichever program has them.
//! - `guard_ports`: the guard's own ports, which stay open. The guard itself holds back the clients there.
//! - `docker_cgroup`: Docker's control group. Its proxy may reach the containers, because the published ports in front
//!   of the proxy are closed.
//! - `containers`: a Compose project's [`Addresses`]. `of_project` has its own containers, which may still connect.
//!   `of_others` has the gateways and other projects' containers. `subnets` has its whole networks, including addresses
//!   whose owner is not known yet.
//!
//! A client's packet passes these chains:
//!
//! | Client | Chains |
//! |---|---|
//! | A program of this machine | `output`, which marks the packets of admitted programs, and then `input` |
//! | Another machine or a container, to a port of this machine | `prerouting`, and then `input` |
//! | Anybody, to the address of a container | `output` or `forward`, and then `containers` |

use std::net::{IpAddr, SocketAddr};

use super::{FIRST_PACKET, Rules, SENT_BY_ADMITTED, chain, for_addresses, sockets_of};
use crate::holding::networks::Addresses;
use crate::observation::{Port, Protocol};

/// These chains see a packet before Docker translates its destination, which has the priority -100.
const PRIORITY: i32 = -150;

/// Matches the packets to an address.
fn destination(ip: IpAddr) -> String {
    format!("{} daddr {ip}", if ip.is_ipv4() { "ip" } else { "ip6" })
}

/// A base chain at the netfilter hook with this name.
fn base_chain(name: &str, rules: &[String]) -> String {
    let head = format!("type filter hook {name} priority {PRIORITY}; policy accept;");
    chain(name, &[&[head], rules].concat())
}

impl Rules {
    /// The chain for the clients that are programs of this machine.
    pub(super) fn output_chain(&self) -> String {
        let mut rules = Vec::new();
        // An admitted program may send anything. What it sends to this machine is marked for the input chain.
        for sockets in self.admitted_cgroups.iter().map(sockets_of) {
            rules.push(format!("oif lo {sockets} meta mark set meta mark | {SENT_BY_ADMITTED}"));
            rules.push(format!("{sockets} accept"));
        }
        // No other program may reach the closed ports, and only Docker's proxy may reach the containers.
        rules.extend(self.drop_at_closed_ports());
        rules.extend(
            self.docker_cgroup.iter().map(|docker| format!("{} accept", sockets_of(docker))),
        );
        rules.extend(self.jump_to_containers_chain());
        base_chain("output", &rules)
    }

    /// The chain that keeps other machines and other projects' containers from the closed ports. The packets on
    /// loopback have passed the output chain already.
    pub(super) fn prerouting_chain(&self) -> String {
        let rules = [
            vec!["iif lo accept".to_owned()],
            self.accept_from_project(),
            self.drop_at_closed_ports(),
        ];
        base_chain("prerouting", &rules.concat())
    }

    /// The chain that closes all further ports of the admitted programs, whose numbers need not be known.
    pub(super) fn input_chain(&self) -> String {
        let mut rules = self.accept_at_guard_ports();
        // `SENT_BY_ADMITTED` is the bit that the output chain has set in the packet's mark.
        rules.push(format!("meta mark & {SENT_BY_ADMITTED} != 0 accept"));
        // Here `sockets` matches the receiver of a packet. UDP has no opening packet, so it needs connection tracking.
        for sockets in self.admitted_cgroups.iter().map(sockets_of) {
            rules.push(format!("{FIRST_PACKET} {sockets} drop"));
            rules.push(format!("meta l4proto udp ct state new {sockets} drop"));
        }
        base_chain("input", &rules)
    }

    /// The chain for the clients that are routed or bridged to a container.
    pub(super) fn forward_chain(&self) -> String {
        base_chain(
            "forward",
            &[self.accept_from_project(), self.jump_to_containers_chain()].concat(),
        )
    }

    /// The chain `containers`. It drops what goes into the project's networks, except to a gateway or to another
    /// project's container.
    pub(super) fn containers_chain(&self) -> String {
        let Addresses { subnets, of_others, .. } = &self.containers;
        let rules =
            [for_addresses("daddr", of_others, "accept"), for_addresses("daddr", subnets, "drop")];
        chain("containers", &rules.concat())
    }

    fn accept_from_project(&self) -> Vec<String> {
        for_addresses("saddr", &self.containers.of_project, "accept")
    }

    fn accept_at_guard_ports(&self) -> Vec<String> {
        let rule = |address: &SocketAddr| {
            let to_address = if address.ip().is_unspecified() {
                String::new()
            } else {
                destination(address.ip())
            };
            format!("{to_address} tcp dport {} accept", address.port())
        };
        self.guard_ports.iter().map(rule).collect()
    }

    /// The rules that drop connections to the closed ports of the machine. The guard's own ports are accepted first.
    fn drop_at_closed_ports(&self) -> Vec<String> {
        let rule = |Port { number, protocol, ip }: &Port| {
            // A port that is not on loopback is closed on all addresses of this machine, because its `ip` may be that of
            // another machine, on which the application was first seen.
            let to_address = match ip {
                Some(ip) if ip.is_loopback() => destination(*ip),
                _ => "fib daddr type local".to_owned(),
            };
            match protocol {
                Protocol::Tcp => format!("{FIRST_PACKET} tcp dport {number} {to_address} drop"),
                Protocol::Udp => format!("udp dport {number} {to_address} drop"),
                Protocol::Sctp => format!("sctp dport {number} {to_address} drop"),
            }
        };
        self.accept_at_guard_ports().into_iter().chain(self.closed_ports.iter().map(rule)).collect()
    }

    /// The rules that send the first packet of a TCP connection, and any packet for a container's UDP port, to the
    /// chain `containers`.
    fn jump_to_containers_chain(&self) -> Vec<String> {
        let udp = self.container_udp_ports.iter().map(|port| format!("udp dport {port}"));
        udp.chain([FIRST_PACKET.to_owned()])
            .map(|packets| format!("{packets} jump containers"))
            .collect()
    }
}
