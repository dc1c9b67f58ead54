//! Writes the script for `nft(8)` that closes an application's ports to all but itself and its *guard*, the process
//! that supervises it.
//!
//! That is needed while a new release is *on trial* (has not passed its first health check), and before a planned stop.
//! The rules drop the first packet of a connection, so a client repeats it until the ports open. They need no tracking
//! of TCP connections, which would take those that are already open for new ones. Programs are *admitted* by their
//! control groups, and containers by their addresses.
//!
//! During a trial, the application must not fetch work by itself either. So further rules drop and count the first
//! *answer* to each connection that it opens to anything but itself and a name server. They drop the answer and not the
//! request, because `sendto(2)` would fail for a dropped request.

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

/// The chain whose counter has the dropped answers.
pub const ANSWERS_CHAIN: &str = "answers";

/// This bit of a packet's mark says that an admitted program of this machine has sent it to this machine. In a
/// connection's mark, it says that such a program is the server.
const ADMITTED_MARK: u32 = 1 << 27;

/// The rules see a packet before Docker translates its destination, which has the priority -100.
const PRIORITY: i32 = -150;

/// The socket of an answer is found only after its source has been translated back, which has the priority 100.
const ANSWERS_PRIORITY: i32 = 150;

/// Address families of nftables.
pub type Families = &'static [&'static str];

/// All that decides the content of one application's tables. [`Self::script`] turns it into rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rules {
    /// The guard's own ports, which stay open.
    pub listen: Vec<SocketAddr>,
    /// The ports of the machine that are closed, whoever has them.
    pub ports: BTreeSet<Port>,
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
    /// The answers to the application's own connections are dropped too.
    pub holds_answers: bool,
    /// The highest index of an interface before the application's start. A bridge with a higher one may be the project's.
    pub last_interface: u32,
}

/// The name of an application's tables.
pub fn table_name(application: &str) -> String {
    format!("litefs-py-{application}")
}

/// The script that removes the table of this family, whether or not it exists.
pub fn removal(family: &str, table: &str) -> String {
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
        let its = list(addresses.iter().filter(|it| it.contains(':') == is_ipv6));
        (!its.is_empty()).then(|| format!("{family} {direction} {{ {its} }} {verdict}"))
    };
    [("ip", false), ("ip6", true)].into_iter().filter_map(rule).collect()
}

fn chain(name: &str, rules: &[String]) -> String {
    format!("chain {name} {{\n{}\n}}\n", rules.join("\n"))
}

/// A base chain for the hook with this name.
fn hook(name: &str, rules: &[String]) -> String {
    let head = format!("type filter hook {name} priority {PRIORITY}; policy accept;");
    chain(name, &[&[head], rules].concat())
}

/// A base chain for the answers at the hook with this name.
fn answers_hook(name: &str, rules: &[String]) -> String {
    let head = format!("type filter hook {name} priority {ANSWERS_PRIORITY}; policy accept;");
    chain(&format!("answers_{name}"), &[&[head], rules].concat())
}

/// One rule for each of the [`FIRST_ANSWERS`], which goes on with `rest`.
fn for_answers(rest: &str) -> Vec<String> {
    FIRST_ANSWERS.iter().map(|answer| format!("{answer} {rest}")).collect()
}

impl Rules {
    /// The families in which these rules have a table. A shared network also needs one for its bridge.
    pub fn families(&self) -> Families {
        if self.containers.is_shared { &["inet", "bridge"] } else { &["inet"] }
    }

    /// The rules that accept connections to the guard's own ports.
    fn open_ports(&self) -> Vec<String> {
        let rule = |at: &SocketAddr| {
            let only = if at.ip().is_unspecified() { String::new() } else { destination(at.ip()) };
            format!("{only} tcp dport {} accept", at.port())
        };
        self.listen.iter().map(rule).collect()
    }

