//! Asks the network who else has an address. It works while this machine has the address too, which a question to the
//! kernel's table of neighbours would not.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, eth, recv, sendto, socket_with,
};

use super::announce::{ARP_REQUEST, broadcast_arp, open_socket};
use super::netlink;

/// A broadcast may be lost, so the question is repeated.
const QUESTIONS: u32 = 2;
const ANSWER_TIME: Duration = Duration::from_millis(100);

const PACKET_BYTES_MAX: usize = 128;

/// The hardware address of a machine that has answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rival(pub [u8; 6]);

impl std::fmt::Display for Rival {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// Its sender has no address, so that it changes no cache (RFC 5227, 2.1.1).
fn arp_probe(ip: Ipv4Addr, hardware: [u8; 6]) -> Vec<u8> {
    [&ARP_REQUEST[..], &hardware, &[0; 10], &ip.octets()].concat()
}

/// It has the source's link-layer address (RFC 4861, 4.3). The kernel adds the checksum.
fn neighbour_solicitation(ip: Ipv6Addr, hardware: [u8; 6]) -> Vec<u8> {
    [&[135, 0, 0, 0, 0, 0, 0, 0][..], &ip.octets(), &[1, 1], &hardware].concat()
}

/// RFC 4291, 2.7.1.
fn solicited_node_group(ip: Ipv6Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(0xff02 << 112 | 0x1_ff00_0000 | ip.to_bits() & 0xff_ffff)
}

/// Who claims the address in this packet of ARP, or in this neighbour advertisement (RFC 4861, 4.4).
fn claimant(ip: IpAddr, packet: &[u8]) -> Option<Rival> {
    let hardware = match ip {
        IpAddr::V4(ip) if packet.get(14..18)? == ip.octets() => packet.get(8..14)?,
        IpAddr::V6(ip) if packet.first() == Some(&136) && packet.get(8..24)? == ip.octets() => {
            packet.get(24..32)?.strip_prefix(&[2, 1])?
        }
        _ => return None,
    };
    hardware.try_into().ok().map(Rival)
}

fn ask(socket: &OwnedFd, ip: IpAddr, interface: u32, hardware: [u8; 6]) -> io::Result<()> {
    match ip {
        IpAddr::V4(ip) => broadcast_arp(socket, interface, &arp_probe(ip, hardware)),
        IpAddr::V6(ip) => {
            let to = SocketAddrV6::new(solicited_node_group(ip), 0, 0, interface);
            sendto(socket, &neighbour_solicitation(ip, hardware), SendFlags::empty(), &to)?;
            Ok(())
        }
    }
}

/// Another machine that answers for the address on this interface. Blocks.
pub fn find_rival(ip: IpAddr, interface: u32, hardware: [u8; 6]) -> io::Result<Option<Rival>> {
    let socket = if ip.is_ipv4() {
        socket_with(AddressFamily::PACKET, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(eth::ARP))?
    } else {
        open_socket(ip)?
    };
    rustix::io::ioctl_fionbio(&socket, false)?;
    set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_TIME))?;
    // Each interface answers for all addresses of its machine (`arp_ignore` in the kernel's `ip-sysctl.rst`).
    let own = netlink::hardware_addresses()?;
    let mut packet = [0; PACKET_BYTES_MAX];
    for _ in 0..QUESTIONS {
        // Nobody can answer on a link that is down, which the guard reports by itself.
        let _ = ask(&socket, ip, interface, hardware);
        let asked = Instant::now();
        while asked.elapsed() < ANSWER_TIME {
            let Ok((len, _)) = recv(&socket, &mut packet[..], RecvFlags::empty()) else { continue };
            if let Some(rival) = claimant(ip, &packet[..len]).filter(|it| !own.contains(&it.0)) {
                return Ok(Some(rival));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The guards of one cluster ask at the same time.
    #[test]
    fn a_question_is_no_claim() {
        let (four, six) = (Ipv4Addr::new(10, 0, 0, 50), "fd00::12:3456".parse().unwrap());
        assert_eq!(claimant(four.into(), &arp_probe(four, [7; 6])), None);
        assert_eq!(claimant(IpAddr::V6(six), &neighbour_solicitation(six, [7; 6])), None);
        assert_eq!(solicited_node_group(six).to_string(), "ff02::1:ff12:3456");
    }
}
