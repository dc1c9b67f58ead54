//! What a node and the witness send each other. Each message is one frame of JSON, and each request gets one reply.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{NoLoan, Record, WitnessError};
use litefs_py_base::{EntryId, NodeId};

#[derive(Serialize, Deserialize)]
pub struct Request {
    pub secret: [u8; 16],
    #[serde(flatten)]
    pub question: Question,
}

/// The default only reads the record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// Replaces the record, if it follows the present generation.
    pub swap: Option<Record>,
    pub caller: Option<Caller>,
    /// The witness writes its record even if that has not changed, which tests its disk.
    #[serde(default)]
    pub must_write: bool,
}

/// What a running node says about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    pub node: NodeId,
    /// A random number. Two copies of one machine have everything else in common.
    pub process: u64,
    pub credit: Credit,
    /// The process asks again well within this time.
    pub silence_max_ms: u64,
    /// The witness's number in Raft, if it votes beside this node.
    pub voter: Option<NodeId>,
    /// The last entry of its log.
    pub last: Option<EntryId>,
    pub committed: Option<EntryId>,
    /// The record in the last answer that it got from this witness.
    pub seen: Option<Record>,
    /// The receipt in that answer, or 0 before the first one. Nodes of 0.5.0 send none.
    pub receipt: Option<u64>,
}

impl Caller {
    pub(crate) fn silence_max(&self) -> Duration {
        Duration::from_millis(self.silence_max_ms)
    }
}

/// How much speaks for a process being the real node, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Credit {
    /// It has been told that it is a clone.
    Clone,
    New,
    /// It has held the vote, or worked with its partner.
    Proven,
    /// It works with its partner now.
    Paired,
}

/// What the witness takes a process for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Recognition {
    /// The only process of its node.
    Sole,
    /// The real node, beside which a clone is running.
    Original,
    /// The witness has not run for long enough to have heard all processes.
    Starting,
    /// Its log lacks the floor, which the log of a running process has.
    Behind,
    /// Another process of its node comes first, and may still be running.
    Contested,
    /// Another process of its node comes first, and both have run at the same time.
    Clone,
}

impl Recognition {
    /// Whether the process may borrow the vote in the name of its node.
    pub fn check(self) -> Result<(), NoLoan> {
        match self {
            Self::Sole | Self::Original => Ok(()),
            Self::Starting => Err(NoLoan::Starting),
            Self::Behind => Err(NoLoan::Behind),
            Self::Contested => Err(NoLoan::Contested),
            Self::Clone => Err(NoLoan::Clone),
        }
    }

    pub fn is_rightful(self) -> bool {
        self.check().is_ok()
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Answer(Answer),
    WrongSecret,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The record after the request.
    pub record: Record,
    /// The swap of this request is on the witness's disk.
    pub is_swapped: bool,
    /// The witness's clock, in milliseconds since 1970.
    pub unix_ms: i64,
    /// Why the witness could not store a swap now.
    pub fault: Option<String>,
    /// `None` if the question had no caller.
    pub recognition: Option<Recognition>,
    /// A number that identifies this answer. The caller repeats it, which proves that it has lived to receive the answer.
    #[serde(default)]
    pub receipt: u64,
}

impl Answer {
    /// Whether the cluster whose registration has this id could change the record.
    pub fn check_usable(&self, id: u64) -> Result<(), WitnessError> {
        if let Some(other) = self.record.owner.as_ref().filter(|owner| owner.id != id) {
            return Err(WitnessError::OtherCluster(other.cluster.clone()));
        }
        self.fault.clone().map_or(Ok(()), |why| Err(WitnessError::Disk(why)))
    }
}

pub fn encode(message: &impl Serialize) -> Vec<u8> {
    // These types have no value that JSON refuses.
    serde_json::to_vec(message).unwrap_or_default()
}
