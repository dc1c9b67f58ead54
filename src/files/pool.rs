//! A bounded number of threads for work that blocks. A task that waits for one of them occupies no thread itself, so
//! waiters cannot use the threads up.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::error::{FileError, Result};

const THREADS: usize = 4;

/// A limit on how many blocking threads of the node's runtime one kind of work uses. Its clones share the limit.
#[derive(Clone)]
pub struct Pool {
    runtime: Handle,
    threads: Arc<Semaphore>,
}

impl Pool {
    pub fn new(runtime: &Handle) -> Self {
        Self { runtime: runtime.clone(), threads: Arc::new(Semaphore::new(THREADS)) }
    }

    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let thread = Arc::clone(&self.threads).acquire_owned().await;
        let run = move || {
            let _thread = thread;
            work()
        };
        self.runtime.spawn_blocking(run).await.map_err(|_| FileError::unavailable())
    }

    /// Like [`Self::run`], for work that may fail.
    pub async fn try_run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run(work).await?
    }

    /// Like [`Self::run`], for work that nobody waits for.
    pub fn start(&self, work: impl FnOnce() + Send + 'static) {
        let pool = self.clone();
        self.runtime.spawn(async move { pool.run(work).await });
    }
}
