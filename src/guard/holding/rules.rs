//! Writes the script for `nft(8)` that closes an application's ports to all but itself and its *guard*, the process
//! that supervises it.
//!
//! That is needed while a new release is *on trial* (has not passed its first health check), and before a planned stop.
//! [`Rules::script`] writes two groups of chains. Within a chain, the first `accept` or `drop` that matches decides.
//!
//! **The chains against clients** drop the first packet of a connection to the application, so a client repeats it until
//! the ports open. They need no tracking of TCP connections, which would take those that are already open for new ones.
//! The guard and the application may still connect. Their programs are *admitted* by their control groups, and their
//! containers by their addresses.
//!
//! **The chains against answers** keep a release on trial from fetching work by itself. They drop the first *answer* to
//! each connection that it opens to anything but itself and a name server. They drop the answer and not the request,
//! because `sendto(2)` would fail for a dropped request. A counter tells the guard that this has happened.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::control_groups::ControlGroup;
use super::networks::Addresses;
use crate::observation::{Port, Protocol, list};

/// Matches the packet that opens a TCP connection.
const FIRST_PACKET: &str = "tcp flags & (syn | ack) == syn";
/// These match the answer that accepts a TCP connection, and any UDP packet, except from a name server.
const FIRST_ANSWERS: [&str; 2] =
    ["tcp flags & (syn | ack) == syn | ack tcp sport != 53", "udp sport != 53"];

/// The verdict for an answer that is known to come from outside the application.
const COUNT_AND_DROP: &str = "counter drop";

/// The chain that judges an answer to the application by its source. Its counters have the dropped answers.
pub const ANSWERS_CHAIN: &str = "answers";

/// A bit with two uses. In a packet's mark (`meta mark`), it says that an admitted program has sent the packet to its own
/// machine. In a connection's mark (`ct mark`), it says that an admitted program is the server.
const ADMITTED_MARK: u32 = 1 << 27;

/// The chains against clients see a packet before Docker translates its destination, which has the priority -100.
const CLIENTS_PRIORITY: i32 = -150;

/// The chains against answers come after the source of an answer has been translated back, which has the priority 100.
/// Only then can the answer's socket be found.
const ANSWERS_PRIORITY: i32 = 150;

/// Address families of nftables.
pub type Families = &'static [&'static str];

/// All that decides the content of one application's tables. [`Self::script`] turns it into rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// The guard's own ports, which stay open.
    pub guard_ports: Vec<SocketAddr>,
    /// The ports of the machine that are closed, whoever has them.
    pub closed_ports: BTreeSet<Port>,
    /// The control groups of the guard and of the application. Their programs are admitted, and all their ports are
    /// closed.
    pub groups: Vec<ControlGroup>,
    /// The control group of Docker. Its proxy may reach the containers, because the published ports in front of it are
    /// closed.
    pub docker: Option<ControlGroup>,
    /// The addresses in a Compose project's networks. They are empty for other applications.
    pub containers: Addresses,
    /// The UDP ports inside the containers.
    pub container_udp_ports: BTreeSet<u16>,
    /// The chains against answers are wanted too.
    pub holds_answers: bool,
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

