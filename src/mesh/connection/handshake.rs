//! The handshake: TLS, and then the hello, after which both sides know who the other one is.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};

use super::socket::{self, Resolved};
use crate::greeting::{self, LogMembers, Stranger};
use crate::identity::names;
use crate::joining::exchange;
use crate::purpose::JOIN_ALPN;
use crate::shared::Shared;
use crate::tls::{self, Tls};
use crate::{Connection, FrameError, MeshError, Peer, Purpose, Rejection};
use litefs_py_base::NodeId;

/// The timeout for TLS and the hello together. A node that takes longer is frozen, or its connection is
/// half-open.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The version of the hello and its answer.
const VERSION: u8 = 1;
/// The longest hello or answer, in bytes.
const HELLO_MAX: usize = 64;
/// The bytes that a hello of any version begins with.
const HELLO_LEN: usize = 17;

/// The first frame, from the dialer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    pub version: u8,
    pub from: NodeId,
    pub to: NodeId,
}

impl Hello {
    pub fn encode(self) -> Bytes {
        let mut bytes = vec![self.version];
        bytes.extend(self.from.0.to_be_bytes());
        bytes.extend(self.to.0.to_be_bytes());
        bytes.into()
    }

    /// Later versions may append more. The first byte is always the version.
    pub fn decode(bytes: &[u8]) -> Option<Hello> {
        let (version, rest) = bytes.split_first()?;
        let (from, rest) = rest.split_first_chunk()?;
        let (to, _) = rest.split_first_chunk()?;
        Some(Hello {
            version: *version,
            from: NodeId(u64::from_be_bytes(*from)),
            to: NodeId(u64::from_be_bytes(*to)),
        })
    }
}

fn verdict_code(verdict: Result<(), Rejection>) -> u8 {
    match verdict {
        Ok(()) => 0,
        Err(Rejection::UnknownMember | Rejection::UnknownOrRemoved | Rejection::Removed) => 1,
        Err(Rejection::WrongNode) => 2,
        Err(Rejection::Version) => 3,
        Err(Rejection::Clone) => 4,
    }
}

pub fn verdict_of(answer: &[u8]) -> Option<Result<(), Rejection>> {
    match *answer.get(1)? {
        0 => Some(Ok(())),
        1 => Some(Err(match greeting::decode_answer(answer.get(2..)?) {
            None => Rejection::UnknownOrRemoved,
            Some(more) if more.removed => Rejection::Removed,
            Some(_) => Rejection::UnknownMember,
        })),
        2 => Some(Err(Rejection::WrongNode)),
        3 => Some(Err(Rejection::Version)),
        4 => Some(Err(Rejection::Clone)),
        _ => None,
    }
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn as_io(error: FrameError) -> io::Error {
    match error {
        FrameError::Io(error) => error,
        other => io::Error::other(other),
    }
}

async fn one_frame(connection: &mut Connection) -> io::Result<Bytes> {
    let frame = connection.receiver.recv().await.map_err(as_io)?;
    frame.ok_or_else(|| invalid("the other side ended the connection before the hello"))
}

/// The node that answers at an address.
pub struct Answering {
    /// It accepts this node as a member.
    pub is_admitted: bool,
    /// A random number of the process; `None`: it runs an earlier version.
    pub process: Option<u64>,
}

/// A connection that the peer has accepted.
pub struct Dialled {
    pub connection: Connection,
    /// As in [`Answering`].
    pub process: Option<u64>,
}

fn process_in(answer: &[u8]) -> Option<u64> {
    Some(greeting::decode_answer(answer.get(2..)?)?.process)
}

/// The side that connects.
pub struct Dialer<'a> {
    pub me: NodeId,
    pub process: u64,
    pub cluster: &'a str,
    pub tls: Arc<Tls>,
    /// The committed entry of the log with the present members.
    pub listed: Option<u64>,
}

impl<'a> Dialer<'a> {
    pub fn new(shared: &'a Shared) -> Self {
        let listed = shared.log.borrow().index;
        Self {
            me: shared.me.id,
            process: shared.process,
            cluster: &shared.cluster,
            tls: shared.tls(),
            listed,
        }
    }

    pub async fn dial(
        &self,
        peer: &Peer,
        resolved: &Resolved,
        purpose: Purpose,
    ) -> Result<Dialled, MeshError> {
        let stream = socket::connect(peer, resolved, purpose).await?;
        let failed =
            |source| MeshError::Handshake { node: peer.id, address: peer.address.clone(), source };
        let (mut connection, answer) =
            timeout(HANDSHAKE_TIMEOUT, self.greet(stream, peer, purpose))
                .await
                .map_err(|_| failed(io::Error::new(io::ErrorKind::TimedOut, "it timed out")))??;
        let verdict = verdict_of(&answer)
            .ok_or_else(|| failed(invalid("the answer to the hello cannot be read")))?;
        connection.admit(peer.id, purpose.max_frame(), purpose.window_bytes_min());
        let process = process_in(&answer);
        verdict.map(|()| Dialled { connection, process }).map_err(|reason| MeshError::Rejected {
            node: peer.id,
            address: peer.address.clone(),
            reason,
        })
    }

