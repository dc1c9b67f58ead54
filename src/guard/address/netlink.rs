//! The few requests to the kernel that addresses need (`netlink(7)`, `rtnetlink(7)`). They block only
//! briefly.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

/// The sizes of `nlmsghdr`, `rtattr`, `ifaddrmsg` and `ifinfomsg`.
const HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
const ADDRESS_BYTES: usize = 8;
const LINK_BYTES: usize = 16;

/// The kernel puts at most this much of a dump into one datagram (`netlink_recvmsg`).
const RECEIVE_BYTES: usize = 32 << 10;

/// From `linux/if_addr.h`. The libc crate lacks them on musl.
const IFA_FLAGS: u16 = 8;
const IFA_F_NODAD: u32 = 0x02;
const IFA_F_PERMANENT: u8 = 0x80;
const IFA_F_NOPREFIXROUTE: u32 = 0x200;

/// The metric of a route that the guard adds. The routes of network managers have lower ones, and so win.
const ROUTE_METRIC: u32 = 1 << 20;

/// From `linux/fib_rules.h`, which the libc crate lacks.
const FRA_SRC: u16 = 2;
const FRA_PRIORITY: u16 = 6;
const FRA_TABLE: u16 = 15;
const FRA_PROTOCOL: u16 = 21;
const FRA_IP_PROTO: u16 = 22;
const FRA_SPORT_RANGE: u16 = 23;
const FR_ACT_TO_TBL: u8 = 1;

/// The routing table that delivers everything locally, and the priority of the rules that lead there. It comes before
/// those of VPNs.
const LOCAL_TABLE: u32 = 4321;
const RULE_PRIORITY: u32 = 43;

/// An address on an interface.
#[derive(Debug, Clone, Copy)]
pub struct Address {
    pub interface: u32,
    pub ip: IpAddr,
    pub prefix_len: u8,
}

fn family(ip: IpAddr) -> u8 {
    AddressFamily::as_raw(if ip.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 })
        as u8
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

pub fn ip_of(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes)
}

