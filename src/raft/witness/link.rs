//! This node's requests to the witness that the replicated state names, and the last answer.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::config::RaftConfig;
use crate::state::machine::SharedMachine;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::Registration;
use litefs_py_witness::{Answer, Record, Witness, WitnessError};

/// Makes the client of a witness. Tests replace the real one.
pub type Dial = Arc<dyn Fn(&Registration) -> Arc<dyn Witness> + Send + Sync>;

#[derive(Debug, Clone, thiserror::Error)]
pub enum NoAnswer {
    #[error("this node knows of no witness")]
    NoWitness,
    #[error("the witness has not answered yet")]
    NotAsked,
    #[error(transparent)]
    Failed(#[from] WitnessError),
}

/// The outcome of the last request to a witness.
type Outcome = Option<(Registration, Result<Answer, WitnessError>)>;

pub struct WitnessLink {
    /// How long a leader waits for a silent partner: 0.5 s by default. The other times of a loan are multiples of it.
    pub patience: Duration,
    dial: Dial,
    machine: Arc<SharedMachine>,
    /// It is locked during a request, so that the answers are in order.
    client: tokio::sync::Mutex<Option<(Registration, Arc<dyn Witness>)>>,
    outcome: watch::Sender<Outcome>,
    /// The witness's time in the last answer, and when that arrived.
    clock: Mutex<Option<(i64, Instant)>>,
    /// The last node whose process was found dead.
    dead: Mutex<Option<NodeId>>,
}

impl WitnessLink {
    pub fn new(config: &RaftConfig, machine: &Arc<SharedMachine>) -> Self {
        Self {
            patience: config.election.1 * 5 / 3,
            dial: Arc::clone(&config.dial),
            machine: Arc::clone(machine),
            client: tokio::sync::Mutex::default(),
            outcome: watch::Sender::default(),
            clock: Mutex::default(),
            dead: Mutex::default(),
        }
    }

    fn registration(&self) -> Result<Registration, NoAnswer> {
        self.machine.now().state.witness().cloned().ok_or(NoAnswer::NoWitness)
    }

    pub async fn ask(&self, swap: Option<Record>) -> Result<Answer, NoAnswer> {
        let mut client = self.client.lock().await;
        let registration = self.registration().inspect_err(|_| *client = None)?;
        client.take_if(|(dialled, _)| *dialled != registration);
        let dial = || (registration.clone(), (self.dial)(&registration));
        let answer = client.get_or_insert_with(dial).1.ask(swap).await;
        if let Ok(answer) = &answer {
            *self.clock.lock() = Some((answer.unix_ms, Instant::now()));
        }
        self.outcome.send_replace(Some((registration, answer.clone())));
        Ok(answer?)
    }

    /// The outcome of the last request to the present witness.
    pub fn last(&self) -> Result<Answer, NoAnswer> {
        let registration = self.registration()?;
        let outcome = self.outcome.borrow().clone().filter(|(asked, _)| *asked == registration);
        Ok(outcome.ok_or(NoAnswer::NotAsked)?.1?)
    }

    /// Returns the record of the last answer, as soon as it fulfils the condition.
    pub async fn until(&self, holds: impl Fn(&Record) -> bool) -> Record {
        let mut outcomes = self.outcome.subscribe();
        loop {
            match self.last() {
                Ok(answer) if holds(&answer.record) => return answer.record,
                // This cannot fail, because the link has the sender.
                _ => drop(outcomes.changed().await),
            }
        }
    }

    /// Keeps the last answer fresh, and the connection open.
    pub async fn poll(&self) {
        let mut was_reachable = true;
        loop {
            let answer = self.ask(None).await;
            if let (Err(NoAnswer::Failed(error)), true) = (&answer, was_reachable) {
                tracing::warn!(%error, "this node cannot borrow the witness's vote now");
            }
            was_reachable = !matches!(answer, Err(NoAnswer::Failed(_)));
            sleep(self.patience * 4).await;
        }
    }

    pub fn unix_ms(&self) -> Option<i64> {
        self.clock
            .lock()
            .map(|(unix_ms, at)| unix_ms.saturating_add(at.elapsed().as_millis() as i64))
    }

    pub fn note_death(&self, node: NodeId) {
        *self.dead.lock() = Some(node);
    }

    pub fn take_death(&self) -> Option<NodeId> {
        self.dead.lock().take()
    }
}