    /// Finds out which process answers at the address of a peer, and whether it accepts this node.
    pub async fn process(&self, peer: &Peer) -> Result<Answering, MeshError> {
        let stream = socket::connect(peer, &Resolved::default(), Purpose::Rpc).await?;
        let failed =
            |source| MeshError::Handshake { node: peer.id, address: peer.address.clone(), source };
        let (_connection, answer) =
            timeout(HANDSHAKE_TIMEOUT, self.greet(stream, peer, Purpose::Rpc))
                .await
                .map_err(|_| failed(io::Error::new(io::ErrorKind::TimedOut, "it timed out")))??;
        Ok(Answering {
            is_admitted: verdict_of(&answer) == Some(Ok(())),
            process: process_in(&answer),
        })
    }

    async fn greet(
        &self,
        stream: TcpStream,
        peer: &Peer,
        purpose: Purpose,
    ) -> Result<(Connection, Bytes), MeshError> {
        let failed = |source| MeshError::Handshake {
            node: peer.id,
            address: peer.address.clone(),
            source: tls::explained(source),
        };
        let name = tls::server_name(names::node(&peer.name, self.cluster)?)?;
        let stream = TlsConnector::from(self.tls.client(purpose))
            .connect(name, stream)
            .await
            .map_err(failed)?;
        if stream.get_ref().1.alpn_protocol() != Some(purpose.alpn()) {
            return Err(failed(invalid("the other side does not speak this protocol (ALPN)")));
        }
        let mut connection = Connection::new(TlsStream::Client(stream), HELLO_MAX);
        let hello = Hello { version: VERSION, from: self.me, to: peer.id };
        let listed = greeting::encode_listed(self.listed);
        let hello = [&hello.encode()[..], &listed, &self.process.to_be_bytes()].concat();
        connection.sender.send(hello.into()).await.map_err(|e| failed(as_io(e)))?;
        let answer = one_frame(&mut connection).await.map_err(failed)?;
        Ok((connection, answer))
    }
}

/// A connection that was accepted.
pub enum Admitted {
    /// A member has connected.
    Member { from: NodeId, process: Option<u64>, purpose: Purpose, connection: Connection },
    /// A new node wants to join. Nothing is known about it yet.
    Joiner(Connection),
}

/// Why a connection was refused, for the log.
#[derive(Debug, thiserror::Error)]
pub enum NotAdmitted {
    #[error("the handshake took longer than {HANDSHAKE_TIMEOUT:?}")]
    TooSlow,
    #[error("{0}")]
    Tls(io::Error),
    #[error("{name}: {reason}")]
    Rejected { name: String, reason: Rejection, stranger: Option<Stranger> },
    /// This node, or a copy of it, asked which process answers here.
    #[error("it is this node itself")]
    Itself,
}

/// The side that is connected to, and what it knows about the members.
pub struct Listener<'a, M> {
    pub cluster: &'a str,
    pub me: NodeId,
    /// The random number of this process.
    pub process: u64,
    /// Finds the id of the member with a name.
    pub member: M,
    /// Whether that process of a member is a clone.
    pub is_clone: &'a (dyn Fn(NodeId, u64) -> bool + Sync),
    pub log: LogMembers,
}

/// Accepts or refuses a connection (authenticated-access).
pub async fn admit<M: Fn(&str) -> Option<NodeId>>(
    stream: TcpStream,
    tls: &Tls,
    listener: Listener<'_, M>,
) -> Result<Admitted, NotAdmitted> {
    timeout(HANDSHAKE_TIMEOUT, check(stream, tls, listener))
        .await
        .map_err(|_| NotAdmitted::TooSlow)?
}

