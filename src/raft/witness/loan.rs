//! Borrows the witness's vote when the other node of a two-node cluster is lost, and gives it back afterwards.
//!
//! The witness is a third machine without data. It keeps a *record* that names the *holder* of its Raft vote, and nodes
//! change that record by a *swap* (compare-and-swap). No Raft message goes to the witness. Instead, the holder starts a
//! local *proxy*, which grants votes and acknowledges entries in the witness's name. So the holder commits without the
//! other node, its *partner*. One *loan* has these steps:
//!
//! 1. [`Loan::run`] waits until the [`Contact`] with the partner is `Lost`: the partner is dead, silent or far behind.
//! 2. [`Loan::borrow`] swaps this node into the record as the holder. The witness refuses that if another node holds
//!    the vote, if this node's log is outdated, or if this process is a *clone*, a running copy of the node's machine.
//! 3. [`Loan::hold`] runs the proxy until the contact is `Steady`: the partner has kept up with the log for a while. It
//!    then stops the proxy, and waits until the partner has all data. Meanwhile [`Loan::maintain_until_revoked`] ends the
//!    loan early if somebody else changes the record.
//! 4. [`Loan::give_back`] swaps the holder out of the record.
//!
//! The methods state the rules that keep the two nodes, A and B, from both leading. One rule concerns them all:
//! **a loan never expires.** Otherwise A could commit alone and die, and B could borrow and lead without those commits.

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::sleep;

use super::contact::Contact;
use super::link::{NoAnswer, WitnessLink};
use crate::blocking::blocking;
use crate::group::view::CoreState;
use crate::node::Inner;
use crate::types::entry_id;
use litefs_py_base::{EntryId, NodeId};
use litefs_py_witness::{Answer, LoanRefusal, Recognition, WitnessRecord};

/// Copies to the partner the *blocks*, the content of large files, that were written outside the log during a loan.
/// Yields whether that has succeeded.
pub type CopyBlocks<'a> = dyn Fn() -> BoxFuture<'a, bool> + Sync + 'a;

/// Why an attempt to borrow the vote has failed.
#[derive(Debug, thiserror::Error)]
enum BorrowError {
    #[error("this node began without a log")]
    Joining,
    #[error("the partner is back")]
    NotNeeded,
    #[error("this node's disk fails: {0}")]
    Disk(#[from] std::io::Error),
    #[error("the witness cannot write: {0}")]
    Fault(String),
    #[error(transparent)]
    Refused(#[from] LoanRefusal),
    #[error(transparent)]
    NoAnswer(#[from] NoAnswer),
}

/// The two other parties to a loan of this node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LoanParties {
    /// The witness's id as a Raft voter.
    pub witness: NodeId,
    pub partner: NodeId,
}

/// Whether a partner whose log matches up to `matched` has caught up enough for this node to give the vote back.
///
/// **The partner needs `last_entry`,** the end of this node's log when the proxy stopped, or it could borrow next and
/// lead without what this node has committed alone. **It also needs an entry of this leader's `term`.** After a restart
/// of A, the new proxy has acknowledged nothing yet, but B may still lack what A committed alone before. And without
/// such an entry, B could borrow and be elected in A's term, which would then have two leaders.
fn has_reached(matched: Option<EntryId>, last_entry: Option<EntryId>, term: u64) -> bool {
    matched >= last_entry && matched.is_some_and(|entry| entry.term == term)
}

/// Borrows the vote and gives it back, for one witness and one partner.
pub struct Loan<'a> {
    pub node: &'a Inner,
    /// The connection to the witness. All delays here are derived from its `base_delay`, 0.5 s by default.
    pub link: &'a WitnessLink,
    pub parties: LoanParties,
    /// How well this node works with its partner, as the failure detector publishes it.
    pub contact: &'a watch::Sender<Contact>,
}

impl Loan<'_> {
    /// Waits until a loan is needed, holds and ends it, and repeats that forever.
    pub async fn run(&self, copy_blocks: &CopyBlocks<'_>) {
        // The last failure that was logged, so that a lasting one is logged once.
        let mut logged = String::new();
        loop {
            tokio::select! {
                () = self.wait_for_contact(Contact::Lost) => {}
                // The record can also name this node without a loan in progress: an earlier process of this node has
                // borrowed the vote, or a swap has arrived late. The steps below then give the vote back properly.
                _ = self.link.wait_for_record(|record| self.is_holder(record)) => {}
            }

            let loan_record = match self.borrow().await {
                Ok(record) => record,
                Err(error) => {
                    let text = error.to_string();
                    if text != logged && !matches!(error, BorrowError::NotNeeded) {
                        tracing::warn!(%error, "cannot borrow the witness's vote");
                        logged = text;
                    }
                    sleep(self.link.base_delay).await;
                    // Once the need for the vote is over, the same failure is worth logging again.
                    let last_answer = self.link.last_answer().ok();
                    if !self.is_needed(last_answer.as_ref().map(|answer| &answer.record)) {
                        logged.clear();
                    }
                    continue;
                }
            };
            logged.clear();
            // Later requests report this loan to the witness, as evidence that this process is no clone.
            self.link.identity.lock().note_loan();

            tokio::select! {
                () = self.hold(copy_blocks) => self.give_back().await,
                () = self.maintain_until_revoked(loan_record) => {
                    self.node.services.witness_proxy.stop();
                    tracing::error!(
                        "the witness's record was changed while this node held its vote, by litefs-py recover or by a \
                         clone; this node no longer works alone"
                    );
                }
            }
        }
    }

