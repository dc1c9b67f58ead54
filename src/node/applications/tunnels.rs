//! Carries a client's TCP connection to the machine that runs the application, over the TLS connections between nodes.
//!
//! A client may connect to any machine. If the application runs elsewhere, the *guard* that supervises it on that machine
//! asks its node to [`open`] a tunnel. The *holder*, which is the node with the grant to run the application, accepts it
//! in [`serve`]. The *epoch* is the number of that grant. If the holder cannot be reached, a third node passes the tunnel
//! on, which is a *detour*.
//!
//! The first frame has the application's name, the epoch, the [`TunnelOptions`] and the client's address. The answer
//! says that the instance has accepted the connection. From then on, the bytes are those of [`relay`].
//!
//! # Rules
//!
//! - **A tunnel belongs to one epoch.** It leads to that epoch's instance by one detour at most, and never to another
//!   forwarder. When the epoch ends, it delivers the answers that are on their way, and is closed. Without it, clients
//!   wait for a frozen machine, and two forwarders with different views send a connection in a circle.

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::select_ok;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use tokio::io::copy_bidirectional;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use super::exec;
use super::guards::Guards;
use super::leader::Leader;
use super::messages::unavailable;
use super::spare_connections::{SPARE_TIME, SpareConnections};
use litefs_py_api::{Tunnel, TunnelRequest};
use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationError;
use litefs_py_mesh::client_source::connect_for;
use litefs_py_mesh::relay::{Side, relay};
use litefs_py_mesh::{Connection, Purpose};

const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// If a spare connection gives no answer in this time, a new one is opened.
const SPARE_TIMEOUT: Duration = Duration::from_millis(500);

/// While the holder does not answer, one more node is asked for a detour at this interval.
const DETOUR_DELAY: Duration = Duration::from_secs(1);

/// How long a tunnel stays open after its epoch, because the instance's last answers may still be on their way.
const LINGER_TIME: Duration = Duration::from_secs(1);

/// The answer to the first frame, once the instance has accepted the connection.
const WISHES_MET: &[u8] = &[1];

/// A tunnel takes two file descriptors, and all tunnels together get at most half of the node's.
const TUNNELS_MAX: u64 = 32_768;
static PLACES: LazyLock<Arc<Semaphore>> = LazyLock::new(|| {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    Arc::new(Semaphore::new((descriptors / 4).min(TUNNELS_MAX) as usize))
});

type Result<T> = std::result::Result<T, ApplicationError>;

/// The options in the first frame of a tunnel.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Wishes {
    /// An index into the application's ports.
    port: usize,
    /// This is always true, and is sent only because release 0.5.0 reads it.
    has_chunks: bool,
    /// The sender cannot reach the holder, and asks the receiver to pass the tunnel on.
    is_detour: bool,
}

fn take_place() -> Result<OwnedSemaphorePermit> {
    let place = Arc::clone(&PLACES).try_acquire_owned();
    place.map_err(|_| unavailable("the node forwards as many connections as it can"))
}

fn holder(leader: &Leader, name: &str, epoch: u64) -> Result<NodeId> {
    let holder = leader.applications().holder_in(name, epoch);
    holder.ok_or_else(|| unavailable("that epoch is not the present one"))
}

async fn dial(leader: &Leader, node: NodeId) -> Result<Connection> {
    let connected = leader.peers.connect(node, Purpose::Application).await;
    connected.map_err(|error| unavailable(&error))
}

/// Sends the first frame. If the instance accepts, returns the connection with the answer, which a detour passes back.
async fn ask(
    mut connection: Connection,
    name: &str,
    epoch: u64,
    wishes: Wishes,
    client: Option<IpAddr>,
) -> Result<(Connection, Bytes)> {
    let request =
        postcard::to_vec(&(name, epoch, wishes, client)).map_err(|error| unavailable(&error))?;
    connection.sender.send(request.into()).await.map_err(|error| unavailable(&error))?;
    match connection.receiver.recv().await {
        Ok(Some(answer)) if answer == WISHES_MET => Ok((connection, answer)),
        _ => Err(unavailable("the instance does not accept connections")),
    }
}

