//! Rule 120: corrects the votes in a peer's answers that only a restored disk can cause. They would make a node refuse
//! its leader forever.
//!
//! A peer may have voted for this node in a term that this node has forgotten. openraft would adopt that vote and go on
//! campaigning or leading in the earlier term (`update_internal_server_state` in `engine/handler/vote_handler/mod.rs`, 0.10.2).

use openraft::raft::{AppendError, AppendResult, VoteResponse};

use crate::log::Log;
use crate::types::Types;
use crate::wire::{WireVote, WireVoteResponse};

pub struct PeerVotes {
    pub me: u64,
    pub peer: u64,
    pub log: Log,
}

impl PeerVotes {
    /// A vote that makes this node a follower in the next term. It elects nobody, because each candidate has to ask.
    pub fn after(&self, term: u64) -> WireVote {
        WireVote { term: term + 1, node: self.peer, committed: false }
    }

    pub fn correct(&self, theirs: WireVote) -> WireVote {
        let is_forgotten =
            theirs.node == self.me && self.log.vote().is_some_and(|own| own.term < theirs.term);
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
                Err(AppendError::HigherVote(self.correct(WireVote::of(&vote)).vote()))
            }
            result => result,
        }
    }
}
