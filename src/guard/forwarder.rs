//! A TCP proxy that accepts clients on every machine, and relays them to the application wherever that runs.
//!
//! The *guard*, which supervises the application on each machine, has one [`Forwarder`] for the ports of `--listen`.
//! The application's processes on one machine are an *instance*, and its *epoch* is the serial number of the *grant*
//! (the leader's permission) under which it runs. A local instance is connected directly, and a remote one by a tunnel
//! through the *node*, the litefs-py daemon on this machine.
//!
//! A connection belongs to one epoch, and is closed when that ends, so that no client waits for a frozen machine. While
//! there is no instance, new connections wait. Nothing is read from a client before an instance has accepted its
//! connection, so no byte is ever sent twice.
//!
//! If the application runs on every machine, a connection goes to the instance on this one, and otherwise to any other
//! that is ready. That instance's node first catches up with all commits, so the client finds what it has written
//! elsewhere.
//!
//! With `--write-behind`, the application's writes return before a quorum has them. The *output gate*, [`GuardGate`],
//! then holds the instance's answers until a quorum has the writes before them, so no client hears of a write that may
//! be lost.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rand::seq::SliceRandom;
use rustix::net::sockopt;
use rustix::process::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::error::GuardError;
use super::health::proxy_header;
use super::node::Node;
use super::settings::Settings;
use litefs_py_base::applications::{ApplicationError, ClientSources, SettleRequest, Settled};
use litefs_py_base::engine::BoxedFuture;
use litefs_py_mesh::client_source::{DroppedClients, connect_for};
use litefs_py_mesh::open_port_with;
use litefs_py_mesh::open_requests::{OpenRequests, RequestTracker};
use litefs_py_mesh::output_gate::{Counters, OutputGate};
use litefs_py_mesh::relay::{Side, relay};

/// How long a connection waits for an instance. The time of an update, a rollback or a restore does not count.
const HOLD_TIMEOUT: Duration = Duration::from_mins(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// If an instance has not accepted a connection within this time, the next one is asked too.
const NEXT_INSTANCE_DELAY: Duration = Duration::from_millis(200);

/// The last answers of an instance that has ended may still be on their way.
const LINGER_TIME: Duration = Duration::from_millis(250);

/// How many tunnels are being opened at a time. They must not crowd out the guard's reports in the node's API.
const OPENING_MAX: usize = 32;

/// The descriptors that clients cannot take, because the guard needs them for its reports, checks and processes.
const RESERVED_DESCRIPTORS: usize = 64;

/// Keep-alive probes find a client that has vanished.
const CLIENT_IDLE_TIME: Duration = Duration::from_mins(1);

/// The instances to which connections can go at present.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Route {
    /// The epoch of the instance on this machine. It is `None` unless that accepts connections.
    pub local: Option<u64>,
    /// The instances of the other machines that have a grant.
    pub remote: Vec<RemoteInstance>,
    /// An operation such as an update or a restore is under way, and will end with an instance.
    pub has_operation: bool,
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
    /// The instances that are asked for a new connection, in this order.
    fn candidates(&self, every_machine: bool) -> Vec<Candidate> {
        // A machine that was paused may learn of a later epoch before its own instance is killed.
        let is_valid = |own: &u64| every_machine || self.remote.iter().all(|it| it.epoch < *own);
        let local = self.local.filter(is_valid);
        let ready =
            self.remote.iter().filter(|it| it.is_ready && (every_machine || local.is_none()));
        let mut remote: Vec<_> = ready.map(|it| Candidate::Remote(it.epoch)).collect();
        remote.shuffle(&mut rand::rng());
        local.map(Candidate::Local).into_iter().chain(remote).collect()
    }
}

/// Where one connection has gone.
enum Destination {
    /// To the instance on this machine. The [`Exchange`] tracks whether the connection has an open request.
    Local(RequestTracker),
    /// To the instance of this epoch on another machine.
    Remote { epoch: u64 },
}

/// The forwarder's part of the guard's settings. It changes when the application is updated.
#[derive(Default)]
struct Ports {
    /// Each of these leads to the address at the same position of `to`.
    listen: Vec<SocketAddr>,
    to: Vec<SocketAddr>,
    /// Each connection to the instance begins with a PROXY header that names the client.
    proxy_protocol: bool,
    /// The application runs on all machines at once.
    every_machine: bool,
    /// The node has to catch up with all commits before the instance on this machine gets a connection.
    has_barrier: bool,
}

/// Relays the clients of this machine's ports. Other parts of the guard keep its public fields up to date.
pub struct Forwarder {
    node: Arc<dyn Node>,
    ports: watch::Sender<Ports>,
    pub route: watch::Sender<Route>,
    /// The source addresses from which the local instance can be connected. With `None`, the kernel chooses one.
    pub sources: watch::Sender<Option<ClientSources>>,
    /// The networks whose clients could not reach the local instance from their own addresses.
    pub(super) dropped_clients: DroppedClients,
    /// The output gate of the last instance on this machine that had one.
    pub(super) gate: watch::Sender<Option<Arc<GuardGate>>>,
    /// The requests that this process has forwarded to the instance on its own machine.
    pub(super) requests: Arc<OpenRequests>,
    /// Limits the concurrent requests to the node to [`OPENING_MAX`].
    opening: Semaphore,
    /// Has one slot for each connection that the file descriptors allow. Further clients wait in the listen backlog.
    slots: Arc<Semaphore>,
}

