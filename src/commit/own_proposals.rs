//! Proposes the daemon's own commands to the Raft log, and waits for the *verdict*, the log's decision to accept or
//! refuse one. Unlike a program's COMMIT, these waits end as soon as no quorum answers.

use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::mpsc;

use super::consensus::contact::SILENCE_POLL_INTERVAL;
use super::consensus::propose::Event;
use super::consensus::wait_limit::WaitLimit;
use super::database::Shared;
use super::errors::unavailable;
use litefs_py_base::TransactionId;
use litefs_py_base::transfer::TransferError;
use litefs_py_logic::cluster::{Command, Verdict};

/// The outcome of a proposal whose wait has ended early. The proposer tries to cancel a proposal that has no verdict
/// yet, but it may be committed nevertheless. [`Self::is_accepted`] tells once the verdict has come.
#[derive(Debug, Clone, Default)]
pub struct UnconfirmedProposal(Arc<OnceLock<bool>>);

impl UnconfirmedProposal {
    /// A proposal that the log has accepted, but that this node does not show yet.
    pub(crate) fn already_accepted() -> Self {
        Self(Arc::new(OnceLock::from(true)))
    }

    /// Whether the log has accepted the proposal, or `None` while that is still open.
    pub fn is_accepted(&self) -> Option<bool> {
        self.0.get().copied()
    }
}

impl From<UnconfirmedProposal> for TransferError {
    fn from(_: UnconfirmedProposal) -> Self {
        unavailable("no quorum answered in time, and the outcome is open")
    }
}

/// Proposes the daemon's own commands. It waits for each verdict, but gives up as soon as no quorum answers.
#[derive(Clone, Copy)]
pub struct OwnProposals<'a> {
    shared: &'a Arc<Shared>,
}

impl<'a> OwnProposals<'a> {
    pub(crate) fn new(shared: &'a Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Tells the cluster that it can drop the *records*, the logged changes of files, up to the log entry `index`. They
    /// have been *folded*, that is, written into the database of directories and files.
    ///
    /// A refusal is no error: the records are then only kept longer, and the caller's next round proposes this again.
    pub async fn commit_folded(self, index: u64, timeout: Duration) -> Result<(), TransferError> {
        if !self.shared.has_recent_quorum() {
            return Err(unavailable("no quorum answers in time"));
        }
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let on_silence = sender.clone();
        // Nobody listens for a verdict that comes late.
        let on_event = Box::new(move |_, event| _ = sender.send(event));
        let make_command = |id| Command::Folded { id, index };
        self.shared.proposer.submit_external(make_command, WaitLimit::after(timeout), on_event);
        // This task ends the wait like a timeout, as soon as no quorum answers.
        let shared = Arc::clone(self.shared);
        let quorum_watch = self.shared.runtime.spawn(async move {
            while shared.has_recent_quorum() {
                tokio::time::sleep(SILENCE_POLL_INTERVAL).await;
            }
            let _ = on_silence.send(Event::TimedOut);
        });
        let event = receiver.recv().await;
        quorum_watch.abort();
        match event {
            Some(Event::Verdict { .. }) => Ok(()),
            _ => Err(UnconfirmedProposal::default().into()),
        }
    }

    /// Proposes the command that `make_command` builds for a new id, and blocks until its verdict. It gives up at
    /// `timeout`, or when no quorum answers. An accepted transaction is applied from the log, like another node's.
    pub(crate) fn verdict_on(
        self,
        make_command: impl FnOnce(TransactionId) -> Command,
        timeout: Duration,
    ) -> Result<Verdict, UnconfirmedProposal> {
        let (sender, receiver) = std::sync::mpsc::channel();
        let undecided = UnconfirmedProposal::default();
        let is_accepted = Arc::clone(&undecided.0);
        let on_event = move |_, event| {
            // The final event may come after this call has given up, so it is also stored for the holder of
            // `undecided`.
            let _ = match event {
                Event::Verdict { verdict: Verdict::Accepted { .. }, .. } => is_accepted.set(true),
                Event::Verdict { .. } | Event::NotProposed => is_accepted.set(false),
                Event::TimedOut => Ok(()),
            };
            let _ = sender.send(event);
        };
        self.shared.proposer.submit_external(
            make_command,
            WaitLimit::after(timeout),
            Box::new(on_event),
        );
        loop {
            match receiver.recv_timeout(SILENCE_POLL_INTERVAL) {
                Ok(Event::Verdict { verdict, .. }) => return Ok(verdict),
                Err(RecvTimeoutError::Timeout) if self.shared.has_recent_quorum() => {}
                _ => return Err(undecided),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TIMEOUT, TestNode};
    use std::sync::atomic::Ordering;

    #[test]
    fn nothing_is_proposed_without_a_quorum() {
        let node = TestNode::serving();
        let commit =
            || node.runtime.block_on(node.databases.own_proposals().commit_folded(0, TIMEOUT));
        node.group.in_touch.store(false, Ordering::SeqCst);
        assert!(matches!(commit(), Err(TransferError::Unavailable(_))));
        assert!(node.group.proposed.lock().is_empty());
        node.group.in_touch.store(true, Ordering::SeqCst);
        commit().unwrap();
        assert!(matches!(node.group.proposed.lock()[..], [Command::Folded { index: 0, .. }]));
    }
}
