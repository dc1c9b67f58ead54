//! Borrows the witness's vote when the other node of a two-node cluster is lost, and returns it afterwards.
//!
//! The witness is a third machine without data. It keeps a *record* that names the *holder* of its Raft vote, and nodes
//! change that record by a *swap* (compare-and-swap). No Raft message goes to the witness. Instead, the holder starts a
//! local *proxy*, which grants votes and acknowledges entries in the witness's name. So the holder commits without the
//! other node, its *partner*.
//!
//! Each node runs [`RaftNode::manage_loan`]. One *loan* has these steps:
//!
//! 1. [`Loan::run`] waits until the [`Contact`] with the partner is lost.
//! 2. [`Loan::borrow`] swaps this node into the record as the holder.
//! 3. [`Loan::hold`] runs the proxy until the contact is steady again. It then stops the proxy, and waits until the
//!    partner has all data.
//! 4. [`Loan::give_back`] swaps the holder out of the record. That swap is the *return*.
//!
//! # Rules
//! A and B are the two nodes.
//! - **A loan never expires.** Otherwise A could commit alone and die, and B could borrow the vote and lead without
//!   those commits.
//! - **The proxy stops before the vote is returned.** Otherwise A could commit alone while its return is on the way to
//!   the witness, and B could then borrow without that commit.
//! - **The partner catches up before the return.** It must have synced all that the proxy acknowledged and an entry of
//!   the present term, or lead that term itself. The term matters after a restart of A: the new proxy has acknowledged
//!   nothing yet, but B may still lack what A committed alone before.
//! - **Only a successful swap starts the proxy** after a restart, or after a return was sent. Reading that the record
//!   names A is not enough: an earlier return of A could still arrive, B could borrow, and both would lead.
//! - **A node that has lost its log does not borrow** until it has caught up. Otherwise B could lead with an empty log.
//!   Nor does its partner help it to catch up while the record names it as the holder. Otherwise B could commit alone,
//!   lose its disk, and silently get the older history of A.
//! - **The healthy leader borrows first.** A node syncs its disk and checks that it has room before it borrows, or a
//!   machine whose disk hangs or is full could lock the healthy one out. And a leader borrows sooner than a follower, or
//!   a cut cable between the two would move the leadership and the application.
//! - **A holder stops its proxy when a later swap has ended its loan** ([`Loan::watch_record`]). Otherwise the operator
//!   could run `litefs-py recover` on B while B is cut off from A, and both nodes would acknowledge writes.

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::sleep;

use super::contact::{self, Contact};
use super::link::{NoAnswer, WitnessLink};
use crate::blocking::blocking;
use crate::group::view::CoreState;
use crate::node::Inner;
use crate::types::entry_id;
use crate::{Membership, RaftNode};
use litefs_py_base::{EntryId, NodeId};
use litefs_py_witness::{Answer, LoanRefusal, Owner, Recognition, WitnessRecord};

/// The `share_blocks` argument of [`RaftNode::manage_loan`], with its future boxed.
type ShareBlocks<'a> = dyn Fn() -> BoxFuture<'a, bool> + Sync + 'a;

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
struct LoanParties {
    /// The witness's id as a Raft voter.
    witness: NodeId,
    partner: NodeId,
}

impl LoanParties {
    /// Returns `None` unless this node may borrow: the witness votes, and this is one of the two other voters, which are
    /// `membership.pair`.
    fn from_membership(membership: &Membership, own_id: NodeId) -> Option<Self> {
        // While the voters change, this node must also be among the next ones. A node that is about to lose its vote
        // could not lead, and its loan would only lock the partner out.
        let may_borrow =
            membership.pair.contains(&own_id) && membership.next_voters.contains(&own_id);
        if !may_borrow {
            return None;
        }
        let partner = *membership.pair.iter().find(|node| **node != own_id)?;
        Some(Self { witness: membership.witness?, partner })
    }
}

impl RaftNode {
    /// Borrows and returns the witness's vote as needed, until the future is dropped.
    ///
    /// The contents of large files are replicated outside the log, as *blocks*, and those that were written during a
    /// loan exist only on this node. So `share_blocks` is called before each return, to copy them to the partner. It
    /// returns whether that has succeeded.
    pub async fn manage_loan<F>(&self, share_blocks: impl Fn() -> F + Sync)
    where
        F: Future<Output = bool> + Send,
    {
        self.boxed_loans(&|| Box::pin(share_blocks())).await;
    }

