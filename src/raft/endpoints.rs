//! Raft's calls. Numbers from 64 on belong to other crates.

use bytes::Bytes;

use crate::group::joining::Standing;
use crate::history::messages::{Finding, Sample};
use crate::wire::{
    self, WireAppend, WireAppended, WireError, WireTransfer, WireTransferred, WireVoteRequest,
    WireVoteResponse,
};
use litefs_py_base::EntryId;
use litefs_py_mesh::{Codec, Endpoint};

pub type AppendCall = Endpoint<1, Heartbeat, HeartbeatAnswer>;
pub type VoteCall = Endpoint<2, VoteRequest, VoteAnswer>;
pub type PreVoteCall = Endpoint<3, PreVoteRequest, PreVoteAnswer>;
pub type TransferCall = Endpoint<4, Transfer, TransferAnswer>;
pub type ReadIndexCall = Endpoint<5, VersionOnly, ReadIndexAnswer>;
/// A node that began without a log asks for the [`Standing`] of another one.
pub type JoiningCall = Endpoint<6, VersionOnly, StandingAnswer>;
pub type SampleCall = Endpoint<7, VersionOnly, SampleAnswer>;
pub type FindingCall = Endpoint<8, FindingRequest, VersionOnly>;

/// Declares the codec of a message in the format of [`wire`]. The text names the message in errors.
macro_rules! codec {
    ($name:ident, $message:ty, $what:literal) => {
        pub struct $name;

        impl Codec for $name {
            type Value = $message;
            type Error = WireError;

            fn encode(message: &$message) -> Result<Bytes, WireError> {
                Ok(wire::encode(message))
            }

            fn decode(bytes: &[u8]) -> Result<$message, WireError> {
                wire::decode($what, bytes)
            }
        }
    };
}

codec!(Heartbeat, WireAppend, "a heartbeat");
codec!(HeartbeatAnswer, WireAppended, "an answer to a heartbeat");
codec!(VoteRequest, WireVoteRequest, "a request for a vote");
codec!(VoteAnswer, WireVoteResponse, "an answer to a vote");
codec!(PreVoteRequest, WireVoteRequest, "a request for a pre-vote");
codec!(PreVoteAnswer, WireVoteResponse, "an answer to a pre-vote");
codec!(Transfer, WireTransfer, "a transfer of leadership");
codec!(TransferAnswer, WireTransferred, "an answer to a transfer of leadership");
codec!(ReadIndexAnswer, EntryId, "a read index");
codec!(StandingAnswer, Standing, "a standing");
codec!(SampleAnswer, Sample, "a sample of a history");
codec!(FindingRequest, Finding, "a finding about a history");
// The handlers do not read this request.
codec!(VersionOnly, (), "a request");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_that_of_earlier_versions() {
        AppendCall::assert_wire(1, &[1, 3, 2, 1, 0, 1, 3, 9, 0, 0], &[1, 3, 4, 2, 1]);
        VoteCall::assert_wire(2, &[1, 3, 2, 0, 1, 2, 9, 1], &[1, 3, 2, 0, 0, 1]);
        PreVoteCall::assert_wire(3, &[1, 3, 2, 0, 1, 2, 9, 0], &[1, 3, 2, 0, 0, 1]);
        TransferCall::assert_wire(4, &[1, 3, 2, 1, 5, 1, 3, 9], &[1, 0]);
        ReadIndexCall::assert_wire(5, &[1], &[1, 3, 9]);
        JoiningCall::assert_wire(6, &[1], &[1, 0, 3, 1, 3, 9]);
        SampleCall::assert_wire(7, &[1], &[1, 4, 1, 3, 9, 1, 3, 9, 77]);
        FindingCall::assert_wire(8, &[1, 0, 9], &[1]);
        FindingCall::assert_wire(8, &[1, 1, 1, 3, 9, 77], &[1]);
    }
}
