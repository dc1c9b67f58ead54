//! Carries connections from a port of the machine into the network of a clone, and none the other way.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::thread::move_into_link_name_space;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;

use super::InnerPort;
use crate::address::add_to_loopback;
use crate::blocking;
use crate::running::RunningInstance;
use litefs_py_mesh::client_source::{DUMMY_IPV4, DUMMY_IPV6};
use litefs_py_mesh::relay::{Side, relay};

const RETRY_DELAY: Duration = Duration::from_millis(250);
const BACKLOG: u32 = 1024;

/// For each IP version, where the clone listens, and where a client of another machine seems to come from. That must
/// not be localhost, which many programs trust.
const FAMILIES: [(IpAddr, IpAddr); 2] = [
    (IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V4(DUMMY_IPV4)),
    (IpAddr::V6(Ipv6Addr::LOCALHOST), IpAddr::V6(DUMMY_IPV6)),
];

/// One port of the machine that leads to a port inside a clone.
pub struct Bridge {
    socket: TcpSocket,
    port: InnerPort,
}

/// A socket that is bound to `source` in the network namespace of a process.
fn socket_in_network_of(pid: u32, source: IpAddr) -> io::Result<TcpSocket> {
    let network = format!("/proc/{pid}/ns/net");
    let make = || {
        if fs::read_link(&network)? != fs::read_link("/proc/thread-self/ns/net")? {
            move_into_link_name_space(File::open(&network)?.as_fd(), None)?;
        }
        if !source.is_loopback() {
            add_to_loopback(source)?;
        }
        let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind((source, 0).into()).map(|()| socket)
    };
    // The thread cannot be used again, because it stays in that network.
    let made = std::thread::scope(|scope| scope.spawn(make).join());
    made.map_err(|_| io::Error::other("a thread has failed"))?
}

/// Connects to a port of the clone in the name of `client`, over IPv4 or IPv6. Returns `None` if nothing listens there.
async fn connect(running: &RunningInstance, port: &InnerPort, client: IpAddr) -> Option<TcpStream> {
    let pid = running.main_process(port.service.as_deref()).await.ok()?;
    for (localhost, stranger) in FAMILIES {
        let source = if client.is_loopback() { localhost } else { stranger };
        if let Ok(socket) = blocking::run(move || socket_in_network_of(pid, source)).await
            && let Ok(stream) = socket.connect((localhost, port.number).into()).await
        {
            return Some(stream);
        }
    }
    None
}

impl Bridge {
    /// Reserves the machine's port, without listening yet.
    pub fn bind(address: SocketAddr, port: InnerPort) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self { socket, port })
    }

    /// Relays the connections for ever. It listens only once the clone does, because the guard takes an open port for
    /// readiness.
    pub async fn serve(self, running: impl Fn() -> RunningInstance) -> io::Result<()> {
        let Self { socket, port } = self;
        while connect(&running(), &port, Ipv4Addr::LOCALHOST.into()).await.is_none() {
            sleep(RETRY_DELAY).await;
        }
        let listener = socket.listen(BACKLOG)?;
        loop {
            let Ok((client, from)) = listener.accept().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            let (running, port) = (running(), port.clone());
            tokio::spawn(async move {
                if let Some(clone) = connect(&running, &port, from.ip()).await {
                    relay(Side::Tcp(client), Side::Tcp(clone), None, std::future::pending()).await;
                }
            });
        }
    }
}
