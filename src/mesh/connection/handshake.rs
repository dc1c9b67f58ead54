//! The handshake: TLS, and then the hello, after which both sides know who the other one is.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};

use super::socket::{self, Resolved};
use crate::greeting::{self, Answer, Hello, LogMembers, Process, Stranger};
use crate::identity::names;
use crate::joining::exchange;
use crate::purpose::{JOIN_ALPN, offered_version};
use crate::shared::Shared;
use crate::tls::{self, Tls};
use crate::{Connection, FrameError, MeshError, Outdated, Peer, Purpose, Rejection};
use litefs_py_base::NodeId;

/// The timeout for TLS and the hello together. A node that takes longer is frozen, or its connection is
/// half-open.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest hello or answer, in bytes.
const HELLO_MAX: usize = 64;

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

/// A connection that both sides have accepted.
pub struct Dialled {
    pub connection: Connection,
    pub process: Process,
}

/// The side that connects.
pub struct Dialer<'a>(pub &'a Shared);

impl Dialer<'_> {
    pub async fn dial(
        &self,
        peer: &Peer,
        resolved: &Resolved,
        purpose: Purpose,
    ) -> Result<Dialled, MeshError> {
        let (mut connection, Answer { verdict, process }) =
            self.connect(peer, resolved, purpose).await?;
        verdict.map_err(|reason| MeshError::Rejected {
            node: peer.id,
            address: peer.address.clone(),
            reason,
        })?;
        let checked = self.0.check_release(process);
        checked.map_err(|why| MeshError::Outdated { name: peer.name.clone(), why })?;
        connection.admit(peer.id, purpose.max_frame(), purpose.window_bytes_min());
        Ok(Dialled { connection, process })
    }

    /// Finds out which process answers at the address of a peer, and whether it accepts this node.
    pub async fn probe(&self, peer: &Peer) -> Result<Answer, MeshError> {
        Ok(self.connect(peer, &Resolved::default(), Purpose::Rpc).await?.1)
    }

    async fn connect(
        &self,
        peer: &Peer,
        resolved: &Resolved,
        purpose: Purpose,
    ) -> Result<(Connection, Answer), MeshError> {
        let stream = socket::connect(peer, resolved, purpose).await?;
        let failed =
            |source| MeshError::Handshake { node: peer.id, address: peer.address.clone(), source };
        let (connection, answer) = timeout(HANDSHAKE_TIMEOUT, self.greet(stream, peer, purpose))
            .await
            .map_err(|_| failed(io::Error::new(io::ErrorKind::TimedOut, "it timed out")))??;
        let outdated = || MeshError::Outdated { name: peer.name.clone(), why: Outdated::TooOld };
        Ok((connection, Answer::decode(&answer).ok_or_else(outdated)?))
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
        let name = tls::server_name(names::node(&peer.name, &self.0.cluster)?)?;
        let stream = TlsConnector::from(self.0.tls().client(purpose))
            .connect(name, stream)
            .await
            .map_err(failed)?;
        if stream.get_ref().1.alpn_protocol() != Some(purpose.alpn()) {
            return Err(failed(invalid("the other side does not speak this protocol (ALPN)")));
        }
        let mut connection = Connection::new(TlsStream::Client(stream), HELLO_MAX);
        let listed = self.0.log.borrow().index;
        let process = Process::own(self.0.process);
        let hello = Hello { from: self.0.me.id, to: peer.id, listed, process };
        connection.sender.send(hello.encode()).await.map_err(|e| failed(as_io(e)))?;
        let answer = one_frame(&mut connection).await.map_err(failed)?;
        Ok((connection, answer))
    }
}

/// A connection that was accepted.
pub enum Admitted {
    /// A member has connected.
    Member { from: NodeId, process: Process, purpose: Purpose, connection: Connection },
    /// A new node wants to join. Nothing is known about it yet, except whether its release will do.
    Joiner(Connection, Result<(), Outdated>),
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
    #[error("{name} {why}")]
    Outdated { name: String, why: Outdated },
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
    let offered = offered_version(begun.client_hello().alpn().into_iter().flatten());
    let stream = begun.into_stream(settings).await.map_err(NotAdmitted::Tls)?;
    let (socket, session) = stream.get_ref();
    if session.alpn_protocol() == Some(JOIN_ALPN) {
        let connection = Connection::new(TlsStream::Server(stream), exchange::MESSAGE_MAX);
        return Ok(Admitted::Joiner(connection, log.check_release(offered)));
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
    let rejected =
        |reason, stranger| NotAdmitted::Rejected { name: name.clone(), reason, stranger };
    let name = greeting::label(&name, cluster);
    let outdated = |why| NotAdmitted::Outdated { name: name.clone(), why };
    let decided = match Hello::decode(&hello) {
        None => Err(outdated(Outdated::TooOld)),
        // The certificate decides who it is, not the hello.
        Some(Hello { from, to, listed, .. }) if known != Some(from) => {
            Err(if log.has_removed(from, &name) {
                rejected(Rejection::Removed, None)
            } else if to == me && from == me {
                NotAdmitted::Itself
            } else {
                let index = listed.filter(|_| to == me && !name.is_empty());
                let stranger =
                    index.map(|index| Stranger { node: from, name: name.clone(), index });
                rejected(Rejection::UnknownMember, stranger)
            })
        }
        Some(hello) if hello.to != me => Err(rejected(Rejection::WrongNode, None)),
        Some(hello) if is_clone(hello.from, hello.process.number) => {
            Err(rejected(Rejection::Clone, None))
        }
        Some(hello) => log.check_release(hello.process.newest).map(|()| hello).map_err(outdated),
    };
    let verdict = decided.as_ref().map(drop).map_err(|refusal| match refusal {
        NotAdmitted::Rejected { reason, .. } => *reason,
        NotAdmitted::Outdated { .. } => Rejection::Version,
        _ => Rejection::UnknownMember,
    });
    let answer = Answer { verdict, process: Process::own(process) };
    connection.sender.send(answer.encode()).await.map_err(|e| NotAdmitted::Tls(as_io(e)))?;
    let Hello { from, process, .. } = match decided {
        Ok(hello) => hello,
        Err(refusal) => {
            // Otherwise the connection might break before the dialer has read the reason.
            let _ = connection.sender.close().await;
            return Err(refusal);
        }
    };
    connection.admit(from, purpose.max_frame(), purpose.window_bytes_min());
    Ok(Admitted::Member { from, process, purpose, connection })
}
