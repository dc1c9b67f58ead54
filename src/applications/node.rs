//! What this crate needs of its caller: this machine's node, and somebody to whom it shows its progress.

use std::path::Path;

use serde::de::DeserializeOwned;

use crate::error::Error;
use litefs_py_api::{Client, Request};
use litefs_py_backup::Moment;
use litefs_py_base::engine::BackupRequest;
use litefs_py_guard::GuardError;
use litefs_py_restore::{Mount, Source};

/// The node on this machine, with its mount and its backup.
pub trait Node: Send + Sync {
    /// A client of its API.
    fn client(&self) -> Result<Client, Error>;

    /// The mount, once it shows all that is committed.
    fn mount(&self) -> Result<Mount, Error>;

    /// Brings the backup up to date.
    fn back_up(&self, request: &BackupRequest) -> Result<(), Error>;

    /// Waits until one target has all that is committed below this path, and returns that target's moment.
    fn back_up_moment(&self, root: &Path) -> Result<Moment, Error>;

    /// The target from which a restore to this time reads.
    fn backup_at(&self, at_ms: i64) -> Result<Source, Error>;

    /// The first target that `suits`. If none does and one could not be read, that is the error.
    fn backup_that(
        &self,
        suits: &mut dyn FnMut(&Source) -> Result<bool, Error>,
    ) -> Result<Option<Source>, Error>;
}

impl dyn Node {
    /// Sends a request, and blocks until its answer.
    pub(crate) fn ask<R: Request<Answer: DeserializeOwned>>(
        &self,
        request: &R,
    ) -> Result<R::Answer, Error> {
        let client = self.client()?;
        Ok(block_on(async { Ok(client.send(request).await) })??)
    }
}

/// Shows how the work goes on.
pub trait Observer: Sync {
    /// A line that stays.
    fn tell(&self, line: &str);

    /// A text that replaces the last one. An empty text removes it.
    fn progress(&self, text: &str);

    /// Shows a step with the time that it has taken, until the result is dropped.
    fn step(&self, text: String) -> Box<dyn Send>;

    /// Many threads call this during a copy.
    fn copying(&self, label: &str, done_bytes: u64, all_bytes: u64);

    /// Ends the process at once, whatever its other threads are doing.
    fn abort(&self, why: &str) -> !;
}

/// Runs asynchronous work of the crate `guard` on this thread.
pub fn block_on<T>(work: impl Future<Output = Result<T, GuardError>>) -> Result<T, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(GuardError::system("start"))?.block_on(work)?)
}
