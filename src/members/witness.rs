//! On the leader: adds, replaces and removes the *witness* at an operator's request.
//!
//! The witness is a third machine without data. It keeps a *record* of which of two nodes has borrowed its Raft vote,
//! so that this node can commit while the other is down. This file only checks the witness and writes its
//! [`Registration`], which has its address and access token, into the replicated state. The `raft` crate then gives it
//! a vote while exactly two nodes vote.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::endpoints::WitnessCall;
use super::membership::MembershipManager;
use super::reconciling::STEP_TIMEOUT;
use litefs_py_base::NodeId;
use litefs_py_base::member_address::check_address;
use litefs_py_base::members::{MemberRefusal, Told};
use litefs_py_config::EngineKind;
use litefs_py_logic::cluster::{Change, WitnessRegistration};
use litefs_py_mesh::Call;
use litefs_py_witness::{Client, PORT_DEFAULT, Question, Token, Witness, WitnessError};

/// How long another member may take to probe the witness. This is longer than that member waits for the witness.
const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn refused(why: &impl ToString) -> MemberRefusal {
    MemberRefusal::Refused(why.to_string())
}

/// Checks that this node could use the witness, and leaves its record as it is.
pub async fn probe(witness: &WitnessRegistration) -> Result<(), WitnessError> {
    let question = Question { must_write: true, ..Question::default() };
    Client::new(&witness.address, &witness.token).ask(question).await?.check_usable(witness.id)
}

impl MembershipManager {
    /// Registers a witness, once all members have reached it. With the token of the present witness, this changes its
    /// address. With another one, it replaces a witness that has failed and cannot be removed. The caller holds `busy`,
    /// the lock that allows one change of the members at a time.
    pub(super) async fn add_witness(
        &self,
        address: String,
        token: &str,
    ) -> Result<Told, MemberRefusal> {
        if self.config.engine != EngineKind::Embedded {
            return Err(refused(
                &"a witness needs engine: embedded; with LiteFS, add a third node",
            ));
        }
        let with_port = format!("{address}:{PORT_DEFAULT}");
        let address = if check_address(&with_port).is_ok() { with_port } else { address };
        check_address(&address)?;
        let token = token.parse::<Token>().map_err(|why| refused(&why))?.to_string();
        let present = self.raft.state().witness().cloned();
        let replaced = present.as_ref().filter(|present| present.token != token);
        if let Some(replaced) = replaced {
            self.check_replaceable(replaced).await?;
        }
        // A witness that has only moved keeps the id by which it recognises this cluster.
        let id = match &present {
            Some(moved) if replaced.is_none() => moved.id,
            _ => rand::random(),
        };
        let witness = WitnessRegistration { id, address: address.clone(), token };
        probe(&witness).await.map_err(|why| refused(&why))?;
        let mut others = self.roster.others(self.own_id);
        // A witness may move or be replaced while a node is down.
        others.retain(|node| present.is_none() || self.mesh.is_up(*node));
        let probes = join_all(others.into_iter().map(|node| self.probe_from(node, &witness)));
        probes.await.into_iter().collect::<Result<(), _>>()?;
        if present.as_ref() != Some(&witness) {
            self.change(Change::Witness(Some(witness))).await?;
        }
        self.raft.refresh_witness().await;
        self.settle().await?;
        // A replacement is usable only once the node that holds the vote has written that into the new record.
        let is_recorded = replaced.is_none() || self.wait_until_usable().await;
        let membership = self.raft.membership().borrow().clone();
        let note = match membership.voters.len() {
            2 if !is_recorded => {
                Some("it has no record of its vote yet, and litefs-py status says why".to_owned())
            }
            2 if membership.witness.is_some() => None,
            2 => Some("it does not vote yet, and litefs-py status says why".to_owned()),
            count => Some(format!("it votes only while two nodes do, and the cluster has {count}")),
        };
        Ok(Told::Witness { address, note })
    }

    /// Whether the cluster has a quorum only with the witness's vote.
    fn depends_on_witness(&self) -> bool {
        self.raft.membership().borrow().witness.is_some() && !self.raft.has_partner()
    }

    /// Allows replacing the witness only if it has failed while the quorum depends on it. Otherwise it can be removed
    /// first.
    async fn check_replaceable(&self, present: &WitnessRegistration) -> Result<(), MemberRefusal> {
        let advice = if !self.depends_on_witness() {
            "to replace it, run litefs-py member remove-witness first"
        } else if probe(present).await.is_ok() {
            "it works, and this node depends on it; stop it before you add another one"
        } else {
            return Ok(());
        };
        Err(MemberRefusal::Conflict(format!(
            "the cluster has a witness with another token, at {}; {advice}",
            present.address
        )))
    }

    /// Waits a few seconds until this node could borrow the witness's vote, and returns whether it can.
    async fn wait_until_usable(&self) -> bool {
        let usable = async {
            while self.raft.witness().is_none_or(|witness| witness.problem.is_some()) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(PROBE_TIMEOUT, usable).await.is_ok()
    }

    /// Asks another member to [`probe`] the witness.
    async fn probe_from(
        &self,
        node: NodeId,
        witness: &WitnessRegistration,
    ) -> Result<(), MemberRefusal> {
        let name = self.roster.now().name_of(node);
        Err(refused(&match WitnessCall::call(&self.mesh, node, witness, PROBE_TIMEOUT).await {
            Ok(None) => return Ok(()),
            Ok(Some(why)) => format!("{name}: {why}"),
            Err(_) => format!("{name} does not answer; start it or remove it, and try again"),
        }))
    }

    /// Unregisters the witness and empties its record, unless the quorum depends on it. The caller holds `busy`.
    pub(super) async fn remove_witness(&self) -> Result<Told, MemberRefusal> {
        let Some(WitnessRegistration { id, address, token }) = self.raft.state().witness().cloned()
        else {
            return Err(MemberRefusal::Unknown("the cluster has no witness".into()));
        };
        if self.depends_on_witness() {
            return Err(refused(
                &"without the witness, the cluster would lose its quorum; wait until both nodes have caught up, or remove \
                  the one that is gone. If the witness has failed, litefs-py member add-witness replaces it",
            ));
        }
        self.change(Change::Witness(None)).await?;
        self.settle().await?;
        // The record is not emptied while the witness still votes, because that would stop a node that holds the vote.
        let has_vote = !self.raft.membership().borrow().pair.is_empty();
        let is_released = !has_vote && Client::new(&address, &token).release(id).await.is_ok();
        let note = (!is_released).then(|| {
            "it was not told, so empty its data directory before you add it to a cluster again"
                .to_owned()
        });
        Ok(Told::Witness { address, note })
    }

    /// Takes the next step in giving the witness its vote or taking it away, and returns whether there was one. A step
    /// that is not possible at the moment holds up no other change.
    pub(super) async fn adjust_witness(&self) -> bool {
        let adjusted = timeout(STEP_TIMEOUT, self.raft.adjust_witness(&self.config.cluster)).await;
        if let Ok(Err(error)) = &adjusted {
            tracing::debug!(%error, "the witness's vote cannot change yet");
        }
        matches!(adjusted, Ok(Ok(true)))
    }
}