    /// The rules that drop connections to the closed ports of the machine, after those of [`Self::open_ports`].
    fn closed_ports(&self) -> Vec<String> {
        let rule = |Port { number, protocol, ip }: &Port| {
            // A port on an address other than localhost is closed on all local ones, because that address is of the
            // machine on which the port was seen.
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

    /// The chains for the answers to containers. `from_instance` has the rules that accept answers from the
    /// application's other parts, and `to_unknown` those for a destination outside the known subnets.
    fn answers_to_containers(&self, from_instance: Vec<String>, to_unknown: &[String]) -> String {
        let Addresses { subnets, others, own, .. } = &self.containers;
        let count = || "counter drop".to_owned();
        // An address that may be the project's or another's has to wait for the next rules, and is not counted.
        let by_source = [
            from_instance,
            for_addresses("saddr", own, "accept"),
            for_addresses("saddr", others, &count()),
            for_addresses("saddr", subnets, "drop"),
            vec![count()],
        ];
        let by_destination = [
            for_addresses("daddr", own, &format!("goto {ANSWERS_CHAIN}")),
            for_addresses("daddr", others, "accept"),
            for_addresses("daddr", subnets, "drop"),
            to_unknown.to_vec(),
        ];
        chain(ANSWERS_CHAIN, &by_source.concat())
            + &chain("answers_to_containers", &by_destination.concat())
            + &answers_hook("forward", &for_answers("jump answers_to_containers"))
    }

    /// The chains for the answers that the application gets through the machine's IP stack.
    fn answers(&self) -> String {
        let mut from_instance = vec![format!("ct mark & {ADMITTED_MARK} != 0 accept")];
        from_instance.extend(self.ports.iter().map(|Port { number, protocol, .. }| {
            let protocol = match protocol {
                Protocol::Tcp => "tcp",
                Protocol::Udp => "udp",
                Protocol::Sctp => "sctp",
            };
            format!("{protocol} sport {number} fib saddr type local accept")
        }));
        // Docker creates a missing network just before it starts the containers, so any new bridge may be that one.
        let last = self.last_interface;
        let to_unknown = (self.containers.lacks_network)
            .then(|| format!("meta oifkind \"bridge\" meta oif > {last} meta iif <= {last} drop"));
        let mut input = vec![format!("meta mark & {ADMITTED_MARK} != 0 meta l4proto udp accept")];
        for sockets in self.groups.iter().map(sockets_of) {
            // The answer of a listener has no socket that a rule could recognise (`nft_sock_get_eval_cgroupv2` in Linux).
            input.push(format!("{FIRST_PACKET} {sockets} ct mark set ct mark | {ADMITTED_MARK}"));
            input.extend(for_answers(&format!("{sockets} goto {ANSWERS_CHAIN}")));
        }
        let senders = self.groups.iter().chain(&self.docker);
        let mut output: Vec<_> = senders.map(|it| format!("{} accept", sockets_of(it))).collect();
        output.extend(for_answers("jump answers_to_containers"));
        self.answers_to_containers(from_instance, to_unknown.as_slice())
            + &answers_hook("input", &input)
            + &answers_hook("output", &output)
    }

    /// The script that replaces the tables in one transaction.
    pub fn script(&self, table: &str) -> String {
        let Addresses { subnets, others, own, is_shared, .. } = &self.containers;
        // New connections into the project's networks are dropped, unless they go to a container of somebody else.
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
        // What an admitted program sends to this machine is marked on the way out, and accepted by that mark on the way
        // in.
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
        // The chain with the counter always exists, because the guard lists it to check that the table is still there.
        let if_held = |chains| if self.holds_answers { chains } else { chain(ANSWERS_CHAIN, &[]) };
        let answers = if_held(self.answers());
        let inet = format!(
            "{}table inet {table} {{\n{containers}{hooks}{forward}{answers}}}\n",
            removal("inet", table)
        );
        if !is_shared {
            return inet;
        }
        // Packets between the containers of one network pass the other table only with the module `br_netfilter`.
        let answers = if_held(self.answers_to_containers(Vec::new(), &[]));
        format!(
            "{inet}{}table bridge {table} {{\n{containers}{forward}{answers}}}\n",
            removal("bridge", table)
        )
    }
}
