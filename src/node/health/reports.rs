//! The details of each member for `/nodes`, such as its write locks. They change all the time, so they are fetched only
//! on request.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;

use super::own::OwnHealth;
use crate::safety::UnknownBecause;
use litefs_py_base::NodeId;
use litefs_py_base::console::{NodeReport, ReportedNode};
use litefs_py_base::engine::DatabaseStatus;
use litefs_py_members::Peers;
use litefs_py_mesh::{Call, calls};

calls! {
    /// Asks a node for its report for `/nodes`.
    pub ReportCall = 85: Postcard<()> => Json<NodeReport>;
}

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The most locked databases that a report lists. A report has to fit into one message.
const LOCKED_MAX: usize = 1000;

/// Fetches the reports of all members, this node included. A member without one gets an error text.
pub async fn collect_reports(peers: &Peers, own: &OwnHealth) -> Vec<ReportedNode> {
    let ask = async |node: NodeId| {
        if node == peers.own_id() {
            own_report(own).await
        } else if peers.is_up(node) {
            Ok(ReportCall::call(peers, node, &(), ANSWER_TIMEOUT).await?)
        } else {
            Err(UnknownBecause::Unreachable)
        }
    };
    let one = async |node: NodeId, name: String| {
        let report = tokio::time::timeout(ANSWER_TIMEOUT, ask(node)).await;
        let report = report.unwrap_or(Err(UnknownBecause::NoAnswer));
        let error = report.as_ref().err().map(ToString::to_string);
        ReportedNode { name, error, report: report.ok() }
    };
    let known = peers.member_list();
    let asked: Vec<_> = known.members.iter().map(|(id, it)| one(*id, it.name.clone())).collect();
    join_all(asked).await
}

pub async fn own_report(own: &OwnHealth) -> Result<NodeReport, UnknownBecause> {
    let engine = own.engine().ok_or_else(|| UnknownBecause::failed("it does not serve yet"))?;
    let diverged = engine.diverged().await.map_err(UnknownBecause::failed)?;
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
    report.await.map_err(UnknownBecause::failed)
}

/// Keeps the databases whose write lock is held or wanted, with the most contended ones first.
fn locked(mut databases: Vec<DatabaseStatus>) -> Vec<DatabaseStatus> {
    databases.retain(|one| one.write_lock.is_some() || one.writer.is_some() || one.waiting > 0);
    databases.sort_by_key(|one| Reverse((one.waiting, one.writer.is_some())));
    databases.truncate(LOCKED_MAX);
    databases
}
