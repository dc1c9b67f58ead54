//! TCP: resolving names, connecting, and the options of each socket.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::{MeshError, Peer, Purpose};

/// The timeout for resolving the name, and again for connecting to each address.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The last known addresses of a peer. They are used while the name service does not answer, so
/// that its outage does not separate the nodes.
#[derive(Debug, Default)]
pub struct Resolved {
    known: Mutex<Vec<SocketAddr>>,
    /// The address at which the peer was found, if it is not the one in the log.
    found_at: Mutex<Option<String>>,
}

impl Resolved {
    /// The peer answered at this address.
    pub fn found(&self, address: &str) {
        self.found_at.lock().replace(address.to_owned());
    }

    fn place(&self, peer: &Peer) -> String {
        self.found_at.lock().clone().unwrap_or_else(|| peer.address.clone())
    }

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
    resolved: &Resolved,
    purpose: Purpose,
) -> Result<TcpStream, MeshError> {
    let place = resolved.place(peer);
    let address = || place.clone();
    let unreachable = |source| MeshError::Unreachable { node: peer.id, address: address(), source };
    let addresses = resolved.resolve(&place).await.map_err(|source| MeshError::Resolve {
        node: peer.id,
        address: address(),
        source,
    })?;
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
