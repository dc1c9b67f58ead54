//! Lets a node return after a long absence, in which its certificate may have expired and the members may have changed.
//!
//! A node accepts connections only from the members on its own list, the *roster*. Any other node of the cluster is a
//! *stranger*.
//!
//! # Rules
//! - **Known members vouch for a stranger.** A node that meets an unknown one asks the members that it knows for their
//!   committed list, and adopts a newer one. It never takes the stranger's word. Without it, a node refuses the leader
//!   that has joined during its absence, and so never gets the entry that names that leader.

use std::time::{Duration, Instant};

use futures::future::join_all;

use super::endpoints::MembersCall;
use super::membership::{ANSWER_TIMEOUT, MembershipManager};
use super::roster::MemberList;
use litefs_py_logic::cluster::{RootCertificate, Rotation};
use litefs_py_mesh::{Call, Stranger};

/// An error is logged if no member has confirmed a stranger for this long.
const REPORTED_AFTER: Duration = Duration::from_secs(5);

/// Since when this node has been refusing a node that may be a member.
#[derive(Default)]
pub(super) struct StrangerRefusal {
    since: Option<Instant>,
    is_reported: bool,
}

impl MembershipManager {
    /// While this node's certificate is expired, presents an interim one that it signs itself, until the leader has
    /// renewed it. Without one, it could not even ask for the renewal.
    pub fn update_interim_certificate(&self) {
        self.certificates.update_interim_certificate(&self.mesh, || self.own_cas());
    }

    /// The CAs whose keys this node has. The one that signs comes first.
    fn own_cas(&self) -> Vec<RootCertificate> {
        let state = self.raft.state();
        let Some(authority) = state.registry().authority() else {
            let configured = self.certificates.configured_ca().and_then(Result::ok);
            let root = |(certificate_pem, key_pem)| RootCertificate { certificate_pem, key_pem };
            return configured.map(root).into_iter().collect();
        };
        match &authority.rotation {
            Some(Rotation::Spreading { next }) => vec![authority.signs.clone(), next.clone()],
            Some(Rotation::Renewing { .. }) | None => vec![authority.signs.clone()],
        }
    }

    /// This node's list of the members, if it is known to be committed.
    pub(super) fn committed_members(&self) -> Option<MemberList> {
        let known = self.roster.current();
        let applied = self.raft.applied().borrow().map(|entry| entry.index);
        let is_applied = |index| applied.is_some_and(|applied| applied >= index);
        known.index.is_some_and(is_applied).then(|| (*known).clone())
    }

    /// If a stranger says that it is a member by a later entry of the log, asks the known members for their lists, and
    /// adopts the newest. Returns whether the roster has changed.
    pub(super) async fn learn_of_new_members(&self, refusal: &mut StrangerRefusal) -> bool {
        let known = self.roster.current();
        let stranger = self.mesh.strangers().borrow().clone();
        let is_new = |stranger: &Stranger| {
            known.index.is_none_or(|index| stranger.index > index)
                && !known.members.contains_key(&stranger.node)
        };
        let Some(stranger) = stranger.filter(is_new) else {
            *refusal = StrangerRefusal::default();
            return false;
        };
        let others = self.roster.others(self.own_id).into_iter().filter(|id| self.mesh.is_up(*id));
        let calls = others.map(|id| MembersCall::call(&self.mesh, id, &(), ANSWER_TIMEOUT));
        let lists = join_all(calls).await.into_iter().filter_map(|answer| answer.ok().flatten());
        let newest = lists
            .filter(|list| list.members.contains_key(&self.own_id))
            .max_by_key(|list| list.index);
        if newest.is_some_and(|list| self.roster.adopt(list)) {
            return true;
        }
        let is_lasting = refusal.since.get_or_insert_with(Instant::now).elapsed() >= REPORTED_AFTER;
        if is_lasting && !std::mem::replace(&mut refusal.is_reported, true) {
            let name = stranger.name;
            let me = known.name_of(self.own_id);
            tracing::error!(
                "{name} has joined while this node was away, and no member that this node knows confirms that; start \
                 one, and upgrade it. If all were replaced, run litefs-py member remove {me} on {name}, and \
                 litefs-py join --replace here"
            );
        }
        false
    }
}
