//! Limits the time for which a COMMIT waits for its *verdict*, the Raft log's decision to accept or refuse it.
//!
//! By default there is no timeout, because an error could be reported for a transaction that is committed afterwards.
//! The wait then ends only when the waiting process is killed.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::lifecycle::Database;
use super::withheld::{CommitStage, JournalOperation, Withheld};
use crate::consensus::caller_watch::{CALLER_POLL_INTERVAL, Caller};
use crate::consensus::wait_limit::WaitLimit;
use crate::file_api::Errno;
use crate::settings::Settings;

/// How long a COMMIT may wait for its verdict. `None` is no limit.
///
/// | The COMMIT's last operation | By default | If the operator has set `commit_timeout` |
/// |---|---|---|
/// | A write to the WAL | No limit | `commit_timeout` |
/// | The end of a rollback journal | No limit | `unlink_timeout` |
/// | None: the daemon's own transaction, which keeps all readers out | `unlink_timeout` | `unlink_timeout` |
pub fn verdict_timeout(settings: &Settings, withheld: &Withheld) -> Option<Duration> {
    match withheld {
        Withheld::WalWrite { .. } => settings.commit_timeout,
        Withheld::Journal { operation: JournalOperation::NoJournal, .. } => {
            Some(settings.unlink_timeout)
        }
        Withheld::Journal { .. } => settings.directory_timeout(),
    }
}

impl Database {
    /// Returns what ends the wait of the process `pid` for a verdict: the timeout, or the death of the process. `pid`
    /// is 0 if the process is outside the daemon's PID namespace.
    pub(super) fn wait_limit(self: &Arc<Self>, pid: u32, timeout: Option<Duration>) -> WaitLimit {
        let this = Arc::clone(self);
        let until_killed = move || Arc::clone(&this).watch_or_interrupt(pid).boxed();
        WaitLimit { timeout, until_killed: Some(Arc::new(until_killed)), has_lost_lock: None }
    }

    /// Ends when the process is being killed. If `pid` is 0, the daemon cannot see the process's signals, so this never
    /// ends. It then keeps interrupting the writer while no quorum answers, which lets a killed one die.
    async fn watch_or_interrupt(self: Arc<Self>, pid: u32) {
        if pid != 0 {
            return self.shared.until_killed(Caller::Process(pid)).await;
        }
        loop {
            if !self.shared.has_recent_quorum() {
                self.interrupt_writer();
            }
            tokio::time::sleep(CALLER_POLL_INTERVAL).await;
        }
    }

    /// Answers the withheld operation with `EINTR`, so that a writer that has been killed can die. A live writer
    /// repeats its request.
    fn interrupt_writer(self: &Arc<Self>) {
        self.with_state(|state, deferred| {
            let withheld = state.commit_stage_mut().and_then(CommitStage::withheld);
            if let Some(reply) = withheld.and_then(Withheld::take_repeatable_reply) {
                deferred.answer_operation(reply, Err(Errno(libc::EINTR)));
            }
        });
    }
}
