//! Carries out a *switchover*, which is a transfer of the Raft leadership that an operator asks for. Any node accepts the
//! request, and the leader does it.
//!
//! Every node reports the same reason for a failure. The error distinguishes a request that cannot be met, such as for
//! a node that does not vote, from a cluster that has no quorum at the moment.

use std::time::Duration;

use super::endpoints::SwitchoverCall;
use super::membership::MembershipManager;
use litefs_py_base::NodeId;
use litefs_py_base::engine::SwitchoverError;
use litefs_py_base::history::Cause;
use litefs_py_mesh::{Call, CallError, HandlerError};
use litefs_py_raft::RaftError;

/// How long a leader that was elected in place of the chosen node may take to hand over to it.
const ONWARD_HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The prefix of the leader's error message to another node if the request cannot be met.
const REFUSED: &str = "refused: ";

impl MembershipManager {
    /// Asks another node, which leads, to do [`Self::switch_over`].
    pub async fn ask_to_switch_over(
        &self,
        leader: NodeId,
        to: Option<NodeId>,
        requested_by: &str,
        timeout: Duration,
    ) -> Result<NodeId, SwitchoverError> {
        let request = (to, requested_by.to_owned());
        let answer = SwitchoverCall::call(&self.mesh, leader, &request, timeout).await;
        answer.map_err(|error| from_message(&error))
    }

    /// On the leader: answers another node that asks it to hand over.
    pub(super) async fn answer_switchover(
        &self,
        to: Option<NodeId>,
        requested_by: String,
    ) -> Result<NodeId, HandlerError> {
        self.switch_over(to, requested_by).await.map_err(to_message).map_err(HandlerError::failed)
    }

    /// On the leader: hands over to the given voter, or to the one whose log is furthest, and returns the new leader.
    /// `requested_by` says who has asked for it, for the cluster's history.
    pub async fn switch_over(
        &self,
        to: Option<NodeId>,
        requested_by: String,
    ) -> Result<NodeId, SwitchoverError> {
        if to.is_none() && self.raft.membership().borrow().voters.len() == 1 {
            let why = "there is no other voter that could lead; add a node, or promote a learner";
            return Err(SwitchoverError::Refused(why.into()));
        }
        let name = to.map_or_default(|to| self.roster.current().name_of(to));
        if let Some(to) = to.filter(|to| *to != self.own_id) {
            if !self.mesh.is_up(to) {
                return Err(SwitchoverError::Refused(format!("{name} is not reachable")));
            }
            // A frozen node stays connected for a while, but does not answer. Any cheap call shows that.
            if let Err(why) = self.ask_certificates(to).await {
                return Err(SwitchoverError::Refused(format!("{name} does not answer: {why}")));
            }
        }
        let hand_over =
            || self.leaders.hand_over(to, Cause::Switchover, Some(requested_by.clone()));
        let mut handed = hand_over().await;
        if to != Some(self.own_id) && matches!(handed, Ok(leader) if leader == self.own_id) {
            // The chosen node was too slow, and this one was elected again.
            handed = hand_over().await;
        }
        let leader = handed.map_err(|error| match error {
            RaftError::NoVoter(_) => SwitchoverError::Refused(format!("{name} does not vote")),
            RaftError::Behind { entries, waited, .. } => SwitchoverError::Refused(format!(
                "{name} is behind by {entries} entries, and did not catch up within {waited:?}"
            )),
            error => SwitchoverError::Unavailable(error.to_string()),
        })?;
        let Some(to) = to.filter(|to| *to != leader) else { return Ok(leader) };
        if self.mesh.is_up(to) && leader != self.own_id {
            // Another node was faster in the election, and can hand over in its turn.
            return self
                .ask_to_switch_over(leader, Some(to), &requested_by, ONWARD_HANDOVER_TIMEOUT)
                .await;
        }
        // The chosen node died at that moment, and the others elected another.
        let now = self.roster.current().name_of(leader);
        Err(SwitchoverError::Unavailable(format!("{now} leads now, not {name}")))
    }
}

/// Encodes the error as the text that a failed call carries.
fn to_message(error: SwitchoverError) -> String {
    match error {
        SwitchoverError::Refused(why) => format!("{REFUSED}{why}"),
        SwitchoverError::Unavailable(why) => why,
    }
}

/// Decodes the error that another node sent. A failed call carries only a text, so the wire format marks a refusal by
/// its prefix.
fn from_message(error: &CallError) -> SwitchoverError {
    match error {
        CallError::Handler { message, .. } => match message.strip_prefix(REFUSED) {
            Some(why) => SwitchoverError::Refused(why.to_owned()),
            None => SwitchoverError::Unavailable(message.clone()),
        },
        error => SwitchoverError::Unavailable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_keeps_its_kind_across_the_mesh() {
        let node = NodeId(2);
        for error in [
            SwitchoverError::Refused("n3 is not reachable".into()),
            SwitchoverError::Unavailable("no answer".into()),
        ] {
            let message = to_message(error.clone());
            assert_eq!(from_message(&CallError::Handler { node, message }), error);
        }
        let silent = from_message(&CallError::Broken { node });
        assert!(matches!(silent, SwitchoverError::Unavailable(_)));
    }
}
