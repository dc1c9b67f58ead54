//! The handshake of a connection between two nodes, after which each knows which member the other is.
//!
//! 1. Mutual TLS. Both certificates must be signed by the cluster's CA, and have the node's name as their DNS name. ALPN
//!    says what the connection is for, its [`Purpose`].
//! 2. The connecting side ([`Dialer`]) sends a [`Hello`] with the ids of both nodes, and a description of its
//!    [`Process`].
//! 3. The listening side ([`admit`]) sends an [`Answer`], which accepts it or names a [`Rejection`].
//!
//! Both sides refuse a *release* (a version of the program) that is too old for the cluster. The listener also refuses a
//! *clone*: a copy of a member's machine, with its certificate, while another process answers at that member's address.
//!
//! A node that wants to join has no certificate yet. It uses an ALPN name of its own, and skips steps 2 and 3.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};

use super::socket::{self, PeerAddressCache};
use crate::greeting::{self, Answer, Hello, LogMembers, Process, Stranger};
use crate::identity::names;
use crate::joining;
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

/// Receives the hello or its answer.
async fn one_frame(connection: &mut Connection) -> io::Result<Bytes> {
    let frame = connection.receiver.recv().await.map_err(as_io)?;
    frame.ok_or_else(|| invalid("the other side ended the connection before the hello"))
}

/// A connection that both sides have accepted.
pub struct Dialled {
    pub connection: Connection,
    /// The process at the other end.
    pub process: Process,
}

/// The connecting side of the handshake, which borrows the state of this node's mesh.
pub struct Dialer<'a>(pub &'a Shared);

impl Dialer<'_> {
    /// Opens a connection to a member, and fails unless both sides accept each other. `resolved` caches its addresses.
    pub async fn dial(
        &self,
        peer: &Peer,
        resolved: &PeerAddressCache,
        purpose: Purpose,
    ) -> Result<Dialled, MeshError> {
        let (mut connection, Answer { verdict, process }) =
            self.connect(peer, resolved, purpose).await?;
        verdict.map_err(|reason| MeshError::Rejected {
            node: peer.id,
            address: peer.address.clone(),
            reason,
        })?;
        // The other side has accepted this node. Now this node checks the other side's release.
        let checked = self.0.check_release(process);
        checked.map_err(|why| MeshError::Outdated { name: peer.name.clone(), why })?;
        connection.complete_handshake(peer.id, purpose.max_frame(), purpose.window_bytes_min());
        Ok(Dialled { connection, process })
    }

    /// Finds out which process answers at the address of a peer, and whether it accepts this node.
    pub async fn probe(&self, peer: &Peer) -> Result<Answer, MeshError> {
        let (_connection, answer) =
            self.connect(peer, &PeerAddressCache::default(), Purpose::Rpc).await?;
        Ok(answer)
    }

    /// Connects and makes the handshake. Returns the other side's answer, whatever that says.
    async fn connect(
        &self,
        peer: &Peer,
        resolved: &PeerAddressCache,
        purpose: Purpose,
    ) -> Result<(Connection, Answer), MeshError> {
        let stream = socket::connect(peer, resolved, purpose).await?;
        let failed =
            |source| MeshError::Handshake { node: peer.id, address: peer.address.clone(), source };
        let (connection, answer) = timeout(HANDSHAKE_TIMEOUT, self.greet(stream, peer, purpose))
            .await
            .map_err(|_| failed(io::Error::new(io::ErrorKind::TimedOut, "it timed out")))??;
        // An answer that cannot be decoded comes from a release that is too old to send its version.
        let outdated = || MeshError::Outdated { name: peer.name.clone(), why: Outdated::TooOld };
        Ok((connection, Answer::decode(&answer).ok_or_else(outdated)?))
    }

    /// Makes the TLS handshake and sends the hello. Returns the undecoded answer.
    async fn greet(
        &self,
        stream: TcpStream,
        peer: &Peer,
        purpose: Purpose,
    ) -> Result<(Connection, Bytes), MeshError> {
        let failed = |source| MeshError::Handshake {
            node: peer.id,
            address: peer.address.clone(),
            source: tls::with_clock_hint(source),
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
        // This is the index of the log entry that has this node's list of members. A listener that does not know this
        // node can tell from it whether its own list is out of date.
        let listed = self.0.log_members.borrow().index;
        let process = Process::own(self.0.process_number);
        let hello = Hello { from: self.0.local.id, to: peer.id, members_index: listed, process };
        connection.sender.send(hello.encode()).await.map_err(|e| failed(as_io(e)))?;
        let answer = one_frame(&mut connection).await.map_err(failed)?;
        Ok((connection, answer))
    }
}