/// Opens a port. With `is_shared`, other guards on this machine can open it too, and the kernel distributes the clients
/// among them (`socket(7)`, `SO_REUSEPORT`).
pub fn listen(address: SocketAddr, is_shared: bool) -> Result<TcpListener, GuardError> {
    let opened = open_port_with(address, |socket| {
        sockopt::set_socket_reuseport(socket, is_shared)?;
        // The floating address is on the machine only while the instance is.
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
            ports: watch::Sender::default(),
            route,
            sources: watch::Sender::default(),
            dropped_clients: DroppedClients::default(),
            gate: watch::Sender::default(),
            requests: Arc::default(),
            opening: Semaphore::new(OPENING_MAX),
            slots: Arc::new(Semaphore::new(slots.clamp(1, Semaphore::MAX_PERMITS))),
        })
    }

    /// Takes over the ports and options of a new guard.
    pub fn configure(&self, settings: &Settings) {
        let Settings { listen, to, options, every_machine, .. } = settings;
        self.sources.send_replace(None);
        self.ports.send_replace(Ports {
            listen: listen.clone(),
            to: to.clone(),
            proxy_protocol: options.proxy_protocol,
            every_machine: *every_machine,
            // A barrier needs a quorum.
            has_barrier: *every_machine && !options.keep_running,
        });
    }

    /// Accepts clients for ever, and forwards each in a task of its own. `port` is the address of the listener.
    pub async fn serve(self: Arc<Self>, listener: Arc<TcpListener>, port: SocketAddr) {
        // A listener takes a slot too, for its own descriptor and the next client's. One slot has to stay for a client.
        let has_room = self.slots.available_permits() > 1;
        let _own_slot = has_room.then(|| self.slots.try_acquire());
        loop {
            let Ok((client, _)) = listener.accept().await else {
                // There may be no free file descriptor.
                sleep(RETRY_DELAY).await;
                continue;
            };
            let slot = Arc::clone(&self.slots).acquire_owned().await;
            let forwarder = Arc::clone(&self);
            tokio::spawn(async move {
                if let Err(error) = forwarder.forward(client, port).await {
                    tracing::debug!(%error, "a connection ended early");
                }
                drop(slot);
            });
        }
    }

    /// Connects one client to an instance, and relays its bytes until either side or the epoch ends.
    async fn forward(&self, client: TcpStream, port: SocketAddr) -> io::Result<()> {
        client.set_nodelay(true)?;
        sockopt::set_socket_keepalive(&client, true)?;
        sockopt::set_tcp_keepidle(&client, CLIENT_IDLE_TIME)?;
        let client_ip = client.peer_addr()?.ip();
        let (mut instance, destination) = tokio::select! {
            biased;
            connected = self.connect(port, client_ip) => connected,
            () = self.until_hold_timeout() => return Err(io::ErrorKind::TimedOut.into()),
        };
        if self.ports.borrow().proxy_protocol {
            let header = proxy_header(client.peer_addr()?, client.local_addr()?);
            instance.send(&header).await?;
        }
        let (exchange, remote_epoch) = match destination {
            Destination::Local(exchange) => (Some(exchange), None),
            Destination::Remote { epoch } => (None, Some(epoch)),
        };
        // A local instance closes its connections by ending. A remote one may be frozen, or behind a network partition.
        let epoch_ends = async {
            let is_over = |route: &Route| {
                remote_epoch.is_some_and(|epoch| route.remote.iter().all(|it| it.epoch != epoch))
            };
            self.until(is_over).await;
            sleep(LINGER_TIME).await;
        };
        relay(Side::Tcp(client), instance, exchange, epoch_ends).await;
        Ok(())
    }

    /// Waits until the route fulfils a condition.
    async fn until(&self, is_so: impl FnMut(&Route) -> bool) {
        // The sender lives as long as `self`.
        let _ = self.route.subscribe().wait_for(is_so).await;
    }

    /// Returns when a waiting client should be given up, because there has been no operation for [`HOLD_TIMEOUT`].
    async fn until_hold_timeout(&self) {
        while timeout(HOLD_TIMEOUT, self.until(|route| route.has_operation)).await.is_ok() {
            self.until(|route| !route.has_operation).await;
        }
    }

    /// Tries until an instance has accepted a connection. It starts over whenever the instances change.
    async fn connect(&self, port: SocketAddr, client: IpAddr) -> (Side, Destination) {
        loop {
            let route = self.route.borrow().clone();
            let attempt = async {
                let connected = self.connect_by(&route, port, client).await;
                if connected.is_none() {
                    sleep(RETRY_DELAY).await;
                }
                connected
            };
            tokio::select! {
                connected = attempt => if let Some(connected) = connected { return connected },
                () = self.until(|now| now.local != route.local || now.remote != route.remote) => {}
            }
        }
    }

    /// Returns the first connection that an instance of this route accepts, or `None` if all have refused.
    async fn connect_by(
        &self,
        route: &Route,
        port: SocketAddr,
        client: IpAddr,
    ) -> Option<(Side, Destination)> {
        let mut waiting = route.candidates(self.ports.borrow().every_machine).into_iter();
        let Some(first) = waiting.next() else { return std::future::pending().await };
        let mut attempts = FuturesUnordered::from_iter([self.connect_to(first, port, client)]);
        while !attempts.is_empty() {
            if let Ok(Some(Some(connected))) = timeout(NEXT_INSTANCE_DELAY, attempts.next()).await {
                return Some(connected);
            }
            attempts.extend(waiting.next().map(|next| self.connect_to(next, port, client)));
        }
        None
    }

    /// Makes one attempt to connect to one instance. Returns `None` if that fails, or if `port` is no longer configured.
    async fn connect_to(
        &self,
        candidate: Candidate,
        port: SocketAddr,
        client: IpAddr,
    ) -> Option<(Side, Destination)> {
        let (port, to, has_barrier) = {
            let ports = self.ports.borrow();
            let position = ports.listen.iter().position(|at| *at == port)?;
            (position, *ports.to.get(position)?, ports.has_barrier)
        };
        match candidate {
            Candidate::Local(epoch) => {
                if has_barrier {
                    let _permit = self.opening.acquire().await;
                    self.node.barrier().await.ok()?;
                }
                let sources = self.sources.borrow().clone();
                let gate = self.gate.borrow().clone().filter(|gate| gate.epoch == epoch);
                let exchange = self.requests.track();
                let connecting =
                    connect_for(Some(client), to, sources.as_ref(), &self.dropped_clients);
                let instance = connecting.await.ok()?;
                Some((
                    Side::instance(instance, gate.map(|gate| gate as _)),
                    Destination::Local(exchange),
                ))
            }
            Candidate::Remote(epoch) => {
                let _permit = self.opening.acquire().await;
                let tunnel = self.node.connect(epoch, port, client).await.ok()?;
                Some((tunnel, Destination::Remote { epoch }))
            }
        }
    }
}

