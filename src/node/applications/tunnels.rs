//! Carries a client's TCP connection to the machine that runs the application, over the TLS connections between nodes.
//!
//! A client may connect to any machine, where the *guard*, the application's supervisor, accepts it. The application
//! runs on the *holder*, the node with the Raft leader's grant to run it. The *epoch* is the number of that grant, and
//! the *instance* is the running application. If the holder is another node, the connection takes these steps:
//!
//! 1. The guard asks its own node to [`open`] a tunnel.
//! 2. That node sends the holder a first frame with the application's name, the epoch, the [`TunnelOptions`] and the
//!    client's address. If the holder cannot be reached, a third node passes the tunnel on, which is a *detour*.
//! 3. In [`serve`], the holder connects to the instance, answers [`ACCEPTED`], and copies the bytes with [`relay`].
//!
//! A tunnel leads only to the instance of the epoch that it names, by one detour at most. Otherwise two nodes with
//! different views could send a connection in a circle. When the epoch ends, the tunnel delivers the answers that are on
//! their way, and is closed, so that no client waits for a frozen machine.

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

/// How long opening a tunnel may take.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// If an idle connection from the pool ([`SpareConnections`]) gives no answer in this time, a new one is opened.
const SPARE_TIMEOUT: Duration = Duration::from_millis(500);

/// While the holder does not answer, one more node is asked for a detour at this interval.
const DETOUR_DELAY: Duration = Duration::from_secs(1);

/// How long a tunnel stays open after its epoch, because the instance's last answers may still be on their way.
const LINGER_TIME: Duration = Duration::from_secs(1);

/// The answer to the first frame, once the instance has accepted the connection.
const ACCEPTED: &[u8] = &[1];

/// The upper limit for the number of tunnels.
const TUNNELS_MAX: u64 = 32_768;
/// One permit for each tunnel. A tunnel takes two file descriptors, and all together get at most half of the node's.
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

/// Sends the first frame, and waits for the answer. If the instance accepts, returns the connection and that answer.
async fn request_tunnel(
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
    // An attempt to open the tunnel through `node` has two layers of errors. After an outer one, `select_ok` goes on
    // waiting for the other attempts. An inner one is a success for `select_ok`, and so ends them all.
    let attempt = |node: NodeId, delay_count: u32| {
        async move {
            if delay_count > 0 {
                sleep(DETOUR_DELAY * delay_count).await;
            }
            let options = TunnelOptions { port, has_chunks: true, is_detour: node != holder };
            // Try an idle connection first. It may be dead, if the other daemon has restarted. Repeating the request is
            // safe, because no byte of the client is sent before the answer.
            if let Some(spare) = spares.take(node)
                && let Ok(Ok(opened)) =
                    timeout(SPARE_TIMEOUT, request_tunnel(spare, name, epoch, options, client))
                        .await
            {
                return Ok(Ok(opened));
            }
            let connection = dial(coordinator, node).await?;
            match request_tunnel(connection, name, epoch, options, client).await {
                Ok(opened) => Ok(Ok(opened)),
                // Another detour may still work.
                Err(error) if options.is_detour => Err(error),
                // The holder itself has refused, so a detour would not help.
                Err(error) => Ok(Err(error)),
            }
        }
        .boxed()
    };

    // The direct attempt begins at once, and one detour after another joins it. If the holder is known to be down, the
    // first detour begins at once too.
    let mut attempts = vec![attempt(holder, 0)];
    let peers = &coordinator.context.peers;
    let member_list = peers.known();
    let can_make_detour =
        |node: &NodeId| ![holder, peers.own_id()].contains(node) && peers.is_up(*node);
    let first_delay_count = u32::from(peers.is_up(holder));
    let third_nodes = member_list.members.keys().copied().filter(can_make_detour);
    for (node, delay_count) in third_nodes.zip(first_delay_count..) {
        attempts.push(attempt(node, delay_count));
    }
    let raced = timeout(OPEN_TIMEOUT, select_ok(attempts)).await;
    let first_to_end = raced.map_err(|_| unavailable("its machine did not answer in time"))?;
    let (opened, _) = first_to_end?;
    let (connection, _answer) = opened?;
    Ok(Tunnel { stream: Box::new(connection.into_stream()), permit })
}

