//! Exchanges the [`Files`] with the other members, by the calls of release 0.4.0.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use super::files::{Files, StoredCursors};
use crate::cluster_settings::ClusterSettings;
use crate::standing::{Message, StandingCall};
use litefs_py_base::applications::ApplicationError;
use litefs_py_base::approvals::Approvals;
use litefs_py_base::{ClusterVersion, NodeId, QuorumSet};
use litefs_py_logic::cluster::Claims;
use litefs_py_members::Peers;
use litefs_py_mesh::{Call, HandlerError, calls};

calls! {
    /// Store these approvals, and answer with yours.
    pub ApprovalsCall = 89: Json<Approvals> => Json<Result<Approvals, ApplicationError>>;
    /// Store these claims, and answer with yours.
    pub ClaimsCall = 82: Json<Claims> as "Claims" => Json<Claims>;
    /// Store these cursors, and answer with yours.
    pub CursorsCall = 84: Json<StoredCursors> => Json<StoredCursors>;
}

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an exchange waits for a further member once a quorum has answered. Each round of the backup waits for one.
const MINORITY_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    #[error(
        "too few members have told their approvals, claims, cursors and settings; are they up?"
    )]
    TooFew,
    #[error("cannot store the approvals, claims, cursors and settings in the data directory: {0}")]
    Store(#[from] io::Error),
    #[error("the cluster's version has been raised")]
    Raised,
}

/// Whose files an exchange needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Needed {
    Quorum,
    AllMembers,
}

pub struct FileExchange {
    pub(super) data_dir: PathBuf,
    pub(super) peers: Peers,
    pub(super) settings: Arc<ClusterSettings>,
    /// Held while the files are stored. So a disk that hangs blocks only one thread.
    pub(super) storing: Arc<tokio::sync::Mutex<()>>,
}

impl FileExchange {
    /// Answers an [`ApprovalsCall`], a [`ClaimsCall`] or a [`CursorsCall`].
    pub async fn answer(&self, method: u8, request: &[u8]) -> Result<Bytes, HandlerError> {
        let mut theirs = Files::default();
        match method {
            ApprovalsCall::NUMBER => theirs.approvals = ApprovalsCall::read_request(request)?,
            CursorsCall::NUMBER => theirs.cursors = CursorsCall::read_request(request)?,
            _ => theirs.claims = ClaimsCall::read_request(request)?,
        }
        let ours = self.store(theirs).await.map_err(HandlerError::failed)?;
        match method {
            ApprovalsCall::NUMBER => ApprovalsCall::write_answer(&Ok(ours.approvals)),
            CursorsCall::NUMBER => CursorsCall::write_answer(&ours.cursors),
            _ => ClaimsCall::write_answer(&ours.claims),
        }
    }

    /// Stores these on this node alone, and returns all that it has.
    async fn store(&self, mut offered: Files) -> Result<Files, ExchangeError> {
        self.settings.learn(&offered.settings).await.map_err(io::Error::other)?;
        offered.settings = self.settings.applied();
        let turn = Arc::clone(&self.storing).lock_owned().await;
        if self.peers.cluster_version() >= ClusterVersion::V5 {
            return Err(ExchangeError::Raised);
        }
        let data_dir = self.data_dir.clone();
        let stored = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            offered.store(&data_dir)
        });
        Ok(stored.await.map_err(io::Error::from)??)
    }

    /// Has another node store these, and returns all that it has. `None`: it may not have stored them.
    async fn send(&self, node: NodeId, ours: &Files) -> Option<(NodeId, Files)> {
        let peers = &self.peers;
        let message = Message { standing: None, settings: ours.settings.clone() };
        let answers = tokio::try_join!(
            ApprovalsCall::call(peers, node, &ours.approvals, ANSWER_TIMEOUT),
            ClaimsCall::call(peers, node, &ours.claims, ANSWER_TIMEOUT),
            CursorsCall::call(peers, node, &ours.cursors, ANSWER_TIMEOUT),
            StandingCall::call(peers, node, &message, ANSWER_TIMEOUT),
        );
        let (approvals, claims, cursors, Message { settings, .. }) = answers.ok()?;
        Some((node, Files { approvals: approvals.ok()?, claims, cursors, settings }))
    }

    /// Rule 115: gives all members in reach what this node has, and stores what they have. It fails unless those that are
    /// needed have taken part. So `offered` survives the loss of a machine, and no later exchange misses it.
    pub(super) async fn exchange(
        &self,
        offered: Files,
        needed: Needed,
    ) -> Result<Files, ExchangeError> {
        let ours = self.store(offered).await?;
        let others = self.peers.others();
        let reached = others.iter().filter(|node| self.peers.is_up(**node));
        let asked = reached.map(|node| self.send(*node, &ours)).collect();
        let patience = if needed == Needed::Quorum { MINORITY_TIMEOUT } else { ANSWER_TIMEOUT };
        let answers = collect(asked, self.peers.me(), &self.peers.quorum(), patience).await;
        let is_enough = match needed {
            Needed::Quorum => answers.has_quorum,
            Needed::AllMembers => answers.values.len() == others.len(),
        };
        let mut all = ours.clone();
        for theirs in answers.values {
            if theirs != all {
                all = self.store(theirs).await?;
            }
        }
        if is_enough { Ok(all) } else { Err(ExchangeError::TooFew) }
    }
}

struct Answers<T> {
    values: Vec<T>,
    has_quorum: bool,
}

/// Waits for every node that answers in time, because one node of a bare quorum may have lost its disk.
async fn collect<T>(
    mut asked: FuturesUnordered<impl Future<Output = Option<(NodeId, T)>>>,
    me: NodeId,
    quorum: &QuorumSet,
    minority_timeout: Duration,
) -> Answers<T> {
    let mut answered = vec![me];
    let mut values = Vec::new();
    loop {
        let has_quorum = quorum.is_met(|node| answered.contains(&node));
        let limit = if has_quorum { minority_timeout } else { ANSWER_TIMEOUT };
        let Ok(Some(answer)) = timeout(limit, asked.next()).await else {
            return Answers { values, has_quorum };
        };
        if let Some((node, value)) = answer {
            answered.push(node);
            values.push(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy)]
    enum Reply {
        Soon,
        Late,
        Never,
        Failure,
    }
    use Reply::{Failure, Late, Never, Soon};

    /// Node 1 of three voters asks nodes 2 and 3, and the learner 4. Returns who has answered.
    async fn ask(replies: [Reply; 3], minority_timeout: Duration) -> (Vec<u64>, bool) {
        let answer = async |(node, reply): (u64, Reply)| {
            match reply {
                Soon => {}
                Late => tokio::time::sleep(Duration::from_millis(20)).await,
                Never => std::future::pending().await,
                Failure => return None,
            }
            Some((NodeId(node), node))
        };
        let asked = (2..).zip(replies).map(answer).collect();
        let quorum = QuorumSet::of([1, 2, 3].map(NodeId));
        let answers = collect(asked, NodeId(1), &quorum, minority_timeout).await;
        (answers.values, answers.has_quorum)
    }

    #[tokio::test]
    async fn rule_115_an_exchange_needs_a_quorum_and_gives_the_others_some_time() {
        assert_eq!(ask([Soon, Late, Failure], Duration::from_mins(1)).await, (vec![2, 3], true));
        assert_eq!(ask([Never, Late, Never], Duration::ZERO).await, (vec![3], true));
        assert_eq!(ask([Failure, Failure, Soon], Duration::ZERO).await, (vec![4], false));
    }
}
