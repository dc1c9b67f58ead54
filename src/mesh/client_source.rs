//! Chooses the source address with which a client's forwarded connection reaches an application.
//!
//! litefs-py proxies clients to the *instance*, the running application, which often listens on localhost. An ordinary
//! connection would come from localhost too, and Redis, PostgreSQL's `trust` and many administration pages let that in
//! without a password. So only a client that really comes from localhost may look like it. For any other client,
//! [`connect_for`] tries these sources in order:
//!
//! 1. The client's own address (`Source::Foreign`), through `IP_TRANSPARENT`. This works only for a port whose answers
//!    the machine routes back to the proxy, which [`ClientSources::routed_back`] lists.
//! 2. An address of this machine other than localhost (`Source::Own`), from [`ClientSources::own`].
//!
//! Some firewalls drop the first kind on the loopback interface. [`DroppedClients`] remembers that, so that later clients
//! from the same network do not wait for the timeout.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

use litefs_py_base::applications::ClientSources;

/// The source addresses for a client whose own is unknown, or not of the instance's family (RFC 7600, 4.8, and RFC 6666).
pub const DUMMY_IPV4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
pub const DUMMY_IPV6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);

/// How long a connection from the client's address may take before the next source is tried. A firewall may be dropping
/// it.
const FOREIGN_TIMEOUT: Duration = Duration::from_millis(500);

/// The same timeout for a network whose addresses have been dropped before. On the loopback interface, the kernel
/// normally completes a connection within the call of `connect`.
const DROPPED_TIMEOUT: Duration = Duration::from_millis(1);

/// After the client's address has failed, a firewall is blamed only if the next source connects within this time.
/// Otherwise the instance itself was slow.
const PROMPT_TIME: Duration = Duration::from_millis(250);

/// For how long after a drop the user is told of it.
const REPORT_TIME: Duration = Duration::from_hours(24);

/// The networks whose clients could not reach an instance from their own addresses, each with its last such client.
/// Tailscale, for one, drops 100.64.0.0/10 on all other interfaces (`AddBase` in its `util/linuxfw/iptables_runner.go`).
#[derive(Default)]
pub struct DroppedClients(Mutex<HashMap<IpAddr, LastDrop>>);

/// The last client of a network whose address was dropped, and when.
struct LastDrop {
    client: IpAddr,
    at: Instant,
}

/// Returns the client's /8 or /16 network. These are wide, because a wrong guess only shortens a timeout.
fn network_of(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(ip) => Ipv4Addr::new(ip.octets()[0], 0, 0, 0).into(),
        IpAddr::V6(ip) => Ipv6Addr::new(ip.segments()[0], 0, 0, 0, 0, 0, 0, 0).into(),
    }
}

impl DroppedClients {
    /// How long a connection from this client's address may take.
    fn timeout_for(&self, client: IpAddr) -> Duration {
        let is_known = self.0.lock().contains_key(&network_of(client));
        if is_known { DROPPED_TIMEOUT } else { FOREIGN_TIMEOUT }
    }

    /// Remembers that this client's address was dropped. Only the first drop in a network is logged.
    fn record_drop(&self, client: IpAddr) {
        let previous =
            self.0.lock().insert(network_of(client), LastDrop { client, at: Instant::now() });
        if previous.is_none() {
            tracing::warn!(
                "a firewall drops packets from {client} on the loopback interface, so the application sees this machine's address"
            );
        }
    }

    /// Forgets a network's drop when the same client gets through.
    fn record_success(&self, client: IpAddr) {
        let mut all = self.0.lock();
        let network = network_of(client);
        if all.get(&network).is_some_and(|last| last.client == client) {
            all.remove(&network);
        }
    }

    /// Returns a note for the application's status if a client was dropped recently.
    pub fn note(&self) -> Option<String> {
        self.0.lock().values().any(|last| last.at.elapsed() < REPORT_TIME).then(|| {
            "it sees this machine's address for some clients, because a firewall such as Tailscale's drops theirs on \
             the loopback interface; --proxy-protocol passes them on"
                .to_owned()
        })
    }
}

/// The source address of a connection to the instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The kernel chooses it.
    Usual,
    /// The client's address, or a dummy: one that this machine does not have.
    Foreign(IpAddr),
    /// An address of this machine other than localhost.
    Own(IpAddr),
}

/// Returns the sources to try for reaching the instance at `to`, in order. The list is empty if the client is remote
/// and this machine has no suitable address but localhost. The connection then fails.
fn choose_sources(
    client: Option<IpAddr>,
    to: SocketAddr,
    sources: Option<&ClientSources>,
) -> Vec<Source> {
    let client = client.map(|ip| ip.to_canonical());
    let would_be_loopback = to.ip().is_loopback() || to.ip().is_unspecified();
    let is_local_client = client.is_some_and(|ip| ip.is_loopback());
    let Some(sources) = sources else { return vec![Source::Usual] };
    // The kernel's choice is harmless if it is not localhost, or if the client really is on localhost.
    if !would_be_loopback || is_local_client {
        return vec![Source::Usual];
    }
    let is_same_family = |ip: &IpAddr| ip.is_ipv4() == to.is_ipv4();
    let mut chosen = Vec::new();
    if sources.routed_back.contains(&to) {
        let dummy = if to.is_ipv4() { DUMMY_IPV4.into() } else { DUMMY_IPV6.into() };
        chosen.push(Source::Foreign(client.filter(is_same_family).unwrap_or(dummy)));
    }
    if let Some(own) = sources.own.iter().copied().find(is_same_family) {
        chosen.push(Source::Own(own));
    }
    chosen
}

