//! Borrows the witness's vote when the partner is lost, and returns it when the partner has caught up.

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::sleep;

use super::contact::{self, Contact};
use super::link::{NoAnswer, WitnessLink};
use crate::blocking::blocking;
use crate::group::view::View;
use crate::node::Inner;
use crate::types::entry_id;
use crate::{Membership, RaftNode};
use litefs_py_base::{EntryId, NodeId};
use litefs_py_witness::{Answer, NoLoan, Owner, Recognition, Record};

type Share<'a> = dyn Fn() -> BoxFuture<'a, bool> + Sync + 'a;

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
    Refused(#[from] NoLoan),
    #[error(transparent)]
    NoAnswer(#[from] NoAnswer),
}

/// The witness and the partner of a node that may borrow.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Trio {
    witness: NodeId,
    partner: NodeId,
}

impl Trio {
    fn of(membership: &Membership, me: NodeId) -> Option<Self> {
        // A node that is about to lose its vote could not lead, and would lock its partner out.
        let stays = membership.pair.contains(&me) && membership.next_voters.contains(&me);
        let partner = *membership.pair.iter().find(|node| **node != me).filter(|_| stays)?;
        Some(Self { witness: membership.witness?, partner })
    }
}

impl RaftNode {
    /// Runs until it is dropped. `share` gives the partner what a quorum keeps outside the log, and returns whether
    /// that has succeeded. Without it, blocks from the time of the loan would be lost with this node (Rule 97).
    pub async fn manage_loan<F>(&self, share: impl Fn() -> F + Sync)
    where
        F: Future<Output = bool> + Send,
    {
        self.boxed_loans(&|| Box::pin(share())).await;
    }

