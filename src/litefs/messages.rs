//! The calls that nodes make about LiteFS. [`super::answers`] has their handler.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::positions::{Comparison, LitefsStatus, Positions};
use litefs_py_base::NodeId;
use litefs_py_base::engine::Copy;
use litefs_py_logic::cluster::{LeaseChange, Refused};
use litefs_py_mesh::{Call, calls};

/// The number that all calls of this crate share.
pub const LITEFS_METHOD: u8 = ChangeCall::NUMBER;

calls! {
    /// To the leader: change the lease.
    pub ChangeCall = 90: Json<LeaseChange> as "Change" => Json<Result<(), Refused>>;
    /// To the leader: does this session still hold the lease?
    pub RenewCall = 90: Json<Renewal> as "Renew" => Json<bool>;
    /// What is the status of your LiteFS?
    pub StatusCall = 90: Json<()> as "Standing" => Json<LitefsStatus>;
    /// To the primary: compare these positions with your own.
    pub CompareCall = 90: Json<Positions> as "Compare" => Json<BTreeMap<String, Comparison>>;
    /// Read and check your copy of a database.
    pub CheckCall = 90: Json<Check> as "Check" => Json<Copy>;
    /// To the primary: hand the lease over, and answer with the new primary.
    pub HandOverCall = 90: Json<Handover> as "HandOver" => Json<Result<NodeId, RemoteError>>;
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Renewal {
    pub session: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Check {
    pub database: String,
    pub within_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Handover {
    pub to: Option<NodeId>,
    /// Who requested the switchover.
    pub asked: String,
    pub within_ms: u64,
}

/// The error in the answer to a [`HandOverCall`]. It is sent as plain text.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(transparent)]
#[error("{0}")]
pub struct RemoteError(pub String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_unchanged() {
        let change = br#"{"Change":{"Identify":{"cluster_id":"c"}}}"#;
        ChangeCall::assert_wire(90, change, br#"{"Err":"LeaseHeld"}"#);
        RenewCall::assert_wire(90, br#"{"Renew":{"session":"s"}}"#, b"true");
        let status = concat!(
            r#"{"running":true,"primary":false,"attached_to":"a","litefs_id":"1","#,
            r#""cluster_id":"c","positions":{},"tenure":2}"#
        );
        StatusCall::assert_wire(90, br#""Standing""#, status.as_bytes());
        CompareCall::assert_wire(90, br#"{"Compare":{}}"#, br#"{"a.db":"Follows"}"#);
        let check = br#"{"Check":{"database":"a.db","within_ms":5}}"#;
        CheckCall::assert_wire(90, check, br#"{"state":"missing"}"#);
        let handover = br#"{"HandOver":{"to":2,"asked":"a","within_ms":5}}"#;
        HandOverCall::assert_wire(90, handover, br#"{"Err":"no"}"#);
    }
}
