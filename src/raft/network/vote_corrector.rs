//! Keeps a node that was restored from an older copy from using a term a second time.

use openraft::raft::{AppendError, AppendResult, VoteResponse};

use crate::log::Log;
use crate::types::Types;
use crate::wire::{WireVote, WireVoteResponse};

/// Corrects the vote in a peer's answer, if it is for a candidacy that this node has forgotten.
///
/// For example, this node was a candidate in term 7, the peer voted for it, and then this node was restored to term 5.
/// The peer's answers carry the vote "term 7, for this node". openraft would adopt that vote, and go on campaigning or
/// leading in a term that this node has already used (`update_internal_server_state` in
/// `engine/handler/vote_handler/mod.rs`, 0.10.2). So openraft is shown a vote of term 8 instead.
pub struct VoteCorrector {
    pub own_id: u64,
    pub peer: u64,
    pub log: Log,
}

impl VoteCorrector {
    /// Makes up a vote for the peer in the term after `term`. When openraft sees it, this node becomes a follower in
    /// that term. The vote elects nobody, because a candidate counts only the votes that it has asked for.
    pub fn vote_of_next_term(&self, term: u64) -> WireVote {
        WireVote { term: term + 1, node: self.peer, committed: false }
    }

    /// Returns the peer's vote, or a vote of the next term if the peer's is for a candidacy that this node has
    /// forgotten.
    pub fn correct(&self, peer_vote: WireVote) -> WireVote {
        let is_forgotten = peer_vote.node == self.own_id
            && self.log.vote().is_some_and(|stored| stored.term < peer_vote.term);
        if is_forgotten { self.vote_of_next_term(peer_vote.term) } else { peer_vote }
    }

    /// Applies [`Self::correct`] to the answer to a request for a vote or a pre-vote, if that was refused.
    pub fn correct_response(&self, mut response: WireVoteResponse) -> VoteResponse<Types> {
        if !response.granted {
            response.vote = self.correct(response.vote);
        }
        response.into_openraft()
    }

    /// Applies [`Self::correct`] to the answer to an append request, if that was refused because of a higher vote.
    pub fn correct_append(&self, result: AppendResult<Types>) -> AppendResult<Types> {
        match result {
            Err(AppendError::HigherVote(vote)) => Err(AppendError::HigherVote(
                self.correct(WireVote::from_openraft(&vote)).into_openraft(),
            )),
            result => result,
        }
    }
}
