//! A TCP proxy that accepts clients on every machine, and relays them to the application wherever that runs.
//!
//! The *guard*, the process that supervises the application on each machine, has one [`Forwarder`] for the ports of
//! `--listen`. The application's processes on one machine are an *instance*. An instance runs under a *grant* of the
//! Raft leader, whose serial number, the *epoch*, identifies the instance here. Each client takes these steps:
//!
//! 1. [`Forwarder::serve`] accepts it.
//! 2. [`Forwarder::connect`] tries the instances of the present [`Route`] until one accepts the connection. The local
//!    instance is connected directly, and a remote one by a tunnel through the *node*, the litefs-py daemon on this
//!    machine. While there is no instance, the client waits. Nothing is read from it yet, so no byte is ever sent twice.
//! 3. [`Forwarder::forward`] relays the bytes. It closes the connection to a remote instance when that instance's grant
//!    ends, so that no client waits for a frozen machine.
//!
//! With `--every-machine`, all machines have an instance. A connection goes to the local one, and otherwise to any other
//! that is ready. That instance's node first catches up with all commits, so the client finds what it has written
//! elsewhere.
//!
//! With `--write-behind`, the application's writes return before a quorum has them. An *output gate* ([`GuardGate`]) then
//! holds the instance's answers until a quorum has the writes before them.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::seq::SliceRandom;
use rustix::net::sockopt;
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::error::GuardError;
use super::health::proxy_header;
use super::node::Node;
use super::output_gate::GuardGate;
use super::settings::Settings;
use litefs_py_base::applications::ClientSources;
use litefs_py_mesh::client_source::{DroppedClients, connect_for};
use litefs_py_mesh::open_port_with;
use litefs_py_mesh::open_requests::{OpenRequests, RequestTracker};
use litefs_py_mesh::relay::{Side, relay};

/// How long a client waits for an instance. The time of an update, a rollback or a restore does not count.
const WAIT_TIMEOUT: Duration = Duration::from_mins(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// If an instance has not accepted a connection within this time, the next one is tried in parallel.
const NEXT_INSTANCE_DELAY: Duration = Duration::from_millis(200);

/// A connection stays open this long after the end of its remote instance, whose last answers may still be on their way.
const LINGER_TIME: Duration = Duration::from_millis(250);

/// The limit on concurrent requests to the node, for tunnels and for catching up. They must not crowd out the guard's
/// reports in the node's API, which renew the grant.
const NODE_REQUESTS_MAX: usize = 32;

/// The descriptors that clients cannot take, because the guard needs them for its reports, checks and processes.
const RESERVED_DESCRIPTORS: usize = 64;

/// After this time of silence, TCP keep-alive probes begin, which find a client that has vanished.
const CLIENT_IDLE_TIME: Duration = Duration::from_mins(1);

/// The instances to which connections can go at present.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Route {
    /// The epoch of the instance on this machine. It is `None` unless that accepts connections.
    pub local: Option<u64>,
    /// The instances of the other machines that have a grant.
    pub remote: Vec<RemoteInstance>,
    /// An operation such as an update or a restore is under way, and will end with an instance.
    pub awaits_operation: bool,
}

/// The instance of another machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteInstance {
    pub epoch: u64,
    /// It accepts connections.
    pub is_ready: bool,
}

/// An instance that may accept a connection, by its epoch.
#[derive(Clone, Copy)]
enum Candidate {
    Local(u64),
    Remote(u64),
}

impl Route {
    /// The instances that are tried for a new connection, in this order: the local one, and then the remote ones that
    /// are ready, at random. Without `every_machine`, a local instance is the only candidate.
    fn candidates(&self, every_machine: bool) -> Vec<Candidate> {
        // A machine that was paused may learn of a later epoch elsewhere before its own instance is killed. That old
        // instance must get no clients.
        let is_current = |local_epoch: &u64| {
            every_machine || self.remote.iter().all(|remote| remote.epoch < *local_epoch)
        };
        let local = self.local.filter(is_current);
        let may_use_remote = every_machine || local.is_none();
        let ready = self.remote.iter().filter(|remote| remote.is_ready && may_use_remote);
        let mut remote: Vec<_> = ready.map(|remote| Candidate::Remote(remote.epoch)).collect();
        remote.shuffle(&mut rand::rng());
        local.map(Candidate::Local).into_iter().chain(remote).collect()
    }
}

/// Where one connection has gone.
enum Destination {
    /// To the instance on this machine. The tracker notes whether the client waits for an answer, which delays a planned
    /// stop.
    Local(RequestTracker),
    /// To the instance of this epoch on another machine.
    Remote { epoch: u64 },
}

/// The forwarder's part of the guard's settings. It changes when the application is updated.
#[derive(Default)]
struct ForwarderSettings {
    /// The guard's own ports. Each leads to the address at the same position of `targets`.
    listen: Vec<SocketAddr>,
    /// The addresses on which the local instance listens (`--to`).
    targets: Vec<SocketAddr>,
    /// Each connection to the instance begins with a PROXY header that names the client.
    proxy_protocol: bool,
    /// The application runs on all machines at once.
    every_machine: bool,
    /// The node has to catch up with all commits before the instance on this machine gets a connection.
    must_catch_up: bool,
}

