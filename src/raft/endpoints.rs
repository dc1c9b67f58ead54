//! The calls that Raft makes to other nodes, with their numbers and formats. Numbers from 64 on belong to other crates.

use crate::group::joining::JoinStatus;
use crate::history::{Finding, Sample};
use crate::wire::{
    WireAppend, WireAppended, WireTransfer, WireTransferred, WireVoteRequest, WireVoteResponse,
};
use litefs_py_base::EntryId;
use litefs_py_mesh::calls;

calls! {
    /// A heartbeat. Entries go over a stream instead.
    pub HeartbeatCall = 1: Versioned<WireAppend> => Versioned<WireAppended>;
    pub VoteCall = 2: Versioned<WireVoteRequest> => Versioned<WireVoteResponse>;
    pub PreVoteCall = 3: Versioned<WireVoteRequest> => Versioned<WireVoteResponse>;
    /// The leader asks another node to take over.
    pub LeadershipTransferCall = 4: Versioned<WireTransfer> => Versioned<WireTransferred>;
    /// A follower asks the leader for an entry at which a read is linearizable.
    pub ReadIndexCall = 5: Versioned<()> => Versioned<EntryId>;
    /// A node that began without a log asks for the [`JoinStatus`] of another one.
    pub JoiningCall = 6: Versioned<()> => Versioned<JoinStatus>;
    /// The leader asks for a sample of a follower's log, to check that their histories agree.
    pub SampleCall = 7: Versioned<()> => Versioned<Sample>;
    /// The leader reports what it has found about the two histories.
    pub FindingCall = 8: Versioned<Finding> => Versioned<()>;
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_mesh::Call;

    #[test]
    fn the_wire_format_is_unchanged() {
        HeartbeatCall::assert_wire(1, &[1, 3, 2, 1, 0, 1, 3, 9, 0, 0], &[1, 3, 4, 2, 1]);
        VoteCall::assert_wire(2, &[1, 3, 2, 0, 1, 2, 9, 1], &[1, 3, 2, 0, 0, 1]);
        PreVoteCall::assert_wire(3, &[1, 3, 2, 0, 1, 2, 9, 0], &[1, 3, 2, 0, 0, 1]);
        LeadershipTransferCall::assert_wire(4, &[1, 3, 2, 1, 5, 1, 3, 9], &[1, 0]);
        ReadIndexCall::assert_wire(5, &[1], &[1, 3, 9]);
        JoiningCall::assert_wire(6, &[1], &[1, 0, 3, 1, 3, 9]);
        SampleCall::assert_wire(7, &[1], &[1, 4, 1, 3, 9, 1, 3, 9, 77]);
        FindingCall::assert_wire(8, &[1, 0, 9], &[1]);
        FindingCall::assert_wire(8, &[1, 1, 1, 3, 9, 77], &[1]);
    }
}
