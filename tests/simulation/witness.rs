//! A node's side of the witness, in the seeds that have two nodes and a witness. The world runs the witness
//! ([`crate::run`]).

use std::sync::Arc;
use std::time::Duration;

use litefs_py_base::engine::BoxedFuture;
use litefs_py_logic::cluster::{Change, WitnessRegistration};
use litefs_py_raft::FormerVoters;
use litefs_py_raft::links::Links;
use litefs_py_witness::{Answer, Question, Witness, WitnessError};
use tokio::time::{sleep, timeout};

use crate::net::NetLinks;
use crate::node::Up;

/// The seeds from here on have a witness.
pub const FIRST_SEED: u64 = 1_000_000;
/// The witness's place on the network.
pub const ADDRESS: usize = 3;

pub struct SimWitness(pub Arc<NetLinks>);

impl Witness for SimWitness {
    fn ask(&self, question: Question) -> BoxedFuture<'_, Result<Answer, WitnessError>> {
        Box::pin(async move {
            let request = serde_json::to_vec(&question).unwrap().into();
            match self.0.call(ADDRESS as u64, 0, request, Duration::from_secs(1)).await {
                Ok(answer) => Ok(serde_json::from_slice(&answer).unwrap()),
                Err(error) => {
                    Err(WitnessError::Unreachable { address: "w".into(), why: error.why })
                }
            }
        })
    }
}

/// Manages the node's loans. While the node leads, it adds the witness whenever there is none.
pub fn begin(up: &Up) {
    let raft = Arc::clone(&up.raft);
    let files = Arc::clone(&up.files);
    tokio::spawn(async move {
        raft.manage_loan(|| async {
            files.retention.require_resend_of_unused_blocks().await.is_ok()
        })
        .await;
    });
    let raft = Arc::clone(&up.raft);
    tokio::spawn(async move {
        loop {
            sleep(Duration::from_millis(200)).await;
            let step = async {
                let membership = raft.membership().borrow().clone();
                if membership.joint {
                    let _finished =
                        raft.set_voters(membership.next_voters, FormerVoters::Learners).await;
                } else if membership.witness.is_none() && raft.state().witness().is_none() {
                    let witness =
                        WitnessRegistration { id: 1, address: "w".into(), token: String::new() };
                    let _added = raft.change_registry(Change::SetWitness(Some(witness))).await;
                }
                let _adjusted = raft.adjust_witness("simulation").await;
            };
            if raft.leadership().borrow().first_entry_applied {
                let _in_time = timeout(Duration::from_secs(3), step).await;
            }
        }
    });
}