/// Serves a connection that another node has opened, until it ends: a tunnel, a detour, or a connection of `app exec`.
/// Returns `None` after any failure.
pub async fn serve(
    coordinator: &Coordinator,
    guards: &Guards,
    mut connection: Connection,
) -> Option<()> {
    // The connection may be an idle one from the other node's pool, so its first frame can take long to come.
    let Ok(Ok(Some(request))) = timeout(SPARE_TIME * 2, connection.receiver.recv()).await else {
        return None;
    };
    let _permit = acquire_permit().ok()?;
    if let Some(request) = request.strip_prefix(exec::MARK) {
        return exec::serve(coordinator, request, connection).await;
    }
    let (name, epoch, options, client): (&str, u64, TunnelOptions, Option<IpAddr>) =
        postcard::from_bytes(&request).ok()?;

    // For a detour, open a direct tunnel to the holder, and copy between the two.
    if options.is_detour {
        let open_onward = async {
            let onward = dial(coordinator, holder(coordinator, name, epoch)?).await?;
            request_tunnel(
                onward,
                name,
                epoch,
                TunnelOptions { is_detour: false, ..options },
                client,
            )
            .await
        };
        let (onward, answer) = timeout(OPEN_TIMEOUT, open_onward).await.ok()?.ok()?;
        connection.sender.send(answer).await.ok()?;
        let mut client = connection.into_stream();
        let mut instance = onward.into_stream();
        return copy_bidirectional(&mut client, &mut instance).await.ok().map(drop);
    }

    // Otherwise the instance is on this machine. If the application runs on every machine, the client must find what it
    // has written through another instance, so first wait until this node has applied all commits. That needs a quorum,
    // and is skipped for an application that is to keep running without one.
    let applications = coordinator.applications();
    let needs_barrier = applications.get(name).is_some_and(|application| {
        let runs_on_every_machine = application.instances.is_some();
        runs_on_every_machine && !application.options.keep_running
    });
    if needs_barrier {
        guards.barrier(name).await.ok()?;
    }
    // With write-behind, the output gate holds the instance's answers back until a quorum has its writes. The node drops
    // the gate when the epoch ends. So it is fetched before `address_of` checks the epoch, or it could be missed.
    let gate = guards.write_behind.gate(epoch);
    let port = guards.address_of(name, epoch, options.port)?;
    let connecting =
        connect_for(client, port.address, port.sources.as_ref(), &port.dropped_clients);
    let instance = timeout(OPEN_TIMEOUT, connecting).await.ok()?.ok()?;
    connection.sender.send(Bytes::from_static(ACCEPTED)).await.ok()?;
    let epoch_ends = async {
        coordinator.until(|applications| applications.holder_in(name, epoch).is_none()).await;
        sleep(LINGER_TIME).await;
    };
    let client = Side::tunnel(connection.into_stream());
    relay(client, Side::instance(instance, gate), Some(port.tracker), epoch_ends).await;
    Some(())
}

/// How many idle connections are kept to each machine. A browser opens several at once.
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
    by_node: Mutex<BTreeMap<NodeId, VecDeque<Spare>>>,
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
    let applications = coordinator.applications();
    let own_id = coordinator.context.peers.own_id();
    applications
        .all()
        .filter(|(_, application)| application.guards.contains_key(&own_id))
        .flat_map(|(_, application)| application.all_grants())
        .map(|grant| grant.node)
        .filter(|holder| *holder != own_id)
        .collect()
}

impl SpareConnections {
    /// Takes the oldest idle connection to `node`. The other side may have closed it.
    pub fn take(&self, node: NodeId) -> Option<Connection> {
        self.taken.notify_one();
        self.by_node.lock().get_mut(&node)?.pop_front().map(|spare| spare.connection)
    }

    /// Keeps the pool filled, until the node stops.
    pub async fn run(self: Arc<Self>, coordinator: Arc<Coordinator>) {
        let mut applications = coordinator.watch_applications();
        loop {
            let holders = holders(&coordinator);
            // Close the connections that are too old, and those to nodes that no longer run such an application.
            self.by_node.lock().retain(|node, spares| {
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

    /// Opens connections to `node` until the pool has [`SPARES`] of them. It stops at the first failure.
    async fn refill(&self, coordinator: &Coordinator, node: NodeId) {
        let missing = SPARES - self.by_node.lock().get(&node).map_or(0, VecDeque::len);
        for _ in 0..missing {
            if !coordinator.context.peers.is_up(node) {
                return;
            }
            let dialled = timeout(
                DIAL_TIMEOUT,
                coordinator.context.peers.connect(node, Purpose::Application),
            );
            let Ok(Ok(connection)) = dialled.await else { return };
            self.by_node
                .lock()
                .entry(node)
                .or_default()
                .push_back(Spare { opened: Instant::now(), connection });
        }
    }
}
