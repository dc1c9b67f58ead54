//! The ports on which processes listen (`proc_pid_net(5)`).
//!
//! Nothing here connects to a port. Servers log a connection that says nothing, and some ban its address.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use litefs_py_base::procfs::Stat;

/// The states of a socket, from `include/net/tcp_states.h`. A UDP socket that is not connected counts as closed.
const TCP_LISTEN: &str = "0A";
const TCP_CLOSE: &str = "07";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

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
    pub fn new(ip: IpAddr, number: u16, protocol: Protocol) -> Self {
        Self { number, protocol, ip: Some(ip.to_canonical()).filter(|ip| !ip.is_unspecified()) }
    }

    /// Whether two programs cannot have both.
    pub fn overlaps(&self, other: &Self) -> bool {
        (self.number, self.protocol) == (other.number, other.protocol)
            && self.ip.zip(other.ip).is_none_or(|(own, its)| own == its)
    }

    /// Whether it serves the clients that `earlier` has served. Machines differ in their own addresses, and in whether
    /// they have IPv6.
    pub fn replaces(&self, earlier: &Self) -> bool {
        let is_private = |port: &Self| port.ip.is_some_and(|ip| ip.is_loopback());
        (self.number, self.protocol) == (earlier.number, earlier.protocol)
            && (is_private(earlier) || !is_private(self))
    }
}

/// An address is printed as words of 32 bits, in the machine's byte order.
fn parse_address(text: &str) -> Option<(IpAddr, u16)> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for word in words.as_bytes().chunks(8) {
        bytes.extend(u32::from_str_radix(std::str::from_utf8(word).ok()?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?),
    };
    Some((ip, u16::from_str_radix(port, 16).ok()?))
}

/// The listening sockets in the network namespace of a process, with their inode numbers.
fn listeners(process: &str) -> Vec<(u64, Port)> {
    let mut found = Vec::new();
    for (table, protocol, state) in [
        ("tcp", Protocol::Tcp, TCP_LISTEN),
        ("tcp6", Protocol::Tcp, TCP_LISTEN),
        ("udp", Protocol::Udp, TCP_CLOSE),
        ("udp6", Protocol::Udp, TCP_CLOSE),
    ] {
        let parse = |line: &str| {
            let fields: Vec<_> = line.split_whitespace().collect();
            let (ip, number) =
                parse_address(fields.get(1).filter(|_| fields.get(3) == Some(&state))?)?;
            Some((fields.get(9)?.parse().ok()?, Port::new(ip, number, protocol)))
        };
        let text = fs::read_to_string(format!("/proc/{process}/net/{table}")).unwrap_or_default();
        found.extend(text.lines().filter_map(parse));
    }
    found
}

/// The kernel takes a number from this range for a program that names none, so it differs at each start.
fn ephemeral_ports() -> RangeInclusive<u16> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut numbers = text.split_whitespace().filter_map(|number| number.parse().ok());
    numbers.next().unwrap_or(32768)..=numbers.next().unwrap_or(60999)
}

fn sockets_of(pid: u32) -> impl Iterator<Item = u64> {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    links.filter_map(|link| {
        let target = fs::read_link(link.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

/// The ports of those processes that are not stopped, except ephemeral ones.
pub fn listening_ports(pids: &[u32]) -> BTreeSet<Port> {
    let mut namespaces = BTreeSet::new();
    let mut all = Vec::new();
    let mut sockets = BTreeSet::new();
    for pid in pids.iter().filter(|pid| Stat::of(pid).is_some_and(|stat| !stat.is_stopped())) {
        if fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|it| namespaces.insert(it)) {
            all.extend(listeners(&pid.to_string()));
        }
        sockets.extend(sockets_of(*pid));
    }
    let ephemeral = ephemeral_ports();
    let own = all.into_iter().filter(|(inode, _)| sockets.contains(inode)).map(|(_, port)| port);
    own.filter(|port| !ephemeral.contains(&port.number)).collect()
}

pub fn ports_of_machine() -> Vec<Port> {
    listeners("self").into_iter().map(|(_, port)| port).collect()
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
        let seen = listening_ports(&[std::process::id()]);
        assert!(seen.contains(&port) && ports_of_machine().contains(&port));
        assert!(seen.iter().all(|it| it.number != client.local_addr().unwrap().port()));
        drop(tcp);
        assert!(!listening_ports(&[std::process::id()]).contains(&port));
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
