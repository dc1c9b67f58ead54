//! Raft's entries, votes and messages as they are stored on disk and sent between nodes.
//!
//! Each `Wire` type mirrors a type of openraft, and has the conversions from and to it. The types are our own, so that a
//! new version of openraft changes neither format. They are encoded with postcard. A message begins with a version byte
//! ([`encode`]). A record on disk has none ([`encode_body`]), because the header of its file has the version.
//!
//! A type that was released is never changed: a new layout needs a new version.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::links::LinkError;
use crate::log::staged::StagedName;
use crate::types::{
    Entry, LogId, Member, Membership, Payload, Proposal, StoredMembership, Types, Vote, entry_id,
    log_id,
};
use litefs_py_base::EntryId;
use litefs_py_logic::cluster::{Change, Command};
use litefs_py_mesh::Versioned;

/// Bytes that cannot be read as what they should be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the bytes cannot be read as {what}: {why}")]
pub struct WireError {
    what: &'static str,
    why: String,
}

/// One entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireEntry {
    pub id: EntryId,
    pub payload: WirePayload,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WirePayload {
    /// The empty entry with which a leader begins its term.
    Blank,
    /// An operation on the replicated data, such as a transaction.
    Command(Command),
    Membership(WireMembership),
    /// A change of the cluster's own metadata, such as its nodes, tokens or applications.
    Change(Change),
}

/// The voters, in one set or in two while they change (Raft paper §6), and all members with their
/// addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireMembership {
    pub voters: Vec<BTreeSet<u64>>,
    pub members: BTreeMap<u64, Member>,
}

/// A vote for `node` in `term`. In a request, it identifies the candidate or leader that sends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireVote {
    pub term: u64,
    pub node: u64,
    /// Whether a quorum has granted the vote, so that `node` is the leader of the term.
    pub committed: bool,
}

/// `AppendEntries` (Raft paper, figure 2). Without entries it is a heartbeat, or tells the follower
/// how far the log is committed.
#[derive(Debug, Serialize, Deserialize)]
pub struct WireAppend {
    pub vote: WireVote,
    /// The entry before `entries`, which the follower must have.
    pub previous: Option<EntryId>,
    /// The leader's last committed entry.
    pub commit: Option<EntryId>,
    pub entries: Vec<WireEntry>,
    /// If this is set, the follower sends no answer, and ends the stream if the request fails. The leader sets it on
    /// requests that only carry a new commit index.
    pub quiet: bool,
}

/// A follower's answer to a [`WireAppend`].
#[derive(Debug, Serialize, Deserialize)]
pub enum WireAppended {
    Success,
    /// Never sent. It is a placeholder, because the encoding identifies the later variants by their order.
    Partial(Option<EntryId>),
    /// The follower lacks the request's previous entry.
    Conflict,
    /// The follower has this vote, which outranks the sender's.
    HigherVote(WireVote),
}

/// `RequestVote` (Raft paper, figure 2), for an election or a pre-vote.
#[derive(Debug, Serialize, Deserialize)]
pub struct WireVoteRequest {
    pub vote: WireVote,
    /// The last entry of the candidate's log.
    pub last: Option<EntryId>,
    /// Whether the election is a transfer of leadership, so that the voter does not wait for its leader's lease to end.
    pub transfer: bool,
}

/// The answer to a [`WireVoteRequest`], with the voter's own vote and the last entry of its log.
#[derive(Debug, Serialize, Deserialize)]
pub struct WireVoteResponse {
    pub vote: WireVote,
    pub last: Option<EntryId>,
    pub granted: bool,
}

/// The request of the leader `from`, whose log ends with `last`, that node `to` take over the leadership.
#[derive(Debug, Serialize, Deserialize)]
pub struct WireTransfer {
    pub from: WireVote,
    pub to: u64,
    pub last: Option<EntryId>,
}

/// The answer to a [`WireTransfer`]. It is refused if the receiver has another vote, or has not synced the leader's log.
#[derive(Debug, Serialize, Deserialize)]
pub enum WireTransferred {
    Ok,
    VoteChanged { expected: WireVote, actual: WireVote },
    NotFlushed { expected: Option<EntryId>, actual: Option<EntryId> },
}

/// The metadata of a snapshot or of the state file: the last applied entry, and the members at that point.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireMeta {
    pub applied: Option<EntryId>,
    /// The entry that has set `membership`.
    pub membership_entry: Option<EntryId>,
    pub membership: WireMembership,
}

/// Encodes a message, with its version byte.
pub fn encode<T: Serialize>(message: &T) -> Bytes {
    // This cannot fail: it writes to memory, and every sequence knows its length. If it did, the
    // receiver would refuse the incomplete message.
    let no_tag = None;
    Versioned::write(no_tag, message).unwrap_or_default()
}

/// Decodes a message with its version byte. `what` names the message in the error.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, WireError> {
    let no_tag = None;
    Versioned::read(no_tag, bytes).map_err(|error| WireError { what, why: error.to_string() })
}

/// Encodes a value without the version byte, for records on disk.
pub fn encode_body<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::serialize_with_flavor(value, Vec::new()).unwrap_or_default()
}

/// The number of bytes that [`encode_body`] returns.
pub fn encoded_body_len<T: Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).unwrap_or(usize::MAX)
}

