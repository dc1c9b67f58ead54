//! Makes this node's report, and collects those of all members.

use std::cmp::Reverse;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::join_all;

use litefs_py_base::NodeId;
use litefs_py_base::console::{NodeReport, ReportedNode};
use litefs_py_base::engine::{DatabaseStatus, Engine};
use litefs_py_base::transfer::TransferError;
use litefs_py_members::Peers;
use litefs_py_mesh::{CallError, Empty, Endpoint, Json};

/// Send me your report for `/nodes`. Earlier versions do not know this call.
pub type ReportCall = Endpoint<85, Empty, Json<NodeReport>>;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The most locked databases that a report lists. A report has to fit into one message.
const LOCKED_MAX: usize = 1000;

/// Why a member has no report. The text is shown beside the member's name.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    #[error("no report within {ANSWER_TIMEOUT:?}")]
    Timeout,
    #[error("it cannot be reached")]
    Unreachable,
    #[error("it runs an earlier version")]
    EarlierVersion,
    #[error("it does not serve yet")]
    Starting,
    #[error(transparent)]
    Call(#[from] CallError),

    #[error(transparent)]
    Diverged(#[from] TransferError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

pub struct Reports {
    peers: Peers,
    /// The other nodes can ask before there is an engine.
    engine: OnceLock<Weak<dyn Engine>>,
}

impl Reports {
    pub fn new(peers: Peers) -> Arc<Self> {
        Arc::new(Self { peers, engine: OnceLock::new() })
    }

    pub fn set_engine(&self, engine: &Arc<dyn Engine>) {
        // It is set once.
        let _ = self.engine.set(Arc::downgrade(engine));
    }

    pub async fn collect(&self) -> Vec<ReportedNode> {
        let known = self.peers.known();
        let one = async |id: NodeId, name: String| {
            let late = |_| Err(ReportError::Timeout);
            let report = tokio::time::timeout(ANSWER_TIMEOUT, self.of(id)).await;
            let report = report.unwrap_or_else(late);
            ReportedNode {
                name,
                error: report.as_ref().err().map(ToString::to_string),
                report: report.ok(),
            }
        };
        let asked: Vec<_> =
            known.members.iter().map(|(id, member)| one(*id, member.name.clone())).collect();
        join_all(asked).await
    }

    async fn of(&self, node: NodeId) -> Result<NodeReport, ReportError> {
        if node == self.peers.me() {
            return self.own().await;
        }
        if !self.peers.is_up(node) {
            return Err(ReportError::Unreachable);
        }
        match ReportCall::call(&self.peers, node, &(), ANSWER_TIMEOUT).await {
            Err(CallError::UnknownMethod { .. }) => Err(ReportError::EarlierVersion),
            answer => Ok(answer?),
        }
    }

    pub async fn own(&self) -> Result<NodeReport, ReportError> {
        let engine = self.engine.get().and_then(Weak::upgrade).ok_or(ReportError::Starting)?;
        let diverged = engine.diverged().await?;
        // With thousands of databases, this would block the runtime's thread for longer than Raft can wait.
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
                locked: locked(engine.databases().unwrap_or_default()),
                diverged,
            }
        });
        Ok(report.await?)
    }
}

fn locked(mut databases: Vec<DatabaseStatus>) -> Vec<DatabaseStatus> {
    databases.retain(|one| one.write_lock.is_some() || one.writer.is_some() || one.waiting > 0);
    databases.sort_by_key(|one| Reverse((one.waiting, one.writer.is_some())));
    databases.truncate(LOCKED_MAX);
    databases
}
