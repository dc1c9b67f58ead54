//! The task that runs a [`Loan`] while this node may borrow the witness's vote, and follows changes of the membership.

use futures::future::BoxFuture;
use tokio::sync::watch;

use super::contact::{self, Contact};
use super::loan::{CopyBlocks, Loan, LoanParties};
use crate::{Membership, RaftNode};
use litefs_py_base::NodeId;

/// Why [`RaftNode::run_until_parties_change`] has ended.
#[derive(PartialEq, Eq)]
enum Ending {
    PartiesChanged,
    RaftStopped,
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
    /// loan exist only on this node. So `copy_blocks` is called before each return, to copy them to the partner. It
    /// returns whether that has succeeded.
    pub async fn manage_loan<F>(&self, copy_blocks: impl Fn() -> F + Sync)
    where
        F: Future<Output = bool> + Send,
    {
        self.boxed_loans(&|| Box::pin(copy_blocks())).await;
    }

    /// Boxes [`Self::run_loans`]. This is not generic, so only this crate compiles what it calls.
    fn boxed_loans<'a>(&'a self, copy_blocks: &'a CopyBlocks<'_>) -> BoxFuture<'a, ()> {
        Box::pin(self.run_loans(copy_blocks))
    }

    /// Runs a [`Loan`] for the present witness and partner, and starts over whenever the membership changes either.
    async fn run_loans(&self, copy_blocks: &CopyBlocks<'_>) {
        let mut membership = self.membership();
        let loans = async {
            while self.run_until_parties_change(&mut membership, copy_blocks).await
                == Ending::PartiesChanged
            {}
        };
        // Meanwhile, `poll` reads the record periodically, which keeps the link's last answer fresh.
        tokio::select! {
            biased;
            () = loans => {}
            () = self.inner.services.witness.poll() => {}
        }
    }

    async fn run_until_parties_change(
        &self,
        membership: &mut watch::Receiver<Membership>,
        copy_blocks: &CopyBlocks<'_>,
    ) -> Ending {
        let node = &*self.inner;
        let link = &node.services.witness;
        let parties = LoanParties::from_membership(&membership.borrow_and_update(), node.id);
        // Each request tells the witness which of its votes this node knows of.
        link.identity.lock().witness_voter_id = parties.map(|parties| parties.witness);

        let parties_changed = async {
            let differs = |new: &Membership| LoanParties::from_membership(new, node.id) != parties;
            match membership.wait_for(differs).await {
                Ok(_) => Ending::PartiesChanged,
                Err(_) => Ending::RaftStopped,
            }
        };
        let run_loan = async {
            let Some(parties) = parties else { return std::future::pending().await };
            let contact = &watch::Sender::new(Contact::Doubtful);
            let loan = Loan { node, link, parties, contact };
            // `run` never ends, and `measure` ends only when Raft stops.
            tokio::select! {
                () = contact::measure(node, parties.partner, contact) => {}
                () = loan.run(copy_blocks) => {}
            }
            Ending::RaftStopped
        };
        let ending = tokio::select! {
            ending = parties_changed => ending,
            ending = run_loan => ending,
        };

        // A loan that was under way has been cancelled, so its proxy has to be stopped.
        node.services.witness_proxy.stop();
        link.identity.lock().note_unsteady_contact();
        ending
    }
}
