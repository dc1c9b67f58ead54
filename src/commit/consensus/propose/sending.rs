//! The task that sends one proposal to the Raft leader, until the log has a *verdict* on it: accepted or refused.
//!
//! The [`Proposer`] puts this node's transactions into the log. It keeps the id of each one in `undecided`. When the
//! verdict is applied, the id is removed from there, and `decided` wakes the task. `group` is the Raft cluster, and
//! `contact` tracks whether a quorum answers.
//!
//! If no verdict comes, or the leader changes, the task sends the same command again. That is always safe, because the
//! state machine never judges an id twice.
//!
//! A command that was sent cannot be taken back. To give it up, the task proposes [`Command::Abandon`] for the same id,
//! and whichever of the two comes first in the log decides the verdict. So an outcome can be unknown for a while, but
//! not for ever. [`SendingEnd`] has the reasons to give up.

use std::pin::pin;
use std::sync::Weak;
use std::time::Duration;

use futures::future::FutureExt;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::Proposer;
use crate::consensus::group::{GroupError, Leadership, unless_changed};
use crate::consensus::rpc::ProposeCall;
use crate::consensus::stage::{STAGING_TIMEOUT, StagedPayload};
use crate::consensus::wait_limit::WaitLimit;
use crate::settings::{CALL_TIMEOUT, STALL_TIMEOUT};
use litefs_py_base::{NodeId, TransactionId};
use litefs_py_logic::cluster::Command;
use litefs_py_mesh::Call;

/// The delay before a retry, when the leader did not accept a proposal.
const DELAY_AFTER_ERROR: Duration = Duration::from_millis(20);

/// A proposal is repeated after this long if the leader has taken it and there is no verdict, or if there is no leader.
const DELAY_WITHOUT_VERDICT: Duration = Duration::from_secs(1);

/// While no quorum answers, a proposal waits for one, but is repeated after this long. If the transaction is *staged*,
/// that is, sent as a separate file because it is large, that keeps the file from expiring.
const DELAY_WITHOUT_QUORUM: Duration = Duration::from_mins(1);

/// How often the contact with the leader is checked, to notice that a proposal has stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why the task has stopped sending a command.
enum SendingEnd {
    /// The verdict has come.
    Decided,
    /// The calling program has lost a file lock ([`WaitLimit::may_propose`]). It goes on waiting for the verdict.
    LostLock,
    /// A leader that this node can reach does not commit the proposal. The caller goes on waiting for the verdict.
    Stalled,
    /// The [`WaitLimit`] is reached, because the calling program is killed or a timeout has passed. The caller has been
    /// told so, and no longer waits.
    TimedOut,
}

impl Proposer {
    /// Proposes the command, and then its abandonment if that is needed, until there is a verdict. `limit_reached` is the
    /// future of `limit.until_reached()`, which the caller may have started earlier.
    pub(super) async fn send_or_abandon(
        &self,
        id: TransactionId,
        command: &Command,
        decided: &Notify,
        limit: &WaitLimit,
        limit_reached: impl Future<Output = ()>,
    ) {
        // When the limit is reached, this future sends `Event::TimedOut` to the caller. It is polled for as long as the
        // caller waits.
        let mut time_out_caller = pin!(limit_reached.map(|()| self.time_out(id)));

        // First send the command.
        let end = tokio::select! {
            biased;
            end = self.send_until_decided(id, command, decided, || limit.may_propose()) => end,
            () = &mut time_out_caller => SendingEnd::TimedOut,
            () = self.until_stalled() => SendingEnd::Stalled,
        };
        let does_caller_wait = match end {
            SendingEnd::Decided => return,
            SendingEnd::TimedOut => false,
            SendingEnd::LostLock | SendingEnd::Stalled => true,
        };

        // Then send its abandonment, which needs no file lock.
        let abandon = Command::Abandon { id };
        let mut abandoning = pin!(self.send_until_decided(id, &abandon, decided, || true));
        if does_caller_wait {
            tokio::select! {
                biased;
                _decided = &mut abandoning => return,
                () = time_out_caller => {}
            }
        }
        // The caller has timed out, and the abandonment goes on without it.
        abandoning.await;
    }

    /// Returns when this node has had contact with a leader for [`STALL_TIMEOUT`] without a break. A proposal that has no
    /// verdict by then may never get one, for example because the leader cannot store the file of a large transaction.
    async fn until_stalled(&self) {
        let mut in_touch_for = Duration::ZERO;
        while in_touch_for < STALL_TIMEOUT {
            sleep(STALL_CHECK_INTERVAL).await;
            in_touch_for += STALL_CHECK_INTERVAL;
            if !self.group.has_quorum_contact() {
                in_touch_for = Duration::ZERO;
                self.contact.until_quorum_returns().await;
            }
        }
    }

    /// Sends the command to the current leader, again and again, until there is a verdict or its program has lost a file
    /// lock.
    async fn send_until_decided(
        &self,
        id: TransactionId,
        command: &Command,
        decided: &Notify,
        still_has_lock: impl Fn() -> bool,
    ) -> SendingEnd {
        let mut leadership = self.group.leadership();
        while self.undecided.lock().contains_key(&id) {
            if !still_has_lock() {
                return SendingEnd::LostLock;
            }
            // The file of a large transaction is removed after a while if no log entry names it, unless it is renewed.
            if let Some(staged) =
                command.single_commit().and_then(|it| StagedPayload::from_payload(&it.payload))
            {
                staged.postpone_removal(&self.group);
            }
            let latest = *leadership.borrow_and_update();
            // Send the command once, and choose how long to wait before the next attempt.
            let delay = match latest.leader {
                None => DELAY_WITHOUT_VERDICT,
                Some(leader) => {
                    // A frozen leader never answers, so the call is cancelled when there is a new one.
                    match unless_changed(&mut leadership, self.send_once(leader, latest, command))
                        .await
                    {
                        Ok(()) => DELAY_WITHOUT_VERDICT,
                        Err(error) => {
                            tracing::debug!(%id, leader = leader.0, %error, "the leader did not accept a proposal");
                            DELAY_AFTER_ERROR
                        }
                    }
                }
            };
            let pause = async {
                sleep(delay).await;
                // This returns at once while a quorum answers. Without one, repeating the command is useless.
                let _ended_by_time =
                    timeout(DELAY_WITHOUT_QUORUM, self.contact.until_quorum_returns()).await;
            };
            tokio::select! {
                biased;
                () = decided.notified() => {}
                // After an error, the group is stopping, and only the verdict can come.
                Ok(()) = leadership.changed() => {}
                () = pause => {}
            }
        }
        SendingEnd::Decided
    }

    /// Sends the command once to the leader, for the term of `leadership`.
    async fn send_once(
        &self,
        leader: NodeId,
        leadership: Leadership,
        command: &Command,
    ) -> Result<(), GroupError> {
        if leader == self.group.own_id() {
            // The leader's arbiter of the write locks has to know of each proposal, and passes it on to Raft.
            let arbiter = self.arbiter.get().and_then(Weak::upgrade);
            let arbiter = arbiter.ok_or(GroupError::Starting)?;
            return arbiter.propose(leadership.term, command.clone()).await;
        }
        // A new leader fetches a staged file before it answers.
        let staged = command
            .single_commit()
            .and_then(|commit| StagedPayload::from_payload(&commit.payload))
            .is_some();
        let limit = if staged { STAGING_TIMEOUT } else { CALL_TIMEOUT };
        ProposeCall::call(&*self.group, leader, &(leadership.term, command.clone()), limit).await
    }
}
