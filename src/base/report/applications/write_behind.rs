//! The messages of *write-behind*, in which an application's writes return before a quorum has them.
//!
//! Its clients must still not see an acknowledgement of something that a failover could lose. So the application's guard
//! has an *output gate*, which holds back each response to a client (an "answer") until a quorum has the writes before
//! it. The node numbers the application's changes as they are made.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Asks a node to bring an application's changes to a quorum, because its guard holds an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SettleRequest {
    // The grant and the output gate of the guard that asks.
    pub epoch: u64,
    pub output_gate: u32,
    /// The number of the last change that came before the answer.
    pub mark: u64,
}

// The answer to a `SettleRequest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Settled {
    /// A quorum has all changes up to this number.
    pub number: u64,
}
