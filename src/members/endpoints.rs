//! The calls that nodes make about the members. [`super::answers`] has their handler.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::certificates::Shown;
use super::proposing::ChangeFailure;
use super::roster::Known;
use litefs_py_base::NodeId;
use litefs_py_base::history::{Cause, LeaderChange};
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};
use litefs_py_config::EngineKind;
use litefs_py_logic::cluster::{Change, Registration};
use litefs_py_mesh::{JoinAnswer, JoinRequest, calls};

calls! {
    /// Hand the leadership over to this node or to any, and answer with the new leader. The text says who asked.
    pub SwitchoverCall = 65: Postcard<(Option<NodeId>, String)> => Postcard<NodeId>;
    /// Carry out an operator's request about the members, within this many milliseconds.
    pub AdministerCall = 67: Json<(MemberRequest, u64)> => Json<Result<Told, MemberRefusal>>;
    /// Which certificate do you show, and which CAs do you trust?
    pub IdentityCall = 68: Postcard<()> => Json<Shown>;
    /// You were removed from the cluster.
    pub LeaveCall = 69: Postcard<()> => Postcard<()>;
    /// Sign this request, because my certificate expires soon. Both texts are PEM.
    pub RenewCall = 70: Raw<String> => Raw<String>;
    /// A node wants to join.
    pub JoinCall = 71: Json<JoinRequest> => Json<JoinAnswer>;
    /// I can be reached at this address.
    pub HereCall = 73: Raw<String> => Postcard<()>;
    /// Why do changes of the members wait?
    pub WaitingCall = 74: Postcard<()> => Postcard<BTreeMap<NodeId, String>>;
    /// Could you use this witness? If not, why?
    pub WitnessCall = 75: Json<Registration> => Json<Option<String>>;
    /// Which members have you applied?
    pub MembersCall = 76: Postcard<()> => Json<Option<Known>>;
    /// I hand the leadership over, and this is why.
    pub HandOverCall = 80: Json<Handover> => Postcard<()>;
    /// Who led, and when?
    pub HistoryCall = 81: Postcard<()> => Json<Report>;
    /// Put this change into the log, and answer with an index at which it is applied.
    pub ProposeCall = 100: Postcard<Change> => Postcard<Result<u64, ChangeFailure>>;
    /// Which engine do you run?
    pub EngineCall = 135: Postcard<()> => Json<EngineKind>;
}

/// What a leader tells the others before it hands over.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Handover {
    pub term: u64,
    pub cause: Cause,
    pub asked: Option<String>,
}

/// What a node answers when it is asked who led, and when.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The node's term, if it leads.
    pub leading: Option<u64>,
    pub changes: Vec<LeaderChange>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_mesh::Call;

    #[test]
    fn the_wire_format_is_unchanged() {
        SwitchoverCall::assert_wire(65, b"\x01\x02\x02me", &[2]);
        AdministerCall::assert_wire(
            67,
            br#"[{"wish":"revoke_token","id":"a"},500]"#,
            br#"{"Ok":{"state":"revoked","id":"a"}}"#,
        );
        IdentityCall::assert_wire(68, b"", br#"{"trusted":[],"signed_by":null,"unix_ms":5}"#);
        LeaveCall::assert_wire(69, b"", b"");
        RenewCall::assert_wire(70, b"request", b"chain");
        let join = concat!(
            r#"{"token_id":"t","secret":[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,1],"#,
            r#""name":"b","address":"b:1","request_pem":"p","unix_ms":5}"#
        );
        JoinCall::assert_wire(71, join.as_bytes(), br#"{"Later":"why"}"#);
        HereCall::assert_wire(73, b"b:1", b"");
        WaitingCall::assert_wire(74, b"", b"\x01\x02\x03why");
        let members = r#"{"members":{"1":{"name":"a","address":"a:1"}},"voters":[1],"index":7,"removed":{"2":"b"}}"#;
        MembersCall::assert_wire(76, b"", members.as_bytes());
        HandOverCall::assert_wire(80, br#"{"term":3,"cause":"switchover","asked":"me"}"#, b"");
        EngineCall::assert_wire(135, b"", br#""litefs""#);
        HistoryCall::assert_wire(81, b"", br#"{"leading":3,"changes":[]}"#);
    }
}
