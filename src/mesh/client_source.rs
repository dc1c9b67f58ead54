//! Rule 168: connects to an application's instance in the name of a forwarded client. Many programs trust localhost, so
//! only a client that comes from there may look like it.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

use litefs_py_base::applications::ClientSources;

/// These stand for a client that has no address of the instance's family (RFC 7600, 4.8, and RFC 6666).
pub const DUMMY_IPV4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
pub const DUMMY_IPV6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);

/// If a firewall drops foreign addresses on the loopback interface, the next source is tried after this time.
const FOREIGN_TIMEOUT: Duration = Duration::from_millis(500);

/// The same for a network whose addresses have been dropped before. On the loopback interface, the kernel normally
/// completes a connection within the call of `connect`.
const DROPPED_TIMEOUT: Duration = Duration::from_millis(1);

/// A connection from the machine's own address that takes longer has waited for the instance, so no firewall is to blame.
const PROMPT_TIME: Duration = Duration::from_millis(250);

/// How long a dropped client is reported.
const REPORT_TIME: Duration = Duration::from_hours(24);

/// The networks whose clients could not reach an instance from their own addresses, each with its last such client.
/// Tailscale, for one, drops 100.64.0.0/10 on all other interfaces (`AddBase` in its `util/linuxfw/iptables_runner.go`).
#[derive(Default)]
pub struct DroppedClients(Mutex<HashMap<IpAddr, (IpAddr, Instant)>>);

/// The networks are wide, because a wrong guess only shortens a timeout.
fn network_of(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(ip) => Ipv4Addr::new(ip.octets()[0], 0, 0, 0).into(),
        IpAddr::V6(ip) => Ipv6Addr::new(ip.segments()[0], 0, 0, 0, 0, 0, 0, 0).into(),
    }
}

impl DroppedClients {
    fn timeout_for(&self, client: IpAddr) -> Duration {
        let is_known = self.0.lock().contains_key(&network_of(client));
        if is_known { DROPPED_TIMEOUT } else { FOREIGN_TIMEOUT }
    }

    fn record_drop(&self, client: IpAddr) {
        if self.0.lock().insert(network_of(client), (client, Instant::now())).is_none() {
            tracing::warn!(
                "a firewall drops packets from {client} on the loopback interface, so the application sees this machine's address"
            );
        }
    }

    fn record_success(&self, client: IpAddr) {
        let (mut all, network) = (self.0.lock(), network_of(client));
        if all.get(&network).is_some_and(|(last, _)| *last == client) {
            all.remove(&network);
        }
    }

    /// What the user should know.
    pub fn note(&self) -> Option<String> {
        self.0.lock().values().any(|(_, at)| at.elapsed() < REPORT_TIME).then(|| {
            "it sees this machine's address for some clients, because a firewall such as Tailscale's drops theirs on \
             the loopback interface; --proxy-protocol passes them on"
                .to_owned()
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The kernel chooses it.
    Usual,
    /// An address that this machine does not have.
    Foreign(IpAddr),
    Own(IpAddr),
}

/// The sources to try, in order.
fn choose(client: Option<IpAddr>, to: SocketAddr, sources: Option<&ClientSources>) -> Vec<Source> {
    let client = client.map(|ip| ip.to_canonical());
    let would_be_loopback = to.ip().is_loopback() || to.ip().is_unspecified();
    let Some(sources) =
        sources.filter(|_| would_be_loopback && !client.is_some_and(|ip| ip.is_loopback()))
    else {
        return vec![Source::Usual];
    };
    let fits = |ip: &IpAddr| ip.is_ipv4() == to.is_ipv4();
    let dummy = if to.is_ipv4() { DUMMY_IPV4.into() } else { DUMMY_IPV6.into() };
    let foreign = sources.routed_back.contains(&to).then(|| client.filter(fits).unwrap_or(dummy));
    foreign
        .map(Source::Foreign)
        .into_iter()
        .chain(sources.own.iter().copied().find(fits).map(Source::Own))
        .collect()
}

#[expect(unsafe_code, reason = "neither std nor rustix has these options")]
fn turn_on(socket: BorrowedFd<'_>, option: libc::c_int) -> io::Result<()> {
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
    turn_on(socket, libc::IP_TRANSPARENT)
}

async fn connect_from(source: Source, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    let bind = |ip| {
        // Otherwise a port could not be used again while its last connection lingers (ip(7)).
        turn_on(socket.as_fd(), libc::IP_BIND_ADDRESS_NO_PORT)?;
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

/// `client` is `None` if it is unknown. Without `sources`, the connection is made as usual.
pub async fn connect_for(
    client: Option<IpAddr>,
    to: SocketAddr,
    sources: Option<&ClientSources>,
    dropped: &DroppedClients,
) -> io::Result<TcpStream> {
    let mut failure = io::Error::other(format!(
        "this machine has no address but localhost from which to reach {to}"
    ));
    let mut refused = None;
    for source in choose(client, to, sources) {
        let began = Instant::now();
        let connecting = connect_from(source, to);
        let connected = if let Source::Foreign(ip) = source {
            let timed = timeout(dropped.timeout_for(ip), connecting).await;
            let connected = timed.unwrap_or_else(|elapsed| Err(elapsed.into()));
            match connected {
                Ok(_) => dropped.record_success(ip),
                Err(_) => refused = Some(ip),
            }
            connected
        } else {
            connecting.await
        };
        match connected {
            Ok(instance) => {
                if let Some(ip) = refused.filter(|_| began.elapsed() < PROMPT_TIME) {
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

    /// Rule 168: databases and many administration pages trust localhost.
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
                choose(client.map(ip), to.parse().unwrap(), Some(&sources)),
                wanted,
                "{client:?} {to}"
            );
        }
    }
}
