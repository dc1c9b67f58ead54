//! The calls that nodes make about the members, and their handler.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::certificates::Shown;
use super::leaders::{Handover, Report};
use super::membership::Membership;
use super::roster::Known;
use super::witness;
use litefs_py_base::NodeId;
use litefs_py_base::config::check_member;
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};
use litefs_py_logic::cluster::Registration;
use litefs_py_mesh::{
    Codec, Empty, Endpoint, HandlerError, JoinAnswer, JoinRequest, Json, Postcard, Text,
};

/// Hand the leadership over, and answer with the new leader.
pub type SwitchoverCall = Endpoint<65, SwitchoverRequest, Postcard<NodeId>>;

/// Carry out an operator's request about the members, within this many milliseconds.
pub type AdministerCall =
    Endpoint<67, Json<(MemberRequest, u64)>, Json<Result<Told, MemberRefusal>>>;

/// Which certificate do you show, and which CAs do you trust?
pub type IdentityCall = Endpoint<68, Empty, Json<Shown>>;

/// You were removed from the cluster.
pub type LeaveCall = Endpoint<69, Empty, Empty>;

/// Sign this request, because my certificate expires soon. Both texts are PEM.
pub type RenewCall = Endpoint<70, Text, Text>;

/// A node wants to join.
pub type JoinCall = Endpoint<71, Json<JoinRequest>, Json<JoinAnswer>>;

/// I can be reached at this address. Earlier versions do not know this call.
pub type HereCall = Endpoint<73, Text, Empty>;

/// Why do changes of the members wait? Earlier versions do not know this call.
pub type WaitingCall = Endpoint<74, Empty, Postcard<BTreeMap<NodeId, String>>>;

/// Could you use this witness? If not, why? Earlier versions do not know this call.
pub type WitnessCall = Endpoint<75, Json<Registration>, Json<Option<String>>>;

/// Which members have you applied? Version 0.3.0 and earlier ones do not know this call.
pub type MembersCall = Endpoint<76, Empty, Json<Option<Known>>>;

/// I hand the leadership over, and this is why.
pub type HandOverCall = Endpoint<80, Json<Handover>, Empty>;

/// Who led, and when?
pub type HistoryCall = Endpoint<81, Empty, Json<Report>>;

/// The chosen node, if any, and who asked.
pub struct SwitchoverRequest;

impl Codec for SwitchoverRequest {
    type Value = (Option<NodeId>, String);
    type Error = postcard::Error;

    fn encode(value: &Self::Value) -> Result<Bytes, Self::Error> {
        Postcard::encode(value)
    }

    fn decode(bytes: &[u8]) -> Result<Self::Value, Self::Error> {
        let (to, rest) = postcard::take_from_bytes(bytes)?;
        // Nodes of the first version do not say who asked.
        Ok((to, postcard::from_bytes(rest).unwrap_or_else(|_| "another node".to_owned())))
    }
}

impl Membership {
    /// The numbers of the calls that [`Membership::answer`] answers.
    pub const METHODS: [u8; 12] = [
        SwitchoverCall::NUMBER,
        AdministerCall::NUMBER,
        IdentityCall::NUMBER,
        LeaveCall::NUMBER,
        RenewCall::NUMBER,
        JoinCall::NUMBER,
        HereCall::NUMBER,
        WaitingCall::NUMBER,
        WitnessCall::NUMBER,
        MembersCall::NUMBER,
        HandOverCall::NUMBER,
        HistoryCall::NUMBER,
    ];

    /// Answers another node.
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
                let (wish, ms) = AdministerCall::read_request(request)?;
                let told = self.decide_within(wish, Duration::from_millis(ms)).await;
                AdministerCall::write_answer(&told)
            }
            IdentityCall::NUMBER => IdentityCall::write_answer(&self.certificates.shown()),
            LeaveCall::NUMBER => {
                self.note_removal_by(from);
                LeaveCall::write_answer(&())
            }
            RenewCall::NUMBER => {
                let chain = self.renew(from, &RenewCall::read_request(request)?);
                RenewCall::write_answer(&chain.map_err(HandlerError::failed)?)
            }
            JoinCall::NUMBER => {
                let request = JoinCall::read_request(request)?;
                JoinCall::write_answer(&self.admit(request).await)
            }
            HereCall::NUMBER => {
                let address = HereCall::read_request(request)?;
                let name = self.roster.now().name_of(from);
                check_member(&name, &address).map_err(HandlerError::failed)?;
                self.mesh.look_for(from, address);
                HereCall::write_answer(&())
            }
            WaitingCall::NUMBER => WaitingCall::write_answer(&self.wait_reasons.lock()),
            WitnessCall::NUMBER => {
                let probed = witness::probe(&WitnessCall::read_request(request)?).await;
                WitnessCall::write_answer(&probed.err().map(|why| why.to_string()))
            }
            MembersCall::NUMBER => MembersCall::write_answer(&self.committed_members()),
            HandOverCall::NUMBER => {
                self.leaders.handover_announced(from, HandOverCall::read_request(request)?);
                HandOverCall::write_answer(&())
            }
            HistoryCall::NUMBER => HistoryCall::write_answer(&self.leaders.report()),
            _ => Err(HandlerError::UnknownMethod(method)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_that_of_earlier_versions() {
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
        HistoryCall::assert_wire(81, b"", br#"{"leading":3,"changes":[]}"#);
    }

    #[test]
    fn what_other_versions_omit_or_add_is_tolerated() {
        let request = SwitchoverCall::read_request(&[1, 2]).unwrap();
        assert_eq!(request, (Some(NodeId(2)), "another node".to_owned()));
        assert_eq!(Postcard::<NodeId>::decode(&[2, 9]), Ok(NodeId(2)));
        LeaveCall::read_request(b"more").unwrap();
    }
}
