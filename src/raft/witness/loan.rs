//! Borrows the witness's vote when the other node of a two-node cluster is lost, and returns it afterwards.
//!
//! The witness is a third machine without data. Its *record* names the *holder* of its Raft vote, and is changed by a
//! *swap* (compare-and-swap). The holder starts its local *proxy*, which answers openraft for the witness, so that the
//! holder commits without the other node, its *partner*. That time is a *loan*. Each node runs
//! [`RaftNode::manage_loan`], which repeats [`Loan::borrow`], [`Loan::hold`] and [`Loan::give_back`] as the [`Contact`]
//! with the partner changes.
//!
//! # Rules
//! A and B are the two nodes.
//! - **A loan never expires.** Without it, A commits alone and dies, and the stale B borrows the vote and leads.
//! - **The proxy stops before the vote is returned.** Without it, A commits alone while the return travels, and B then
//!   borrows.
//! - **The partner catches up before the return.** It must have synced all that the proxy acknowledged and an entry of
//!   the present term, or lead that term itself. Without it, a restarted A, whose proxy has acknowledged nothing yet,
//!   returns the vote to a partner that lacks the earlier commits.
//! - **Only a successful swap starts the proxy** after a restart, or after a return was sent. Without it, A reads that it
//!   is the holder, its earlier return arrives late, B borrows, and both lead.
//! - **A node that has lost its log does not borrow** until it has caught up, and is not refilled while the record
//!   names it as the holder. Without it, B leads with an empty log. Or B commits alone, loses its disk, and silently
//!   gets the history of the stale A.
//! - **The healthy leader borrows first.** A node syncs its disk and checks that it has room before it borrows, and a
//!   leader borrows sooner than a follower. Without it, a machine whose disk hangs or is full locks the healthy one
//!   out, or a cut cable moves the application.
//! - **A holder stops its proxy when a later swap has ended its loan.** Without it, the operator recovers B behind a cut
//!   cable, and both nodes acknowledge writes.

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

/// The `share` argument of [`RaftNode::manage_loan`], with its future boxed.
type Share<'a> = dyn Fn() -> BoxFuture<'a, bool> + Sync + 'a;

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
    witness: NodeId,
    partner: NodeId,
}

impl LoanParties {
    /// Returns `None` unless this node is one of the two beside which the witness votes.
    fn from_membership(membership: &Membership, own_id: NodeId) -> Option<Self> {
        // A node that is about to lose its vote could not lead, and would lock its partner out.
        let stays = membership.pair.contains(&own_id) && membership.next_voters.contains(&own_id);
        if !stays {
            return None;
        }
        let partner = *membership.pair.iter().find(|node| **node != own_id)?;
        Some(Self { witness: membership.witness?, partner })
    }
}

impl RaftNode {
    /// Borrows and returns the witness's vote as needed, until the future is dropped.
    ///
    /// `share` is called before each return. It gives the partner the data that a quorum keeps outside the log, the
    /// blocks of large files, and returns whether that has succeeded. Otherwise blocks from the time of the loan would
    /// be lost with this node.
    pub async fn manage_loan<F>(&self, share: impl Fn() -> F + Sync)
    where
        F: Future<Output = bool> + Send,
    {
        self.boxed_loans(&|| Box::pin(share())).await;
    }

