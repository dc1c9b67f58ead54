//! The calls that the nodes make to each other about members and leaders, and the handler that answers them.
//!
//! Each call has a fixed number, and an encoding for its request and its answer. The *mesh*, which is the set of TLS
//! connections between the nodes, passes each call with one of these numbers to [`MembershipManager::answer`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::certificates::CertificateReport;
use super::proposing::ChangeFailure;
use super::roster::Known;
use litefs_py_base::NodeId;
use litefs_py_base::history::{Cause, LeaderChange};
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};
use litefs_py_config::EngineKind;
use litefs_py_logic::cluster::{Change, Registration};
use litefs_py_mesh::{JoinAnswer, JoinRequest, calls};

calls! {
    /// Asks the leader to hand over to this node or to any, and returns the new leader. The text says who asked.
    pub SwitchoverCall = 65: Postcard<(Option<NodeId>, String)> => Postcard<NodeId>;
    /// Asks the leader to carry out an operator's request about the members, within this many milliseconds.
    pub AdministerCall = 67: Json<(MemberRequest, u64)> => Json<Result<Told, MemberRefusal>>;
    /// Asks which CA has signed the node's certificate, and which CAs it trusts.
    pub IdentityCall = 68: Postcard<()> => Json<CertificateReport>;
    /// Tells a node that it was removed from the cluster.
    pub LeaveCall = 69: Postcard<()> => Postcard<()>;
    /// Asks the leader to sign a certificate request, because the caller's certificate expires soon. Both texts are PEM.
    pub RenewCall = 70: Raw<String> => Raw<String>;
    /// Forwards the request of a new node to the leader.
    pub JoinCall = 71: Json<JoinRequest> => Json<JoinAnswer>;
    /// Tells a node the new address at which the caller can be reached.
    pub HereCall = 73: Raw<String> => Postcard<()>;
    /// Asks the leader why changes of the members wait, for each member.
    pub WaitingCall = 74: Postcard<()> => Postcard<BTreeMap<NodeId, String>>;
    /// Asks a node to try this witness, the third voter of a two-node cluster. The answer is the error, if there is one.
    pub WitnessCall = 75: Json<Registration> => Json<Option<String>>;
    /// Asks a node for its list of the members, if it knows that list to be committed.
    pub MembersCall = 76: Postcard<()> => Json<Option<Known>>;
    /// Announces that the caller is about to hand the leadership over, and why.
    pub HandOverCall = 80: Json<Handover> => Postcard<()>;
    /// Asks a node for the changes of the leader that it knows of.
    pub HistoryCall = 81: Postcard<()> => Json<LeaderReport>;
    /// Asks the leader to put this change into the log, and returns an index at which it is applied.
    pub ProposeCall = 100: Postcard<Change> => Postcard<Result<u64, ChangeFailure>>;
    /// Asks a node which replication engine it runs.
    pub EngineCall = 135: Postcard<()> => Json<EngineKind>;
}

/// What a leader tells the others before it hands over.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Handover {
    pub term: u64,
    pub cause: Cause,
    /// Who has asked for the handover, for the history.
    pub asked: Option<String>,
}

/// What a node answers when it is asked who led, and when.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LeaderReport {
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
