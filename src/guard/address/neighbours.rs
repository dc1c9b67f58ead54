//! ARP and IPv6 neighbour discovery for the *floating address*, the IP address that moves with an application.
//!
//! [`announce`] tells the other machines of the network that the address is here now, so that they update their caches.
//! [`find_conflicting_host`] asks who else has the address. That works while this machine has the address too, which a
//! look into the kernel's table of neighbours would not. In this file, `hardware` is the MAC address of the interface,
//! and `interface` its index.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, eth, ipproto, recv, sendto,
    socket_with, sockopt,
};

use super::netlink;

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// The beginning of an ARP request (RFC 826): the types Ethernet and IPv4, the lengths of their addresses, and the
/// opcode 1. The sender's MAC and IP address follow, and then the target's.
pub const ARP_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];

/// The `ICMPv6` types of neighbour discovery. Both messages have 8 bytes of header, the target address, and options.
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The flag of an advertisement that makes it replace a cached MAC address.
const OVERRIDE_FLAG: u8 = 0x20;
/// The type and the length (in units of 8 bytes) of the options that carry a MAC address.
const SOURCE_MAC_OPTION: [u8; 2] = [1, 1];
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];

/// Opens a non-blocking raw socket for sending ARP or `ICMPv6`, depending on the family of `ip`. That needs
/// `CAP_NET_RAW`.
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

/// Tells all machines on the link that `ip` belongs to this interface.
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

/// An unsolicited advertisement with the override flag and the target's link-layer address (RFC 4861, 4.4). The kernel
/// adds the checksum.
fn neighbour_advertisement(ip: Ipv6Addr, hardware: [u8; 6]) -> Vec<u8> {
    let header = [ADVERTISEMENT, 0, 0, 0, OVERRIDE_FLAG, 0, 0, 0];
    [&header[..], &ip.octets(), &TARGET_MAC_OPTION, &hardware].concat()
}

/// Sends an ARP packet to all machines on the link.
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

/// How many probes are sent, because a broadcast may be lost.
const PROBES: u32 = 2;
/// How long an answer to each probe is awaited.
const ANSWER_TIME: Duration = Duration::from_millis(100);

const PACKET_BYTES_MAX: usize = 128;

/// Another machine that has answered for the address, by its MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConflictingHost(pub [u8; 6]);

impl std::fmt::Display for ConflictingHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// An ARP probe. Its sender has no IP address, so that it changes no cache (RFC 5227, 2.1.1).
fn arp_probe(ip: Ipv4Addr, hardware: [u8; 6]) -> Vec<u8> {
    // The ten zeros are the sender's IP address and the target's MAC address.
    [&ARP_REQUEST[..], &hardware, &[0; 10], &ip.octets()].concat()
}

/// A solicitation with the source's link-layer address (RFC 4861, 4.3). The kernel adds the checksum.
fn neighbour_solicitation(ip: Ipv6Addr, hardware: [u8; 6]) -> Vec<u8> {
    let header = [SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    [&header[..], &ip.octets(), &SOURCE_MAC_OPTION, &hardware].concat()
}

/// The multicast group to which a solicitation for this address goes: `ff02::1:ff00:0` with the last 24 bits of the
/// address (RFC 4291, 2.7.1).
fn solicited_node_group(ip: Ipv6Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(0xff02 << 112 | 0x1_ff00_0000 | ip.to_bits() & 0xff_ffff)
}

/// The machine that says in this ARP packet or neighbour advertisement (RFC 4861, 4.4) that it has `ip`. Returns `None`
/// for any other packet.
fn advertiser(ip: IpAddr, packet: &[u8]) -> Option<ConflictingHost> {
    let hardware = match ip {
        // The sender's MAC address is at 8..14, and its IP address at 14..18.
        IpAddr::V4(ip) if packet.get(14..18)? == ip.octets() => packet.get(8..14)?,
        // The target address is at 8..24, and the first option follows.
        IpAddr::V6(ip)
            if packet.first() == Some(&ADVERTISEMENT) && packet.get(8..24)? == ip.octets() =>
        {
            packet.get(24..32)?.strip_prefix(&TARGET_MAC_OPTION)?
        }
        _ => return None,
    };
    hardware.try_into().ok().map(ConflictingHost)
}

/// Sends one probe for the address.
fn send_probe(socket: &OwnedFd, ip: IpAddr, interface: u32, hardware: [u8; 6]) -> io::Result<()> {
    match ip {
        IpAddr::V4(ip) => broadcast_arp(socket, interface, &arp_probe(ip, hardware)),
        IpAddr::V6(ip) => {
            let to = SocketAddrV6::new(solicited_node_group(ip), 0, 0, interface);
            sendto(socket, &neighbour_solicitation(ip, hardware), SendFlags::empty(), &to)?;
            Ok(())
        }
    }
}

/// Probes the link, and returns another machine that answers for the address, if there is one. This call blocks.
pub fn find_conflicting_host(
    ip: IpAddr,
    interface: u32,
    hardware: [u8; 6],
) -> io::Result<Option<ConflictingHost>> {
    // Unlike the IPv4 socket of `open_socket`, this one also receives ARP. Reads block, for up to `ANSWER_TIME`.
    let socket = if ip.is_ipv4() {
        socket_with(AddressFamily::PACKET, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(eth::ARP))?
    } else {
        open_socket(ip)?
    };
    rustix::io::ioctl_fionbio(&socket, false)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_TIME))?;
    // Each interface answers for all addresses of its machine, so this machine's own answers have to be ignored
    // (`arp_ignore` in the kernel's `ip-sysctl.rst`).
    let own = netlink::hardware_addresses()?;
    let mut packet = [0; PACKET_BYTES_MAX];
    for _ in 0..PROBES {
        // Sending fails on a link that is down. Nobody can answer then, and another check reports the state of the
        // link.
        let _ = send_probe(&socket, ip, interface, hardware);
        let asked = Instant::now();
        while asked.elapsed() < ANSWER_TIME {
            let Ok((len, _)) = recv(&socket, &mut packet[..], RecvFlags::empty()) else { continue };
            if let Some(rival) = advertiser(ip, &packet[..len])
                && !own.contains(&rival.0)
            {
                return Ok(Some(rival));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The guards of one cluster probe at the same time, and must not take each other's probes for answers.
    #[test]
    fn a_probe_is_no_answer() {
        let (four, six) = (Ipv4Addr::new(10, 0, 0, 50), "fd00::12:3456".parse().unwrap());
        assert_eq!(advertiser(four.into(), &arp_probe(four, [7; 6])), None);
        assert_eq!(advertiser(IpAddr::V6(six), &neighbour_solicitation(six, [7; 6])), None);
        assert_eq!(solicited_node_group(six).to_string(), "ff02::1:ff12:3456");
    }
}