/// Relays the clients of this machine's ports. Other parts of the guard keep its public fields up to date.
pub struct Forwarder {
    node: Arc<dyn Node>,
    settings: watch::Sender<ForwarderSettings>,
    pub route: watch::Sender<Route>,
    /// The source addresses for connections to the local instance. Where possible, that is the client's own address, so
    /// that the application sees who is calling. With `None`, the kernel chooses one.
    pub source_addresses: watch::Sender<Option<ClientSources>>,
    /// The networks for which a firewall has dropped a connection that had the client's own address as its source. Their
    /// clients are connected from an address of this machine instead.
    pub(super) firewalled_networks: DroppedClients,
    /// The output gate of the last instance on this machine that had one.
    pub(super) output_gate: watch::Sender<Option<Arc<GuardGate>>>,
    /// The forwarded requests that the local instance has not answered yet.
    pub(super) open_requests: Arc<OpenRequests>,
    /// Limits the concurrent requests to the node to [`NODE_REQUESTS_MAX`].
    node_request_permits: Semaphore,
    /// Has one slot for each connection that the file descriptors allow. Further clients wait in the listen backlog.
    slots: Arc<Semaphore>,
}

/// Opens a port. With `is_shared`, other guards on this machine can open it too, and the kernel distributes the clients
/// among them (`socket(7)`, `SO_REUSEPORT`).
pub fn listen(address: SocketAddr, is_shared: bool) -> Result<TcpListener, GuardError> {
    let opened = open_port_with(address, |socket| {
        sockopt::set_socket_reuseport(socket, is_shared)?;
        // The port may be on the floating IP address that follows the application, which this machine may not have yet.
        sockopt::set_ip_freebind(socket, !address.ip().is_unspecified())
    });
    opened.and_then(TcpListener::from_std).map_err(|source| GuardError::Listen { address, source })
}

impl Forwarder {
    pub fn new(node: Arc<dyn Node>) -> Arc<Self> {
        let route = watch::Sender::default();
        // A connection takes two descriptors.
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as usize;
        let slots = descriptors.saturating_sub(RESERVED_DESCRIPTORS) / 2;
        Arc::new(Self {
            node,
            settings: watch::Sender::default(),
            route,
            source_addresses: watch::Sender::default(),
            firewalled_networks: DroppedClients::default(),
            output_gate: watch::Sender::default(),
            open_requests: Arc::default(),
            node_request_permits: Semaphore::new(NODE_REQUESTS_MAX),
            slots: Arc::new(Semaphore::new(slots.clamp(1, Semaphore::MAX_PERMITS))),
        })
    }

    /// Applies the ports and options of the application, at the start and after each update.
    pub fn configure(&self, settings: &Settings) {
        let Settings {
            listen_addresses: listen, app_addresses: to, options, every_machine, ..
        } = settings;
        self.source_addresses.send_replace(None);
        self.settings.send_replace(ForwarderSettings {
            listen: listen.clone(),
            targets: to.clone(),
            proxy_protocol: options.proxy_protocol,
            every_machine: *every_machine,
            // Catching up needs a quorum, and `--keep-running` asks to serve clients even without one.
            must_catch_up: *every_machine && !options.keep_running,
        });
    }

    /// Accepts clients for ever, and forwards each in a task of its own.
    pub async fn serve(self: Arc<Self>, listener: Arc<TcpListener>, listen_address: SocketAddr) {
        // The listener holds a slot too, for its own descriptor and that of an accepted client that still waits for a
        // slot. It does not take the last slot, or no client could ever be served.
        let _listener_slot =
            if self.slots.available_permits() > 1 { self.slots.try_acquire().ok() } else { None };
        loop {
            let Ok((client, _)) = listener.accept().await else {
                // There may be no free file descriptor.
                sleep(RETRY_DELAY).await;
                continue;
            };
            let slot = Arc::clone(&self.slots).acquire_owned().await;
            let forwarder = Arc::clone(&self);
            tokio::spawn(async move {
                if let Err(error) = forwarder.forward(client, listen_address).await {
                    tracing::debug!(%error, "a connection ended early");
                }
                drop(slot);
            });
        }
    }