    /// Waits until the contact with the partner has this value.
    async fn wait_for_contact(&self, wanted: Contact) {
        // This cannot fail, because `self` has the sender.
        let _ = self.contact.subscribe().wait_for(|contact| *contact == wanted).await.map(drop);
    }

    /// Whether the record is for the witness's present vote, and names this node as its holder.
    pub fn is_holder(&self, record: &WitnessRecord) -> bool {
        record.voter == Some(self.parties.witness) && record.holder == Some(self.node.id)
    }

    /// Whether this node should hold the vote: the partner is lost, or the record already names this node.
    fn is_needed(&self, record: Option<&WitnessRecord>) -> bool {
        *self.contact.borrow() == Contact::Lost
            || record.is_some_and(|record| self.is_holder(record))
    }

    /// Checks whether the witness would lend the vote to this process, according to this answer: no other node holds it,
    /// this node's log is not outdated, and the witness does not take this process for a clone.
    fn check_would_lend(&self, answer: &Answer) -> Result<(), LoanRefusal> {
        answer.record.may_lend(self.parties.witness, self.node.id, self.node.log.last())?;
        answer.recognition.map_or(Ok(()), Recognition::check_may_borrow)
    }

    /// Swaps this node into the record as the holder, and returns the new record.
    async fn borrow(&self) -> Result<WitnessRecord, BorrowError> {
        let Inner { id, log, services, .. } = self.node;
        // **A node that has lost its log does not borrow** until it has caught up. It may lack entries that it has
        // acknowledged, so it must not lead by the witness's vote.
        if !services.participation.is_full_member() {
            cov_mark::hit!(joining_node_cannot_borrow);
            return Err(BorrowError::Joining);
        }
        // The operator may have replaced a silent witness by a log entry that is not applied yet. If so, this points the
        // link to the new witness.
        if self.link.last_answer().is_err() {
            self.link.find_unapplied_registration().await?;
        }
        // The cached answer saves a request. It is not trusted for a refusal, which may be outdated.
        let mut answer = match self.link.last_answer() {
            Ok(answer) if self.check_would_lend(&answer).is_ok() => answer,
            _ => self.link.read_record().await?,
        };
        // A swap fails if the record has changed meanwhile. Its answer has the new record, with which this tries again.
        loop {
            self.check_would_lend(&answer)?;
            let record = answer.record;
            // **Only a healthy node borrows.** A machine whose disk hangs or is full must not lock the other one out.
            log.probe_disk().await?;
            if !self.is_holder(&record) {
                let check_room = self.link.check_room.clone();
                blocking(move || check_room()).await?;
            }
            if !self.is_needed(Some(&record)) {
                return Err(BorrowError::NotNeeded);
            }
            // **Only a successful swap starts the proxy,** even if the record names this node, A, already. Otherwise an
            // earlier request of A to give the vote back could still arrive, B could borrow, and both would lead.
            let borrowed = record.with_holder(Some(*id), log.committed());
            answer = self.link.swap_record(borrowed).await?;
            if answer.is_swapped {
                return Ok(answer.record);
            }
            if let Some(why) = answer.fault {
                return Err(BorrowError::Fault(why));
            }
        }
    }

