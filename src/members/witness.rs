//! On the leader: adds, replaces and removes the *witness* at an operator's request.
//!
//! The witness is a third machine without data, which breaks the tie in a cluster of two nodes. When one node is down,
//! the other *borrows* the witness's Raft vote, and can then commit alone.
//!
//! These are methods of [`MembershipManager`], which changes who belongs to the cluster. `add_witness` probes the
//! witness from the members, and then three things change, in this order:
//!
//! 1. The *registry*, the replicated list of wanted members, gets the witness's address and token (`change_registry`).
//! 2. Raft's *membership* follows the registry (`reconcile_and_wait`), in steps that `adjust_witness` drives. The
//!    witness is a voter there only while exactly two nodes are.
//! 3. The *record* on the witness's own disk says which cluster it serves, and which node has borrowed its vote.
//!
//! `remove_witness` clears the three in the same order. Both functions return a [`Told`], the answer for the operator.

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
    // `must_write` makes the witness rewrite its unchanged record, which tests its disk.
    let question = Question { must_write: true, ..Question::default() };
    Client::new(&witness.address, &witness.token).ask(question).await?.check_usable(witness.id)
}

/// What adding a witness means for the cluster's present one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Addition {
    /// The cluster has no witness.
    First,
    /// The token is that of the present witness, which may have a new address. It keeps its registration `id`.
    Move { id: u64 },
    /// The token is another one. The new witness replaces the present one, which has failed and cannot be removed.
    Replacement,
}

impl MembershipManager {
    /// Registers a witness, once the members have reached it.
    ///
    /// The caller holds `change_lock`, which allows one change of the members at a time.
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
        // An address without a port gets the default one. Appending a second port would make it invalid.
        let with_port = format!("{address}:{PORT_DEFAULT}");
        let address = if check_address(&with_port).is_ok() { with_port } else { address };
        check_address(&address)?;
        let token = token.parse::<Token>().map_err(|why| refused(&why))?.to_string();

        let present = self.raft.state().witness().cloned();
        let addition = match &present {
            None => Addition::First,
            Some(present) if present.token == token => Addition::Move { id: present.id },
            Some(present) => {
                self.check_replaceable(present).await?;
                Addition::Replacement
            }
        };
        // The witness recognises its cluster by this random id.
        let id = if let Addition::Move { id } = addition { id } else { rand::random() };
        let witness = WitnessRegistration { id, address: address.clone(), token };

        // Check that this node and the other members can use the witness.
        probe(&witness).await.map_err(|why| refused(&why))?;
        // The roster lists the member nodes.
        let mut others = self.roster.others(self.own_id);
        // The first witness needs all members. A move or a replacement must also work while a node is down.
        others.retain(|node| addition == Addition::First || self.mesh.is_up(*node));
        let probes = join_all(others.into_iter().map(|node| self.probe_from(node, &witness)));
        probes.await.into_iter().collect::<Result<(), _>>()?;

        // Register it, fetch its present state, and let Raft's membership follow, which gives the witness its vote.
        if present.as_ref() != Some(&witness) {
            self.change_registry(Change::SetWitness(Some(witness))).await?;
        }
        self.raft.refresh_witness().await;
        self.reconcile_and_wait().await?;
        // A replacement starts with an empty record. It is usable only once the node that has borrowed the old
        // witness's vote has written that fact into the new record.
        let lacks_record = addition == Addition::Replacement && !self.wait_until_usable().await;

        // Tell the operator what is still missing, if anything. `voters` has only nodes. `witness` is set as soon as
        // the witness is in Raft's membership, even as a learner.
        let membership = self.raft.membership().borrow().clone();
        let note = match membership.voters.len() {
            2 if lacks_record => {
                Some("it has no record of its vote yet, and litefs-py status says why".to_owned())
            }
            2 if membership.witness.is_some() => None,
            2 => Some("it does not vote yet, and litefs-py status says why".to_owned()),
            count => Some(format!("it votes only while two nodes do, and the cluster has {count}")),
        };
        Ok(Told::Witness { address, note })
    }

    /// Whether the cluster has a quorum only with the witness's vote, because the other node is disconnected or behind.
    fn depends_on_witness(&self) -> bool {
        self.raft.membership().borrow().witness.is_some() && !self.raft.is_partner_in_sync()
    }

    /// Succeeds in one case only: the quorum depends on the present witness, and that witness fails its probe. In the
    /// other two cases, the refusal advises the operator what to do first.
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
            while self.raft.witness_report().is_none_or(|witness| witness.problem.is_some()) {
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
        let name = self.roster.current().name_of(node);
        match WitnessCall::call(&self.mesh, node, witness, PROBE_TIMEOUT).await {
            Ok(None) => Ok(()),
            Ok(Some(why)) => Err(refused(&format!("{name}: {why}"))),
            Err(_) => Err(refused(&format!(
                "{name} does not answer; start it or remove it, and try again"
            ))),
        }
    }

    /// Unregisters the witness and empties its record, unless the quorum depends on it. The caller holds `change_lock`.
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
        self.change_registry(Change::SetWitness(None)).await?;
        self.reconcile_and_wait().await?;
        // `release` empties the record, so that another cluster can use the witness. That must not happen while the
        // witness still votes, because it would stop a node that has borrowed the vote. Unlike `witness.is_some()`,
        // `witness_votes` is false for a mere learner.
        let has_vote = self.raft.membership().borrow().witness_votes();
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
