//! Requests to the kernel about interfaces, addresses and routes (`netlink(7)`, `rtnetlink(7)`). They block only
//! briefly.
//!
//! They serve three purposes:
//!
//! - Adding and removing the *floating address*, the IP address that moves from machine to machine with an application.
//! - Setting up the loopback interface in the network namespace of a *test clone*, an isolated copy of an application.
//! - [`route_back`], which lets a proxy connect to a local application from its client's own address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use netlink_packet_core::{
    Emitable, IpProtocol, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL,
    NLM_F_REPLACE, NLM_F_REQUEST, NetlinkDeserializable, NetlinkMessage, NetlinkMessagePayload,
    NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage,
};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

/// The kernel puts at most this much of a dump into one datagram (`netlink_recvmsg`).
const RECEIVE_BYTES: usize = 32 << 10;

/// The metric of the route to a floating address's subnet. The routes of network managers have lower ones, and so win.
const ROUTE_METRIC: u32 = 1 << 20;

/// The number of the routing table that delivers everything locally, and the priority of the routing rules that lead
/// there. That priority comes before those of VPNs.
const LOCAL_TABLE: u32 = 4321;
const RULE_PRIORITY: u32 = 43;

/// An address on an interface.
#[derive(Debug, Clone, Copy)]
pub struct Address {
    /// The index of the interface.
    pub interface: u32,
    pub ip: IpAddr,
    pub prefix_len: u8,
}

/// An address that this machine has.
pub struct AssignedAddress {
    pub address: Address,
    /// It has no lifetime, unlike a floating address.
    pub is_permanent: bool,
}

/// The length of the prefix that names only this address.
fn host_prefix_len(ip: IpAddr) -> u8 {
    if ip.is_ipv4() { 32 } else { 128 }
}

/// Sends one request about addresses or routes, and returns the answers.
fn request(message: Message, flags: u16) -> io::Result<Vec<Message>> {
    request_to(None, message, flags)
}

/// Like [`request`], for any protocol of netlink. `None` stands for `NETLINK_ROUTE`.
pub fn request_to<M: NetlinkMessagePayload + NetlinkDeserializable>(
    protocol: Option<Protocol>,
    message: M,
    flags: u16,
) -> io::Result<Vec<M>> {
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    let mut message = NetlinkMessage::<M>::from(message);
    message.header.flags = flags | NLM_F_REQUEST | NLM_F_ACK;
    let mut buffer = Vec::new();
    message.emit(&mut buffer).map_err(io::Error::other)?;
    send(&socket, &buffer, SendFlags::empty())?;
    buffer.resize(RECEIVE_BYTES, 0);
    // One datagram can have several messages, each aligned to 4 bytes.
    let mut answers = Vec::new();
    loop {
        let (received, _) = recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest = &buffer[..received];
        while !rest.is_empty() {
            let answer = NetlinkMessage::<M>::deserialize(rest).map_err(io::Error::other)?;
            let len = (answer.header.length as usize).next_multiple_of(4);
            rest = rest.get(len..).unwrap_or_default();
            match answer.payload {
                NetlinkPayload::InnerMessage(answer) => answers.push(answer),
                NetlinkPayload::Error(error) if !error.is_ack() => return Err(error.into()),
                NetlinkPayload::Done(done) if let Some(code @ ..0) = done.code => {
                    return Err(io::Error::from_raw_os_error(-code));
                }
                // The acknowledgement is an `Error` with the code 0, and a dump ends with `Done`.
                NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(answers),
                _ => {}
            }
        }
    }
}

/// All addresses of this machine.
pub fn addresses() -> io::Result<Vec<AssignedAddress>> {
    let read = |answer| {
        let Message::NewAddress(AddressMessage { header, attributes, .. }) = answer else {
            return None;
        };
        let mut ip = None;
        for attribute in attributes {
            match attribute {
                AddressAttribute::Local(local) => ip = Some(local),
                // This counts only if there is no `Local`. On a point-to-point link, it is the address of the other
                // end.
                AddressAttribute::Address(address) => ip = ip.or(Some(address)),
                _ => {}
            }
        }
        let address = Address { interface: header.index, ip: ip?, prefix_len: header.prefix_len };
        let is_permanent = header.flags.contains(AddressHeaderFlags::Permanent);
        Some(AssignedAddress { address, is_permanent })
    };
    let answers = request(Message::GetAddress(AddressMessage::default()), NLM_F_DUMP)?;
    Ok(answers.into_iter().filter_map(read).collect())
}

