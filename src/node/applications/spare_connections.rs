//! Keeps connections open to the machines that run applications, so that a client does not wait for a TLS handshake.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::leader::Leader;
use litefs_py_base::NodeId;
use litefs_py_mesh::{Connection, Purpose};

/// How many connections are kept to each machine. A browser opens several at once.
const SPARES: usize = 4;

/// A spare connection is replaced after this time. The other side waits twice as long for its request.
pub const SPARE_TIME: Duration = Duration::from_mins(10);

/// How often old connections are replaced, and failed attempts are repeated.
const REFILL_INTERVAL: Duration = Duration::from_secs(30);

/// A used connection is replaced after this delay, so that the handshake does not compete with its client's request.
const REFILL_DELAY: Duration = Duration::from_millis(20);
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A pool of idle connections to the machines that run applications, so that a client does not wait for a TLS handshake.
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
fn holders(leader: &Leader) -> BTreeSet<NodeId> {
    let all = leader.applications();
    let me = leader.peers.me();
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
    pub async fn run(self: Arc<Self>, leader: Arc<Leader>) {
        let mut applications = leader.watch_applications();
        loop {
            let holders = holders(&leader);
            self.all.lock().retain(|node, spares| {
                spares.retain(|spare| spare.opened.elapsed() < SPARE_TIME);
                holders.contains(node)
            });
            join_all(holders.iter().map(|node| self.refill(&leader, *node))).await;
            tokio::select! {
                () = self.taken.notified() => sleep(REFILL_DELAY).await,
                Ok(()) = applications.changed() => {}
                () = sleep(REFILL_INTERVAL) => {}
            }
        }
    }

    async fn refill(&self, leader: &Leader, node: NodeId) {
        let missing = SPARES - self.all.lock().get(&node).map_or(0, VecDeque::len);
        for _ in (0..missing).take_while(|_| leader.peers.is_up(node)) {
            let dialled = timeout(DIAL_TIMEOUT, leader.peers.connect(node, Purpose::Application));
            let Ok(Ok(connection)) = dialled.await else { return };
            self.all.lock().entry(node).or_default().push_back(Spare { opened: Instant::now(), connection });
        }
    }
}
