//! Finds the ports on which processes listen (`proc_pid_net(5)`).
//!
//! `litefs-py app add` records an application's ports. The *guard*, the process that supervises the application, later
//! compares them with those of each run to judge its health. It also checks that those ports are free on the machines
//! that could take over.
//!
//! Nothing here connects to a port. Servers log a connection that sends no data, and some ban its address.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use procfs::net::{TcpState, UdpState};
use procfs::process::{FDTarget, Process};
use serde::{Deserialize, Serialize};

use litefs_py_base::procfs::Stat;

/// The transport protocol of a port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

/// A listening port, with the local address that it is bound to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    pub number: u16,
    pub protocol: Protocol,
    /// `None` stands for all addresses.
    pub ip: Option<IpAddr>,
}

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let suffix = match self.protocol {
            Protocol::Tcp => "",
            Protocol::Udp => "/udp",
            Protocol::Sctp => "/sctp",
        };
        match self.ip {
            Some(ip) => write!(f, "{}{suffix}", std::net::SocketAddr::new(ip, self.number)),
            None => write!(f, "{}{suffix}", self.number),
        }
    }
}

impl Port {
    /// An unspecified `ip` becomes `None`, and an IPv4 address that is mapped into IPv6 becomes a plain one.
    pub fn new(ip: IpAddr, number: u16, protocol: Protocol) -> Self {
        Self { number, protocol, ip: Some(ip.to_canonical()).filter(|ip| !ip.is_unspecified()) }
    }

    /// Whether two programs could not listen on these two ports at the same time.
    pub fn overlaps(&self, other: &Self) -> bool {
        (self.number, self.protocol) == (other.number, other.protocol)
            && (self.ip.is_none() || other.ip.is_none() || self.ip == other.ip)
    }

    /// Whether this port serves the clients that `earlier` has served. The addresses need not be equal, because
    /// machines differ in their own ones, and in whether they have IPv6. The exception is a port on loopback, which
    /// cannot replace one that other machines could reach.
    pub fn replaces(&self, earlier: &Self) -> bool {
        let is_loopback = |port: &Self| port.ip.is_some_and(|ip| ip.is_loopback());
        (self.number, self.protocol) == (earlier.number, earlier.protocol)
            && (is_loopback(earlier) || !is_loopback(self))
    }
}

/// The listening sockets in the network namespace of a process, with their inode numbers.
fn listeners(process: &Process) -> Vec<(u64, Port)> {
    let tcp = [process.tcp(), process.tcp6()].into_iter().flatten().flatten();
    let tcp = tcp
        .filter(|socket| socket.state == TcpState::Listen)
        .map(|socket| (socket.inode, socket.local_address, Protocol::Tcp));
    // The kernel shows a UDP socket that is bound but not connected in the state `Close`.
    let udp = [process.udp(), process.udp6()].into_iter().flatten().flatten();
    let udp = udp
        .filter(|socket| socket.state == UdpState::Close)
        .map(|socket| (socket.inode, socket.local_address, Protocol::Udp));
    let all = tcp.chain(udp);
    all.map(|(inode, at, protocol)| (inode, Port::new(at.ip(), at.port(), protocol))).collect()
}

/// The range from which the kernel takes a port for a program that names none. Such a port differs at each start.
fn ephemeral_ports() -> RangeInclusive<u16> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut numbers = text.split_whitespace().filter_map(|number| number.parse().ok());
    numbers.next().unwrap_or(32768)..=numbers.next().unwrap_or(60999)
}

/// The inode numbers of the sockets that a process has open.
pub fn sockets_of(process: &Process) -> impl Iterator<Item = u64> {
    process.fd().into_iter().flatten().flatten().filter_map(|open| match open.target {
        FDTarget::Socket(inode) => Some(inode),
        _ => None,
    })
}

/// The ports on which these processes listen, except ephemeral ones and those of stopped processes. A number that is
/// `named`, for example in the application's settings, is not ephemeral even in the kernel's range, as with the 51820
/// of `WireGuard`.
pub fn listening_ports(pids: &[u32], named: &BTreeSet<u16>) -> BTreeSet<Port> {
    // `/proc` lists the listeners of a whole network namespace, so each namespace is read once. The inode numbers then
    // tell which of those sockets belong to these processes.
    let mut seen_namespaces = BTreeSet::new();
    let mut all_listeners = Vec::new();
    let mut open_sockets = BTreeSet::new();
    for pid in pids.iter().filter(|pid| Stat::read(pid).is_some_and(|stat| !stat.is_stopped())) {
        let Ok(process) = Process::new(pid.cast_signed()) else { continue };
        if let Ok(namespace) = fs::read_link(format!("/proc/{pid}/ns/net"))
            && seen_namespaces.insert(namespace)
        {
            all_listeners.extend(listeners(&process));
        }
        open_sockets.extend(sockets_of(&process));
    }
    let ephemeral = ephemeral_ports();
    all_listeners
        .into_iter()
        .filter(|(inode, _)| open_sockets.contains(inode))
        .map(|(_, port)| port)
        .filter(|port| !ephemeral.contains(&port.number) || named.contains(&port.number))
        .collect()
}

/// The numbers in a text that could name a port.
pub fn numbers_in(text: &str) -> impl Iterator<Item = u16> {
    text.split(|one: char| !one.is_ascii_alphanumeric()).filter_map(|word| word.parse().ok())
}

/// All listening TCP and UDP ports in this process's network namespace, whoever has them.
pub fn ports_of_machine() -> Vec<Port> {
    Process::myself().iter().flat_map(listeners).map(|(_, port)| port).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn a_port_is_seen_while_the_process_listens() {
        let tcp =
            (20_000..30_000).find_map(|port| TcpListener::bind(("127.0.0.1", port)).ok()).unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port =
            Port::new([127, 0, 0, 1].into(), tcp.local_addr().unwrap().port(), Protocol::Tcp);
        let seen = listening_ports(&[std::process::id()], &BTreeSet::new());
        assert!(seen.contains(&port) && ports_of_machine().contains(&port));
        assert!(seen.iter().all(|it| it.number != client.local_addr().unwrap().port()));
        drop(tcp);
        assert!(!listening_ports(&[std::process::id()], &BTreeSet::new()).contains(&port));
    }

    #[test]
    fn a_port_in_the_ephemeral_range_is_seen_if_it_is_named() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let number = server.local_addr().unwrap().port();
        let named = numbers_in(&format!("[Interface]\nListenPort={number}\n")).collect();
        let seen = listening_ports(&[std::process::id()], &named);
        assert!(seen.iter().any(|it| it.number == number));
    }

    #[test]
    fn a_server_on_loopback_does_not_replace_a_public_one() {
        let at = |ip: &str| Port::new(ip.parse().unwrap(), 53, Protocol::Udp);
        assert!(at("10.0.0.2").replaces(&at("10.0.0.1")) && at("::").replaces(&at("127.0.0.1")));
        assert!(!at("127.0.0.1").replaces(&at("0.0.0.0")));
        assert!(
            at("::").overlaps(&at("127.0.0.53")) && !at("127.0.0.1").overlaps(&at("127.0.0.53"))
        );
    }
}
