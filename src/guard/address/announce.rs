//! Tells the other machines of the network that an address is here now, so that they update their caches.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with, sockopt,
};

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The beginning of a request of ARP for Ethernet and IPv4 (RFC 826).
pub const ARP_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];

/// Opening it needs `CAP_NET_RAW`.
pub fn open_socket(ip: IpAddr) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    if ip.is_ipv4() {
        // With the protocol 0, it receives nothing (packet(7)).
        return Ok(socket_with(AddressFamily::PACKET, SocketType::DGRAM, flags, None)?);
    }
    let socket = socket_with(AddressFamily::INET6, SocketType::RAW, flags, Some(ipproto::ICMPV6))?;
    // Receivers drop an advertisement with any other hop limit (RFC 4861, 7.1.2).
    sockopt::set_ipv6_multicast_hops(&socket, 255)?;
    Ok(socket)
}

pub fn announce(ip: IpAddr, interface: u32, hardware: [u8; 6]) -> io::Result<()> {
    let socket = open_socket(ip)?;
    match ip {
        IpAddr::V4(ip) => broadcast_arp(&socket, interface, &gratuitous_arp(ip, hardware)),
        IpAddr::V6(ip) => {
            let to = SocketAddrV6::new(ALL_NODES, 0, 0, interface);
            Ok(sendto(&socket, &neighbour_advertisement(ip, hardware), SendFlags::empty(), &to)
                .map(drop)?)
        }
    }
}

/// An ARP announcement for Ethernet and IPv4: a request whose sender and target are both the address (RFC 5227, 2.3).
fn gratuitous_arp(ip: Ipv4Addr, hardware: [u8; 6]) -> Vec<u8> {
    [&ARP_REQUEST[..], &hardware, &ip.octets(), &[0; 6], &ip.octets()].concat()
}

/// It has the override flag, and the target's link-layer address (RFC 4861, 4.4). The kernel adds the checksum.
fn neighbour_advertisement(ip: Ipv6Addr, hardware: [u8; 6]) -> Vec<u8> {
    [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &ip.octets(), &[2, 1], &hardware].concat()
}

#[expect(
    unsafe_code,
    reason = "neither std nor rustix has a type for the address of a packet socket"
)]
pub fn broadcast_arp(socket: &OwnedFd, interface: u32, packet: &[u8]) -> io::Result<()> {
    let to = libc::sockaddr_ll {
        sll_family: AddressFamily::PACKET.as_raw(),
        sll_protocol: (libc::ETH_P_ARP.cast_unsigned() as u16).to_be(),
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    let to_len = size_of_val(&to) as libc::socklen_t;
    // SAFETY: the socket is open, and both pointers are valid for the given lengths. sendto(2) only reads through them.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            packet.as_ptr().cast(),
            packet.len(),
            0,
            (&raw const to).cast(),
            to_len,
        )
    };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
