//! Lists the TCP connections of a network namespace, as the kernel describes them (`sock_diag(7)`, `linux/tcp.h`).
//!
//! Before a planned stop, the guard uses this to wait until the application has answered its clients. It knows no
//! protocol, so a request counts as open while the server has received data more recently than it has sent any. In a
//! `litefs-py dev` cluster, the list also shows clients that have reached the application without the guard's proxy.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use netlink_packet_core::{DefaultMessage, NLM_F_DUMP, NlasIterator, parse_ip, parse_u32};
use rustix::net::netlink::SOCK_DIAG;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::address::netlink::request_to;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u8 = 2;

/// The sizes of `inet_diag_sockid` and `inet_diag_msg`.
const ID_BYTES: usize = 48;
const MESSAGE_BYTES: usize = 72;

/// The bit mask of the states in which a socket listens or has no connection: `SYN_SENT`, `SYN_RECV`, `CLOSE` and
/// `LISTEN`.
const UNCONNECTED_STATES: u32 = 1 << 2 | 1 << 3 | 1 << 7 | 1 << 10;
const ESTABLISHED: u8 = 1;
const CLOSE_WAIT: u8 = 8;

/// One end of a connection. It may have ended up to a minute ago.
#[derive(Debug, Clone)]
pub struct Connection {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    /// The inode number of the socket. It is 0 if no process has the socket, as before `accept`.
    pub inode: u64,
    /// How long ago data last passed, in either direction.
    pub silence: Duration,
    /// This end has received data since it last sent some, or has not delivered all of its own.
    pub owes_answer: bool,
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    parse_u32(bytes.get(at..at + 4)?).ok()
}

/// Parses an `inet_diag_msg` with its attributes. Returns `None` if it is malformed.
fn parse(message: &[u8]) -> Option<Connection> {
    let ip_bytes = if i32::from(*message.first()?) == libc::AF_INET { 4 } else { 16 };
    let address = |port_at: usize, ip_at: usize| {
        let port = u16::from_be_bytes(*message.get(port_at..)?.first_chunk()?);
        Some(SocketAddr::new(
            parse_ip(message.get(ip_at..ip_at + ip_bytes)?).ok()?.to_canonical(),
            port,
        ))
    };
    let is_open = matches!(*message.get(1)?, ESTABLISHED | CLOSE_WAIT);
    // These are `idiag_rqueue` and `idiag_wqueue`.
    let (unread_bytes, unsent_bytes) = (u32_at(message, 56)?, u32_at(message, 60)?);
    // A connection that has ended has no `tcp_info`.
    let mut attributes = NlasIterator::new(message.get(MESSAGE_BYTES..)?).ok()?;
    let info = attributes.find(|attribute| attribute.kind() == u16::from(INET_DIAG_INFO));
    let info = info.map_or_default(|attribute| attribute.value());
    // The offsets are those of `tcpi_last_data_sent`, `tcpi_last_data_recv`, `tcpi_data_segs_in` and
    // `tcpi_data_segs_out`.
    let [sent_ago_ms, received_ago_ms, segments_in, segments_out] =
        [44, 52, 152, 156].map(|at| u32_at(info, at).unwrap_or(0));
    let is_asked = segments_in > 0 && (segments_out == 0 || received_ago_ms < sent_ago_ms);
    Some(Connection {
        local: address(4, 8)?,
        peer: address(6, 24)?,
        inode: u32_at(message, 68)?.into(),
        silence: Duration::from_millis(sent_ago_ms.min(received_ago_ms).into()),
        owes_answer: is_open && (is_asked || unread_bytes > 0 || unsent_bytes > 0),
    })
}

/// The connections in this thread's network namespace.
pub fn in_own_namespace() -> io::Result<Vec<Connection>> {
    let mut all = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        // The request is an `inet_diag_req_v2` that asks for `tcp_info` too.
        let wanted =
            [family.cast_unsigned() as u8, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0];
        let body = [&wanted[..], &(!UNCONNECTED_STATES).to_ne_bytes(), &[0; ID_BYTES]].concat();
        let query = DefaultMessage::new(SOCK_DIAG_BY_FAMILY, body);
        let messages = request_to(Some(SOCK_DIAG), query, NLM_F_DUMP)?;
        all.extend(messages.iter().filter_map(|message| parse(message.payload())));
    }
    Ok(all)
}

/// The connections in the network namespace of a process, which a new thread enters. It needs root.
pub fn in_namespace_of(pid: u32) -> io::Result<Vec<Connection>> {
    let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
    let list = move || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        in_own_namespace()
    };
    let listed = std::thread::Builder::new().spawn(list)?.join();
    listed.unwrap_or_else(|_| Err(io::Error::other("the thread has panicked")))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_server_owes_an_answer_from_the_request_on() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).unwrap();
        let mut server = listener.accept().unwrap().0;
        let owes_answer = || {
            let found =
                in_own_namespace().unwrap().into_iter().find(|it| it.local == address).unwrap();
            found.owes_answer
        };
        assert!(!owes_answer());
        client.write_all(b"?").unwrap();
        server.read_exact(&mut [0]).unwrap();
        assert!(owes_answer());
        server.write_all(b"!").unwrap();
        client.read_exact(&mut [0]).unwrap();
        // The client's kernel may delay its acknowledgement.
        let began = std::time::Instant::now();
        while owes_answer() {
            assert!(began.elapsed() < Duration::from_secs(30));
            std::thread::yield_now();
        }
    }
}
