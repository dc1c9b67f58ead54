//! Makes this node's report, and collects those of all members.

use std::cmp::Reverse;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use crate::core::NodeId;
use crate::core::console::{NodeReport, ReportedNode};
use crate::core::engine::{DatabaseStatus, Engine};
use crate::mesh::CallError;
use crate::node::members::Membership;
use crate::node::methods::REPORT;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How many locked databases a report has. It has to fit into one message.
const LOCKED_MAX: usize = 1000;

#[derive(Default)]
pub struct Reports {
    /// The other nodes can ask before there is an engine.
    engine: OnceLock<Weak<dyn Engine>>,
}

impl Reports {
    pub fn set_engine(&self, engine: &Arc<dyn Engine>) {
        // It is set once.
        let _ = self.engine.set(Arc::downgrade(engine));
    }

    pub async fn collect(&self, membership: &Membership) -> Vec<ReportedNode> {
        let known = membership.roster.now();
        let one = async |id: NodeId, name: String| {
            let late = |_| Err(format!("no report within {ANSWER_TIMEOUT:?}"));
            let report = tokio::time::timeout(ANSWER_TIMEOUT, self.of(membership, id)).await;
            let report = report.unwrap_or_else(late);
            ReportedNode { name, error: report.as_ref().err().cloned(), report: report.ok() }
        };
        let asked: Vec<_> =
            known.members.iter().map(|(id, member)| one(*id, member.name.clone())).collect();
        join_all(asked).await
    }

    async fn of(&self, membership: &Membership, node: NodeId) -> Result<NodeReport, String> {
        if node == membership.me {
            return self.own().await;
        }
        if !membership.is_up(node) {
            return Err("it cannot be reached".to_owned());
        }
        match membership.mesh.call(node, REPORT, Bytes::new(), ANSWER_TIMEOUT).await {
            Ok(answer) => serde_json::from_slice(&answer).map_err(|error| error.to_string()),
            Err(CallError::UnknownMethod { .. }) => Err("it runs an earlier version".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Answers another node.
    pub async fn answer(&self) -> Result<Vec<u8>, String> {
        serde_json::to_vec(&self.own().await?).map_err(|error| error.to_string())
    }

    async fn own(&self) -> Result<NodeReport, String> {
        let engine = self.engine.get().and_then(Weak::upgrade).ok_or("it does not serve yet")?;
        let diverged = engine.diverged().await.map_err(|error| error.to_string())?;
        // Thousands of databases take longer than Raft can wait for this thread.
        let report = tokio::task::spawn_blocking(move || {
            let machine = engine.metrics().machine;
            let certificates = machine.certificates.iter();
            NodeReport {
                status: engine.status(),
                disk_bytes: machine.disk.map(|disk| disk.bytes),
                disk_free_bytes: machine.disk.map(|disk| disk.free),
                certificates_expire_seconds: certificates
                    .map(|(name, seconds)| ((*name).to_owned(), *seconds))
                    .collect(),
                locked: locked(engine.databases()),
                diverged,
            }
        });
        report.await.map_err(|error| error.to_string())
    }
}

fn locked(mut databases: Vec<DatabaseStatus>) -> Vec<DatabaseStatus> {
    databases.retain(|one| one.write_lock.is_some() || one.writer.is_some() || one.waiting > 0);
    databases.sort_by_key(|one| Reverse((one.waiting, one.writer.is_some())));
    databases.truncate(LOCKED_MAX);
    databases
}
