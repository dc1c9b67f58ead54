//! What this process tells the witness about itself, so that the witness can tell it from a clone (Rule 108).

use litefs_py_base::NodeId;
use litefs_py_witness::{Credibility, Recognition};

/// What this process tells the witness about itself, so that the witness can tell it from a clone.
#[derive(Clone, Copy)]
pub struct ProcessIdentity {
    /// A random id, which differs between two copies of one machine.
    pub process: u64,
    /// The evidence that this is the real node. It grows by working with the other voting node, and by holding the vote.
    pub credit: Credibility,
    /// The witness's id in Raft, while this node may borrow its vote.
    pub voter: Option<NodeId>,
}

impl ProcessIdentity {
    pub fn new() -> Self {
        Self { process: rand::random(), credit: Credibility::New, voter: None }
    }

    pub fn note_steady_contact(&mut self) {
        self.credit = Credibility::Paired;
    }

    pub fn note_unsteady_contact(&mut self) {
        self.credit = self.credit.min(Credibility::Proven);
    }

    pub fn note_loan(&mut self) {
        self.credit = self.credit.max(Credibility::Proven);
    }

    /// Remembers it if the witness calls this process a clone, so that it stays one when its original stops.
    pub fn note_recognition(&mut self, recognition: Option<Recognition>) {
        if recognition == Some(Recognition::Clone) && self.credit != Credibility::Paired {
            self.credit = Credibility::Clone;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_partner_clears_a_process_that_was_called_a_clone() {
        let mut own = ProcessIdentity::new();
        own.note_recognition(Some(Recognition::Clone));
        own.note_recognition(Some(Recognition::Sole));
        own.note_unsteady_contact();
        assert_eq!(own.credit, Credibility::Clone);
        own.note_steady_contact();
        own.note_recognition(Some(Recognition::Clone));
        assert_eq!(own.credit, Credibility::Paired);
        own.note_unsteady_contact();
        assert_eq!(own.credit, Credibility::Proven);
    }
}
