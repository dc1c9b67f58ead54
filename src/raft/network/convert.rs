//! Conversions between openraft's requests and responses and our own messages.

use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};

use crate::links::LinkError;
use crate::types::{LogId, Types, entry_id, log_id};
use crate::wire::{
    WireAppend, WireAppended, WireEntry, WireError, WireTransferred, WireVote, WireVoteRequest,
    WireVoteResponse,
};

impl WireAppend {
    pub fn from_openraft(request: &AppendEntriesRequest<Types>) -> Self {
        Self {
            vote: WireVote::from_openraft(&request.vote),
            previous: request.prev_log_id.as_ref().map(entry_id),
            commit: request.leader_commit.as_ref().map(entry_id),
            entries: request.entries.iter().map(WireEntry::from_openraft).collect(),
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
    pub fn from_openraft(result: &AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(WireVote::from_openraft(vote)),
        }
    }

    /// Converts the answer to a request that continues the log after `previous`, up to `last`, into openraft's result.
    pub fn result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Result<AppendResult<Types>, LinkError> {
        match (self, previous) {
            (Self::Success, _) => Ok(Ok(last)),
            (Self::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote.vote()))),
            (Self::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            // openraft assumes that only a request with a previous entry can conflict.
            (Self::Conflict, None) => Err(LinkError::new(
                "the follower reports a conflict before the first entry of the log",
            )),
            (Self::Partial(_), _) => {
                Err(LinkError::new("the follower has taken only a part of the entries"))
            }
        }
    }
}

impl WireVoteRequest {
    pub fn from_openraft(request: &VoteRequest<Types>) -> Self {
        Self {
            vote: WireVote::from_openraft(&request.vote),
            last: request.last_log_id.as_ref().map(entry_id),
            transfer: request.leadership_transfer_from.is_some(),
        }
    }

    /// Converts the request for openraft. A transfer ends the lease of `own`, which is the vote of the node that is asked.
    pub fn request(self, own: WireVote) -> VoteRequest<Types> {
        VoteRequest {
            vote: self.vote.vote(),
            last_log_id: self.last.map(log_id),
            leadership_transfer_from: self.transfer.then(|| own.vote()),
        }
    }
}

impl WireVoteResponse {
    pub fn from_openraft(response: &VoteResponse<Types>) -> Self {
        Self {
            vote: WireVote::from_openraft(&response.vote),
            last: response.last_log_id.as_ref().map(entry_id),
            granted: response.vote_granted,
        }
    }

    pub fn response(self) -> VoteResponse<Types> {
        VoteResponse::new(self.vote.vote(), self.last.map(log_id), self.granted)
    }
}

impl WireTransferred {
    pub fn from_openraft(response: &TransferLeaderResponse<Types>) -> Self {
        match response {
            Ok(()) => Self::Ok,
            Err(TransferLeaderError::VoteChanged { expected, actual }) => Self::VoteChanged {
                expected: WireVote::from_openraft(expected),
                actual: WireVote::from_openraft(actual),
            },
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

/// Converts a network error for openraft, which backs off after `Unreachable` and tries again at once after `Network`.
pub fn rpc_error(error: &LinkError) -> RPCError<Types> {
    if error.unreachable {
        RPCError::Unreachable(Unreachable::new(error))
    } else {
        RPCError::Network(NetworkError::new(error))
    }
}
