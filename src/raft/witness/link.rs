//! This node's requests to the witness that the log names, and the last answer.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::introduction::Introduction;
use crate::blocking::blocking;
use crate::config::{CheckRoom, Dial, RaftConfig};
use crate::log::Log;
use crate::state::machine::SharedMachine;
use crate::types::{Payload, Proposal, entry_id};
use litefs_py_base::{EntryId, NodeId};
use litefs_py_logic::cluster::{Change, Registration};
use litefs_py_witness::{Answer, Caller, Question, Record, Witness, WitnessError};

/// The time between two requests, and the silence after which the witness takes this process for dead, as multiples of the
/// patience.
const POLL_PATIENCES: u32 = 4;
const SILENCE_PATIENCES: u32 = 10;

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

/// A witness that this node has dialled.
struct Dialled {
    registration: Registration,
    client: Arc<dyn Witness>,
    /// The record in its last answer.
    seen: Option<Record>,
    /// The receipt in its last answer.
    receipt: u64,
}

pub struct WitnessLink {
    /// How long a leader waits for a silent partner: 0.5 s by default. The other times of a loan are multiples of it.
    pub patience: Duration,
    pub(super) introduction: Mutex<Introduction>,
    pub(super) check_room: CheckRoom,
    node: NodeId,
    dial: Dial,
    machine: Arc<SharedMachine>,
    /// A registration that is in the log, and was not known to be committed.
    unapplied: Mutex<Option<(EntryId, Registration)>>,
    /// It is locked during a request, so that the answers are in order.
    dialled: tokio::sync::Mutex<Option<Dialled>>,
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
            introduction: Mutex::new(Introduction::new()),
            check_room: Arc::clone(&config.check_room),
            node: config.id,
            dial: Arc::clone(&config.dial),
            machine: Arc::clone(machine),
            unapplied: Mutex::default(),
            dialled: tokio::sync::Mutex::default(),
            outcome: watch::Sender::default(),
            clock: Mutex::default(),
            dead: Mutex::default(),
        }
    }

    pub fn registration(&self) -> Result<Registration, NoAnswer> {
        let state = self.machine.now().state;
        let unapplied = self.unapplied.lock().clone().filter(|(entry, _)| {
            entry.index > state.applied().index
                && self.machine.log.id_at(entry.index) == Some(*entry)
        });
        let newest = unapplied.map(|(_, registration)| registration);
        newest.or_else(|| state.witness().cloned()).ok_or(NoAnswer::NoWitness)
    }

    /// Looks for a newer registration at the end of the log. This node may need that witness to learn that it is committed.
    pub async fn look_ahead(&self) -> io::Result<()> {
        let log = self.machine.log.clone();
        if let Some(found) = blocking(move || find_registration(&log)).await? {
            *self.unapplied.lock() = Some(found);
        }
        Ok(())
    }

    /// Reads the record. With `swap`, replaces it first, if that follows the present generation.
    pub async fn ask(&self, swap: Option<Record>) -> Result<Answer, NoAnswer> {
        self.send(Question { swap, ..Question::default() }).await
    }

    /// Rule 110: makes the witness write to its disk, so that a worn one is noticed before a loan needs it.
    pub async fn test_disk(&self) -> Result<Answer, NoAnswer> {
        self.send(Question { must_write: true, ..Question::default() }).await
    }

    async fn send(&self, question: Question) -> Result<Answer, NoAnswer> {
        let mut dialled = self.dialled.lock().await;
        let registration = self.registration().inspect_err(|_| *dialled = None)?;
        let former = dialled.take_if(|dialled| dialled.registration != registration);
        let moved = former.filter(|former| former.registration.token == registration.token);
        let Dialled { client, seen, receipt, .. } = dialled.get_or_insert_with(|| Dialled {
            registration: registration.clone(),
            client: (self.dial)(&registration),
            seen: moved.and_then(|moved| moved.seen),
            receipt: 0,
        });
        let caller = Some(self.caller(seen.clone(), *receipt));
        let answer = client.ask(Question { caller, ..question }).await;
        let answer = answer
            .and_then(|answer| answer.recognition.map(|_| answer).ok_or(WitnessError::TooOld));
        if let Ok(answer) = &answer {
            *seen = Some(answer.record.clone());
            *receipt = answer.receipt;
            *self.clock.lock() = Some((answer.unix_ms, Instant::now()));
            self.introduction.lock().note_recognition(answer.recognition);
        }
        self.outcome.send_replace(Some((registration, answer.clone())));
        Ok(answer?)
    }

    fn caller(&self, seen: Option<Record>, receipt: u64) -> Caller {
        let Introduction { process, credit, voter } = *self.introduction.lock();
        Caller {
            node: self.node,
            process,
            credit,
            silence_max_ms: (self.patience * SILENCE_PATIENCES).as_millis() as u64,
            voter,
            committed: self.machine.log.committed(),
            last: self.machine.log.last(),
            seen,
            receipt: Some(receipt),
        }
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

    /// Keeps the last answer fresh and the connection open, and tells the witness how far the log is. So a node that is
    /// restored from an older image cannot borrow (Rule 107).
    pub async fn poll(&self) {
        let mut was_reachable = true;
        loop {
            let answer = self.ask(None).await;
            if was_reachable && let Err(NoAnswer::Failed(error)) = &answer {
                tracing::warn!(%error, "this node cannot borrow the witness's vote now");
            }
            was_reachable = !matches!(answer, Err(NoAnswer::Failed(_)));
            sleep(self.patience * POLL_PATIENCES).await;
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

/// The last registration among the entries that are not known to be committed.
fn find_registration(log: &Log) -> io::Result<Option<(EntryId, Registration)>> {
    let next_index = |entry: Option<EntryId>| entry.map_or(0, |entry| entry.index + 1);
    for index in (next_index(log.committed())..next_index(log.last())).rev() {
        if let Some(entry) = log.read(index..index + 1, 0)?.pop()
            && let Payload::Normal(Proposal::Change(Change::Witness(Some(found)))) = entry.payload
        {
            return Ok(Some((entry_id(&entry.log_id), found)));
        }
    }
    Ok(None)
}
