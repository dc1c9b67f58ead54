//! Spreads the history of incidents, such as problems and failovers, among the nodes. That needs no quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use crate::health::connection_change;
use litefs_py_base::NodeId;
use litefs_py_events::incidents::IncidentEntry;
use litefs_py_members::{History, Peers};
use litefs_py_mesh::{Call, CallError, calls};
use litefs_py_supervision::Tasks;

calls! {
    /// Sends all incidents that this node knows of. The receiver merges them into its own.
    pub IncidentsCall = 120: Json<Vec<IncidentEntry>> => Json<()>;
}

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// How often new members are looked for, and how soon a call that has failed is repeated.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// Sends this node's incidents to each member, whenever they change and whenever that member connects.
#[derive(Clone)]
pub struct IncidentGossip {
    pub peers: Peers,
    pub history: Arc<History>,
}

impl IncidentGossip {
    /// Starts a task for each member, also for those that join later. Runs until the node stops.
    pub async fn run(self, tasks: Tasks) {
        let mut followed = BTreeSet::new();
        loop {
            for node in self.peers.others().into_iter().filter(|node| followed.insert(*node)) {
                tasks.spawn(self.clone().keep_informed(node));
            }
            sleep(EXCHANGE_INTERVAL).await;
        }
    }

    /// Sends the incidents to one member, and again after each change of them or of the connection.
    async fn keep_informed(self, node: NodeId) {
        let mut connections = self.peers.events();
        let mut news = self.history.news();
        loop {
            news.mark_unchanged();
            match self.inform(node).await {
                Ok(()) => tokio::select! {
                    _ = news.changed() => {}
                    () = connection_change(&mut connections, node) => {}
                },
                Err(_) => sleep(EXCHANGE_INTERVAL).await,
            }
        }
    }

    /// Sends the incidents now, and returns when the members that are connected have answered.
    pub async fn inform_all(&self) {
        join_all(self.peers.others().into_iter().map(|node| self.inform(node))).await;
    }

    /// Sends all incidents to a member. One that is not connected is skipped without an error.
    async fn inform(&self, node: NodeId) -> Result<(), CallError> {
        if !self.peers.is_up(node) {
            return Ok(());
        }
        // `update` serves only to read the list under its lock.
        let entries = self.history.with_incidents(|list| list.entries().to_vec());
        IncidentsCall::call(&self.peers, node, &entries, ANSWER_TIMEOUT).await
    }
}