/// A network interface.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    pub index: u32,
    /// It is up, and can pass packets (`IFF_RUNNING`, `Documentation/networking/operstates.rst`).
    pub has_carrier: bool,
    /// Its MAC address. It is `None` if the interface is not like Ethernet.
    pub hardware: Option<[u8; 6]>,
}

/// The interfaces that the kernel returns for a query.
fn links(query: LinkMessage, flags: u16) -> io::Result<impl Iterator<Item = Link>> {
    Ok(request(Message::GetLink(query), flags)?.into_iter().filter_map(|answer| {
        let Message::NewLink(link) = answer else { return None };
        Some(Link {
            index: link.header.index,
            has_carrier: link.header.flags.contains(LinkFlags::Running),
            hardware: link.attributes.into_iter().find_map(|attribute| match attribute {
                LinkAttribute::Address(bytes) => bytes.try_into().ok(),
                _ => None,
            }),
        })
    }))
}

/// The hardware addresses of all interfaces of this machine.
pub fn hardware_addresses() -> io::Result<Vec<[u8; 6]>> {
    Ok(links(LinkMessage::default(), NLM_F_DUMP)?.filter_map(|link| link.hardware).collect())
}

/// The highest index of an interface. The kernel gives each new one a higher index (`dev_index_reserve`,
/// `net/core/dev.c`).
pub fn last_interface() -> io::Result<u32> {
    Ok(links(LinkMessage::default(), NLM_F_DUMP)?.map(|link| link.index).max().unwrap_or(LOOPBACK))
}

/// The interface that has this name now.
pub fn link(name: &str) -> io::Result<Link> {
    let mut query = LinkMessage::default();
    query.attributes.push(LinkAttribute::IfName(name.to_owned()));
    links(query, 0)?.next().ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))
}

/// In each network namespace, this is the index of the loopback interface (`LOOPBACK_IFINDEX`, `include/net/flow.h`).
const LOOPBACK: u32 = 1;

/// Brings the loopback interface up, which is down in a new network namespace.
pub fn raise_loopback() -> io::Result<()> {
    let mut link = LinkMessage::default();
    link.header.index = LOOPBACK;
    link.header.flags = LinkFlags::Up;
    link.header.change_mask = LinkFlags::Up;
    request(Message::NewLink(link), 0).map(drop)
}

/// Adds an address to the loopback interface. It stays for as long as the network namespace.
pub fn add_to_loopback(ip: IpAddr) -> io::Result<()> {
    Address { interface: LOOPBACK, ip, prefix_len: host_prefix_len(ip) }
        .put(u32::MAX, AddressFlags::NoPrefixRoute)
}

/// Treats the errors with these `errnos` as success, because they mean that there was nothing to do.
fn ignore_errors<T>(errnos: &[i32], outcome: io::Result<T>) -> io::Result<()> {
    match outcome {
        Ok(_) => Ok(()),
        Err(error) if error.raw_os_error().is_some_and(|errno| errnos.contains(&errno)) => Ok(()),
        Err(error) => Err(error),
    }
}

impl Address {
    /// The message that names this address in a request.
    fn message(&self) -> AddressMessage {
        let mut message = AddressMessage::default();
        message.header.family = self.ip.into();
        message.header.prefix_len = self.prefix_len;
        message.header.index = self.interface;
        message.attributes.push(AddressAttribute::Local(self.ip));
        message
    }

    /// Adds the address, or renews its lifetime. With `adds_route`, its subnet gets a route too.
    ///
    /// The machine should not open connections from this address, because they would break when it moves. Its preferred
    /// lifetime is 0, so IPv6 never picks it as a source (RFC 6724, 5, "Avoid deprecated addresses"). IPv4 takes the
    /// source from the route, which names the interface's own address.
    ///
    /// An IPv4 address is always added as a /32, so that it never becomes the *primary* (first) address of its subnet.
    /// Only the primary one has a route, and the kernel deletes the others with it (`__inet_del_ifa`,
    /// `net/ipv4/devinet.c`).
    pub fn add(&self, valid_seconds: u32, adds_route: bool) -> io::Result<()> {
        let IpAddr::V4(ip) = self.ip else {
            // For IPv6, the kernel adds the route itself, unless it is told not to.
            let flags =
                if adds_route { AddressFlags::empty() } else { AddressFlags::NoPrefixRoute };
            return self.put(valid_seconds, flags);
        };
        Self { prefix_len: 32, ..*self }.put(valid_seconds, AddressFlags::NoPrefixRoute)?;
        if adds_route && self.prefix_len < 32 { self.add_route(ip) } else { Ok(()) }
    }

