//! Conversions between openraft's requests and responses and our own messages.

use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};

use crate::links::LinkError;
use crate::types::{Types, entry_id, log_id};
use crate::wire::{
    WireAppend, WireAppended, WireEntry, WireError, WireTransferred, WireVote, WireVoteRequest,
    WireVoteResponse,
};

impl WireAppend {
    pub fn of(request: &AppendEntriesRequest<Types>) -> Self {
        Self {
            vote: WireVote::of(&request.vote),
            previous: request.prev_log_id.as_ref().map(entry_id),
            commit: request.leader_commit.as_ref().map(entry_id),
            entries: request.entries.iter().map(WireEntry::of).collect(),
            quiet: false,
        }
    }

    pub fn request(self) -> Result<AppendEntriesRequest<Types>, WireError> {
        Ok(AppendEntriesRequest {
            vote: self.vote.vote(),
            prev_log_id: self.previous.map(log_id),
            leader_commit: self.commit.map(log_id),
            entries: self
                .entries
                .into_iter()
                .map(WireEntry::into_entry)
                .collect::<Result<_, _>>()?,
        })
    }
}

impl WireAppended {
    pub fn of(response: &AppendEntriesResponse<Types>) -> Self {
        match response {
            AppendEntriesResponse::Success => Self::Success,
            AppendEntriesResponse::PartialSuccess(upto) => {
                Self::Partial(upto.as_ref().map(entry_id))
            }
            AppendEntriesResponse::Conflict => Self::Conflict,
            AppendEntriesResponse::HigherVote(vote) => Self::HigherVote(WireVote::of(vote)),
        }
    }

    pub fn response(self) -> AppendEntriesResponse<Types> {
        match self {
            Self::Success => AppendEntriesResponse::Success,
            Self::Partial(upto) => AppendEntriesResponse::PartialSuccess(upto.map(log_id)),
            Self::Conflict => AppendEntriesResponse::Conflict,
            Self::HigherVote(vote) => AppendEntriesResponse::HigherVote(vote.vote()),
        }
    }
}

impl WireVoteRequest {
    pub fn of(request: &VoteRequest<Types>) -> Self {
        Self {
            vote: WireVote::of(&request.vote),
            last: request.last_log_id.as_ref().map(entry_id),
            transfer: request.leadership_transfer,
        }
    }

    pub fn request(self) -> VoteRequest<Types> {
        VoteRequest {
            vote: self.vote.vote(),
            last_log_id: self.last.map(log_id),
            leadership_transfer: self.transfer,
        }
    }
}

impl WireVoteResponse {
    pub fn of(response: &VoteResponse<Types>) -> Self {
        Self {
            vote: WireVote::of(&response.vote),
            last: response.last_log_id.as_ref().map(entry_id),
            granted: response.vote_granted,
        }
    }

    pub fn response(self) -> VoteResponse<Types> {
        VoteResponse::new(self.vote.vote(), self.last.map(log_id), self.granted)
    }
}

impl WireTransferred {
    pub fn of(response: &TransferLeaderResponse<Types>) -> Self {
        match response {
            Ok(()) => Self::Ok,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                Self::VoteChanged { expected: WireVote::of(expected), actual: WireVote::of(actual) }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => Self::NotFlushed {
                expected: expected.as_ref().map(entry_id),
                actual: actual.as_ref().map(entry_id),
            },
        }
    }

    pub fn response(self) -> TransferLeaderResponse<Types> {
        match self {
            Self::Ok => Ok(()),
            Self::VoteChanged { expected, actual } => Err(TransferLeaderError::VoteChanged {
                expected: expected.vote(),
                actual: actual.vote(),
            }),
            Self::NotFlushed { expected, actual } => Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(log_id),
                actual: actual.map(log_id),
            }),
        }
    }
}

/// openraft backs off after `Unreachable` and tries again at once after `Network`.
pub fn rpc_error(error: &LinkError) -> RPCError<Types> {
    if error.unreachable {
        RPCError::Unreachable(Unreachable::new(error))
    } else {
        RPCError::Network(NetworkError::new(error))
    }
}