async fn check<M: Fn(&str) -> Option<NodeId>>(
    stream: TcpStream,
    tls: &Tls,
    listener: Listener<'_, M>,
) -> Result<Admitted, NotAdmitted> {
    let Listener { cluster, me, process, member, is_clone, log } = listener;
    // The shortest timeout, until the purpose is known.
    socket::prepare(&stream, Purpose::Rpc.user_timeout()).map_err(NotAdmitted::Tls)?;
    let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await;
    let begun = begun.map_err(NotAdmitted::Tls)?;
    let settings = tls.server(&begun.client_hello());
    let stream = begun.into_stream(settings).await.map_err(NotAdmitted::Tls)?;
    let (socket, session) = stream.get_ref();
    if session.alpn_protocol() == Some(JOIN_ALPN) {
        return Ok(Admitted::Joiner(Connection::new(
            TlsStream::Server(stream),
            exchange::MESSAGE_MAX,
        )));
    }
    let Some(purpose) = session.alpn_protocol().and_then(Purpose::of_alpn) else {
        return Err(NotAdmitted::Tls(invalid("it names no purpose (ALPN)")));
    };
    socket::prepare(socket, purpose.user_timeout()).map_err(NotAdmitted::Tls)?;
    let name = tls::dns_name(session.peer_certificates())
        .ok_or_else(|| NotAdmitted::Tls(invalid("its certificate has no single DNS name")))?;
    let known = names::node_of(&name, cluster).and_then(|label| member(&label));

    let mut connection = Connection::new(TlsStream::Server(stream), HELLO_MAX);
    let hello = one_frame(&mut connection).await.map_err(NotAdmitted::Tls)?;
    let mut verdict = check_hello(&hello, known, me);
    let listed = hello.get(HELLO_LEN..).and_then(greeting::decode_listed);
    let dialer = hello.get(HELLO_LEN..).and_then(greeting::decode_process);
    if verdict.is_ok_and(|from| dialer.is_some_and(|dialer| is_clone(from, dialer))) {
        verdict = Err(Rejection::Clone);
    }
    let mut stranger = None;
    let mut from_itself = false;
    if verdict == Err(Rejection::UnknownMember)
        && let Some(Hello { from, to, .. }) = Hello::decode(&hello)
    {
        let name = greeting::label(&name, cluster);
        if log.has_removed(from, &name) {
            verdict = Err(Rejection::Removed);
        } else if to == me && from == me {
            from_itself = listed.is_some();
        } else if to == me && !name.is_empty() {
            stranger = listed.and_then(|listed| listed.0).map(|index| Stranger {
                node: from,
                name,
                index,
            });
        }
    }
    let mut answer = vec![VERSION, verdict_code(verdict.map(|_| ()))];
    if listed.is_some() {
        answer.extend(greeting::encode_answer(verdict == Err(Rejection::Removed), process));
    }
    connection.sender.send(answer.into()).await.map_err(|e| NotAdmitted::Tls(as_io(e)))?;
    let from = match verdict {
        Ok(from) => from,
        Err(_) if from_itself => {
            let _ = connection.sender.close().await;
            return Err(NotAdmitted::Itself);
        }
        Err(reason) => {
            // Otherwise the connection might break before the dialer has read the reason.
            let _ = connection.sender.close().await;
            return Err(NotAdmitted::Rejected { name, reason, stranger });
        }
    };
    connection.admit(from, purpose.max_frame(), purpose.window_bytes_min());
    Ok(Admitted::Member { from, process: dialer, purpose, connection })
}

/// `known`: the member that the certificate is for.
fn check_hello(hello: &[u8], known: Option<NodeId>, me: NodeId) -> Result<NodeId, Rejection> {
    let hello = match Hello::decode(hello) {
        Some(hello) if hello.version == VERSION => hello,
        _ => return Err(Rejection::Version),
    };
    let from = known.filter(|id| *id == hello.from).ok_or(Rejection::UnknownMember)?;
    if hello.to == me { Ok(from) } else { Err(Rejection::WrongNode) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hello_is_checked_and_the_verdict_is_decoded() {
        let me = NodeId(2);
        let from = NodeId(1);
        let hello = |version, from, to| Hello { version, from, to }.encode();
        assert_eq!(check_hello(&hello(1, from, me), Some(from), me), Ok(from));
        assert_eq!(check_hello(&hello(2, from, me), Some(from), me), Err(Rejection::Version));
        assert_eq!(check_hello(&hello(1, from, me), None, me), Err(Rejection::UnknownMember));
        // The certificate decides, not the hello.
        assert_eq!(
            check_hello(&hello(1, from, me), Some(NodeId(3)), me),
            Err(Rejection::UnknownMember)
        );
        assert_eq!(
            check_hello(&hello(1, from, NodeId(9)), Some(from), me),
            Err(Rejection::WrongNode)
        );
        assert_eq!(check_hello(&hello(1, from, me)[..16], Some(from), me), Err(Rejection::Version));
        assert_eq!(check_hello(&[], Some(from), me), Err(Rejection::Version));
        for verdict in [Ok(()), Err(Rejection::WrongNode), Err(Rejection::Version)] {
            assert_eq!(verdict_of(&[VERSION, verdict_code(verdict)]), Some(verdict));
        }
        let unknown = [VERSION, verdict_code(Err(Rejection::UnknownMember))];
        assert_eq!(
            verdict_of(&unknown),
            Some(Err(Rejection::UnknownOrRemoved)),
            "from an earlier version"
        );
        for (removed, reason) in [(true, Rejection::Removed), (false, Rejection::UnknownMember)] {
            let answer = [&unknown[..], &greeting::encode_answer(removed, 7)].concat();
            assert_eq!(verdict_of(&answer), Some(Err(reason)));
        }
    }
}
