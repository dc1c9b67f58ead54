//! The rules that close an instance's ports, as a script for `nft(8)`.
//!
//! They drop the first packet of a connection, so a client repeats it until the ports open. They need no tracking of TCP
//! connections, which would take those that are already open for new ones.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::control_groups::ControlGroup;
use super::networks::Addresses;
use crate::observation::{Port, Protocol, list};

const FIRST_PACKET: &str = "tcp flags & (syn | ack) == syn";

/// This bit of a packet's mark says that an admitted program of this machine has sent it to this machine.
const ADMITTED_MARK: u32 = 1 << 27;

/// The rules see a packet before Docker translates its destination, which has the priority -100.
const PRIORITY: i32 = -150;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// The guard's own ports, which stay open.
    pub listen: Vec<SocketAddr>,
    /// The ports of the machine that are closed, whoever has them.
    pub ports: BTreeSet<Port>,
    /// The groups of the guard and of the instance. Their programs are admitted, and all their ports are closed.
    pub groups: Vec<ControlGroup>,
    /// Docker's proxy may reach the containers, because the published ports in front of it are closed.
    pub docker: Option<ControlGroup>,
    pub containers: Addresses,
    /// The UDP ports inside the containers.
    pub container_udp_ports: BTreeSet<u16>,
}

/// The name of an application's tables.
pub fn table_name(application: &str) -> String {
    format!("litefs-py-{application}")
}

/// The script that removes the table of this family, whether or not it exists.
pub fn removal(family: &str, table: &str) -> String {
    format!("table {family} {table}\ndelete table {family} {table}\n")
}

fn destination(ip: IpAddr) -> String {
    format!("{} daddr {ip}", if ip.is_ipv4() { "ip" } else { "ip6" })
}

fn sockets_of(ControlGroup { path, level, .. }: &ControlGroup) -> String {
    format!("socket cgroupv2 level {level} \"{path}\"")
}

/// One rule for each family that has some of these addresses.
fn for_addresses(direction: &str, addresses: &BTreeSet<String>, verdict: &str) -> Vec<String> {
    let rule = |(family, is_ipv6): (&str, bool)| {
        let its = list(addresses.iter().filter(|it| it.contains(':') == is_ipv6));
        (!its.is_empty()).then(|| format!("{family} {direction} {{ {its} }} {verdict}"))
    };
    [("ip", false), ("ip6", true)].into_iter().filter_map(rule).collect()
}

fn chain(name: &str, rules: &[String]) -> String {
    format!("chain {name} {{\n{}\n}}\n", rules.join("\n"))
}

fn hook(name: &str, rules: &[String]) -> String {
    let head = format!("type filter hook {name} priority {PRIORITY}; policy accept;");
    chain(name, &[&[head], rules].concat())
}

impl Rules {
    fn open_ports(&self) -> Vec<String> {
        let rule = |at: &SocketAddr| {
            let only = if at.ip().is_unspecified() { String::new() } else { destination(at.ip()) };
            format!("{only} tcp dport {} accept", at.port())
        };
        self.listen.iter().map(rule).collect()
    }

    fn closed_ports(&self) -> Vec<String> {
        let rule = |Port { number, protocol, ip }: &Port| {
            // Any other address is that of the machine on which the port was seen.
            let to = ip
                .filter(IpAddr::is_loopback)
                .map_or("fib daddr type local".to_owned(), destination);
            match protocol {
                Protocol::Tcp => format!("{FIRST_PACKET} tcp dport {number} {to} drop"),
                Protocol::Udp => format!("udp dport {number} {to} drop"),
                Protocol::Sctp => format!("sctp dport {number} {to} drop"),
            }
        };
        self.open_ports().into_iter().chain(self.ports.iter().map(rule)).collect()
    }

    /// The rules that send the first packet of a connection to the chain `containers`.
    fn to_containers(&self) -> Vec<String> {
        let udp = self.container_udp_ports.iter().map(|port| format!("udp dport {port}"));
        udp.chain([FIRST_PACKET.to_owned()]).map(|it| format!("{it} jump containers")).collect()
    }

    /// The script that replaces the tables in one transaction.
    pub fn script(&self, table: &str) -> String {
        let Addresses { subnets, others, own, is_shared } = &self.containers;
        let containers = chain(
            "containers",
            &[for_addresses("daddr", others, "accept"), for_addresses("daddr", subnets, "drop")]
                .concat(),
        );
        let from_own = for_addresses("saddr", own, "accept");
        let forward = hook("forward", &[from_own.clone(), self.to_containers()].concat());
        let mut output = Vec::new();
        let mut input = self.open_ports();
        input.push(format!("meta mark & {ADMITTED_MARK} != 0 accept"));
        for sockets in self.groups.iter().map(sockets_of) {
            output.push(format!("oif lo {sockets} meta mark set meta mark | {ADMITTED_MARK}"));
            output.push(format!("{sockets} accept"));
            input.push(format!("{FIRST_PACKET} {sockets} drop"));
            input.push(format!("meta l4proto udp ct state new {sockets} drop"));
        }
        output.extend(self.closed_ports());
        output.extend(self.docker.iter().map(|it| format!("{} accept", sockets_of(it))));
        output.extend(self.to_containers());
        let prerouting = [vec!["iif lo accept".to_owned()], from_own, self.closed_ports()].concat();
        let hooks =
            [hook("output", &output), hook("prerouting", &prerouting), hook("input", &input)]
                .concat();
        let inet = format!(
            "{}table inet {table} {{\n{containers}{hooks}{forward}}}\n",
            removal("inet", table)
        );
        if !is_shared {
            return inet;
        }
        // Packets between the containers of one network pass the other table only with the module `br_netfilter`.
        format!(
            "{inet}{}table bridge {table} {{\n{containers}{forward}}}\n",
            removal("bridge", table)
        )
    }
}
