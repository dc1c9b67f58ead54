//! This node's requests to the witness, the third machine that lends its Raft vote to one of two nodes.
//!
//! The witness keeps a *record* that names the holder of the vote. [`WitnessLink`] reads and *swaps* (compare-and-swap)
//! that record on the witness whose `Registration` (address and token) is in the Raft log, and caches the last answer.
//! The task that borrows the vote uses it, and so do status reports. Each request also describes this node, so that the
//! witness can refuse a restored image of it, or a *clone*: a second process that runs as the same node.
//!
//! # Rules
//! - **Each request names the node's last committed entry.** That raises the record's *floor*, which the log of a
//!   borrower must reach. Without it, node B is restored from last night's image, boots before node A, and leads
//!   without the day's transactions.
//! - **Only one process speaks for a node.** The witness lends nothing to a process while it hears from a better one of
//!   the same node ([`ProcessIdentity`]), and a node refuses a process while another one answers at that member's
//!   address. Without it, a clone that cannot reach its original borrows the vote, or leads the other nodes in the
//!   original's term.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::blocking::blocking;
use crate::config::{CheckRoom, Dial, RaftConfig};
use crate::log::Log;
use crate::state_machine::SharedMachine;
use crate::types::{Payload, Proposal, entry_id};
use litefs_py_base::{EntryId, NodeId};
use litefs_py_logic::cluster::{Change, WitnessRegistration};
use litefs_py_witness::{
    Answer, Caller, Credibility, Question, Recognition, Witness, WitnessError, WitnessRecord,
};

/// The time between two requests, as a multiple of [`WitnessLink::patience`].
const POLL_PATIENCES: u32 = 4;
/// The silence after which the witness takes this process for dead, in the same unit.
const SILENCE_PATIENCES: u32 = 10;

/// Why this node has no answer from a witness.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NoAnswer {
    #[error("this node knows of no witness")]
    NoWitness,
    #[error("the witness has not answered yet")]
    NotAsked,
    #[error(transparent)]
    Failed(#[from] WitnessError),
}

/// The outcome of a request, and the witness to which it went.
#[derive(Clone)]
struct Outcome {
    asked: WitnessRegistration,
    answer: Result<Answer, WitnessError>,
}

/// The client of one witness, and what the next request has to repeat of its last answer.
struct WitnessSession {
    registration: WitnessRegistration,
    client: Arc<dyn Witness>,
    /// The record in the last answer. A witness that was restored from a backup catches up with it.
    seen: Option<WitnessRecord>,
    /// The id of the last answer. Repeating it proves that this process was alive to receive that answer.
    receipt: u64,
}

/// The connection to the cluster's present witness, which follows changes of the registration.
pub struct WitnessLink {
    /// How long a leader waits for a silent partner: 0.5 s by default. The other times of a loan are multiples of it.
    pub patience: Duration,
    pub(super) identity: Mutex<ProcessIdentity>,
    pub(super) check_room: CheckRoom,
    node: NodeId,
    dial: Dial,
    machine: Arc<SharedMachine>,
    /// A registration at the end of the log that was not known to be committed, with its entry ([`Self::look_ahead`]).
    unapplied: Mutex<Option<(EntryId, WitnessRegistration)>>,
    /// The present client. It is locked during a request, so that the answers are in order.
    session: tokio::sync::Mutex<Option<WitnessSession>>,
    outcome: watch::Sender<Option<Outcome>>,
    /// The witness's time in the last answer, and when that arrived.
    clock: Mutex<Option<(i64, Instant)>>,
    /// The last node whose process was found dead, until the task that watches the partner takes the news.
    dead: Mutex<Option<NodeId>>,
}

impl WitnessLink {
    pub fn new(config: &RaftConfig, machine: &Arc<SharedMachine>) -> Self {
        Self {
            patience: config.election.1 * 5 / 3,
            identity: Mutex::new(ProcessIdentity::new()),
            check_room: Arc::clone(&config.check_room),
            node: config.id,
            dial: Arc::clone(&config.dial),
            machine: Arc::clone(machine),
            unapplied: Mutex::default(),
            session: tokio::sync::Mutex::default(),
            outcome: watch::Sender::default(),
            clock: Mutex::default(),
            dead: Mutex::default(),
        }
    }

    /// The witness to ask: the one found by [`Self::look_ahead`] while its entry is in the log and unapplied, and
    /// otherwise the one in the replicated state.
    pub fn registration(&self) -> Result<WitnessRegistration, NoAnswer> {
        let state = self.machine.now().state;
        let unapplied = self.unapplied.lock().clone().filter(|(entry, _)| {
            entry.index > state.applied().index
                && self.machine.log.id_at(entry.index) == Some(*entry)
        });
        let newest = unapplied.map(|(_, registration)| registration);
        newest.or_else(|| state.witness().cloned()).ok_or(NoAnswer::NoWitness)
    }

