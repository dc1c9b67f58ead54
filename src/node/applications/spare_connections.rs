//! Keeps connections ready for the tunnels that carry clients to the machines that run applications.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::coordinator::Coordinator;
use litefs_py_base::NodeId;
use litefs_py_mesh::{Connection, Purpose};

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
