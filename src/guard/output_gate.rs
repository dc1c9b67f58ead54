//! The *output gate* of `--write-behind`, which lets the application's writes return before a quorum has them. The gate
//! holds the application's answers until a quorum has the writes before them, so no client hears of one that may be lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::node::Node;
use litefs_py_base::applications::{ApplicationError, SettleRequest, Settled};
use litefs_py_base::engine::BoxedFuture;
use litefs_py_mesh::output_gate::{CountersReader, OutputGate};

const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The output gate for the clients of the instance on this machine.
///
/// The node counts the changes that the application has *made*, and those that are *settled*, which means that a quorum
/// has them. When an answer of the instance arrives, its relay notes `made` as the answer's `mark`. The answer
/// goes on to the client when `settled` has reached that mark. The gate asks the node only while a change is
/// unsettled, and all connections share one request.
pub struct GuardGate {
    node: Arc<dyn Node>,
    /// The epoch of the instance whose answers it holds.
    pub epoch: u64,
    /// The node's two counts, which can be read without a request.
    counters: CountersReader,
    /// The count of settled changes in the node's last answer.
    confirmed: watch::Sender<u64>,
    /// It is held by the one connection that is asking the node.
    asking: Mutex<()>,
    /// The guard no longer has this grant, so it does not wait for a node that has no quorum.
    has_ended: AtomicBool,
}

impl GuardGate {
    pub fn new(node: Arc<dyn Node>, epoch: u64, counters: CountersReader) -> Arc<Self> {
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
            // Another connection may be asking the node already, and its answer can cover this mark too.
            tokio::select! {
                biased;
                is_settled = is_confirmed => is_settled,
                is_settled = self.ask_until_settled(mark) => is_settled,
            }
        })
    }
}