    /// Boxes [`Self::run_loans`]. This is not generic, so only this crate compiles what it calls.
    fn boxed_loans<'a>(&'a self, share: &'a Share<'_>) -> BoxFuture<'a, ()> {
        Box::pin(self.run_loans(share))
    }

    /// Runs a [`Loan`] for the present witness and partner, and starts over whenever the membership changes either.
    async fn run_loans(&self, share: &Share<'_>) {
        let node = &*self.inner;
        let mut membership = self.membership();
        let loans = async {
            loop {
                let parties =
                    LoanParties::from_membership(&membership.borrow_and_update(), node.id);
                node.services.witness.identity.lock().voter =
                    parties.map(|parties| parties.witness);
                let changed = async {
                    membership
                        .wait_for(|now| LoanParties::from_membership(now, node.id) != parties)
                        .await
                        .is_ok()
                };
                let manage = async {
                    let Some(parties) = parties else { return std::future::pending().await };
                    let contact = &watch::Sender::new(Contact::Doubtful);
                    let loan = Loan { node, link: &node.services.witness, parties, contact };
                    tokio::select! {
                        () = contact::measure(node, parties.partner, contact) => {}
                        () = loan.run(share) => {}
                    }
                };
                let is_running = tokio::select! {
                    is_running = changed => is_running,
                    () = manage => false,
                };
                node.services.proxy.stop();
                node.services.witness.identity.lock().note_unsteady_contact();
                if !is_running {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = loans => {}
            () = node.services.witness.poll() => {}
        }
    }
}

/// Whether a partner whose log matches up to `matched` has caught up enough for the return. It needs all that the proxy
/// may have `acknowledged`, or it could borrow next without those commits. It also needs an entry of this leader's
/// `term`, or else it could be elected in the same term.
fn has_reached(matched: Option<EntryId>, acknowledged: Option<EntryId>, term: u64) -> bool {
    matched >= acknowledged && matched.is_some_and(|entry| entry.term == term)
}

/// The borrowing and returning of the vote, for one witness and one partner.
struct Loan<'a> {
    node: &'a Inner,
    link: &'a WitnessLink,
    parties: LoanParties,
    /// How well this node works with its partner, as [`contact::measure`] publishes it.
    contact: &'a watch::Sender<Contact>,
}