    /// This is not generic, so only this crate compiles what follows.
    fn boxed_loans<'a>(&'a self, share: &'a Share<'_>) -> BoxFuture<'a, ()> {
        Box::pin(self.run_loans(share))
    }

    async fn run_loans(&self, share: &Share<'_>) {
        let node = &*self.inner;
        let mut membership = self.membership();
        let loans = async {
            loop {
                let trio = Trio::of(&membership.borrow_and_update(), node.id);
                node.services.witness.introduction.lock().voter = trio.map(|trio| trio.witness);
                let changed = async {
                    membership.wait_for(|now| Trio::of(now, node.id) != trio).await.is_ok()
                };
                let manage = async {
                    let Some(trio) = trio else { return std::future::pending().await };
                    let contact = &watch::Sender::new(Contact::Doubtful);
                    let loan = Loan { node, link: &node.services.witness, trio, contact };
                    tokio::select! {
                        () = contact::measure(node, trio.partner, contact) => {}
                        () = loan.run(share) => {}
                    }
                };
                let is_running = tokio::select! {
                    is_running = changed => is_running,
                    () = manage => false,
                };
                node.services.proxy.stop();
                node.services.witness.introduction.lock().note_unsteady_contact();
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

/// Rule 91: the partner needs all that the proxy may have acknowledged, or it could borrow next without those commits.
/// It also needs an entry of this leader's term, or else it could be elected in the same term.
fn has_reached(matched: Option<EntryId>, acknowledged: Option<EntryId>, term: u64) -> bool {
    matched >= acknowledged && matched.is_some_and(|entry| entry.term == term)
}

struct Loan<'a> {
    node: &'a Inner,
    link: &'a WitnessLink,
    trio: Trio,
    contact: &'a watch::Sender<Contact>,
}

impl Loan<'_> {
    async fn run(&self, share: &Share<'_>) {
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
            self.link.introduction.lock().note_loan();
            tokio::select! {
                () = self.hold(share) => self.give_back().await,
                () = self.guard_record(loan) => {
                    self.node.services.proxy.stop();
                    tracing::error!(
                        "the witness's record was changed while this node held its vote, by litefs-py recover or by a \
                         clone; this node no longer works alone"
                    );
                }
            }
        }
    }

    async fn until(&self, wanted: Contact) {
        // This cannot fail, because the loan has the sender.
        let _ = self.contact.subscribe().wait_for(|now| *now == wanted).await.map(drop);
    }

    fn is_holder(&self, record: &Record) -> bool {
        record.voter == Some(self.trio.witness) && record.holder == Some(self.node.id)
    }

    /// Whether the partner is lost, or the record names this node.
    fn is_needed(&self, record: Option<&Record>) -> bool {
        *self.contact.borrow() == Contact::Lost
            || record.is_some_and(|record| self.is_holder(record))
    }

    fn check(&self, answer: &Answer) -> Result<(), NoLoan> {
        answer.record.may_lend(self.trio.witness, self.node.id, self.node.log.last())?;
        answer.recognition.map_or(Ok(()), Recognition::check)
    }

    /// Returns the record of the loan.
    async fn borrow(&self) -> Result<Record, BorrowError> {
        let Inner { id, log, services, .. } = self.node;
        // Rule 93: its log may lack what it has acknowledged, so it must not lead by the witness's vote.
        if !services.joining.is_member() {
            cov_mark::hit!(joining_node_cannot_borrow);
            return Err(BorrowError::Joining);
        }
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
            // Rule 101: a machine whose disk hangs or is full must not lock the other one out.
            log.probe_disk().await?;
            if !self.is_holder(&record) {
                let check_room = self.link.check_room.clone();
                blocking(move || check_room()).await?;
            }
            if !self.is_needed(Some(&record)) {
                return Err(BorrowError::NotNeeded);
            }
            // Rule 92: a record that names this node is not enough, because an earlier return may still arrive.
            answer = self.link.ask(Some(record.with_holder(Some(*id), log.committed()))).await?;
            if answer.is_swapped {
                return Ok(answer.record);
            }
            if let Some(why) = answer.fault {
                return Err(BorrowError::Fault(why));
            }
        }
    }

    /// Casts the vote whenever the partner does not keep up. Returns with the proxy stopped, when the vote may be returned.
    /// Until then no return has been sent, so the proxy can start again without the witness.
    async fn hold(&self, share: &Share<'_>) {
        let proxy = &self.node.services.proxy;
        loop {
            proxy.start(self.trio.witness);
            tracing::warn!(
                "this node works alone with the witness's vote, so new data has one copy"
            );
            self.until(Contact::Steady).await;
            // Rule 90: nothing is committed alone from here on, because the partner could borrow next without it.
            proxy.stop();
            cov_mark::hit!(proxy_stops_before_the_return);
            tracing::info!("the partner has caught up, so commits need both nodes again");
            tokio::select! {
                () = self.prepare_return(share) => return,
                () = self.until(Contact::Lost) => {}
            }
        }
    }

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

    async fn has_partner_reached(&self, entry: Option<EntryId>) -> bool {
        let raft = &self.node.raft;
        let partner = self.trio.partner;
        let Ok(view) = View::of(raft).await else { return false };
        let metrics = raft.metrics();
        let matched =
            metrics.borrow_watched().replication.as_ref().and_then(|all| *all.get(&partner.0)?);
        let matched = matched.as_ref().map(entry_id);
        view.follows(partner) || (view.is_leader && has_reached(matched, entry, view.vote.term))
    }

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

    /// Repeats the swap on a witness that has never heard of it. Rule 111: returns when a later swap has ended the
    /// loan, because both nodes would otherwise acknowledge writes.
    async fn guard_record(&self, mut loan: Record) {
        loop {
            let differs = |now: &Record| now.generation != loan.generation || !self.is_holder(now);
            let record = self.link.until(differs).await;
            let owner = self.present_owner(&loan);
            let is_replacement = record.owner.is_none() && owner != loan.owner;
            if !is_replacement {
                cov_mark::hit!(holder_stops_at_a_recovery);
                return;
            }
            let renewed = loan.with_holder(Some(self.node.id), self.node.log.committed());
            match self.link.ask(Some(Record { owner, ..renewed.following(&record) })).await {
                Ok(answer) if answer.is_swapped => loan = answer.record,
                _ => sleep(self.link.patience).await,
            }
        }
    }

    /// The owner that the present witness has to record.
    fn present_owner(&self, loan: &Record) -> Option<Owner> {
        let id = self.link.registration().ok()?.id;
        Some(Owner { id, ..loan.owner.clone()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_91_the_partner_has_what_was_acknowledged_and_an_entry_of_this_term() {
        let entry = |term, index| Some(EntryId { term, index });
        assert!(has_reached(entry(3, 9), entry(3, 9), 3));
        assert!(!has_reached(entry(3, 8), entry(3, 9), 3));
        assert!(!has_reached(entry(2, 9), entry(2, 9), 3));
        assert!(!has_reached(None, None, 3));
    }
}
