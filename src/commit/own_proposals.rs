//! Proposes the daemon's own commands, which no program has written into a database.

use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::mpsc;

use super::consensus::contact::SILENCE_POLL_INTERVAL;
use super::consensus::propose::Event;
use super::consensus::wait_limit::WaitLimit;
use super::database::Shared;
use super::unavailable::unavailable;
use litefs_py_base::TransactionId;
use litefs_py_base::transfer::TransferError;
use litefs_py_logic::cluster::{Command, Verdict};

/// A proposal that had no verdict when the wait for it ended. It is being given up, and may be committed nevertheless.
#[derive(Debug, Clone, Default)]
pub struct Undecided(Arc<OnceLock<bool>>);

impl Undecided {
    /// A proposal that the log has accepted, but that this node does not show yet.
    pub(crate) fn accepted() -> Self {
        Self(Arc::new(OnceLock::from(true)))
    }

    /// Whether the log has accepted the proposal, or `None` while that is still open.
    pub fn is_accepted(&self) -> Option<bool> {
        self.0.get().copied()
    }
}

impl From<Undecided> for TransferError {
    fn from(_: Undecided) -> Self {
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

    /// Tells the cluster that the tree contains all changes of files that the log has as separate records up to the entry
    /// `index`, so that the state machine can drop those.
    pub async fn commit_folded(self, index: u64, timeout: Duration) -> Result<(), TransferError> {
        if !self.shared.hears_majority() {
            return Err(unavailable("no quorum answers in time"));
        }
        let (tell, mut told) = mpsc::unbounded_channel();
        let on_silence = tell.clone();
        // Nobody listens for a verdict that comes late.
        let on_event = Box::new(move |_, event| _ = tell.send(event));
        let make = |id| Command::Folded { id, index };
        self.shared.proposer.submit_from_outside(make, WaitLimit::after(timeout), on_event);
        let shared = Arc::clone(self.shared);
        let watch = self.shared.runtime.spawn(async move {
            while shared.hears_majority() {
                tokio::time::sleep(SILENCE_POLL_INTERVAL).await;
            }
            let _ = on_silence.send(Event::TimedOut);
        });
        let event = told.recv().await;
        watch.abort();
        match event {
            Some(Event::Verdict { .. }) => Ok(()),
            _ => Err(Undecided::default().into()),
        }
    }

    /// Proposes a command whose pages are not in this node's files, and blocks until its verdict.
    pub(crate) fn verdict_on(
        self,
        make: impl FnOnce(TransactionId) -> Command,
        timeout: Duration,
    ) -> Result<Verdict, Undecided> {
        let (tell, told) = std::sync::mpsc::channel();
        let undecided = Undecided::default();
        let is_accepted = Arc::clone(&undecided.0);
        let on_event = move |_, event| {
            // Each proposal has one final event, for which this call may no longer wait.
            let _ = match event {
                Event::Verdict { verdict: Verdict::Accepted { .. }, .. } => is_accepted.set(true),
                Event::Verdict { .. } | Event::NotProposed => is_accepted.set(false),
                Event::TimedOut => Ok(()),
            };
            let _ = tell.send(event);
        };
        self.shared.proposer.submit_from_outside(
            make,
            WaitLimit::after(timeout),
            Box::new(on_event),
        );
        loop {
            match told.recv_timeout(SILENCE_POLL_INTERVAL) {
                Ok(Event::Verdict { verdict, .. }) => return Ok(verdict),
                Err(RecvTimeoutError::Timeout) if self.shared.hears_majority() => {}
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