/// Enables a boolean socket option of the level `SOL_IP`.
#[expect(unsafe_code, reason = "neither std nor rustix has these options")]
fn enable_option(socket: BorrowedFd<'_>, option: libc::c_int) -> io::Result<()> {
    let on: libc::c_int = 1;
    let (value, bytes) = ((&raw const on).cast(), size_of_val(&on) as libc::socklen_t);
    // SAFETY: the descriptor is open, and the kernel only reads `bytes` bytes of `on` during the call.
    let result =
        unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_IP, option, value, bytes) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets `IP_TRANSPARENT`, which accepted connections inherit. With it, the kernel sends from an address that the
/// machine does not have (`inet_sk_flowi_flags`, `include/net/inet_sock.h`). It needs `CAP_NET_RAW` or `CAP_NET_ADMIN`.
pub fn allow_any_source(socket: BorrowedFd<'_>) -> io::Result<()> {
    enable_option(socket, libc::IP_TRANSPARENT)
}

/// Makes one attempt to connect from this source.
async fn connect_from(source: Source, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    let bind = |ip| {
        // Otherwise a port could not be used again while its last connection lingers (ip(7)).
        enable_option(socket.as_fd(), libc::IP_BIND_ADDRESS_NO_PORT)?;
        socket.bind(SocketAddr::new(ip, 0))
    };
    match source {
        Source::Usual => {}
        Source::Own(ip) => bind(ip)?,
        Source::Foreign(ip) => {
            allow_any_source(socket.as_fd())?;
            bind(ip)?;
        }
    }
    socket.connect(to).await
}

/// Connects to the instance at `to` on behalf of `client`, which is `None` if it is unknown. Without `sources`, the
/// kernel chooses the source address as usual.
pub async fn connect_for(
    client: Option<IpAddr>,
    to: SocketAddr,
    sources: Option<&ClientSources>,
    dropped: &DroppedClients,
) -> io::Result<TcpStream> {
    // This is the error if there is no source to try. Each failed attempt replaces it.
    let mut failure = io::Error::other(format!(
        "this machine has no address but localhost from which to reach {to}"
    ));
    // The client's address, once the attempt from it has failed.
    let mut failed_foreign = None;
    for source in choose_sources(client, to, sources) {
        let began = Instant::now();
        let connecting = connect_from(source, to);
        let connected = if let Source::Foreign(ip) = source {
            let timed = timeout(dropped.timeout_for(ip), connecting).await;
            let connected = timed.unwrap_or_else(|elapsed| Err(elapsed.into()));
            match connected {
                Ok(_) => dropped.record_success(ip),
                Err(_) => failed_foreign = Some(ip),
            }
            connected
        } else {
            connecting.await
        };
        match connected {
            Ok(instance) => {
                // The instance answers this source promptly, so a firewall must have dropped the client's address.
                if let Some(ip) = failed_foreign
                    && began.elapsed() < PROMPT_TIME
                {
                    dropped.record_drop(ip);
                }
                return instance.set_nodelay(true).map(|()| instance);
            }
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use super::Source::{Foreign, Own, Usual};
    use super::*;

    #[test]
    fn a_drop_is_remembered_for_its_network_until_that_client_gets_through() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let dropped = DroppedClients::default();
        dropped.record_drop(ip("100.100.0.2"));
        dropped.record_success(ip("100.24.0.1"));
        assert_eq!(dropped.timeout_for(ip("100.70.0.9")), DROPPED_TIMEOUT);
        assert_eq!(dropped.timeout_for(ip("10.0.0.7")), FOREIGN_TIMEOUT);
        assert!(dropped.note().is_some());
        dropped.record_success(ip("100.100.0.2"));
        assert_eq!(dropped.note(), None);
    }

    /// Databases and many administration pages trust localhost.
    #[test]
    fn only_a_client_on_localhost_looks_like_it() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let own = ip("10.0.0.1");
        let sources =
            ClientSources { own: vec![own], routed_back: vec!["127.0.0.1:80".parse().unwrap()] };
        for (client, to, wanted) in [
            (Some("10.0.0.7"), "127.0.0.1:80", vec![Foreign(ip("10.0.0.7")), Own(own)]),
            (Some("::ffff:10.0.0.7"), "127.0.0.1:80", vec![Foreign(ip("10.0.0.7")), Own(own)]),
            (Some("fd00::7"), "127.0.0.1:80", vec![Foreign(DUMMY_IPV4.into()), Own(own)]),
            (None, "127.0.0.1:80", vec![Foreign(DUMMY_IPV4.into()), Own(own)]),
            (Some("10.0.0.7"), "127.0.0.1:81", vec![Own(own)]),
            (Some("10.0.0.7"), "0.0.0.0:81", vec![Own(own)]),
            (Some("10.0.0.7"), "[::1]:81", vec![]),
            (Some("10.0.0.7"), "10.0.0.1:81", vec![Usual]),
            (Some("::ffff:127.0.0.1"), "127.0.0.1:80", vec![Usual]),
        ] {
            assert_eq!(
                choose_sources(client.map(ip), to.parse().unwrap(), Some(&sources)),
                wanted,
                "{client:?} {to}"
            );
        }
    }
}