    /// Looks for a newer registration at the end of the log. This node may need that witness to learn that it is
    /// committed.
    pub async fn look_ahead(&self) -> io::Result<()> {
        let log = self.machine.log.clone();
        if let Some(found) = blocking(move || find_registration(&log)).await? {
            *self.unapplied.lock() = Some(found);
        }
        Ok(())
    }

    /// Reads the record. With `swap`, replaces it first, if that follows the present generation.
    pub async fn ask(&self, swap: Option<WitnessRecord>) -> Result<Answer, NoAnswer> {
        self.send(Question { swap, ..Question::default() }).await
    }

    /// Makes the witness write to its disk, so that a worn one is noticed before this node needs to borrow the vote.
    pub async fn test_disk(&self) -> Result<Answer, NoAnswer> {
        self.send(Question { must_write: true, ..Question::default() }).await
    }

    async fn send(&self, question: Question) -> Result<Answer, NoAnswer> {
        let mut session = self.session.lock().await;
        let registration = self.registration().inspect_err(|_| *session = None)?;
        let former = session.take_if(|session| session.registration != registration);
        // A witness with the same token has only changed its address, so the record that was seen is still its own.
        let moved = former.filter(|former| former.registration.token == registration.token);
        let WitnessSession { client, seen, receipt, .. } =
            session.get_or_insert_with(|| WitnessSession {
                registration: registration.clone(),
                client: (self.dial)(&registration),
                seen: moved.and_then(|moved| moved.seen),
                receipt: 0,
            });
        let caller = Some(self.caller(seen.clone(), *receipt));
        let answer = client.ask(Question { caller, ..question }).await;
        // Only a witness of an old release does not judge the caller.
        let answer = answer
            .and_then(|answer| answer.recognition.map(|_| answer).ok_or(WitnessError::TooOld));
        if let Ok(answer) = &answer {
            *seen = Some(answer.record.clone());
            *receipt = answer.receipt;
            *self.clock.lock() = Some((answer.unix_ms, Instant::now()));
            self.identity.lock().note_recognition(answer.recognition);
        }
        self.outcome.send_replace(Some(Outcome { asked: registration, answer: answer.clone() }));
        Ok(answer?)
    }

    /// Describes this process and its log for the witness.
    fn caller(&self, seen: Option<WitnessRecord>, receipt: u64) -> Caller {
        let ProcessIdentity { process, credit, voter } = *self.identity.lock();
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
        let outcome = self.outcome.borrow().clone();
        match outcome {
            Some(Outcome { asked, answer }) if asked == registration => Ok(answer?),
            _ => Err(NoAnswer::NotAsked),
        }
    }

    /// Waits until the record in the last answer fulfils the condition, and returns it. This sends no request itself.
    pub async fn until(&self, holds: impl Fn(&WitnessRecord) -> bool) -> WitnessRecord {
        let mut outcomes = self.outcome.subscribe();
        loop {
            match self.last() {
                Ok(answer) if holds(&answer.record) => return answer.record,
                // This cannot fail, because the link has the sender.
                _ => drop(outcomes.changed().await),
            }
        }
    }

    /// Asks the witness periodically, forever. That keeps the last answer fresh and the connection open, and tells the
    /// witness how far the log is, so that a node that is restored from an older image cannot borrow.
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

    /// The present time on the witness's clock, extrapolated from its last answer, if there was one.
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
fn find_registration(log: &Log) -> io::Result<Option<(EntryId, WitnessRegistration)>> {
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

/// What this process tells the witness about itself, so that the witness can tell it from a clone.
#[derive(Clone, Copy)]
pub struct ProcessIdentity {
    /// A random id, which differs between two copies of one machine.
    pub process: u64,
    /// The evidence that this is the real node. It grows by working with the other voting node, and by holding the vote.
    pub credit: Credibility,
    /// The witness's id in Raft, while this node may borrow its vote.
    pub voter: Option<NodeId>,
}

impl ProcessIdentity {
    pub fn new() -> Self {
        Self { process: rand::random(), credit: Credibility::New, voter: None }
    }

    pub fn note_steady_contact(&mut self) {
        self.credit = Credibility::Paired;
    }

    pub fn note_unsteady_contact(&mut self) {
        self.credit = self.credit.min(Credibility::Proven);
    }

    pub fn note_loan(&mut self) {
        self.credit = self.credit.max(Credibility::Proven);
    }

    /// Remembers it if the witness calls this process a clone, so that it stays one when its original stops.
    pub fn note_recognition(&mut self, recognition: Option<Recognition>) {
        if recognition == Some(Recognition::Clone) && self.credit != Credibility::Paired {
            self.credit = Credibility::Clone;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_partner_clears_a_process_that_was_called_a_clone() {
        let mut own = ProcessIdentity::new();
        own.note_recognition(Some(Recognition::Clone));
        own.note_recognition(Some(Recognition::Sole));
        own.note_unsteady_contact();
        assert_eq!(own.credit, Credibility::Clone);
        own.note_steady_contact();
        own.note_recognition(Some(Recognition::Clone));
        assert_eq!(own.credit, Credibility::Paired);
        own.note_unsteady_contact();
        assert_eq!(own.credit, Credibility::Proven);
    }
}
