//! The identity and the lease of a *worker*, the process that drives an [operation](super).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::POLL_INTERVAL;
use crate::context::{AppContext, Node, ProgressObserver};
use crate::error::Error;
use litefs_py_api::requests::{Json, Operate, Timeout};
use litefs_py_base::clock::since_boot;
use litefs_py_base::releases::{
    OperationAction as Action, OperationRequest, ReleaseHistory, WORKER_LEASE_MS,
};
use litefs_py_base::root_ticket::RootTicket;

pub const LEASE: Duration = Duration::from_millis(WORKER_LEASE_MS);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// This process's identity as a worker, with its connection to the node.
#[derive(Clone)]
pub struct Worker {
    node: Arc<dyn Node>,
    application: String,
    /// A random number, by which the cluster tells this worker from others.
    number: u32,
}

impl Worker {
    pub fn new(context: &AppContext<'_>) -> Self {
        Self {
            node: Arc::clone(&context.node),
            application: context.app_name.to_owned(),
            number: rand::random(),
        }
    }

    /// Sends one step, and returns the application's history after it. Only an offer needs a `ticket`.
    pub fn send(
        &self,
        action: Action,
        ticket: Option<&RootTicket>,
    ) -> Result<ReleaseHistory, Error> {
        let ticket = ticket.map(|ticket| ticket.secret().to_owned());
        let request = OperationRequest { worker: self.number, action, ticket };
        self.node.ask(&Operate {
            name: self.application.clone(),
            timeout: Timeout::MAX,
            body: Json(request),
        })
    }
}

/// The time for which the cluster leaves the operation to this process.
#[derive(Default)]
pub struct Lease {
    /// When it ends, in milliseconds of [`since_boot`].
    until_ms: AtomicU64,
    /// Whether the worker is changing the application's data.
    is_writing: AtomicBool,
}

impl Lease {
    /// Starts one thread that renews the lease, and one that ends the process if it runs out during a write. Both stop
    /// when the result is dropped.
    pub fn start(worker: Worker, name: &str, observer: &'static dyn ProgressObserver) -> Arc<Self> {
        let lease = Arc::new(Self::default());
        let (renewed, watched) = (Arc::downgrade(&lease), Arc::downgrade(&lease));
        std::thread::spawn(move || {
            std::thread::sleep(RENEW_INTERVAL);
            loop {
                let Some(lease) = renewed.upgrade() else { return };
                // After a failed renewal, the next round tries again.
                let _ = lease.renew(&worker);
                // The thread must not keep the lease alive while it sleeps.
                drop(lease);
                std::thread::sleep(RENEW_INTERVAL);
            }
        });
        let why = format!("the cluster cannot be reached, and takes the change of {name} back");
        std::thread::spawn(move || {
            while let Some(is_lost) = watched.upgrade().map(|lease| lease.is_lost_while_writing()) {
                if is_lost {
                    // The cluster is about to start the application, so this process must not change its data any more.
                    // `abort` ends it.
                    observer.abort(&why);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        });
        lease
    }

    /// Renews the lease. It counts from the moment of sending, because the answer may be delayed for any time.
    fn renew(&self, worker: &Worker) -> Result<(), Error> {
        let sent = since_boot();
        worker.send(Action::Renew, None)?;
        self.until_ms.fetch_max((sent + LEASE).as_millis() as u64, Ordering::SeqCst);
        Ok(())
    }

    /// Renews the lease, and runs `work`. The process exits if the lease runs out meanwhile.
    pub fn while_writing<T>(&self, worker: &Worker, work: impl FnOnce() -> T) -> Result<T, Error> {
        self.renew(worker)?;
        self.is_writing.store(true, Ordering::SeqCst);
        let done = work();
        self.is_writing.store(false, Ordering::SeqCst);
        Ok(done)
    }

    fn is_lost_while_writing(&self) -> bool {
        self.is_writing.load(Ordering::SeqCst)
            && since_boot() > Duration::from_millis(self.until_ms.load(Ordering::SeqCst))
    }
}
