//! Answers the calls that other nodes make about the members.

use std::time::Duration;

use bytes::Bytes;

use super::endpoints::{
    AdministerCall, EngineCall, HandOverCall, HereCall, HistoryCall, IdentityCall, JoinCall,
    LeaveCall, MembersCall, ProposeCall, RenewCall, SwitchoverCall, WaitingCall, WitnessCall,
};
use super::membership::Membership;
use super::proposing::propose_here;
use super::witness;
use litefs_py_base::NodeId;
use litefs_py_base::member_address::check_member;
use litefs_py_mesh::{Call, HandlerError};

impl Membership {
    /// The numbers of the calls that [`Membership::answer`] answers.
    pub const METHODS: [u8; 14] = [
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
                let outcome = self.decide_within(request, Duration::from_millis(ms)).await;
                AdministerCall::write_answer(&outcome)
            }
            IdentityCall::NUMBER => IdentityCall::write_answer(&self.certificates.report()),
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
            ProposeCall::NUMBER => {
                let change = ProposeCall::read_request(request)?;
                ProposeCall::write_answer(&propose_here(&self.raft, change).await)
            }
            EngineCall::NUMBER => EngineCall::write_answer(&self.config.engine),
            _ => Err(HandlerError::UnknownMethod(method)),
        }
    }
}