    /// Adds a route to the address's subnet. The kernel removes that together with its source address
    /// (`fib_sync_down_addr`).
    fn add_route(&self, source: Ipv4Addr) -> io::Result<()> {
        let network = Ipv4Addr::from_bits(source.to_bits() & !(u32::MAX >> self.prefix_len));
        let mut route = kernel_route(self.ip, RouteScope::Link, RouteType::Unicast);
        route.header.destination_prefix_length = self.prefix_len;
        route.header.table = RouteHeader::RT_TABLE_MAIN;
        route.attributes = vec![
            RouteAttribute::Destination(network.into()),
            RouteAttribute::Oif(self.interface),
            RouteAttribute::PrefSource(source.into()),
            RouteAttribute::Priority(ROUTE_METRIC),
        ];
        ignore_errors(
            &[libc::EEXIST],
            request(Message::NewRoute(route), NLM_F_CREATE | NLM_F_APPEND),
        )
    }

    /// Creates or replaces the address, without duplicate address detection. A lifetime of `u32::MAX` means for ever.
    fn put(&self, valid_seconds: u32, flags: AddressFlags) -> io::Result<()> {
        let mut lifetimes = AddressCacheInfo::default();
        lifetimes.ifa_valid = valid_seconds;
        let mut message = self.message();
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad | flags));
        request(Message::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE).map(drop)
    }

    /// Removes the address. It is no error if the address or its interface is gone.
    pub fn remove(&self) -> io::Result<()> {
        let gone = [libc::EADDRNOTAVAIL, libc::ENODEV];
        ignore_errors(&gone, request(Message::DelAddress(self.message()), 0))
    }

    /// Removes the entry for this address from the machine's table of neighbours.
    pub fn forget_neighbour(&self) -> io::Result<()> {
        let mut neighbour = NeighbourMessage::default();
        neighbour.header.family = self.ip.into();
        neighbour.header.ifindex = self.interface;
        neighbour.attributes.push(NeighbourAttribute::Destination(self.ip.into()));
        ignore_errors(&[libc::ENOENT], request(Message::DelNeighbour(neighbour), 0))
    }
}

/// A route that is marked as the kernel's, because `systemd-networkd` removes all other foreign routes and rules.
fn kernel_route(ip: IpAddr, scope: RouteScope, kind: RouteType) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = ip.into();
    route.header.protocol = RouteProtocol::Kernel;
    route.header.scope = scope;
    route.header.kind = kind;
    route
}

/// The routing rule that sends the packets from this address and TCP port to [`LOCAL_TABLE`].
fn rule_of(port: SocketAddr) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = port.ip().into();
    rule.header.src_len = host_prefix_len(port.ip());
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Source(port.ip()),
        RuleAttribute::IpProtocol(IpProtocol::Tcp),
        RuleAttribute::SourcePortRange(RulePortRange::new(port.port(), port.port())),
        RuleAttribute::Table(LOCAL_TABLE),
        RuleAttribute::Priority(RULE_PRIORITY),
        RuleAttribute::Protocol(RouteProtocol::Kernel),
    ];
    rule
}

/// Makes the kernel deliver locally all that is sent from this TCP port, whatever its destination (`ip-rule(8)`). So
/// the application's answers reach a proxy that has connected with a foreign source address.
pub fn route_back(port: SocketAddr) -> io::Result<()> {
    let mut route = kernel_route(port.ip(), RouteScope::Host, RouteType::Local);
    route.attributes = vec![RouteAttribute::Table(LOCAL_TABLE), RouteAttribute::Oif(LOOPBACK)];
    let flags = NLM_F_CREATE | NLM_F_EXCL;
    ignore_errors(&[libc::EEXIST], request(Message::NewRoute(route), flags))?;
    ignore_errors(&[libc::EEXIST], request(Message::NewRule(rule_of(port)), flags))
}

/// Removes the rule of [`route_back`]. Fails if there is none.
pub fn remove_route_back(port: SocketAddr) -> io::Result<()> {
    request(Message::DelRule(rule_of(port)), 0).map(drop)
}