    /// Runs the proxy until the partner is back, and completes when the vote may be given back.
    ///
    /// If the partner is lost again before that, the proxy starts again. That needs no swap, because this node has not
    /// yet asked to give the vote back.
    async fn hold(&self, copy_blocks: &CopyBlocks<'_>) {
        let proxy = &self.node.services.witness_proxy;
        loop {
            proxy.start(self.parties.witness);
            tracing::warn!(
                "this node works alone with the witness's vote, so new data has one copy"
            );
            self.wait_for_contact(Contact::Steady).await;
            // **The proxy stops before the vote is given back.** Otherwise A could commit alone while its swap is on the
            // way to the witness, and B could then borrow without that commit. From here on each commit needs the
            // partner, which keeps up but may still lack the last few entries.
            proxy.stop();
            cov_mark::hit!(proxy_stops_before_the_return);
            tracing::info!("the partner has caught up, so commits need both nodes again");
            tokio::select! {
                () = self.until_ready_to_give_back(copy_blocks) => return,
                () = self.wait_for_contact(Contact::Lost) => {}
            }
        }
    }

    /// Waits until the partner has all of this node's data, and the witness is able to store a swap.
    async fn until_ready_to_give_back(&self, copy_blocks: &CopyBlocks<'_>) {
        let last_entry = self.node.log.last();
        while !self.has_partner_reached(last_entry).await {
            sleep(self.link.base_delay / 10).await;
        }
        while !copy_blocks().await {
            sleep(self.link.base_delay).await;
        }
        // Once this node has asked to give the vote back, the proxy cannot start again without a swap. So it does not ask
        // while the witness is unreachable or has a disk fault: it could not work alone if the partner failed again.
        while !self.link.read_record().await.is_ok_and(|answer| answer.fault.is_none()) {
            sleep(self.link.base_delay * 4).await;
        }
    }

    /// Whether the partner leads, or has replicated this leader's log up to `last_entry`.
    async fn has_partner_reached(&self, last_entry: Option<EntryId>) -> bool {
        let raft = &self.node.raft;
        let partner = self.parties.partner;
        let Ok(core) = CoreState::read(raft).await else { return false };
        let metrics = raft.metrics();
        let matched = metrics
            .borrow_watched()
            .replication
            .as_ref()
            .and_then(|by_node| *by_node.get(&partner.0)?);
        let matched = matched.as_ref().map(entry_id);
        core.follows(partner)
            || (core.is_leader && has_reached(matched, last_entry, core.vote.term))
    }

    /// Tries once to clear the holder in the witness's record.
    async fn give_back(&self) {
        let Ok(answer) = self.link.last_answer() else { return };
        if !self.is_holder(&answer.record) {
            return;
        }
        let no_holder = None;
        let released = answer.record.with_holder(no_holder, self.node.log.committed());
        // After a failure, the record may still name this node, which then borrows and gives back the vote again.
        if self.link.swap_record(released).await.is_ok_and(|answer| answer.is_swapped) {
            tracing::info!("the witness has its vote back");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_partner_has_what_was_acknowledged_and_an_entry_of_this_term() {
        let entry = |term, index| Some(EntryId { term, index });
        assert!(has_reached(entry(3, 9), entry(3, 9), 3));
        assert!(!has_reached(entry(3, 8), entry(3, 9), 3));
        assert!(!has_reached(entry(2, 9), entry(2, 9), 3));
        assert!(!has_reached(None, None, 3));
    }
}
