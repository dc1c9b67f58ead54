//! The calls that the nodes make to each other about members and leaders, and the handler that answers them.
//!
//! Each line of `calls!` reads `Name = number: Encoding<Request> => Encoding<Answer>`. The number and the encodings are
//! the wire format. The *mesh*, which is the set of TLS connections between the nodes, passes each call with one of
//! these numbers to [`MembershipManager::answer`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::certificates::CertificateReport;
use super::membership::MembershipManager;
use super::peers::{ChangeFailure, propose_here};
use super::roster::MemberList;
use crate::witness;
use litefs_py_base::NodeId;
use litefs_py_base::history::{Cause, LeaderChange};
use litefs_py_base::member_address::check_member;
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};
use litefs_py_config::EngineKind;
use litefs_py_logic::cluster::{Change, WitnessRegistration};
use litefs_py_mesh::{Call, HandlerError, JoinAnswer, JoinRequest, calls};

calls! {
    /// Asks the leader to hand over to the given node, or to any if it is `None`. The text says who has asked. The
    /// answer is the new leader.
    pub SwitchoverCall = 65: Postcard<(Option<NodeId>, String)> => Postcard<NodeId>;
    /// Asks the leader to carry out an operator's request about the members, within this many milliseconds. [`Told`] is
    /// the result to show to the operator.
    pub AdministerCall = 67: Json<(MemberRequest, u64)> => Json<Result<Told, MemberRefusal>>;
    /// Asks which CA has signed the node's certificate, and which CAs it trusts.
    pub CertificatesCall = 68: Postcard<()> => Json<CertificateReport>;
    /// Tells a node that it was removed from the cluster.
    pub RemovedCall = 69: Postcard<()> => Postcard<()>;
    /// Asks the leader to sign a certificate request, because the caller's certificate expires soon. Both texts are PEM.
    pub RenewCall = 70: Raw<String> => Raw<String>;
    /// Forwards the request of a new node to the leader.
    pub JoinCall = 71: Json<JoinRequest> => Json<JoinAnswer>;
    /// Tells a node the new address at which the caller can be reached.
    pub NewAddressCall = 73: Raw<String> => Postcard<()>;
    /// Asks the leader for each member whose promotion, demotion or removal is not done yet, what that waits for.
    pub WaitReasonsCall = 74: Postcard<()> => Postcard<BTreeMap<NodeId, String>>;
    /// Asks a node to test whether it can use this witness, the third voter of a two-node cluster. The answer is the
    /// error, if there is one.
    pub WitnessCall = 75: Json<WitnessRegistration> => Json<Option<String>>;
    /// Asks a node for its list of the members, if it knows that list to be committed.
    pub MembersCall = 76: Postcard<()> => Json<Option<MemberList>>;
    /// Announces that the caller is about to hand the leadership over, and why.
    pub AnnounceHandoverCall = 80: Json<Handover> => Postcard<()>;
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

impl MembershipManager {
    /// The numbers of the calls that [`Self::answer`] answers.
    pub const METHODS: [u8; 14] = [
        SwitchoverCall::NUMBER,
        AdministerCall::NUMBER,
        CertificatesCall::NUMBER,
        RemovedCall::NUMBER,
        RenewCall::NUMBER,
        JoinCall::NUMBER,
        NewAddressCall::NUMBER,
        WaitReasonsCall::NUMBER,
        WitnessCall::NUMBER,
        MembersCall::NUMBER,
        AnnounceHandoverCall::NUMBER,
        HistoryCall::NUMBER,
        ProposeCall::NUMBER,
        EngineCall::NUMBER,
    ];

    /// Decodes a call of node `from` by its number, and returns the encoded answer.
    pub async fn answer(
        &self,
        from: NodeId,
        method: u8,
        request: &[u8],
    ) -> Result<Bytes, HandlerError> {
        match method {
            SwitchoverCall::NUMBER => {
                let (to, asked) = SwitchoverCall::read_request(request)?;
                SwitchoverCall::write_answer(&self.answer_switchover(to, asked).await?)
            }
            AdministerCall::NUMBER => {
                let (request, ms) = AdministerCall::read_request(request)?;
                let outcome = self.execute_within(request, Duration::from_millis(ms)).await;
                AdministerCall::write_answer(&outcome)
            }
            CertificatesCall::NUMBER => CertificatesCall::write_answer(&self.certificates.report()),
            RemovedCall::NUMBER => {
                self.note_removal_by(from);
                RemovedCall::write_answer(&())
            }
            RenewCall::NUMBER => {
                let chain = self.renew(from, &RenewCall::read_request(request)?);
                RenewCall::write_answer(&chain.map_err(HandlerError::failed)?)
            }
            JoinCall::NUMBER => {
                let request = JoinCall::read_request(request)?;
                JoinCall::write_answer(&self.admit(request).await)
            }
            NewAddressCall::NUMBER => {
                let address = NewAddressCall::read_request(request)?;
                let name = self.roster.current().name_of(from);
                check_member(&name, &address).map_err(HandlerError::failed)?;
                // The mesh tries this address too, whenever the one in the log does not answer.
                self.mesh.set_fallback_address(from, address);
                NewAddressCall::write_answer(&())
            }
            WaitReasonsCall::NUMBER => WaitReasonsCall::write_answer(&self.wait_reasons.lock()),
            WitnessCall::NUMBER => {
                let probed = witness::probe(&WitnessCall::read_request(request)?).await;
                WitnessCall::write_answer(&probed.err().map(|why| why.to_string()))
            }
            MembersCall::NUMBER => MembersCall::write_answer(&self.committed_members()),
            AnnounceHandoverCall::NUMBER => {
                self.leaders.handover_announced(from, AnnounceHandoverCall::read_request(request)?);
                AnnounceHandoverCall::write_answer(&())
            }
            HistoryCall::NUMBER => HistoryCall::write_answer(&self.leaders.report()),
            ProposeCall::NUMBER => {
                let change = ProposeCall::read_request(request)?;
                ProposeCall::write_answer(&propose_here(&self.raft, change).await)
            }
            EngineCall::NUMBER => EngineCall::write_answer(&self.config.engine),
            _ => Err(HandlerError::UnknownMethod(method)),
        }
    }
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
        CertificatesCall::assert_wire(68, b"", br#"{"trusted":[],"signed_by":null,"unix_ms":5}"#);
        RemovedCall::assert_wire(69, b"", b"");
        RenewCall::assert_wire(70, b"request", b"chain");
        let join = concat!(
            r#"{"token_id":"t","secret":[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,1],"#,
            r#""name":"b","address":"b:1","request_pem":"p","unix_ms":5}"#
        );
        JoinCall::assert_wire(71, join.as_bytes(), br#"{"Later":"why"}"#);
        NewAddressCall::assert_wire(73, b"b:1", b"");
        WaitReasonsCall::assert_wire(74, b"", b"\x01\x02\x03why");
        let members = r#"{"members":{"1":{"name":"a","address":"a:1"}},"voters":[1],"index":7,"removed":{"2":"b"}}"#;
        MembersCall::assert_wire(76, b"", members.as_bytes());
        AnnounceHandoverCall::assert_wire(
            80,
            br#"{"term":3,"cause":"switchover","asked":"me"}"#,
            b"",
        );
        EngineCall::assert_wire(135, b"", br#""litefs""#);
        HistoryCall::assert_wire(81, b"", br#"{"leading":3,"changes":[]}"#);
    }
}
