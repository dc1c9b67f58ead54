//! Measures this node's condition, and asks the other members for theirs.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};

use super::assessment::{assess, count_copies};
use super::condition::{Condition, Conditions, NoCondition};
use super::stop_check::check_stop;
use super::witness;
use crate::applications::ApplicationService;
use crate::parts::Parts;
use litefs_py_base::NodeId;
use litefs_py_base::engine::{BlockStatus, Engine, Status, StopCheck};
use litefs_py_base::upgrade::Turn;
use litefs_py_members::{LateFiles, Peers, Tasks};
use litefs_py_mesh::{CallError, Endpoint, Json};
use litefs_py_raft::RaftNode;

const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
/// An older survey is not used. That happens only if this node has been paused.
const SURVEY_AGE_MAX: Duration = Duration::from_secs(12);

/// Are you ready, and which blocks do you lack? Earlier versions do not know this call.
pub type ConditionCall = Endpoint<88, Json<Request>, Json<Result<Condition, NoCondition>>>;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Request {
    /// The member is ready only if it shows everything that was committed before this request.
    barrier: bool,
}

pub struct Survey {
    peers: Peers,
    raft: Arc<RaftNode>,
    files: LateFiles,
    applications: Arc<ApplicationService>,
    tasks: Tasks,
    data_dir: PathBuf,
    /// The other nodes can ask before there is an engine.
    engine: OnceLock<Weak<dyn Engine>>,
    /// The last survey, and when it began.
    last: Mutex<(Conditions, Instant)>,
    /// With this lock, a disk that hangs blocks one thread instead of one for each request.
    measuring: Arc<tokio::sync::Mutex<()>>,
}

fn failed(error: impl std::fmt::Display) -> NoCondition {
    NoCondition::Failed(format!("{error}"))
}

impl Survey {
    pub fn new(parts: &Parts, applications: &Arc<ApplicationService>) -> Arc<Self> {
        Arc::new(Self {
            peers: parts.peers.clone(),
            raft: Arc::clone(&parts.raft),
            files: Arc::clone(&parts.files),
            applications: Arc::clone(applications),
            tasks: parts.tasks.clone(),
            data_dir: parts.config.data_dir.clone(),
            engine: OnceLock::new(),
            last: Mutex::new((Conditions::default(), Instant::now())),
            measuring: Arc::default(),
        })
    }

    /// Answers and asks the other members until the node stops.
    pub fn start(self: &Arc<Self>, engine: &Arc<dyn Engine>) {
        self.engine.get_or_init(|| Arc::downgrade(engine));
        self.tasks.spawn(Arc::clone(self).run());
    }

    async fn run(self: Arc<Self>) {
        let mut events = self.peers.events();
        loop {
            let round = async {
                let began = Instant::now();
                let conditions = self.ask_all(Request { barrier: false }).await;
                *self.last.lock() = (conditions, began);
                sleep(SURVEY_INTERVAL).await;
            };
            // Rule 76: an answer holds only for its connection, because the member may come back with an empty disk.
            tokio::select! {
                biased;
                event = events.recv() => match event {
                    Ok(event) => {
                        let name = self.peers.name_of(event.node);
                        self.last.lock().0.0.remove(&name);
                    }
                    Err(RecvError::Lagged(_)) => self.last.lock().0 = Conditions::default(),
                    Err(RecvError::Closed) => return,
                },
                () = round => {}
            }
        }
    }

    /// Completes a status that has only this node's own blocks with the result of the last survey.
    pub fn complete(&self, mut status: Status) -> Status {
        let (mut conditions, began) = self.last.lock().clone();
        if began.elapsed() > SURVEY_AGE_MAX {
            conditions = Conditions::default();
        }
        for member in status.members.iter().filter(|member| !member.reachable) {
            conditions.0.insert(member.name.clone(), Err(NoCondition::Unreachable));
        }
        witness::count_copies(&mut status, &conditions);
        status.safety = assess(&status, &conditions);
        status.blocks = count_copies(&status, &conditions);
        status
    }

