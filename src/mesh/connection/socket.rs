//! The TCP level of the connections between nodes: resolving a peer's name, connecting, the options of each socket, and
//! opening a listening port for IPv4 and IPv6.
//!
//! The timeouts are short, so that a lost host is noticed within seconds. A refused connection is kept apart from all
//! other failures, because it shows that the peer's process is dead, and lets Raft elect a new leader at once.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpListener};
use std::os::fd::OwnedFd;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::{MeshError, Peer, Purpose};

/// The timeout for resolving the name, and again for connecting to each address.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Where to find one peer. This caches the peer's IP addresses, which are used while the name service does not answer,
/// so that its outage does not separate the nodes.
#[derive(Debug, Default)]
pub struct PeerAddressCache {
    /// The result of the last successful lookup.
    known: Mutex<Vec<SocketAddr>>,
    /// The `host:port` at which the peer has answered after it moved, in place of the one in the Raft log.
    found_at: Mutex<Option<String>>,
}

impl PeerAddressCache {
    /// Records that the peer has answered at this address, which is used from now on. Returns whether that is news.
    pub fn switch_to(&self, address: &str) -> bool {
        self.found_at.lock().replace(address.to_owned()).as_deref() != Some(address)
    }

    /// The `host:port` at which to look for the peer.
    fn current_address(&self, peer: &Peer) -> String {
        self.found_at.lock().clone().unwrap_or_else(|| peer.address.clone())
    }

    /// Looks up `address`. If that fails or finds nothing, it returns the cached result of an earlier lookup.
    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let outcome = match timeout(CONNECT_TIMEOUT, lookup_host(address)).await {
            Ok(Ok(found)) => Ok(found.collect::<Vec<_>>()),
            Ok(Err(error)) => Err(error),
            Err(_) => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "the name service did not answer"))
            }
        };
        let mut known = self.known.lock();
        match outcome {
            Ok(found) if !found.is_empty() => known.clone_from(&found),
            Err(error) if known.is_empty() => return Err(error),
            _ => {}
        }
        Ok(known.clone())
    }
}

/// Connects to the first address of the peer that answers. Returns [`MeshError::Refused`] only if
/// every address refused the connection.
pub async fn connect(
    peer: &Peer,
    resolved: &PeerAddressCache,
    purpose: Purpose,
) -> Result<TcpStream, MeshError> {
    let current_address = resolved.current_address(peer);
    let address = || current_address.clone();
    let unreachable = |source| MeshError::Unreachable { node: peer.id, address: address(), source };
    let addresses = resolved
        .resolve(&current_address)
        .await
        .map_err(|source| MeshError::Resolve { node: peer.id, address: address(), source })?;
    let mut failure = None;
    for to in addresses {
        let error = match timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await {
            Ok(Ok(stream)) => {
                prepare(&stream, purpose.user_timeout()).map_err(unreachable)?;
                return Ok(stream);
            }
            Ok(Err(error)) => error,
            Err(_) => io::Error::new(io::ErrorKind::TimedOut, "no answer"),
        };
        // Other errors have priority over a refusal: the peer may be alive at the address that does
        // not answer.
        if failure.is_none() || error.kind() != io::ErrorKind::ConnectionRefused {
            failure = Some(error);
        }
    }
    match failure {
        Some(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Err(MeshError::Refused { node: peer.id, address: address() })
        }
        Some(error) => Err(unreachable(error)),
        None => Err(unreachable(io::Error::new(io::ErrorKind::NotFound, "no address"))),
    }
}

/// Turns off Nagle's algorithm, limits how long bytes may stay unacknowledged, and turns on
/// keep-alive probes, so that a connection to a lost host ends within seconds.
pub fn prepare(stream: &TcpStream, user_timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let millis = u32::try_from(user_timeout.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(stream, millis)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(5))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(stream, 3)?;
    Ok(())
}

/// The length of the accept queue. The kernel lowers it to `net.core.somaxconn` (`listen(2)`).
const BACKLOG: i32 = 4096;

/// Returns the address to bind for a node that the others reach at `own_address`. A configured `0.0.0.0` becomes `[::]`,
/// unless `own_address` is an IPv4 address: a name may resolve to either family, also later and on another machine.
pub fn listening_address(configured: SocketAddr, own_address: &str) -> SocketAddr {
    if configured.ip() == Ipv4Addr::UNSPECIFIED && own_address.parse::<SocketAddrV4>().is_err() {
        (Ipv6Addr::UNSPECIFIED, configured.port()).into()
    } else {
        configured
    }
}

/// Opens a non-blocking listening socket. `[::]` stands for all addresses of both families, even on a machine without
/// IPv6.
pub fn open_port(address: SocketAddr) -> io::Result<TcpListener> {
    open_port_with(address, |_| Ok(()))
}

/// Like [`open_port`], for a socket that needs further options before it is bound.
pub fn open_port_with(
    address: SocketAddr,
    set_options: impl Fn(&OwnedFd) -> rustix::io::Result<()>,
) -> io::Result<TcpListener> {
    // `[::]` also accepts IPv4, because `IPV6_V6ONLY` is turned off.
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
        // The kernel has no IPv6, so fall back to all IPv4 addresses.
        Err(rustix::io::Errno::AFNOSUPPORT) if address.ip().is_unspecified() => {
            Ok(open((Ipv4Addr::UNSPECIFIED, address.port()).into())?)
        }
        opened => Ok(opened?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link skips its back-off only for news. Otherwise it would redial a peer that it refuses without a pause.
    #[test]
    fn an_address_is_news_only_once() {
        let addresses = PeerAddressCache::default();
        let are_news = ["a:1", "a:1", "b:1"].map(|address| addresses.switch_to(address));
        assert_eq!(are_news, [true, false, true]);
    }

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