/// A connection that was accepted.
pub enum Admitted {
    /// A member has connected.
    Member { from: NodeId, process: Process, purpose: Purpose, connection: Connection },
    /// A new node wants to join. Nothing is known about it yet, except whether its release is recent enough.
    Joiner(Connection, Result<(), Outdated>),
}

/// Why a connection was refused, for the log.
#[derive(Debug, thiserror::Error)]
pub enum NotAdmitted {
    #[error("the handshake took longer than {HANDSHAKE_TIMEOUT:?}")]
    TooSlow,
    #[error("{0}")]
    Io(io::Error),
    /// The node is no member, or not the one that it claims to be. `stranger` is set if the node says that its own Raft
    /// log lists both nodes as members, which suggests that this node's list is out of date.
    #[error("{name}: {reason}")]
    Rejected { name: String, reason: Rejection, stranger: Option<Stranger> },
    #[error("{name} {why}")]
    Outdated { name: String, why: Outdated },
    /// This node, or a clone of it, has probed this address to see which process answers here.
    #[error("it is this node itself")]
    Itself,
}

/// What the listening side of the handshake knows about this node and the members.
pub struct HandshakeContext<'a, M> {
    pub cluster: &'a str,
    pub local_id: NodeId,
    /// The random number that identifies this process.
    pub own_process_number: u64,
    /// Finds the id of the member with a name.
    pub member_id_of: M,
    /// Tells from a member's id and a process's number whether that process is a clone.
    pub is_clone: &'a (dyn Fn(NodeId, u64) -> bool + Sync),
    /// What the Raft log says about removed members and the cluster's version.
    pub log: LogMembers,
}

/// What the certificate of a connecting node says.
struct Certified {
    dns_name: String,
    /// The other member that has this name, if any.
    member_id: Option<NodeId>,
}

impl<M> HandshakeContext<'_, M> {
    /// Decides whether to accept the node that has sent `hello`.
    fn judge_hello(&self, hello: &Bytes, certified: &Certified) -> Result<Hello, NotAdmitted> {
        // This is empty if the certificate is for another cluster.
        let node_name = greeting::member_name(&certified.dns_name, self.cluster);
        let outdated = |why| NotAdmitted::Outdated { name: node_name.clone(), why };
        let rejected = |reason, stranger| NotAdmitted::Rejected {
            name: certified.dns_name.clone(),
            reason,
            stranger,
        };
        let Some(hello) = Hello::decode(hello) else { return Err(outdated(Outdated::TooOld)) };
        let is_for_this_node = hello.to == self.local_id;

        if certified.member_id != Some(hello.from) {
            // The node is not the member that it claims to be. It is refused in any case, and this finds the reason.
            if self.log.has_removed(hello.from, &node_name) {
                return Err(rejected(Rejection::Removed, None));
            }
            if is_for_this_node && hello.from == self.local_id {
                return Err(NotAdmitted::Itself);
            }
            let stranger = match hello.members_index {
                Some(index) if is_for_this_node && !node_name.is_empty() => {
                    Some(Stranger { node: hello.from, name: node_name.clone(), index })
                }
                _ => None,
            };
            return Err(rejected(Rejection::UnknownMember, stranger));
        }
        if !is_for_this_node {
            return Err(rejected(Rejection::WrongNode, None));
        }
        if (self.is_clone)(hello.from, hello.process.number) {
            return Err(rejected(Rejection::ClonedMachine, None));
        }
        self.log.check_release(hello.process.newest_cluster_version).map_err(outdated)?;
        Ok(hello)
    }
}

