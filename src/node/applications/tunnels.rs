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

use super::coordinator::Coordinator;
use super::exec;
use super::guards::Guards;
use super::messages::unavailable;
use super::spare_connections::{SPARE_TIME, SpareConnections};
use litefs_py_api::{ByteStream, Tunnel, TunnelRequest};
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
    #[serde(rename = "port")]
    port_index: usize,
    /// This is always true, and is sent only because release 0.5.0 reads it.
    has_chunks: bool,
    /// The sender cannot reach the holder, and asks the receiver to pass the tunnel on.
    is_detour: bool,
}

/// How an attempt to open a tunnel has ended, if that makes the other attempts needless.
enum FinalOutcome {
    Opened(Box<dyn ByteStream>),
    /// The holder itself has refused, so a detour would not help.
    Refused(ApplicationError),
}

fn acquire_permit() -> Result<OwnedSemaphorePermit> {
    let permit = Arc::clone(&TUNNEL_PERMITS).try_acquire_owned();
    permit.map_err(|_| unavailable("the node forwards as many connections as it can"))
}

fn holder(coordinator: &Coordinator, name: &str, epoch: u64) -> Result<NodeId> {
    let holder = coordinator.applications().node_of_epoch(name, epoch);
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
    let TunnelRequest { epoch, port: port_index, client } = request;
    let holder = holder(coordinator, name, epoch)?;
    let permit = acquire_permit()?;
    // Tries to open the tunnel through `node`. `Ok` ends the race, even with a refusal. After an `Err`, `select_ok` goes
    // on waiting for the other attempts.
    let attempt = |node: NodeId, delay: Duration| {
        async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let options = TunnelOptions { port_index, has_chunks: true, is_detour: node != holder };
            // Try an idle connection first. It may be dead, if the other daemon has restarted. Repeating the request is
            // safe, because no byte of the client is sent before the answer.
            if let Some(spare) = spares.take(node)
                && let Ok(Ok((opened, _))) =
                    timeout(SPARE_TIMEOUT, request_tunnel(spare, name, epoch, options, client))
                        .await
            {
                return Ok(FinalOutcome::Opened(Box::new(opened.into_stream())));
            }
            let connection = dial(coordinator, node).await?;
            match request_tunnel(connection, name, epoch, options, client).await {
                Ok((opened, _)) => Ok(FinalOutcome::Opened(Box::new(opened.into_stream()))),
                Err(error) if options.is_detour => Err(error),
                Err(error) => Ok(FinalOutcome::Refused(error)),
            }
        }
        .boxed()
    };

    // The direct attempt begins at once, and one detour after another joins it. If the holder is known to be down, the
    // first detour begins at once too.
    let mut attempts = vec![attempt(holder, Duration::ZERO)];
    let peers = &coordinator.context.peers;
    let member_list = peers.member_list();
    let can_make_detour =
        |node: &NodeId| ![holder, peers.own_id()].contains(node) && peers.is_up(*node);
    let mut delay = if peers.is_up(holder) { DETOUR_DELAY } else { Duration::ZERO };
    for node in member_list.members.keys().copied().filter(can_make_detour) {
        attempts.push(attempt(node, delay));
        delay += DETOUR_DELAY;
    }
    let raced = timeout(OPEN_TIMEOUT, select_ok(attempts)).await;
    let (outcome, _) = raced.map_err(|_| unavailable("its machine did not answer in time"))??;
    match outcome {
        FinalOutcome::Opened(stream) => Ok(Tunnel { stream, permit }),
        FinalOutcome::Refused(error) => Err(error),
    }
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
    if options.is_detour {
        serve_detour(coordinator, connection, name, epoch, options, client).await
    } else {
        serve_instance(coordinator, guards, connection, name, epoch, options.port_index, client)
            .await
    }
}

/// Opens a direct tunnel to the holder, and copies between that and `connection`.
async fn serve_detour(
    coordinator: &Coordinator,
    mut connection: Connection,
    name: &str,
    epoch: u64,
    options: TunnelOptions,
    client: Option<IpAddr>,
) -> Option<()> {
    let open_onward = async {
        let onward = dial(coordinator, holder(coordinator, name, epoch)?).await?;
        let direct = TunnelOptions { is_detour: false, ..options };
        request_tunnel(onward, name, epoch, direct, client).await
    };
    let (onward, answer) = timeout(OPEN_TIMEOUT, open_onward).await.ok()?.ok()?;
    connection.sender.send(answer).await.ok()?;
    let mut from_client = connection.into_stream();
    let mut to_holder = onward.into_stream();
    copy_bidirectional(&mut from_client, &mut to_holder).await.ok().map(drop)
}

/// Connects to the instance on this machine, and copies between that and `connection`.
async fn serve_instance(
    coordinator: &Coordinator,
    guards: &Guards,
    mut connection: Connection,
    name: &str,
    epoch: u64,
    port_index: usize,
    client: Option<IpAddr>,
) -> Option<()> {
    // An application may run on every machine, each with a grant of its own. The client must then find what it has
    // written through another instance, so first wait until this node has applied all commits. That needs a quorum, and
    // is skipped for an application that is to keep running without one.
    let applications = coordinator.applications();
    let needs_barrier = applications.get(name).is_some_and(|application| {
        let runs_on_every_machine = application.instances.is_some();
        runs_on_every_machine && !application.options.keep_running
    });
    if needs_barrier {
        guards.barrier(name).await.ok()?;
    }
    // If the instance's writes return before a quorum has them (write-behind), a *gate* holds its answers back until then.
    // The node drops the gate when the epoch ends, so it is fetched before `instance_port` checks the epoch.
    let gate = guards.write_behind.gate(epoch);
    let port = guards.instance_port(name, epoch, port_index)?;
    // Where possible, the connection has the client's own address as its source.
    let connecting =
        connect_for(client, port.address, port.sources.as_ref(), &port.dropped_clients);
    let instance = timeout(OPEN_TIMEOUT, connecting).await.ok()?.ok()?;
    connection.sender.send(Bytes::from_static(ACCEPTED)).await.ok()?;
    let epoch_ends = async {
        coordinator.until(|applications| applications.node_of_epoch(name, epoch).is_none()).await;
        sleep(LINGER_TIME).await;
    };
    let tunnel = Side::tunnel(connection.into_stream());
    relay(tunnel, Side::instance(instance, gate), Some(port.tracker), epoch_ends).await;
    Some(())
}