    /// Boxes [`Self::run_loans`]. This is not generic, so only this crate compiles what it calls.
    fn boxed_loans<'a>(&'a self, share_blocks: &'a ShareBlocks<'_>) -> BoxFuture<'a, ()> {
        Box::pin(self.run_loans(share_blocks))
    }

    /// Runs a [`Loan`] for the present witness and partner, and starts over whenever the membership changes either.
    async fn run_loans(&self, share_blocks: &ShareBlocks<'_>) {
        let node = &*self.inner;
        let mut membership = self.membership();
        let loans = async {
            loop {
                let parties =
                    LoanParties::from_membership(&membership.borrow_and_update(), node.id);
                node.services.witness.identity.lock().voter =
                    parties.map(|parties| parties.witness);

                // Each of these two futures yields whether Raft is still running.
                let parties_changed = async {
                    membership
                        .wait_for(|new| LoanParties::from_membership(new, node.id) != parties)
                        .await
                        .is_ok()
                };
                let borrow_and_return = async {
                    let Some(parties) = parties else { return std::future::pending().await };
                    let contact = &watch::Sender::new(Contact::Doubtful);
                    let loan = Loan { node, link: &node.services.witness, parties, contact };
                    // `run` never ends, and `measure` ends only when Raft stops.
                    tokio::select! {
                        () = contact::measure(node, parties.partner, contact) => {}
                        () = loan.run(share_blocks) => {}
                    }
                    false
                };
                let is_raft_running = tokio::select! {
                    is_raft_running = parties_changed => is_raft_running,
                    is_raft_running = borrow_and_return => is_raft_running,
                };

                // A loan that was under way is cancelled here, so its proxy has to be stopped.
                node.services.proxy.stop();
                node.services.witness.identity.lock().note_unsteady_contact();
                if !is_raft_running {
                    return;
                }
            }
        };
        // Meanwhile, `poll` reads the record periodically, which keeps the link's last answer fresh.
        tokio::select! {
            biased;
            () = loans => {}
            () = node.services.witness.poll() => {}
        }
    }
}

/// Whether a partner whose log matches up to `matched` has caught up enough for the return. It needs the entry
/// `acknowledged`, which is the last that the proxy may have acknowledged, or it could borrow next without those
/// commits. It also needs an entry of this leader's `term`, or it could be elected in the same term.
fn has_reached(matched: Option<EntryId>, acknowledged: Option<EntryId>, term: u64) -> bool {
    matched >= acknowledged && matched.is_some_and(|entry| entry.term == term)
}

/// The borrowing and returning of the vote, for one witness and one partner.
struct Loan<'a> {
    node: &'a Inner,
    /// The connection to the witness. Its `patience`, 0.5 s by default, is the unit of all delays here.
    link: &'a WitnessLink,
    parties: LoanParties,
    /// How well this node works with its partner, as [`contact::measure`] publishes it.
    contact: &'a watch::Sender<Contact>,
}

