//! Carries a client's TCP connection to the machine that runs the application, over the TLS connections between nodes.
//!
//! A client may connect to any machine. If the application runs elsewhere, the *guard* that supervises it on that
//! machine asks its node to [`open`] a tunnel. The *holder*, which is the node with the grant to run the application,
//! accepts it in [`serve`]. The *epoch* is the number of that grant. If the holder cannot be reached, a third node
//! passes the tunnel on, which is a *detour*.
//!
//! The first frame has the application's name, the epoch, the [`TunnelOptions`] and the client's address. The answer
//! says that the instance has accepted the connection. From then on, the bytes are those of [`relay`].
//!
//! # Rules
//!
//! - **A tunnel belongs to one epoch.** It leads to that epoch's instance by one detour at most, and never to another
//!   forwarder. When the epoch ends, it delivers the answers that are on their way, and is closed. Without it, clients
//!   wait for a frozen machine, and two forwarders with different views send a connection in a circle.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{join_all, select_ok};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use tokio::io::copy_bidirectional;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::coordinator::Coordinator;
use super::exec;
use super::guards::Guards;
use super::messages::unavailable;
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
const ACCEPTED: &[u8] = &[1];

/// A tunnel takes two file descriptors, and all tunnels together get at most half of the node's.
const TUNNELS_MAX: u64 = 32_768;
static TUNNEL_PERMITS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    Arc::new(Semaphore::new((descriptors / 4).min(TUNNELS_MAX) as usize))
});

type Result<T> = std::result::Result<T, ApplicationError>;

/// The options in the first frame of a tunnel.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct TunnelOptions {
    /// An index into the application's ports.
    port: usize,
    /// This is always true, and is sent only because release 0.5.0 reads it.
    has_chunks: bool,
    /// The sender cannot reach the holder, and asks the receiver to pass the tunnel on.
    is_detour: bool,
}

fn acquire_permit() -> Result<OwnedSemaphorePermit> {
    let permit = Arc::clone(&TUNNEL_PERMITS).try_acquire_owned();
    permit.map_err(|_| unavailable("the node forwards as many connections as it can"))
}

fn holder(coordinator: &Coordinator, name: &str, epoch: u64) -> Result<NodeId> {
    let holder = coordinator.applications().holder_in(name, epoch);
    holder.ok_or_else(|| unavailable("that epoch is not the present one"))
}

async fn dial(coordinator: &Coordinator, node: NodeId) -> Result<Connection> {
    let connected = coordinator.context.peers.connect(node, Purpose::Application).await;
    connected.map_err(|error| unavailable(&error))
}

/// Sends the first frame. If the instance accepts, returns the connection with the answer, which a detour passes back.
async fn ask(
    mut connection: Connection,
    name: &str,
    epoch: u64,
    options: TunnelOptions,
    client: Option<IpAddr>,
) -> Result<(Connection, Bytes)> {
    let request =
        postcard::to_vec(&(name, epoch, options, client)).map_err(|error| unavailable(&error))?;
    connection.sender.send(request.into()).await.map_err(|error| unavailable(&error))?;
    match connection.receiver.recv().await {
        Ok(Some(answer)) if answer == ACCEPTED => Ok((connection, answer)),
        _ => Err(unavailable("the instance does not accept connections")),
    }
}

/// Connects to the instance of an epoch, through a third node if the holder cannot be reached.
pub async fn open(
    coordinator: &Coordinator,
    spares: &SpareConnections,
    name: &str,
    request: TunnelRequest,
) -> Result<Tunnel> {
    let TunnelRequest { epoch, port, client } = request;
    let holder = holder(coordinator, name, epoch)?;
    let permit = acquire_permit()?;
    // An attempt has two layers of errors. After an outer one, `select_ok` goes on waiting for the other attempts,
    // while an inner one ends them all.
    let attempt = |node: NodeId, turn: u32| {
        async move {
            if turn > 0 {
                sleep(DETOUR_DELAY * turn).await;
            }
            let options = TunnelOptions { port, has_chunks: true, is_detour: node != holder };
            // A spare connection may have ended with the other daemon. No byte of the client is sent before the
            // answer, so the request can be repeated.
            if let Some(spare) = spares.take(node)
                && let Ok(Ok(answer)) =
                    timeout(SPARE_TIMEOUT, ask(spare, name, epoch, options, client)).await
            {
                return Ok(Ok(answer));
            }
            let answer = ask(dial(coordinator, node).await?, name, epoch, options, client).await;
            // The holder's own refusal is final.
            if options.is_detour { answer.map(Ok) } else { Ok(answer) }
        }
        .boxed()
    };
    let mut attempts = vec![attempt(holder, 0)];
    let known = coordinator.context.peers.known();
    let is_third = |node: &NodeId| {
        ![holder, coordinator.context.peers.own_id()].contains(node)
            && coordinator.context.peers.is_up(*node)
    };
    // If the holder is known to be down, the first detour begins without a delay.
    let turns = u32::from(coordinator.context.peers.is_up(holder))..;
    for (node, turn) in known.members.keys().copied().filter(is_third).zip(turns) {
        attempts.push(attempt(node, turn));
    }
    let first = timeout(OPEN_TIMEOUT, select_ok(attempts)).await;
    let (opened, _) = first.map_err(|_| unavailable("its machine did not answer in time"))??;
    let (connection, _) = opened?;
    Ok(Tunnel { stream: Box::new(connection.into_stream()), permit })
}

