//! Opens a TCP port, for both families of addresses where that is asked for.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

/// The kernel lowers it to `net.core.somaxconn` (`listen(2)`).
const BACKLOG: i32 = 4096;

/// Where a node listens that the others reach at `own_address`. `0.0.0.0` includes IPv6, unless they use an IPv4 address:
/// a name may resolve to either family, also later and on another machine.
pub fn listening_address(configured: SocketAddr, own_address: &str) -> SocketAddr {
    if configured.ip() == Ipv4Addr::UNSPECIFIED && own_address.parse::<SocketAddrV4>().is_err() {
        (Ipv6Addr::UNSPECIFIED, configured.port()).into()
    } else {
        configured
    }
}

/// Opens a port that does not block. `[::]` stands for all addresses of both families, even on a machine without IPv6.
pub fn open_port(address: SocketAddr) -> io::Result<TcpListener> {
    open_port_with(address, |_| Ok(()))
}

/// Like [`open_port`], for a socket that needs further options before it is bound.
pub fn open_port_with(
    address: SocketAddr,
    set_options: impl Fn(&OwnedFd) -> rustix::io::Result<()>,
) -> io::Result<TcpListener> {
    let open = |address: SocketAddr| {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        if address.is_ipv6() {
            sockopt::set_ipv6_v6only(&socket, false)?;
        }
        set_options(&socket)?;
        rustix::net::bind(&socket, &address)?;
        rustix::net::listen(&socket, BACKLOG)?;
        Ok(TcpListener::from(socket))
    };
    match open(address) {
        Err(rustix::io::Errno::AFNOSUPPORT) if address.ip().is_unspecified() => {
            Ok(open((Ipv4Addr::UNSPECIFIED, address.port()).into())?)
        }
        opened => Ok(opened?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_addresses_include_ipv6_unless_the_node_is_known_by_an_ipv4_address() {
        for (configured, own, listening) in [
            ("0.0.0.0:1", "10.0.0.1:2", "0.0.0.0:1"),
            ("0.0.0.0:1", "n1.example.org:2", "[::]:1"),
            ("0.0.0.0:1", "[fd00::1]:2", "[::]:1"),
            ("10.0.0.1:1", "n1.example.org:2", "10.0.0.1:1"),
        ] {
            assert_eq!(listening_address(configured.parse().unwrap(), own).to_string(), listening);
        }
    }
}