impl Loan<'_> {
    /// Waits until a loan is needed, holds and ends it, and repeats that forever.
    async fn run(&self, share_blocks: &ShareBlocks<'_>) {
        // The last failure that was logged, so that a lasting one is logged once.
        let mut logged = String::new();
        loop {
            tokio::select! {
                () = self.wait_for_contact(Contact::Lost) => {}
                // The record can also name this node without a loan in progress: an earlier process of this node has
                // borrowed the vote, or a swap has arrived late. The steps below then return the vote properly.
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
                    sleep(self.link.patience).await;
                    // Once the need for the vote is over, the same failure is worth logging again.
                    let last_answer = self.link.last_answer().ok();
                    if !self.is_needed(last_answer.as_ref().map(|answer| &answer.record)) {
                        logged.clear();
                    }
                    continue;
                }
            };
            logged.clear();
            // Having held the vote is evidence for the witness that this process is the real node, and not a clone.
            self.link.identity.lock().note_loan();

            tokio::select! {
                () = self.hold(share_blocks) => self.give_back().await,
                () = self.watch_record(loan_record) => {
                    self.node.services.proxy.stop();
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
    fn is_holder(&self, record: &WitnessRecord) -> bool {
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
        answer.recognition.map_or(Ok(()), Recognition::check)
    }

    /// Swaps this node into the record as the holder, and returns the new record.
    async fn borrow(&self) -> Result<WitnessRecord, BorrowError> {
        let Inner { id, log, services, .. } = self.node;
        // A node that has lost its log is no full member until it has caught up. It may lack entries that it has
        // acknowledged, so it must not lead by the witness's vote.
        if !services.joining.is_member() {
            cov_mark::hit!(joining_node_cannot_borrow);
            return Err(BorrowError::Joining);
        }
        // If the witness does not answer, it may have been replaced by a log entry that this node has not applied yet.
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
            // A machine whose disk hangs or is full must not lock the other one out.
            log.probe_disk().await?;
            if !self.is_holder(&record) {
                let check_room = self.link.check_room.clone();
                blocking(move || check_room()).await?;
            }
            if !self.is_needed(Some(&record)) {
                return Err(BorrowError::NotNeeded);
            }
            // The swap is needed even if the record names this node, because an earlier return may still arrive.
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

    /// Runs the proxy until the partner is back. Returns with the proxy stopped, when the vote may be returned.
    ///
    /// If the partner is lost again before that, the proxy starts again. That needs no swap, because no return has been
    /// sent yet.
    async fn hold(&self, share_blocks: &ShareBlocks<'_>) {
        let proxy = &self.node.services.proxy;
        loop {
            proxy.start(self.parties.witness);
            tracing::warn!(
                "this node works alone with the witness's vote, so new data has one copy"
            );
            self.wait_for_contact(Contact::Steady).await;
            // From here on each commit needs the partner, so that the partner lacks none once it has reached the present
            // end of the log.
            proxy.stop();
            cov_mark::hit!(proxy_stops_before_the_return);
            tracing::info!("the partner has caught up, so commits need both nodes again");
            tokio::select! {
                () = self.prepare_return(share_blocks) => return,
                () = self.wait_for_contact(Contact::Lost) => {}
            }
        }
    }

    /// Waits until the partner has all of this node's data, and the witness is able to store the return.
    async fn prepare_return(&self, share_blocks: &ShareBlocks<'_>) {
        let last = self.node.log.last();
        while !self.has_partner_reached(last).await {
            sleep(self.link.patience / 10).await;
        }
        while !share_blocks().await {
            sleep(self.link.patience).await;
        }
        // Once a return is sent, the proxy cannot start again without a swap. So none is sent while the witness is
        // unreachable or its disk has a fault: this node could then not work alone if the partner failed again.
        while !self.link.read_record().await.is_ok_and(|answer| answer.fault.is_none()) {
            sleep(self.link.patience * 4).await;
        }
    }

    /// Whether the partner leads, or has replicated this leader's log up to `entry`.
    async fn has_partner_reached(&self, entry: Option<EntryId>) -> bool {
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
        core.follows(partner) || (core.is_leader && has_reached(matched, entry, core.vote.term))
    }

    /// Tries once to clear the holder in the witness's record.
    async fn give_back(&self) {
        let Ok(answer) = self.link.last_answer() else { return };
        if !self.is_holder(&answer.record) {
            return;
        }
        let no_holder = None;
        let returned = answer.record.with_holder(no_holder, self.node.log.committed());
        // After a failure, the record may still name this node, which then borrows and returns the vote again.
        if self.link.swap_record(returned).await.is_ok_and(|answer| answer.is_swapped) {
            tracing::info!("the witness has its vote back");
        }
    }

    /// Returns when somebody else has ended this node's loan by a swap. `loan_record` is the record that began the loan.
    ///
    /// One change does not end the loan: the operator has replaced the witness by an empty one. This then writes the
    /// loan into the new witness's record, and goes on watching.
    async fn watch_record(&self, mut loan_record: WitnessRecord) {
        loop {
            // Each swap raises the record's generation.
            let has_changed = |record: &WitnessRecord| {
                record.generation != loan_record.generation || !self.is_holder(record)
            };
            let changed_record = self.link.wait_for_record(has_changed).await;

            // A replacement has an empty record, and is registered under another id than the witness that began the
            // loan.
            let owner = self.present_owner(&loan_record);
            let is_replacement = changed_record.owner.is_none() && owner != loan_record.owner;
            if !is_replacement {
                cov_mark::hit!(holder_stops_at_a_recovery);
                return;
            }

            // `following` sets the generation that the swap needs to succeed on the new witness.
            let renewed = loan_record.with_holder(Some(self.node.id), self.node.log.committed());
            let renewed = WitnessRecord { owner, ..renewed.following(&changed_record) };
            match self.link.swap_record(renewed).await {
                Ok(answer) if answer.is_swapped => loan_record = answer.record,
                _ => sleep(self.link.patience).await,
            }
        }
    }

    /// The owner that the present witness's record has to name. An owner is the cluster's name, which is taken from
    /// `loan_record`, and the id under which the cluster has registered that witness.
    fn present_owner(&self, loan_record: &WitnessRecord) -> Option<Owner> {
        let id = self.link.registration().ok()?.id;
        Some(Owner { id, ..loan_record.owner.clone()? })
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
