//! Gives this node's incidents to each member, whenever they change and whenever it connects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use crate::health::connection_change;
use litefs_py_base::NodeId;
use litefs_py_events::incidents::Entry;
use litefs_py_members::{History, Peers};
use litefs_py_mesh::{Call, CallError, calls};
use litefs_py_supervision::Tasks;

calls! {
    /// Here are all incidents that I know of.
    pub IncidentsCall = 120: Json<Vec<Entry>> => Json<()>;
}

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// How often new members are looked for, and how soon a call that has failed is repeated.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Exchange {
    pub peers: Peers,
    pub history: Arc<History>,
}

impl Exchange {
    /// Runs until the node stops.
    pub async fn run(self, tasks: Tasks) {
        let mut followed = BTreeSet::new();
        loop {
            for node in self.peers.others().into_iter().filter(|node| followed.insert(*node)) {
                tasks.spawn(self.clone().keep_informed(node));
            }
            sleep(INTERVAL).await;
        }
    }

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
                Err(_) => sleep(INTERVAL).await,
            }
        }
    }

    /// Returns when the members that are connected have answered.
    pub async fn inform_all(&self) {
        join_all(self.peers.others().into_iter().map(|node| self.inform(node))).await;
    }

    async fn inform(&self, node: NodeId) -> Result<(), CallError> {
        if !self.peers.is_up(node) {
            return Ok(());
        }
        let entries = self.history.update(|list| list.entries().to_vec());
        IncidentsCall::call(&self.peers, node, &entries, ANSWER_TIMEOUT).await
    }
}