/// Decodes what [`encode_body`] has written, and refuses trailing bytes.
pub fn decode_body<T: DeserializeOwned>(what: &'static str, body: &[u8]) -> Result<T, WireError> {
    let failed = |why: String| WireError { what, why };
    let (value, rest) =
        postcard::take_from_bytes(body).map_err(|error| failed(error.to_string()))?;
    if rest.is_empty() { Ok(value) } else { Err(failed(format!("{} bytes too many", rest.len()))) }
}

impl WireEntry {
    /// Converts an entry of openraft. This is cheap, because the pages of a command are shared and not copied.
    pub fn from_openraft(entry: &Entry) -> Self {
        let payload = match &entry.payload {
            Payload::Blank => WirePayload::Blank,
            Payload::Normal(Proposal::Command(command)) => WirePayload::Command(command.clone()),
            Payload::Normal(Proposal::Change(change)) => WirePayload::Change(change.clone()),
            Payload::Membership(membership) => {
                WirePayload::Membership(WireMembership::from_openraft(membership))
            }
        };
        Self { id: entry_id(&entry.log_id), payload }
    }

    /// The separate file with the pages of the entry's transaction, if those are too large to be in the entry itself.
    pub fn staged(&self) -> Option<StagedName> {
        match &self.payload {
            WirePayload::Command(command) => StagedName::from_command(command),
            _ => None,
        }
    }

    pub fn into_openraft(self) -> Result<Entry, WireError> {
        let payload = match self.payload {
            WirePayload::Blank => Payload::Blank,
            WirePayload::Command(command) => Payload::Normal(Proposal::Command(command)),
            WirePayload::Change(change) => Payload::Normal(Proposal::Change(change)),
            WirePayload::Membership(membership) => Payload::Membership(membership.into_openraft()?),
        };
        Ok(Entry { log_id: log_id(self.id), payload })
    }
}

impl WireMembership {
    pub fn from_openraft(membership: &Membership) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            members: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
        }
    }

    pub fn into_openraft(self) -> Result<Membership, WireError> {
        // A group that has not been founded yet.
        if self.voters.is_empty() && self.members.is_empty() {
            return Ok(Membership::default());
        }
        Membership::new(self.voters, self.members)
            .map_err(|error| WireError { what: "a membership", why: error.to_string() })
    }
}

impl WireVote {
    /// Whether this vote names the elected leader of the same term as `other`, and that leader is another node. Raft
    /// rules this out, unless a node was restored from a copy and has voted twice.
    pub fn is_rival_of(self, other: Self) -> bool {
        self.committed && self.term == other.term && self.node != other.node
    }

    pub fn from_openraft(vote: &Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            node: *vote.leader_id.node_id(),
            committed: vote.committed,
        }
    }

    pub fn into_openraft(self) -> Vote {
        if self.committed {
            Vote::new_committed(self.term, self.node)
        } else {
            Vote::new(self.term, self.node)
        }
    }
}

impl WireMeta {
    pub fn from_openraft(applied: Option<&LogId>, membership: &StoredMembership) -> Self {
        Self {
            applied: applied.map(entry_id),
            membership_entry: membership.log_id().as_ref().map(entry_id),
            membership: WireMembership::from_openraft(membership.membership()),
        }
    }

    pub fn membership(&self) -> Result<StoredMembership, WireError> {
        let membership = self.membership.clone().into_openraft()?;
        Ok(StoredMembership::new(self.membership_entry.map(log_id), membership))
    }
}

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

    pub fn into_openraft(self) -> Result<AppendEntriesRequest<Types>, WireError> {
        Ok(AppendEntriesRequest {
            vote: self.vote.into_openraft(),
            prev_log_id: self.previous.map(log_id),
            leader_commit: self.commit.map(log_id),
            entries: self
                .entries
                .into_iter()
                .map(WireEntry::into_openraft)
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

    /// Converts the answer into openraft's result. `previous` is the entry before those of the request, and `last` is
    /// the request's last entry.
    ///
    /// The inner error is a regular refusal by the follower. The outer one is an answer that no correct follower gives.
    pub fn result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Result<AppendResult<Types>, LinkError> {
        match (self, previous) {
            (Self::Success, _) => Ok(Ok(last)),
            (Self::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote.into_openraft()))),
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

    /// Converts the request for openraft. `receiver_vote` is the present vote of the node that is asked.
    ///
    /// openraft needs to know from which leader a transfer comes, and ignores its lease only for that leader. The
    /// message does not say, so the leader that the receiver follows is filled in.
    pub fn into_openraft(self, receiver_vote: WireVote) -> VoteRequest<Types> {
        VoteRequest {
            vote: self.vote.into_openraft(),
            last_log_id: self.last.map(log_id),
            leadership_transfer_from: self.transfer.then(|| receiver_vote.into_openraft()),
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

    pub fn into_openraft(self) -> VoteResponse<Types> {
        VoteResponse::new(self.vote.into_openraft(), self.last.map(log_id), self.granted)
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

    pub fn into_openraft(self) -> TransferLeaderResponse<Types> {
        match self {
            Self::Ok => Ok(()),
            Self::VoteChanged { expected, actual } => Err(TransferLeaderError::VoteChanged {
                expected: expected.into_openraft(),
                actual: actual.into_openraft(),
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
