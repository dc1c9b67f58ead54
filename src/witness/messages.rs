//! The protocol between a node and its witness, the third machine that lends its Raft vote to one of two nodes.
//!
//! A request reads the witness's record, which names the holder of the vote, and may *swap* it (compare-and-swap). Each
//! message is one frame of JSON. The request is a [`Question`], wrapped with a secret. The witness sends one [`Reply`],
//! which has the [`Answer`] unless the secret was wrong.
//!
//! A running node also describes itself in each request ([`Caller`]). From that the witness recognises two kinds of
//! copies, which must not borrow the vote: a *clone*, which is a second process that runs as the same node, and a
//! restored image, whose log lacks the *floor*, the last committed entry that the witness knows of.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{LoanRefusal, WitnessError, WitnessRecord};
use litefs_py_base::{EntryId, NodeId};

/// A question together with the secret from the witness's token, which authenticates the node.
#[derive(Serialize, Deserialize)]
pub struct AuthenticatedQuestion {
    pub secret: [u8; 16],
    #[serde(flatten)]
    pub question: Question,
}

/// What a node asks the witness to do. The default only reads the record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// A new record, which replaces the present one if its `generation`, the record's version, is the next one.
    pub swap: Option<WitnessRecord>,
    /// The node that asks. It is `None` for a one-off request, such as a check before the witness is added.
    pub caller: Option<Caller>,
    /// The witness writes its record even if that has not changed, which tests its disk.
    #[serde(default)]
    pub must_write: bool,
}

/// What a running node says about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    pub node: NodeId,
    /// A random id of the node's process. Two copies of one machine have everything else in common.
    pub process: u64,
    /// How much evidence the process has that it is the real node.
    #[serde(rename = "credit")]
    pub credibility: Credibility,
    /// The silence after which the witness may take the process for dead. It asks again well within this time.
    pub silence_max_ms: u64,
    /// The witness's own id as a Raft voter, as this node knows it. The id is new each time that the witness is made a
    /// voter, and `None` while it is none.
    pub voter: Option<NodeId>,
    /// The last entry of the node's Raft log.
    #[serde(rename = "last")]
    pub last_entry: Option<EntryId>,
    /// The last entry that the node knows to be committed.
    pub committed: Option<EntryId>,
    /// The record in the last answer that the node got from this witness. A witness whose disk was restored from an old
    /// image learns from it what it has forgotten.
    #[serde(rename = "seen")]
    pub last_record: Option<WitnessRecord>,
    /// The [`Answer::receipt`] of that answer, or 0 before the first one. Nodes of release 0.5.0 send none.
    pub receipt: Option<u64>,
}

impl Caller {
    pub(crate) fn silence_max(&self) -> Duration {
        Duration::from_millis(self.silence_max_ms)
    }
}

/// How much evidence a process has that it is the real node and not a clone, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Credibility {
    /// The witness has told the process that it is a clone.
    Clone,
    /// The process has no evidence yet.
    New,
    /// The process has held the vote, or has replicated with its partner, the other voting node.
    Proven,
    /// The process is replicating with its partner at present.
    Paired,
}

/// The witness's judgement of the process that has sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Recognition {
    /// It is the only process of its node.
    Sole,
    /// It is the real node, and a clone is running beside it.
    #[serde(rename = "original")]
    OriginalWithClone,
    /// The witness has not run for long enough to have heard all processes.
    Starting,
    /// Its log does not reach the floor, or it lacks the witness's present voter id, while another process has both.
    Behind,
    /// Another process of its node ranks higher, by [`Credibility`] and then by having asked first. That one has asked
    /// lately, but may have ended since, as in a restart.
    Contested,
    /// Another process of its node ranks higher, and its receipts ([`Answer::receipt`]) prove that both have run at the
    /// same time.
    Clone,
}

impl Recognition {
    /// Checks whether the process may borrow the vote in the name of its node.
    pub fn check_may_borrow(self) -> Result<(), LoanRefusal> {
        match self {
            Self::Sole | Self::OriginalWithClone => Ok(()),
            Self::Starting => Err(LoanRefusal::Starting),
            Self::Behind => Err(LoanRefusal::Behind),
            Self::Contested => Err(LoanRefusal::Contested),
            Self::Clone => Err(LoanRefusal::Clone),
        }
    }

    /// Whether [`Self::check_may_borrow`] succeeds.
    pub fn may_borrow(self) -> bool {
        self.check_may_borrow().is_ok()
    }
}

/// The witness's [`Answer`], or its refusal to give one.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Answer(Answer),
    WrongSecret,
}

/// The result of a [`Question`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The record after the request.
    pub record: WitnessRecord,
    /// Whether the request had a swap, which has succeeded and is on the witness's disk.
    pub is_swapped: bool,
    /// The witness's clock, in milliseconds since 1970.
    pub unix_ms: i64,
    /// The error of the witness's disk, if it could not store a swap at present.
    pub fault: Option<String>,
    /// What the witness takes the caller for, or `None` if the question had no caller.
    pub recognition: Option<Recognition>,
    /// A number that identifies this answer. The caller repeats it, which proves that it was still running at this
    /// time. From that the witness sees whether two processes of a node have run at the same time.
    #[serde(default)]
    pub receipt: u64,
}

impl Answer {
    /// Checks that a cluster could change the record: no other cluster owns the witness, and its disk works.
    /// `registration_id` is the random number that the cluster has chosen when the witness was added to it.
    pub fn check_usable(&self, registration_id: u64) -> Result<(), WitnessError> {
        if let Some(other) = self.record.owner.as_ref().filter(|owner| owner.id != registration_id)
        {
            return Err(WitnessError::OtherCluster(other.cluster.clone()));
        }
        match &self.fault {
            Some(why) => Err(WitnessError::Disk(why.clone())),
            None => Ok(()),
        }
    }
}

/// Encodes a request or a reply as the payload of a frame.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    // These types have no value that JSON refuses.
    serde_json::to_vec(message).unwrap_or_default()
}