/// Matches the packets to an address.
fn destination(ip: IpAddr) -> String {
    format!("{} daddr {ip}", if ip.is_ipv4() { "ip" } else { "ip6" })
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

/// A base chain against clients, at the netfilter hook with this name.
fn clients_hook(name: &str, rules: &[String]) -> String {
    let head = format!("type filter hook {name} priority {CLIENTS_PRIORITY}; policy accept;");
    chain(name, &[&[head], rules].concat())
}

/// A base chain against answers, at the netfilter hook with this name.
fn answers_hook(name: &str, rules: &[String]) -> String {
    let head = format!("type filter hook {name} priority {ANSWERS_PRIORITY}; policy accept;");
    chain(&format!("answers_{name}"), &[&[head], rules].concat())
}

/// One rule for each of the [`FIRST_ANSWERS`], which goes on with `rest`.
fn for_answers(rest: &str) -> Vec<String> {
    FIRST_ANSWERS.iter().map(|answer| format!("{answer} {rest}")).collect()
}

impl Rules {
    /// The families in which these rules have a table. A Docker network that other projects share also needs `bridge`.
    pub fn families(&self) -> Families {
        if self.containers.is_shared { &["inet", "bridge"] } else { &["inet"] }
    }

    /// The script that replaces the tables in one transaction.
    pub fn script(&self, table: &str) -> String {
        // Without the chains against answers, `ANSWERS_CHAIN` still exists, but is empty. The guard lists it to check
        // that the table is still there.
        let if_answers_are_held =
            |chains| if self.holds_answers { chains } else { chain(ANSWERS_CHAIN, &[]) };
        let containers = self.containers_chain();
        let forward = self.forward_chain();
        let local = [self.output_chain(), self.prerouting_chain(), self.input_chain()].concat();
        let answers = if_answers_are_held(self.all_answer_chains());
        let inet = format!(
            "{}table inet {table} {{\n{containers}{local}{forward}{answers}}}\n",
            removal_script("inet", table)
        );
        if !self.containers.is_shared {
            return inet;
        }
        // Packets between the containers of one network pass the table `inet` only with the module `br_netfilter`. So
        // the table `bridge` repeats the chains for containers.
        let answers = if_answers_are_held(self.container_answer_chains(Vec::new(), &[]));
        format!(
            "{inet}{}table bridge {table} {{\n{containers}{forward}{answers}}}\n",
            removal_script("bridge", table)
        )
    }
}

/// The chains against clients.
impl Rules {
    /// The chain for the clients that are programs of this machine.
    fn output_chain(&self) -> String {
        let mut rules = Vec::new();
        // An admitted program may send anything. What it sends to this machine is marked for the input chain.
        for sockets in self.groups.iter().map(sockets_of) {
            rules.push(format!("oif lo {sockets} meta mark set meta mark | {ADMITTED_MARK}"));
            rules.push(format!("{sockets} accept"));
        }
        // No other program may reach the closed ports, and only Docker's proxy may reach the containers.
        rules.extend(self.drop_at_closed_ports());
        rules.extend(self.docker.iter().map(|docker| format!("{} accept", sockets_of(docker))));
        rules.extend(self.jump_to_containers_chain());
        clients_hook("output", &rules)
    }

    /// The chain that keeps other machines and other projects' containers from the closed ports. The packets on
    /// loopback have passed the output chain already.
    fn prerouting_chain(&self) -> String {
        let rules = [
            vec!["iif lo accept".to_owned()],
            self.accept_from_project(),
            self.drop_at_closed_ports(),
        ];
        clients_hook("prerouting", &rules.concat())
    }

    /// The chain that closes all further ports of the admitted programs, whose numbers need not be known.
    fn input_chain(&self) -> String {
        let mut rules = self.accept_at_guard_ports();
        rules.push(format!("meta mark & {ADMITTED_MARK} != 0 accept"));
        for sockets in self.groups.iter().map(sockets_of) {
            rules.push(format!("{FIRST_PACKET} {sockets} drop"));
            rules.push(format!("meta l4proto udp ct state new {sockets} drop"));
        }
        clients_hook("input", &rules)
    }

    /// The chain for the clients that are routed or bridged to a container.
    fn forward_chain(&self) -> String {
        clients_hook(
            "forward",
            &[self.accept_from_project(), self.jump_to_containers_chain()].concat(),
        )
    }

    /// The chain `containers`. It drops what goes into the project's networks, except to a gateway or to another
    /// project's container.
    fn containers_chain(&self) -> String {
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

/// The chains against answers. Those at the hooks pick the answers that go to the application, and pass them to
/// [`ANSWERS_CHAIN`]. That accepts them if they also come from the application, and otherwise drops them.
impl Rules {
    /// All these chains, for the table `inet`.
    fn all_answer_chains(&self) -> String {
        // An answer comes from the application if the server of its connection is an admitted program, or if it comes
        // from one of the closed ports of this machine.
        let mut accept_from_programs = vec![format!("ct mark & {ADMITTED_MARK} != 0 accept")];
        accept_from_programs.extend(self.closed_ports.iter().map(
            |Port { number, protocol, .. }| {
                let protocol = match protocol {
                    Protocol::Tcp => "tcp",
                    Protocol::Udp => "udp",
                    Protocol::Sctp => "sctp",
                };
                format!("{protocol} sport {number} fib saddr type local accept")
            },
        ));

        // Docker creates a missing network just before it starts the containers. Until its subnet is known, any new
        // bridge may be that network, so the answers from an old interface to a new bridge are dropped.
        let last = self.last_interface;
        let drop_to_new_bridges = (self.containers.lacks_network)
            .then(|| format!("meta oifkind \"bridge\" meta oif > {last} meta iif <= {last} drop"));

        // The hook `input` sees the answers to the admitted programs. A UDP packet from another of them is accepted.
        let mut input = vec![format!("meta mark & {ADMITTED_MARK} != 0 meta l4proto udp accept")];
        for sockets in self.groups.iter().map(sockets_of) {
            // The SYN-ACK of a listener has no socket that a rule could recognise (`nft_sock_get_eval_cgroupv2` in
            // Linux). So a connection to an admitted listener is marked when its SYN arrives.
            input.push(format!("{FIRST_PACKET} {sockets} ct mark set ct mark | {ADMITTED_MARK}"));
            input.extend(for_answers(&format!("{sockets} goto {ANSWERS_CHAIN}")));
        }

        // The hook `output` sees the answers from this machine's programs to containers. Those of the admitted programs
        // and of Docker are accepted.
        let senders = self.groups.iter().chain(&self.docker);
        let mut output: Vec<_> =
            senders.map(|group| format!("{} accept", sockets_of(group))).collect();
        output.extend(for_answers("jump answers_to_containers"));

        self.container_answer_chains(accept_from_programs, drop_to_new_bridges.as_slice())
            + &answers_hook("input", &input)
            + &answers_hook("output", &output)
    }

    /// The chains that both tables have: [`ANSWERS_CHAIN`], and those that pick the answers to the project's containers.
    /// `accept_from_programs` are the first rules of the former. `drop_to_new_bridges` are the rules for a destination
    /// outside the known subnets.
    fn container_answer_chains(
        &self,
        accept_from_programs: Vec<String>,
        drop_to_new_bridges: &[String],
    ) -> String {
        let Addresses { subnets, of_others, of_project, .. } = &self.containers;
        // Both chains drop without counting if an address is in one of the `subnets`, but its container is not known yet.
        // The peer repeats the answer, and the next version of the rules decides about it.
        let by_source = [
            accept_from_programs,
            for_addresses("saddr", of_project, "accept"),
            for_addresses("saddr", of_others, COUNT_AND_DROP),
            for_addresses("saddr", subnets, "drop"),
            vec![COUNT_AND_DROP.to_owned()],
        ];
        let by_destination = [
            for_addresses("daddr", of_project, &format!("goto {ANSWERS_CHAIN}")),
            for_addresses("daddr", of_others, "accept"),
            for_addresses("daddr", subnets, "drop"),
            drop_to_new_bridges.to_vec(),
        ];
        chain(ANSWERS_CHAIN, &by_source.concat())
            + &chain("answers_to_containers", &by_destination.concat())
            + &answers_hook("forward", &for_answers("jump answers_to_containers"))
    }
}