const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The output gate for the clients of the instance on this machine.
///
/// The node counts the application's changes that have been *made*, and those that are *settled*, which means that a
/// quorum has them. A relay takes the first count as its *mark*, and sends its bytes when the second has reached that.
/// The gate asks the node only while a change is unsettled, and all connections share one request.
pub struct GuardGate {
    node: Arc<dyn Node>,
    /// The epoch of the instance whose answers it holds.
    pub epoch: u64,
    /// The node's two counts, which can be read without a request.
    counters: Counters,
    /// The count of settled changes in the node's last answer.
    confirmed: watch::Sender<u64>,
    /// It is held by the one connection that is asking the node.
    asking: Mutex<()>,
    /// The guard no longer has this grant, so it does not wait for a node that has no quorum.
    has_ended: AtomicBool,
}

impl GuardGate {
    pub fn new(node: Arc<dyn Node>, epoch: u64, counters: Counters) -> Arc<Self> {
        Arc::new(Self {
            node,
            epoch,
            counters,
            confirmed: watch::Sender::new(0),
            asking: Mutex::new(()),
            has_ended: AtomicBool::new(false),
        })
    }

    /// Marks the grant as ended, so that waiting connections fail instead of retrying.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// Asks the node until `mark` changes are settled. Returns false if they are lost, or if the node is unavailable
    /// after the grant has ended.
    async fn ask_until_settled(&self, mark: u64) -> bool {
        let _turn = self.asking.lock().await;
        let request = SettleRequest { epoch: self.epoch, output_gate: self.counters.id(), mark };
        while self.settled() < mark {
            match self.node.settle(request).await {
                Ok(Settled { number }) => {
                    self.confirmed.send_replace(number.max(self.settled()));
                }
                Err(ApplicationError::Unavailable(_))
                    if !self.has_ended.load(Ordering::Relaxed) =>
                {
                    sleep(SETTLE_RETRY_DELAY).await;
                }
                Err(_) => break,
            }
        }
        self.settled() >= mark
    }
}

impl OutputGate for GuardGate {
    fn made(&self) -> u64 {
        self.counters.made()
    }

    fn settled(&self) -> u64 {
        self.counters.settled().max(*self.confirmed.borrow())
    }

    fn until_settled(self: Arc<Self>, mark: u64) -> BoxedFuture<'static, bool> {
        Box::pin(async move {
            let mut confirmed = self.confirmed.subscribe();
            let is_confirmed = async { confirmed.wait_for(|number| *number >= mark).await.is_ok() };
            tokio::select! {
                biased;
                is_settled = is_confirmed => is_settled,
                is_settled = self.ask_until_settled(mark) => is_settled,
            }
        })
    }
}
