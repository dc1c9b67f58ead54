//! The evidence by which the witness tells this process from a *clone*, a process on a copy of the same machine.

use litefs_py_base::NodeId;
use litefs_py_witness::{Credibility, Recognition};

/// What this process tells the witness about itself, so that the witness can tell it from a clone.
#[derive(Clone, Copy)]
pub struct ProcessIdentity {
    /// A random id, which differs between two copies of one machine.
    pub process: u64,
    /// The evidence that this process is the real node. The levels are, in ascending order:
    /// - `Clone`: the witness has called it a clone.
    /// - `New`: there is no evidence yet.
    /// - `Proven`: it has held the vote, or has replicated with the other voting node.
    /// - `Paired`: it is replicating with that node at present.
    pub credibility: Credibility,
    /// The witness's id as a Raft voter, or `None` unless this is one of the two nodes that may borrow its vote.
    pub witness_voter_id: Option<NodeId>,
}

impl ProcessIdentity {
    pub fn new() -> Self {
        Self { process: rand::random(), credibility: Credibility::New, witness_voter_id: None }
    }

    /// Notes that replication with the other node works.
    pub fn note_steady_contact(&mut self) {
        self.credibility = Credibility::Paired;
    }

    /// Notes that replication with the other node does not work well. This lowers `Paired` to `Proven`, and nothing
    /// else.
    pub fn note_unsteady_contact(&mut self) {
        self.credibility = self.credibility.min(Credibility::Proven);
    }

    /// Notes that this process has borrowed the vote.
    pub fn note_loan(&mut self) {
        self.credibility = self.credibility.max(Credibility::Proven);
    }

    /// Notes the witness's judgement of this process. If that is "clone", the process says so in its later requests, so
    /// that it still counts as a clone when its original stops. A process that replicates with the other node ignores
    /// it.
    pub fn note_recognition(&mut self, recognition: Option<Recognition>) {
        if recognition == Some(Recognition::Clone) && self.credibility != Credibility::Paired {
            self.credibility = Credibility::Clone;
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
        assert_eq!(own.credibility, Credibility::Clone);
        own.note_steady_contact();
        own.note_recognition(Some(Recognition::Clone));
        assert_eq!(own.credibility, Credibility::Paired);
        own.note_unsteady_contact();
        assert_eq!(own.credibility, Credibility::Proven);
    }
}
