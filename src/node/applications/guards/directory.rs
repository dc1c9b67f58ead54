//! Makes sure that an application's directory passes cleanly from one instance of the application to the next.
//!
//! An *instance* is one run of the application on one machine. The *guard*, the process that supervises it there, keeps
//! sending a [`Report`] of its state to this node, which passes it on to the Raft leader. The leader answers with a
//! [`Grant`] if the instance may run. A grant's number, the *epoch*, is the index of its log entry. When the grant
//! changes hands, the nodes take three steps, each while they handle a report:
//!
//! 1. [`Guards::replicate_last_writes`]: before the old node tells the leader that its instance has stopped, it commits
//!    what that instance wrote last.
//! 2. [`Guards::fence`]: before the leader gives the new node the grant, it demands a *fence*. The node revokes the
//!    write access of all file handles that are open in the directory, and repeats the report with its confirmation.
//! 3. [`Guards::shared_preparation`]: before the new instance starts, its node catches up with the log, and frees the
//!    old instance's file locks.
//!
//! If no instance follows, [`Guards::refuse_late_writes`] shuts the old one out instead.
//!
//! [`Guards`] is this node's state for all its guards. Its `coordinator` has the applications as this node has applied
//! them from the log. A directory has SQLite databases and ordinary files, which are replicated separately, so the
//! steps act on both `context.databases` and `files.epochs`. `preparations` keeps the last step 3 of each application.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::time::timeout;

use super::{CATCH_UP_TIMEOUT, ForEpoch, Guards, Result};
use crate::applications::messages::unavailable;
use litefs_py_base::applications::InstanceReport;
use litefs_py_logic::cluster::applications::{Applications, FenceConfirmation, Grant, Report};

/// The work that prepares an application's directory for an epoch. Several reports can await the same work. The error
/// says what is in the way.
pub(super) type Preparation = Shared<BoxFuture<'static, std::result::Result<(), String>>>;

impl Guards {
    /// If the report gives up this node's grant, waits until a quorum has the stopped instance's last writes. The leader
    /// releases the grant on this report, and the next instance must find those writes.
    pub(super) async fn replicate_last_writes(&self, report: &Report) -> Result<()> {
        let applications = self.coordinator.applications();
        let Some(application) = applications.get(&report.name) else { return Ok(()) };
        // `Idle` means that no instance runs, and that the guard will use no epoch up to `last_epoch`.
        let InstanceReport::Idle { last_epoch, .. } = &report.instance else { return Ok(()) };
        let is_given_up = |grant: &Grant| grant.epoch <= *last_epoch;
        let Some(grant) = application.grant_on(report.node).filter(is_given_up) else {
            return Ok(());
        };
        // First commit the writes to ordinary files. That runs on a thread of its own, because it must not be cancelled
        // halfway when this future is dropped.
        let files = Arc::clone(&self.files);
        let directory = application.options.directory.clone();
        let task = tokio::task::spawn_blocking(move || {
            futures::executor::block_on(files.epochs.publish_directory(&directory))
        });
        let published = task.await.map_err(|error| unavailable(&error))?;
        published.map_err(|error| unavailable(&error))?;
        // With the option write-behind, the instance's changes have returned before a quorum had them. Wait for those
        // too.
        self.write_behind.settle_epoch(grant.epoch).await
    }

    /// Fences the handles in the directory of the application `name`, so that no earlier instance overwrites what a
    /// later one writes. Returns the confirmation for the leader.
    ///
    /// The leader demands the fence for one state of the application, which it names by the `index` of the log entry
    /// that last changed the application. So this first waits until this node has applied that entry. It returns `None`
    /// if the application has changed again since, and the leader then demands another fence.
    ///
    /// The caller holds `report_lock`, which keeps the guard's next report waiting.
    pub(super) async fn fence(
        &self,
        name: &str,
        index: u64,
        report_lock: &Arc<tokio::sync::OwnedMutexGuard<()>>,
    ) -> Result<Option<FenceConfirmation>> {
        let has_reached = |applications: &Applications| {
            applications.get(name).is_some_and(|application| application.index >= index)
        };
        let reached = timeout(CATCH_UP_TIMEOUT, self.coordinator.until(has_reached)).await;
        let applications = reached.map_err(|_| unavailable("this node is behind its leader"))?;
        let Some(application) =
            applications.get(name).filter(|application| application.index == index)
        else {
            return Ok(None);
        };
        let directory = application.options.directory.clone();
        let report_lock = Arc::clone(report_lock);
        let files = Arc::clone(&self.files);
        let databases = Arc::clone(&self.context.databases);
        let fence = move || {
            // The thread goes on if this future is dropped, so it has to keep the next report out by itself.
            let _report_lock = report_lock;
            files.epochs.fence_directory(&directory).map_err(|error| unavailable(&error))?;
            Result::Ok(databases.fence_directory(&directory))
        };
        // Transactions with a lower id may have come through a handle that is now fenced.
        let first_unfenced_transaction =
            tokio::task::spawn_blocking(fence).await.map_err(|error| unavailable(&error))??;
        Ok(Some(FenceConfirmation { index, first_transaction: first_unfenced_transaction }))
    }

    /// Returns the preparation of the directory for `epoch`, and creates it at the first call. It waits until this node
    /// has applied the commits of earlier instances, so that the new one reads no old data. Then it frees their file
    /// locks.
    ///
    /// All reports of an epoch share one preparation. A report can still be on its way when the instance starts, and a
    /// second preparation would free the locks that the instance has taken.
    pub(super) fn shared_preparation(&self, report: &Report, epoch: u64) -> Preparation {
        let mut preparations = self.preparations.lock();
        if let Some(existing) =
            preparations.get(&report.name).filter(|existing| existing.epoch == epoch)
        {
            return existing.value.clone();
        }
        let files = Arc::clone(&self.files);
        let databases = Arc::clone(&self.context.databases);
        let directory = report.options.directory.clone();
        let every_machine = report.every_machine;
        let prepare = async move {
            // The epoch is the log index of the grant, which follows all commits of earlier epochs.
            databases.visibility().until_directory_shows(&directory, epoch).await;
            // If the application runs on every machine, the locks belong to the other instances, and have to stay.
            if every_machine {
                return Ok(());
            }
            files.epochs.begin_epoch(&directory).await.map_err(|error| error.to_string())
        };
        let preparation = prepare.boxed().shared();
        preparations.insert(report.name.clone(), ForEpoch { epoch, value: preparation.clone() });
        preparation
    }

    /// Makes sure that no earlier instance changes the ordinary files of a stopped application.
    ///
    /// A change of such an instance may still be on its way to the Raft log. `begin_epoch` commits a transaction that
    /// frees the directory's locks, and the log then refuses each change of files that was built before that
    /// transaction. So this calls it although no epoch begins. A read-only node cannot commit the transaction, and does
    /// nothing.
    pub async fn refuse_late_writes(&self, directory: &str) -> Result<()> {
        if self.context.databases.shared().is_read_only() {
            return Ok(());
        }
        self.files.epochs.begin_epoch(directory).await.map_err(|error| unavailable(&error))
    }
}