    /// Rule 76: asks all members anew. Returns `None` if there is no such member.
    pub async fn check_stop(
        &self,
        engine: &dyn Engine,
        name: &str,
        wipe: bool,
    ) -> Option<StopCheck> {
        let conditions = self.ask_all(Request { barrier: true }).await;
        let status = engine.status();
        let member = status.members.iter().find(|one| one.name.eq_ignore_ascii_case(name));
        // Otherwise this node's lists of members and applications may be out of date.
        let doubt = conditions.ready(&status.name).err().or_else(|| {
            let is_joint = self.raft.membership().borrow().joint;
            is_joint.then(|| "the voters are changing".to_owned())
        });
        Some(match doubt {
            Some(why) => StopCheck { reasons: vec![why], ..StopCheck::default() },
            None => check_stop(&status, &conditions, &member?.name, wipe),
        })
    }

    async fn ask_all(&self, request: Request) -> Conditions {
        let ask = async |id: NodeId, name: String| {
            let answer = timeout(ANSWER_TIMEOUT, self.ask(id, request)).await;
            (name, answer.unwrap_or(Err(NoCondition::NoAnswer)))
        };
        let known = self.peers.known();
        let asked: Vec<_> =
            known.members.iter().map(|(id, one)| ask(*id, one.name.clone())).collect();
        Conditions(join_all(asked).await.into_iter().collect())
    }

    async fn ask(&self, node: NodeId, request: Request) -> Result<Condition, NoCondition> {
        if node == self.peers.me() {
            return self.measure(request).await;
        }
        if !self.peers.is_up(node) {
            return Err(NoCondition::Unreachable);
        }
        match ConditionCall::call(&self.peers, node, &request, ANSWER_TIMEOUT).await {
            Ok(answer) => answer,
            Err(CallError::Malformed { why, .. }) => Err(failed(why)),
            Err(CallError::UnknownMethod { .. }) => Err(NoCondition::EarlierVersion),
            Err(_) => Err(NoCondition::NoAnswer),
        }
    }

    /// Answers another node.
    pub async fn answer(&self, request: Request) -> Result<Condition, NoCondition> {
        timeout(ANSWER_TIMEOUT, self.measure(request)).await.unwrap_or(Err(NoCondition::NoAnswer))
    }

    async fn measure(&self, request: Request) -> Result<Condition, NoCondition> {
        let engine = self.engine.get().and_then(Weak::upgrade).ok_or(NoCondition::NoAnswer)?;
        let (mut behind, mut is_witness_late) = (None, false);
        if request.barrier {
            let witness = timeout(BARRIER_TIMEOUT, self.raft.refresh_witness());
            let (barrier, witness) = tokio::join!(engine.barrier(BARRIER_TIMEOUT), witness);
            (behind, is_witness_late) = (barrier.err(), witness.is_err());
        }
        let turn = Arc::clone(&self.measuring).lock_owned().await;
        let (raft, files) = (Arc::clone(&self.raft), Arc::clone(&self.files));
        let (warnings, data_dir) = (self.applications.warnings(), self.data_dir.clone());
        let measure = move || {
            let (_turn, status) = (turn, engine.status());
            let mut witness = status.witness;
            if let Some(witness) = witness.as_mut().filter(|_| is_witness_late) {
                witness.problem = Some("the witness does not answer".to_owned());
            }
            let is_joining = !raft.may_vote();
            let not_ready = (status.stuck.or(status.not_ready.into_iter().next()))
                .or_else(|| {
                    is_joining.then(|| "it began without a log, and may not vote yet".to_owned())
                })
                .or_else(|| behind.map(|why| why.to_string()));
            let blocks = match files.get() {
                Some(files) => files.count_blocks().map_err(failed)?,
                None => BlockStatus::default(),
            };
            Ok(Condition {
                not_ready,
                blocks,
                unpublished_files: status.unpublished_files.len(),
                warnings,
                witness,
                upgrade: Turn::read(&data_dir).map_err(failed)?.map(|turn| turn.stage),
            })
        };
        tokio::task::spawn_blocking(measure).await.map_err(failed)?
    }
}