/// Connects to the instance of an epoch, through a third node if the holder cannot be reached.
pub async fn open(
    leader: &Leader,
    spares: &SpareConnections,
    name: &str,
    request: TunnelRequest,
) -> Result<Tunnel> {
    let TunnelRequest { epoch, port, client } = request;
    let holder = holder(leader, name, epoch)?;
    let place = take_place()?;
    // An attempt has two layers of errors. After an outer one, `select_ok` goes on waiting for the other attempts, while an
    // inner one ends them all.
    let attempt = |node: NodeId, turn: u32| {
        async move {
            if turn > 0 {
                sleep(DETOUR_DELAY * turn).await;
            }
            let wishes = Wishes { port, has_chunks: true, is_detour: node != holder };
            // A spare connection may have ended with the other daemon. No byte of the client is sent before the
            // answer, so the request can be repeated.
            if let Some(spare) = spares.take(node)
                && let Ok(Ok(answer)) =
                    timeout(SPARE_TIMEOUT, ask(spare, name, epoch, wishes, client)).await
            {
                return Ok(Ok(answer));
            }
            let answer = ask(dial(leader, node).await?, name, epoch, wishes, client).await;
            // The holder's own refusal is final.
            if wishes.is_detour { answer.map(Ok) } else { Ok(answer) }
        }
        .boxed()
    };
    let mut attempts = vec![attempt(holder, 0)];
    let known = leader.peers.known();
    let is_third =
        |node: &NodeId| ![holder, leader.peers.me()].contains(node) && leader.peers.is_up(*node);
    // If the holder is known to be down, the first detour begins without a delay.
    let turns = u32::from(leader.peers.is_up(holder))..;
    for (node, turn) in known.members.keys().copied().filter(is_third).zip(turns) {
        attempts.push(attempt(node, turn));
    }
    let first = timeout(OPEN_TIMEOUT, select_ok(attempts)).await;
    let (opened, _) = first.map_err(|_| unavailable("its machine did not answer in time"))??;
    let (connection, _) = opened?;
    Ok(Tunnel { stream: Box::new(connection.into_stream()), place })
}

/// Serves a connection that another node has opened, until it ends: a tunnel, a detour, or a connection of `app exec`.
/// Returns `None` after any failure.
pub async fn serve(leader: &Leader, guards: &Guards, mut connection: Connection) -> Option<()> {
    let request = timeout(SPARE_TIME * 2, connection.receiver.recv()).await.ok()?.ok()??;
    let _place = take_place().ok()?;
    if let Some(request) = request.strip_prefix(exec::MARK) {
        return exec::serve(leader, request, connection).await;
    }
    let (name, epoch, wishes, client): (&str, u64, Wishes, Option<IpAddr>) =
        postcard::from_bytes(&request).ok()?;
    if wishes.is_detour {
        let onward = async {
            let onward = dial(leader, holder(leader, name, epoch)?).await?;
            ask(onward, name, epoch, Wishes { is_detour: false, ..wishes }, client).await
        };
        let (onward, answer) = timeout(OPEN_TIMEOUT, onward).await.ok()?.ok()?;
        connection.sender.send(answer).await.ok()?;
        let mut client = connection.into_stream();
        let mut instance = onward.into_stream();
        return copy_bidirectional(&mut client, &mut instance).await.ok().map(drop);
    }
    let all = leader.applications();
    // If the application runs on every machine, the client must find what it has written through another instance.
    if all.get(name).is_some_and(|it| it.instances.is_some() && !it.options.keep_running) {
        guards.barrier(name).await.ok()?;
    }
    // The output gate holds the instance's answers back until a quorum has its writes. It is fetched first, because the
    // node drops it when the epoch ends.
    let gate = guards.write_behind.gate(epoch);
    let port = guards.address_of(name, epoch, wishes.port)?;
    let connecting =
        connect_for(client, port.address, port.sources.as_ref(), &port.dropped_clients);
    let instance = timeout(OPEN_TIMEOUT, connecting).await.ok()?.ok()?;
    connection.sender.send(Bytes::from_static(WISHES_MET)).await.ok()?;
    let epoch_ends = async {
        leader.until(|all| all.holder_in(name, epoch).is_none()).await;
        sleep(LINGER_TIME).await;
    };
    let client = Side::tunnel(connection.into_stream());
    relay(client, Side::instance(instance, gate), Some(port.exchange), epoch_ends).await;
    Some(())
}