impl Loan<'_> {
    /// Waits until a loan is needed, holds and ends it, and repeats that forever.
    async fn run(&self, share: &Share<'_>) {
        // The last failure that was logged, so that a lasting one is logged once.
        let mut logged = String::new();
        loop {
            tokio::select! {
                () = self.until(Contact::Lost) => {}
                // An earlier process has borrowed the vote, or a request has arrived late.
                _ = self.link.until(|record| self.is_holder(record)) => {}
            }
            let loan = match self.borrow().await {
                Ok(loan) => loan,
                Err(error) => {
                    let text = error.to_string();
                    if text != logged && !matches!(error, BorrowError::NotNeeded) {
                        tracing::warn!(%error, "cannot borrow the witness's vote");
                        logged = text;
                    }
                    sleep(self.link.patience).await;
                    let last = self.link.last().ok();
                    if !self.is_needed(last.as_ref().map(|answer| &answer.record)) {
                        logged.clear();
                    }
                    continue;
                }
            };
            logged.clear();
            self.link.identity.lock().note_loan();
            tokio::select! {
                () = self.hold(share) => self.give_back().await,
                () = self.watch_record(loan) => {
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
    async fn until(&self, wanted: Contact) {
        // This cannot fail, because the loan has the sender.
        let _ = self.contact.subscribe().wait_for(|now| *now == wanted).await.map(drop);
    }

    fn is_holder(&self, record: &WitnessRecord) -> bool {
        record.voter == Some(self.parties.witness) && record.holder == Some(self.node.id)
    }

    /// Whether this node should hold the vote: the partner is lost, or the record already names this node.
    fn is_needed(&self, record: Option<&WitnessRecord>) -> bool {
        *self.contact.borrow() == Contact::Lost
            || record.is_some_and(|record| self.is_holder(record))
    }

    /// Checks whether the witness would lend the vote to this process, according to this answer.
    fn check(&self, answer: &Answer) -> Result<(), LoanRefusal> {
        answer.record.may_lend(self.parties.witness, self.node.id, self.node.log.last())?;
        answer.recognition.map_or(Ok(()), Recognition::check)
    }

    /// Swaps this node into the record as the holder, and returns the new record.
    async fn borrow(&self) -> Result<WitnessRecord, BorrowError> {
        let Inner { id, log, services, .. } = self.node;
        // The log of a joining node may lack what the node has acknowledged, so it must not lead by the witness's vote.
        if !services.joining.is_member() {
            cov_mark::hit!(joining_node_cannot_borrow);
            return Err(BorrowError::Joining);
        }
        // The witness may have been replaced by an entry that this node cannot apply without a quorum.
        if self.link.last().is_err() {
            self.link.look_ahead().await?;
        }
        let mut answer = match self.link.last() {
            Ok(answer) if self.check(&answer).is_ok() => answer,
            _ => self.link.ask(None).await?,
        };
        loop {
            self.check(&answer)?;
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
            answer = self.link.ask(Some(record.with_holder(Some(*id), log.committed()))).await?;
            if answer.is_swapped {
                return Ok(answer.record);
            }
            if let Some(why) = answer.fault {
                return Err(BorrowError::Fault(why));
            }
        }
    }

    /// Casts the vote whenever the partner does not keep up. Returns with the proxy stopped, when the vote may be
    /// returned. Until then no return has been sent, so the proxy can start again without the witness.
    async fn hold(&self, share: &Share<'_>) {
        let proxy = &self.node.services.proxy;
        loop {
            proxy.start(self.parties.witness);
            tracing::warn!(
                "this node works alone with the witness's vote, so new data has one copy"
            );
            self.until(Contact::Steady).await;
            // Nothing is committed alone from here on, because the partner could borrow next without it.
            proxy.stop();
            cov_mark::hit!(proxy_stops_before_the_return);
            tracing::info!("the partner has caught up, so commits need both nodes again");
            tokio::select! {
                () = self.prepare_return(share) => return,
                () = self.until(Contact::Lost) => {}
            }
        }
    }

    /// Waits until the partner has all of this node's data, and the witness is able to store the return.
    async fn prepare_return(&self, share: &Share<'_>) {
        let last = self.node.log.last();
        while !self.has_partner_reached(last).await {
            sleep(self.link.patience / 10).await;
        }
        while !share().await {
            sleep(self.link.patience).await;
        }
        // A return that gets no answer would leave this node without the vote.
        while !self.link.ask(None).await.is_ok_and(|answer| answer.fault.is_none()) {
            sleep(self.link.patience * 4).await;
        }
    }

    /// Whether the partner leads, or has replicated this leader's log up to `entry`.
    async fn has_partner_reached(&self, entry: Option<EntryId>) -> bool {
        let raft = &self.node.raft;
        let partner = self.parties.partner;
        let Ok(view) = CoreState::read(raft).await else { return false };
        let metrics = raft.metrics();
        let matched =
            metrics.borrow_watched().replication.as_ref().and_then(|all| *all.get(&partner.0)?);
        let matched = matched.as_ref().map(entry_id);
        view.follows(partner) || (view.is_leader && has_reached(matched, entry, view.vote.term))
    }

    /// Tries once to clear the holder in the witness's record.
    async fn give_back(&self) {
        let Ok(answer) = self.link.last() else { return };
        if !self.is_holder(&answer.record) {
            return;
        }
        let returned = answer.record.with_holder(None, self.node.log.committed());
        // After a failure, the record may still name this node, which then borrows and returns the vote again.
        if self.link.ask(Some(returned)).await.is_ok_and(|answer| answer.is_swapped) {
            tracing::info!("the witness has its vote back");
        }
    }

    /// Watches the record during a loan, whose own record is `loan`. Returns when a later swap has ended the loan,
    /// because both nodes would otherwise acknowledge writes. If the operator has replaced the witness by an empty one,
    /// this writes the loan into the new record instead.
    async fn watch_record(&self, mut loan: WitnessRecord) {
        loop {
            let differs =
                |now: &WitnessRecord| now.generation != loan.generation || !self.is_holder(now);
            let record = self.link.until(differs).await;
            let owner = self.present_owner(&loan);
            let is_replacement = record.owner.is_none() && owner != loan.owner;
            if !is_replacement {
                cov_mark::hit!(holder_stops_at_a_recovery);
                return;
            }
            let renewed = loan.with_holder(Some(self.node.id), self.node.log.committed());
            match self.link.ask(Some(WitnessRecord { owner, ..renewed.following(&record) })).await {
                Ok(answer) if answer.is_swapped => loan = answer.record,
                _ => sleep(self.link.patience).await,
            }
        }
    }

    /// The owner that the record has to name: the cluster of `loan`, under the id of the witness that is registered at
    /// present.
    fn present_owner(&self, loan: &WitnessRecord) -> Option<Owner> {
        let id = self.link.registration().ok()?.id;
        Some(Owner { id, ..loan.owner.clone()? })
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
