//! Notices that somebody else has ended this node's loan of the witness's vote, by changing the witness's record.
//!
//! # Rules
//! - **A holder stops its proxy when a later swap has ended its loan.** Otherwise the operator could run
//!   `litefs-py recover` on node B while B is cut off from the holder A, and both nodes would acknowledge writes.

use tokio::time::sleep;

use super::loan::Loan;
use litefs_py_witness::{Owner, WitnessRecord};

impl Loan<'_> {
    /// Waits until somebody else has ended this node's loan. `loan_record` is the record that began the loan.
    ///
    /// One change does not end the loan: the operator has replaced the witness by an empty one. This then writes the
    /// loan into the new witness's record, and goes on waiting.
    pub async fn maintain_until_revoked(&self, mut loan_record: WitnessRecord) {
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
                _ => sleep(self.link.base_delay).await,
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