    /// Connects one client to an instance, and relays its bytes until either side closes or the instance's grant ends.
    async fn forward(&self, client: TcpStream, listen_address: SocketAddr) -> io::Result<()> {
        client.set_nodelay(true)?;
        sockopt::set_socket_keepalive(&client, true)?;
        sockopt::set_tcp_keepidle(&client, CLIENT_IDLE_TIME)?;
        let client_ip = client.peer_addr()?.ip();
        let (mut instance, destination) = tokio::select! {
            biased;
            connected = self.connect(listen_address, client_ip) => connected,
            () = self.until_wait_timeout() => return Err(io::ErrorKind::TimedOut.into()),
        };
        if self.settings.borrow().proxy_protocol {
            let header = proxy_header(client.peer_addr()?, client.local_addr()?);
            instance.send(&header).await?;
        }
        let (tracker, remote_epoch) = match destination {
            Destination::Local(tracker) => (Some(tracker), None),
            Destination::Remote { epoch } => (None, Some(epoch)),
        };
        // A remote instance may be frozen or behind a network partition, so the relay ends when its epoch leaves the
        // route. For the local instance, this never completes, because the kernel closes its connections when it ends.
        let epoch_ends = async {
            let Some(epoch) = remote_epoch else { return std::future::pending().await };
            self.until_route(|route| route.remote.iter().all(|remote| remote.epoch != epoch)).await;
            sleep(LINGER_TIME).await;
        };
        relay(Side::Tcp(client), instance, tracker, epoch_ends).await;
        Ok(())
    }

    /// Waits until the route fulfils a condition.
    async fn until_route(&self, condition: impl FnMut(&Route) -> bool) {
        // The sender lives as long as `self`.
        let _ = self.route.subscribe().wait_for(condition).await;
    }

    /// Returns when a client has waited for [`WAIT_TIMEOUT`]. During an operation such as an update, the client waits
    /// without a limit, and the time begins anew after it.
    async fn until_wait_timeout(&self) {
        loop {
            let operation_begins = self.until_route(|route| route.awaits_operation);
            if timeout(WAIT_TIMEOUT, operation_begins).await.is_err() {
                return;
            }
            self.until_route(|route| !route.awaits_operation).await;
        }
    }

    /// Tries until an instance has accepted a connection, and returns it as one [`Side`] of a relay. It starts over
    /// whenever the instances change.
    async fn connect(&self, listen_address: SocketAddr, client: IpAddr) -> (Side, Destination) {
        loop {
            let route = self.route.borrow().clone();
            let attempt = async {
                let connected = self.try_candidates(&route, listen_address, client).await;
                if connected.is_none() {
                    sleep(RETRY_DELAY).await;
                }
                connected
            };
            tokio::select! {
                connected = attempt => if let Some(connected) = connected { return connected },
                () = self.until_route(|now| now.local != route.local || now.remote != route.remote) => {}
            }
        }
    }

    /// Returns the first connection that an instance of this route accepts, or `None` if all have refused. If the route
    /// has no instance, it never returns.
    async fn try_candidates(
        &self,
        route: &Route,
        listen_address: SocketAddr,
        client: IpAddr,
    ) -> Option<(Side, Destination)> {
        let mut untried = route.candidates(self.settings.borrow().every_machine).into_iter();
        let Some(first) = untried.next() else { return std::future::pending().await };
        let mut attempts =
            FuturesUnordered::from_iter([self.try_candidate(first, listen_address, client)]);
        while !attempts.is_empty() {
            let finished = timeout(NEXT_INSTANCE_DELAY, attempts.next()).await;
            if let Ok(Some(Some(connected))) = finished {
                return Some(connected);
            }
            // An attempt has failed or is slow, so the next candidate joins those that are still under way.
            attempts.extend(
                untried.next().map(|next| self.try_candidate(next, listen_address, client)),
            );
        }
        None
    }

    /// Makes one attempt to connect to one instance. Returns `None` if that fails, or if an update has removed
    /// `listen_address` from the settings.
    async fn try_candidate(
        &self,
        candidate: Candidate,
        listen_address: SocketAddr,
        client: IpAddr,
    ) -> Option<(Side, Destination)> {
        // The machines may have different addresses, so a port is known to all by its position in the list.
        let (port_index, target, must_catch_up) = {
            let settings = self.settings.borrow();
            let index = settings.listen.iter().position(|address| *address == listen_address)?;
            (index, *settings.targets.get(index)?, settings.must_catch_up)
        };
        match candidate {
            Candidate::Local(epoch) => {
                if must_catch_up {
                    let _permit = self.node_request_permits.acquire().await;
                    self.node.barrier().await.ok()?;
                }
                let sources = self.source_addresses.borrow().clone();
                // A gate of another epoch is left from an earlier instance. Without a gate of its own, an instance has no
                // writes that return early.
                let gate = self.output_gate.borrow().clone().filter(|gate| gate.epoch == epoch);
                let tracker = self.open_requests.track();
                let connecting =
                    connect_for(Some(client), target, sources.as_ref(), &self.firewalled_networks);
                let instance = connecting.await.ok()?;
                Some((
                    Side::instance(instance, gate.map(|gate| gate as _)),
                    Destination::Local(tracker),
                ))
            }
            Candidate::Remote(epoch) => {
                let _permit = self.node_request_permits.acquire().await;
                let tunnel = self.node.connect(epoch, port_index, client).await.ok()?;
                Some((tunnel, Destination::Remote { epoch }))
            }
        }
    }
}