pub fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let len = (ATTRIBUTE_HEADER_BYTES + value.len()) as u16;
    let mut bytes = [&len.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

pub fn find_attribute(message: &[u8], fixed_bytes: usize, kind: u16) -> Option<&[u8]> {
    let mut rest = message.get(fixed_bytes..)?;
    loop {
        let len = usize::from(u16_at(rest, 0)?);
        let value = rest.get(ATTRIBUTE_HEADER_BYTES..len)?;
        if u16_at(rest, 2)? == kind {
            return Some(value);
        }
        rest = rest.get(len.next_multiple_of(4)..)?;
    }
}

/// Sends one request about addresses or routes, and returns the bodies of the answers.
fn request(kind: u16, flags: i32, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    request_to(None, kind, flags, body)
}

/// Like [`request`], for any protocol of netlink.
pub fn request_to(
    protocol: Option<Protocol>,
    kind: u16,
    flags: i32,
    body: &[u8],
) -> io::Result<Vec<Vec<u8>>> {
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    let len = (HEADER_BYTES + body.len()) as u32;
    let flags = flags | libc::NLM_F_REQUEST | libc::NLM_F_ACK;
    let flags = flags.cast_unsigned() as u16;
    let message =
        [&len.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body];
    send(&socket, &message.concat(), SendFlags::empty())?;
    let mut answers = Vec::new();
    let mut buffer = vec![0; RECEIVE_BYTES];
    let malformed = || io::Error::other("the kernel's answer cannot be read");
    loop {
        let (received, _) = recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..received];
        while let (Some(len), Some(kind)) = (u32_at(rest, 0), u16_at(rest, 4)) {
            let body = rest.get(HEADER_BYTES..len as usize).ok_or_else(malformed)?;
            // An acknowledgement is an error with the number 0.
            if [libc::NLMSG_DONE, libc::NLMSG_ERROR].contains(&i32::from(kind)) {
                return match u32_at(body, 0).ok_or_else(malformed)?.cast_signed() {
                    0 => Ok(answers),
                    negative => Err(io::Error::from_raw_os_error(-negative)),
                };
            }
            answers.push(body.to_vec());
            rest = rest.get((len as usize).next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

/// All addresses of this machine, each with whether it is permanent.
pub fn addresses() -> io::Result<Vec<(Address, bool)>> {
    let parse = |message: &Vec<u8>| {
        let value = |kind| find_attribute(message, ADDRESS_BYTES, kind);
        let ip = ip_of(value(libc::IFA_LOCAL).or_else(|| value(libc::IFA_ADDRESS))?)?;
        let address = Address { interface: u32_at(message, 4)?, ip, prefix_len: *message.get(1)? };
        Some((address, message.get(2)? & IFA_F_PERMANENT != 0))
    };
    Ok(request(libc::RTM_GETADDR, libc::NLM_F_DUMP, &[0; ADDRESS_BYTES])?
        .iter()
        .filter_map(parse)
        .collect())
}

/// An interface.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    pub index: u32,
    /// It is up, and can pass packets (`IFF_RUNNING`, `Documentation/networking/operstates.rst`).
    pub has_carrier: bool,
    /// `None`: it is not like Ethernet.
    pub hardware: Option<[u8; 6]>,
}

fn hardware_of(link: &[u8]) -> Option<[u8; 6]> {
    find_attribute(link, LINK_BYTES, libc::IFLA_ADDRESS)?.try_into().ok()
}

/// Those of all interfaces of this machine.
pub fn hardware_addresses() -> io::Result<Vec<[u8; 6]>> {
    let links = request(libc::RTM_GETLINK, libc::NLM_F_DUMP, &[0; LINK_BYTES])?;
    Ok(links.iter().filter_map(|link| hardware_of(link)).collect())
}

/// The highest index of an interface. The kernel gives each new one a higher index (`dev_index_reserve`, `net/core/dev.c`).
pub fn last_interface() -> io::Result<u32> {
    let links = request(libc::RTM_GETLINK, libc::NLM_F_DUMP, &[0; LINK_BYTES])?;
    Ok(links.iter().filter_map(|link| u32_at(link, 4)).max().unwrap_or(LOOPBACK))
}

/// The interface that has this name now.
pub fn link(name: &str) -> io::Result<Link> {
    let name = attribute(libc::IFLA_IFNAME, &[name.as_bytes(), &[0]].concat());
    let parse = |message: &Vec<u8>| {
        Some(Link {
            index: u32_at(message, 4)?,
            has_carrier: u32_at(message, 8)?.cast_signed() & libc::IFF_RUNNING != 0,
            hardware: hardware_of(message),
        })
    };
    let answers = request(libc::RTM_GETLINK, 0, &[&[0; LINK_BYTES][..], &name].concat())?;
    answers.iter().find_map(parse).ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))
}

/// In each network namespace, this is the index of the loopback interface (`LOOPBACK_IFINDEX`, `include/net/flow.h`).
const LOOPBACK: u32 = 1;

/// It is down in a new network namespace.
pub fn raise_loopback() -> io::Result<()> {
    let up = libc::IFF_UP.to_ne_bytes();
    request(libc::RTM_NEWLINK, 0, &[[0; 4], LOOPBACK.to_ne_bytes(), up, up].concat()).map(drop)
}

/// The address stays for as long as the network namespace.
pub fn add_to_loopback(ip: IpAddr) -> io::Result<()> {
    let prefix_len = if ip.is_ipv4() { 32 } else { 128 };
    Address { interface: LOOPBACK, ip, prefix_len }.put(u32::MAX, IFA_F_NOPREFIXROUTE)
}

/// These error numbers mean that there was nothing to do.
fn done_despite<T>(numbers: &[i32], outcome: io::Result<T>) -> io::Result<()> {
    match outcome {
        Err(error) if !error.raw_os_error().is_some_and(|it| numbers.contains(&it)) => Err(error),
        _ => Ok(()),
    }
}

impl Address {
    fn message(&self) -> Vec<u8> {
        let fixed = [family(self.ip), self.prefix_len, 0, libc::RT_SCOPE_UNIVERSE];
        [&fixed[..], &self.interface.to_ne_bytes(), &attribute(libc::IFA_LOCAL, &octets(self.ip))]
            .concat()
    }

    /// Adds the address, or renews its lifetime. Its preferred lifetime is 0, so IPv6 never picks it as a source (RFC
    /// 6724, 5, rule 3). IPv4 takes the source from the route, which names the interface's own address.
    ///
    /// An IPv4 address always gets a network of its own. Among the addresses of one network, the first is the primary
    /// one: only it has a route, and the others are deleted with it (`__inet_del_ifa`, `net/ipv4/devinet.c`).
    pub fn add(&self, valid_seconds: u32, adds_route: bool) -> io::Result<()> {
        let IpAddr::V4(ip) = self.ip else {
            return self.put(valid_seconds, if adds_route { 0 } else { IFA_F_NOPREFIXROUTE });
        };
        Self { prefix_len: 32, ..*self }.put(valid_seconds, IFA_F_NOPREFIXROUTE)?;
        if adds_route && self.prefix_len < 32 { self.add_route(ip) } else { Ok(()) }
    }

    /// The kernel removes the route together with its source address (`fib_sync_down_addr`).
    fn add_route(&self, source: Ipv4Addr) -> io::Result<()> {
        let network = source.to_bits() & !(u32::MAX >> self.prefix_len);
        let body = [
            // These three are `rtmsg`.
            vec![family(self.ip), self.prefix_len, 0, 0],
            vec![libc::RT_TABLE_MAIN, libc::RTPROT_KERNEL, libc::RT_SCOPE_LINK, libc::RTN_UNICAST],
            vec![0; 4],
            attribute(libc::RTA_DST, &network.to_be_bytes()),
            attribute(libc::RTA_OIF, &self.interface.to_ne_bytes()),
            attribute(libc::RTA_PREFSRC, &source.octets()),
            attribute(libc::RTA_PRIORITY, &ROUTE_METRIC.to_ne_bytes()),
        ];
        let flags = libc::NLM_F_CREATE | libc::NLM_F_APPEND;
        done_despite(&[libc::EEXIST], request(libc::RTM_NEWROUTE, flags, &body.concat()))
    }

    fn put(&self, valid_seconds: u32, flags: u32) -> io::Result<()> {
        let lifetimes = [0, valid_seconds, 0, 0].map(u32::to_ne_bytes).concat();
        let flags = IFA_F_NODAD | flags;
        let body = [
            self.message(),
            attribute(libc::IFA_CACHEINFO, &lifetimes),
            attribute(IFA_FLAGS, &flags.to_ne_bytes()),
        ];
        request(libc::RTM_NEWADDR, libc::NLM_F_CREATE | libc::NLM_F_REPLACE, &body.concat())
            .map(drop)
    }

    pub fn remove(&self) -> io::Result<()> {
        let gone = [libc::EADDRNOTAVAIL, libc::ENODEV];
        done_despite(&gone, request(libc::RTM_DELADDR, 0, &self.message()))
    }

    fn neighbour(&self) -> Vec<u8> {
        let fixed =
            [&[family(self.ip), 0, 0, 0][..], &self.interface.to_ne_bytes(), &[0; 4]].concat();
        [fixed, attribute(libc::NDA_DST, &octets(self.ip))].concat()
    }

    /// Makes this machine forget who has the address.
    pub fn forget_neighbour(&self) -> io::Result<()> {
        done_despite(&[libc::ENOENT], request(libc::RTM_DELNEIGH, 0, &self.neighbour()))
    }
}

/// `systemd-networkd` removes all foreign rules and routes, except those that are marked as the kernel's.
fn rule_of(port: SocketAddr) -> Vec<u8> {
    let source = octets(port.ip());
    [
        // These two are `fib_rule_hdr`.
        vec![family(port.ip()), 0, 8 * source.len() as u8, 0, 0, 0, 0, FR_ACT_TO_TBL],
        vec![0; 4],
        attribute(FRA_SRC, &source),
        attribute(FRA_IP_PROTO, &[libc::IPPROTO_TCP as u8]),
        attribute(FRA_SPORT_RANGE, &[port.port().to_ne_bytes(); 2].concat()),
        attribute(FRA_TABLE, &LOCAL_TABLE.to_ne_bytes()),
        attribute(FRA_PRIORITY, &RULE_PRIORITY.to_ne_bytes()),
        attribute(FRA_PROTOCOL, &[libc::RTPROT_KERNEL]),
    ]
    .concat()
}

/// Delivers all that is sent from this TCP port on this machine, whatever its destination (`ip-rule(8)`).
pub fn route_back(port: SocketAddr) -> io::Result<()> {
    let route = [
        // These three are `rtmsg`.
        vec![family(port.ip()), 0, 0, 0],
        vec![libc::RT_TABLE_UNSPEC, libc::RTPROT_KERNEL, libc::RT_SCOPE_HOST, libc::RTN_LOCAL],
        vec![0; 4],
        attribute(libc::RTA_TABLE, &LOCAL_TABLE.to_ne_bytes()),
        attribute(libc::RTA_OIF, &link("lo")?.index.to_ne_bytes()),
    ];
    let flags = libc::NLM_F_CREATE | libc::NLM_F_EXCL;
    done_despite(&[libc::EEXIST], request(libc::RTM_NEWROUTE, flags, &route.concat()))?;
    done_despite(&[libc::EEXIST], request(libc::RTM_NEWRULE, flags, &rule_of(port)))
}

pub fn remove_route_back(port: SocketAddr) -> io::Result<()> {
    request(libc::RTM_DELRULE, 0, &rule_of(port)).map(drop)
}
