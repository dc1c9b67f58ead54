//! What a node and the witness send each other. Each message is one frame of JSON, and each request gets one reply.

use serde::{Deserialize, Serialize};

use crate::{Record, WitnessError};

#[derive(Serialize, Deserialize)]
pub struct Request {
    pub secret: [u8; 16],
    /// `None` only reads the record.
    pub swap: Option<Record>,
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
