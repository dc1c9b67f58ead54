//! A value that is merged, stored, and exchanged with a quorum.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use litefs_py_base::{NodeId, QuorumSet};
use litefs_py_members::Peers;

pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub type StoreError = Box<dyn Error + Send + Sync>;

/// How a value is merged, stored and sent. The result of merging must not depend on the order, or on repetitions.
pub trait Kind: Send + Sync + 'static {
    type Value: Default + PartialEq + Send + Sync + 'static;

    /// What messages call the value.
    const NAME: &'static str;

    /// How long an exchange waits for a further member, once a quorum has answered.
    const MINORITY_TIMEOUT: Duration = Duration::from_secs(2);

    /// Merges `offered` into this node's value, and returns the result once that is durable. Blocks.
    fn store(&self, offered: Self::Value) -> Result<Self::Value, StoreError>;

    /// Has another node store `value`, and returns all that it knows. `None`: it may not have stored it.
    fn send(
        peers: &Peers,
        node: NodeId,
        value: &Self::Value,
    ) -> impl Future<Output = Option<Self::Value>> + Send;
}

#[derive(Debug, thiserror::Error)]
pub enum ShareError {
    #[error("no quorum has stored {0}; are the nodes up, and do they run this version?")]
    NoQuorum(&'static str),
    #[error("cannot store {0} in the data directory: {1}")]
    Store(&'static str, StoreError),
}

pub struct SharedValue<K> {
    peers: Peers,
    pub kind: Arc<K>,
    /// Held while the value is stored. So a disk that hangs blocks only one thread.
    storing: Arc<tokio::sync::Mutex<()>>,
}

impl<K> Clone for SharedValue<K> {
    fn clone(&self) -> Self {
        let Self { peers, kind, storing } = self;
        Self { peers: peers.clone(), kind: Arc::clone(kind), storing: Arc::clone(storing) }
    }
}

impl<K: Kind> SharedValue<K> {
    pub fn new(peers: &Peers, kind: K) -> Self {
        Self { peers: peers.clone(), kind: Arc::new(kind), storing: Arc::default() }
    }

    /// Stores a value on this node alone, and returns all that this node knows.
    pub async fn store(&self, offered: K::Value) -> Result<K::Value, ShareError> {
        let turn = Arc::clone(&self.storing).lock_owned().await;
        let kind = Arc::clone(&self.kind);
        let stored = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            kind.store(offered)
        });
        let stored = stored.await.unwrap_or_else(|error| Err(error.into()));
        stored.map_err(|why| ShareError::Store(K::NAME, why))
    }

    /// Rule 115: gives all members in reach what this node knows, and stores what they know. It fails unless a quorum has
    /// taken part. So what this node knew before survives the loss of a machine, and no later exchange misses it.
    pub async fn exchange(&self) -> Result<K::Value, ShareError> {
        let ours = self.store(K::Value::default()).await?;
        let quorum = self.peers.quorum();
        let asked = FuturesUnordered::new();
        for node in self.peers.others().into_iter().filter(|node| self.peers.is_up(*node)) {
            let answer = K::send(&self.peers, node, &ours);
            asked.push(async move { Some((node, answer.await?)) });
        }
        let answers = collect(asked, self.peers.me(), &quorum, K::MINORITY_TIMEOUT).await;
        let mut all = ours;
        for theirs in answers.values {
            if theirs != all {
                all = self.store(theirs).await?;
            }
        }
        if answers.has_quorum { Ok(all) } else { Err(ShareError::NoQuorum(K::NAME)) }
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