/// Makes the handshake on an incoming connection, and accepts or refuses it. Only a member or a joining node gets past
/// this.
pub async fn admit<M: Fn(&str) -> Option<NodeId>>(
    stream: TcpStream,
    tls: &Tls,
    context: HandshakeContext<'_, M>,
) -> Result<Admitted, NotAdmitted> {
    timeout(HANDSHAKE_TIMEOUT, answer_handshake(stream, tls, context))
        .await
        .map_err(|_| NotAdmitted::TooSlow)?
}

/// Does the work of [`admit`], without its time limit.
async fn answer_handshake<M: Fn(&str) -> Option<NodeId>>(
    stream: TcpStream,
    tls: &Tls,
    context: HandshakeContext<'_, M>,
) -> Result<Admitted, NotAdmitted> {
    // Use the shortest TCP timeout until the purpose is known.
    socket::prepare(&stream, Purpose::Rpc.user_timeout()).map_err(NotAdmitted::Io)?;

    // Step 1: TLS. The settings depend on the ALPN names in the client's first message, because a joining node has no
    // certificate. A joining node also names its release in one of them.
    let started = LazyConfigAcceptor::new(Acceptor::default(), stream).await;
    let started = started.map_err(NotAdmitted::Io)?;
    let settings = tls.server(&started.client_hello());
    let joiner_version = offered_version(started.client_hello().alpn().into_iter().flatten());
    let stream = started.into_stream(settings).await.map_err(NotAdmitted::Io)?;
    let (socket, session) = stream.get_ref();
    if session.alpn_protocol() == Some(JOIN_ALPN) {
        let connection = Connection::new(TlsStream::Server(stream), joining::MESSAGE_MAX);
        return Ok(Admitted::Joiner(connection, context.log.check_release(joiner_version)));
    }
    let Some(purpose) = session.alpn_protocol().and_then(Purpose::from_alpn) else {
        return Err(NotAdmitted::Io(invalid("it names no purpose (ALPN)")));
    };
    socket::prepare(socket, purpose.user_timeout()).map_err(NotAdmitted::Io)?;
    let dns_name = tls::dns_name(session.peer_certificates())
        .ok_or_else(|| NotAdmitted::Io(invalid("its certificate has no single DNS name")))?;
    let member_id =
        names::node_of(&dns_name, context.cluster).and_then(|name| (context.member_id_of)(&name));
    let certified = Certified { dns_name, member_id };

    // Step 2: read the hello, and decide.
    let mut connection = Connection::new(TlsStream::Server(stream), HELLO_MAX);
    let hello = one_frame(&mut connection).await.map_err(NotAdmitted::Io)?;
    let decided = context.judge_hello(&hello, &certified);

    // Step 3: send the answer. Even a refusal names this process, because `Dialer::probe` asks only for that.
    let verdict = decided.as_ref().map(drop).map_err(|refusal| match refusal {
        NotAdmitted::Rejected { reason, .. } => *reason,
        NotAdmitted::Outdated { .. } => Rejection::ReleaseTooOld,
        _ => Rejection::UnknownMember,
    });
    let answer = Answer { verdict, process: Process::own(context.own_process_number) };
    connection.sender.send(answer.encode()).await.map_err(|e| NotAdmitted::Io(as_io(e)))?;
    let Hello { from, process, .. } = match decided {
        Ok(hello) => hello,
        Err(refusal) => {
            // Close cleanly, or the connection might break before the dialer has read the reason.
            let _ = connection.sender.close().await;
            return Err(refusal);
        }
    };
    connection.complete_handshake(from, purpose.max_frame(), purpose.window_bytes_min());
    Ok(Admitted::Member { from, process, purpose, connection })
}