/// Serves a connection that another node has opened, until it ends: a tunnel, a detour, or a connection of `app exec`.
/// Returns `None` after any failure.
pub async fn serve(
    coordinator: &Coordinator,
    guards: &Guards,
    mut connection: Connection,
) -> Option<()> {
    let request = timeout(SPARE_TIME * 2, connection.receiver.recv()).await.ok()?.ok()??;
    let _permit = acquire_permit().ok()?;
    if let Some(request) = request.strip_prefix(exec::MARK) {
        return exec::serve(coordinator, request, connection).await;
    }
    let (name, epoch, options, client): (&str, u64, TunnelOptions, Option<IpAddr>) =
        postcard::from_bytes(&request).ok()?;
    if options.is_detour {
        let onward = async {
            let onward = dial(coordinator, holder(coordinator, name, epoch)?).await?;
            ask(onward, name, epoch, TunnelOptions { is_detour: false, ..options }, client).await
        };
        let (onward, answer) = timeout(OPEN_TIMEOUT, onward).await.ok()?.ok()?;
        connection.sender.send(answer).await.ok()?;
        let mut client = connection.into_stream();
        let mut instance = onward.into_stream();
        return copy_bidirectional(&mut client, &mut instance).await.ok().map(drop);
    }
    let all = coordinator.applications();
    // If the application runs on every machine, the client must find what it has written through another instance.
    if all.get(name).is_some_and(|it| it.instances.is_some() && !it.options.keep_running) {
        guards.barrier(name).await.ok()?;
    }
    // The output gate holds the instance's answers back until a quorum has its writes. It is fetched first, because the
    // node drops it when the epoch ends.
    let gate = guards.write_behind.gate(epoch);
    let port = guards.address_of(name, epoch, options.port)?;
    let connecting =
        connect_for(client, port.address, port.sources.as_ref(), &port.dropped_clients);
    let instance = timeout(OPEN_TIMEOUT, connecting).await.ok()?.ok()?;
    connection.sender.send(Bytes::from_static(ACCEPTED)).await.ok()?;
    let epoch_ends = async {
        coordinator.until(|all| all.holder_in(name, epoch).is_none()).await;
        sleep(LINGER_TIME).await;
    };
    let client = Side::tunnel(connection.into_stream());
    relay(client, Side::instance(instance, gate), Some(port.exchange), epoch_ends).await;
    Some(())
}

/// How many connections are kept to each machine. A browser opens several at once.
const SPARES: usize = 4;

/// A spare connection is replaced after this time. The other side waits twice as long for its request.
pub const SPARE_TIME: Duration = Duration::from_mins(10);

/// How often old connections are replaced, and failed attempts are repeated.
const REFILL_INTERVAL: Duration = Duration::from_secs(30);

/// A used connection is replaced after this delay, so that the handshake does not compete with its client's request.
const REFILL_DELAY: Duration = Duration::from_millis(20);
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A pool of idle connections to the machines that run applications, so that a client does not wait for a TLS
/// handshake.
#[derive(Default)]
pub struct SpareConnections {
    /// The connections to each node, oldest first.
    all: Mutex<BTreeMap<NodeId, VecDeque<Spare>>>,
    /// Wakes the task that refills the pool.
    taken: Notify,
}

/// An idle connection in the pool.
struct Spare {
    opened: Instant,
    connection: Connection,
}

/// The other nodes that run an application for which this node has a guard.
fn holders(coordinator: &Coordinator) -> BTreeSet<NodeId> {
    let all = coordinator.applications();
    let me = coordinator.context.peers.own_id();
    let guarded = all.all().filter(|(_, one)| one.guards.contains_key(&me));
    guarded
        .flat_map(|(_, one)| one.all_grants())
        .map(|grant| grant.node)
        .filter(|holder| *holder != me)
        .collect()
}

impl SpareConnections {
    /// Takes the oldest idle connection to `node`. The other side may have closed it.
    pub fn take(&self, node: NodeId) -> Option<Connection> {
        self.taken.notify_one();
        self.all.lock().get_mut(&node)?.pop_front().map(|spare| spare.connection)
    }

    /// Keeps the pool filled, until the node stops.
    pub async fn run(self: Arc<Self>, coordinator: Arc<Coordinator>) {
        let mut applications = coordinator.watch_applications();
        loop {
            let holders = holders(&coordinator);
            self.all.lock().retain(|node, spares| {
                spares.retain(|spare| spare.opened.elapsed() < SPARE_TIME);
                holders.contains(node)
            });
            join_all(holders.iter().map(|node| self.refill(&coordinator, *node))).await;
            tokio::select! {
                () = self.taken.notified() => sleep(REFILL_DELAY).await,
                Ok(()) = applications.changed() => {}
                () = sleep(REFILL_INTERVAL) => {}
            }
        }
    }

    async fn refill(&self, coordinator: &Coordinator, node: NodeId) {
        let missing = SPARES - self.all.lock().get(&node).map_or(0, VecDeque::len);
        for _ in (0..missing).take_while(|_| coordinator.context.peers.is_up(node)) {
            let dialled = timeout(
                DIAL_TIMEOUT,
                coordinator.context.peers.connect(node, Purpose::Application),
            );
            let Ok(Ok(connection)) = dialled.await else { return };
            self.all
                .lock()
                .entry(node)
                .or_default()
                .push_back(Spare { opened: Instant::now(), connection });
        }
    }
}
