//! What this process tells the witness about itself, so that the witness can tell it from a clone (Rule 108).

use litefs_py_base::NodeId;
use litefs_py_witness::{Credit, Recognition};

#[derive(Clone, Copy)]
pub struct Introduction {
    pub process: u64,
    pub credit: Credit,
    /// The witness's number, while this node may borrow its vote.
    pub voter: Option<NodeId>,
}

impl Introduction {
    pub fn new() -> Self {
        Self { process: rand::random(), credit: Credit::New, voter: None }
    }

    pub fn note_steady_contact(&mut self) {
        self.credit = Credit::Paired;
    }

    pub fn note_unsteady_contact(&mut self) {
        self.credit = self.credit.min(Credit::Proven);
    }

    pub fn note_loan(&mut self) {
        self.credit = self.credit.max(Credit::Proven);
    }

    /// A clone stays one when its original stops.
    pub fn note_recognition(&mut self, recognition: Option<Recognition>) {
        if recognition == Some(Recognition::Clone) && self.credit != Credit::Paired {
            self.credit = Credit::Clone;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_108_only_its_partner_clears_a_process_that_was_called_a_clone() {
        let mut own = Introduction::new();
        own.note_recognition(Some(Recognition::Clone));
        own.note_recognition(Some(Recognition::Sole));
        own.note_unsteady_contact();
        assert_eq!(own.credit, Credit::Clone);
        own.note_steady_contact();
        own.note_recognition(Some(Recognition::Clone));
        assert_eq!(own.credit, Credit::Paired);
        own.note_unsteady_contact();
        assert_eq!(own.credit, Credit::Proven);
    }
}
