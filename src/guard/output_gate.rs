//! The guard's side of the output gate, for the clients of this machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::node::Node;
use litefs_py_base::applications::{ApplicationError, SettleRequest, Settled};
use litefs_py_base::engine::BoxedFuture;
use litefs_py_mesh::output_gate::{Counters, OutputGate};

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Reads the node's counters, and asks the node only while a change is pending. All connections share one request.
pub struct GuardGate {
    node: Arc<dyn Node>,
    pub epoch: u64,
    counters: Counters,
    /// The node's last answer.
    confirmed: watch::Sender<u64>,
    asking: Mutex<()>,
    /// The guard no longer has this grant, so it does not wait for a node that has no quorum.
    has_ended: AtomicBool,
}

impl GuardGate {
    pub fn new(node: Arc<dyn Node>, epoch: u64, counters: Counters) -> Arc<Self> {
        Arc::new(Self {
            node,
            epoch,
            counters,
            confirmed: watch::Sender::new(0),
            asking: Mutex::new(()),
            has_ended: AtomicBool::new(false),
        })
    }

    pub fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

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
                    sleep(RETRY_DELAY).await;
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
            tokio::select! {
                biased;
                is_settled = is_confirmed => is_settled,
                is_settled = self.ask_until_settled(mark) => is_settled,
            }
        })
    }
}
