//! Rule 120: corrects the votes in a peer's answers that only a restored disk can cause. They would make a node refuse
//! its leader forever.
//!
//! A peer may have voted for this node in a term that this node has forgotten. openraft would adopt that vote and go on
//! campaigning or leading in the earlier term (`update_internal_server_state` in `engine/handler/vote_handler/mod.rs`, 0.10.2).

use openraft::raft::{AppendError, AppendResult, VoteResponse};

use crate::log::Log;
use crate::types::Types;
use crate::wire::{WireVote, WireVoteResponse};

/// Corrects the votes in a peer's answers that only a restored disk can cause.
///
/// The peer may have voted for this node in a term that this node has forgotten. openraft would adopt that vote and go on
/// campaigning or leading in the earlier term (`update_internal_server_state` in `engine/handler/vote_handler/mod.rs`, 0.10.2).
pub struct PeerVotes {
    pub own_id: u64,
    pub peer: u64,
    pub log: Log,
}

impl PeerVotes {
    /// Returns a vote that makes this node a follower in the term after `term`. It elects nobody, because each candidate has
    /// to ask for its votes.
    pub fn after(&self, term: u64) -> WireVote {
        WireVote { term: term + 1, node: self.peer, committed: false }
    }

    /// Returns the peer's vote, or one of the next term if the peer's is for a candidacy that this node has forgotten.
    pub fn correct(&self, theirs: WireVote) -> WireVote {
        let is_forgotten =
            theirs.node == self.own_id && self.log.vote().is_some_and(|own| own.term < theirs.term);
        if is_forgotten { self.after(theirs.term) } else { theirs }
    }

    pub fn correct_response(&self, mut response: WireVoteResponse) -> VoteResponse<Types> {
        if !response.granted {
            response.vote = self.correct(response.vote);
        }
        response.response()
    }

    pub fn correct_append(&self, result: AppendResult<Types>) -> AppendResult<Types> {
        match result {
            Err(AppendError::HigherVote(vote)) => {
                Err(AppendError::HigherVote(self.correct(WireVote::from_openraft(&vote)).vote()))
            }
            result => result,
        }
    }
}
