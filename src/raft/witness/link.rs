//! This node's requests to the witness, the third machine that lends its Raft vote to one of two nodes.
//!
//! If one of the two nodes fails, the other borrows that vote, and so keeps a quorum. The witness keeps a *record* that
//! names the borrower. [`WitnessLink`] is the client for that record, and makes no decisions itself:
//!
//! 1. `registration` finds the witness. A *registration* is an entry of the Raft log with its address and token.
//! 2. `read_record`, `swap_record` (compare-and-swap) and `test_disk` are the requests. All go through `send`, which
//!    adds a description of this node, so that the witness can refuse a restored image or a clone of it.
//! 3. `last_answer`, `wait_for_record` and `witness_time_ms` use the cached last answer, which `poll` keeps fresh.
//!
//! The task that borrows the vote shares this object with the rest of the node. So the object also carries two things
//! for that task: the check for disk space (`check_room`), and the news of a dead process (`note_death`).
//!
//! # Rules
//! - **Each request names the node's last committed entry.** The witness remembers the highest one as the record's
//!   *floor*, and lends the vote only to a node whose log reaches the floor. Otherwise node B could be restored from
//!   last night's image, boot before node A, and lead without the day's transactions.
//! - **Only one process speaks for a node.** A *clone* is a second process that runs as the same node, on a copy of its
//!   machine. Each request has a [`ProcessIdentity`], and the witness lends only to the process with the best evidence
//!   of being the original. Otherwise a clone that cannot reach its original could borrow the vote, or lead the other
//!   nodes in the original's term.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::identity::ProcessIdentity;
use crate::blocking::blocking;
use crate::config::{CheckRoom, Dial, RaftConfig};
use crate::log::Log;
use crate::state_machine::SharedMachine;
use crate::types::{Payload, Proposal, entry_id};
use litefs_py_base::{EntryId, NodeId};
use litefs_py_logic::cluster::{Change, WitnessRegistration};
use litefs_py_witness::{Answer, Caller, Question, Witness, WitnessError, WitnessRecord};

/// The time between two requests, as a multiple of [`WitnessLink::base_delay`]: 2 s by default.
const POLL_FACTOR: u32 = 4;
/// The silence after which the witness takes this process for dead, as such a multiple: 5 s by default.
const SILENCE_FACTOR: u32 = 10;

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
    registration: WitnessRegistration,
    answer: Result<Answer, WitnessError>,
}

/// The client of one witness, and what the next request has to repeat of its last answer.
struct WitnessSession {
    registration: WitnessRegistration,
    client: Arc<dyn Witness>,
    /// The record in the last answer. If the witness was restored from a backup, it learns its newer record from this.
    last_record: Option<WitnessRecord>,
    /// The id of the last answer, or 0 before the first. The next request repeats it, and so proves that this process
    /// was alive when that answer was given. A request alone proves no time, because the network may have delayed it.
    /// The witness needs the proof to tell a clone from a restart: only a clone is alive at the same time as the
    /// original.
    receipt: u64,
}

/// The connection to the cluster's present witness, which follows changes of the registration.
pub struct WitnessLink {
    /// How long a leader waits for the other node before it borrows the vote: 0.5 s by default. All other times that
    /// concern the witness are multiples of it.
    pub base_delay: Duration,
    /// This process's random id, and its `credibility`: the evidence that it is the original, such as having held the
    /// vote. It also has the witness's id as a Raft voter, if this node may borrow the vote.
    pub(super) identity: Mutex<ProcessIdentity>,
    /// Fails if this node's disk is too full for it to work alone. It is called before the vote is borrowed.
    pub(super) check_room: CheckRoom,
    /// This node's id.
    node: NodeId,
    /// Makes the client for a registration.
    dial: Dial,
    /// The Raft state machine, for the replicated state and the log.
    machine: Arc<SharedMachine>,
    /// The registration that [`Self::find_unapplied_registration`] has found, with the id of its entry.
    unapplied: Mutex<Option<(EntryId, WitnessRegistration)>>,
    /// The present client. It is locked during a request, so that the answers are in order.
    session: tokio::sync::Mutex<Option<WitnessSession>>,
    /// The outcome of the last request.
    outcome: watch::Sender<Option<Outcome>>,
    /// The witness's time in the last answer, and when that arrived.
    clock: Mutex<Option<(i64, Instant)>>,
    /// The last node whose process was found dead. This is only a mailbox for the failure detector, which empties it.
    dead: Mutex<Option<NodeId>>,
}

impl WitnessLink {
    pub fn new(config: &RaftConfig, machine: &Arc<SharedMachine>) -> Self {
        Self {
            // `election.1` is the longest election timeout. So this grows with timeouts that are set for a slower network.
            base_delay: config.election.1 * 5 / 3,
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

    /// The witness to ask. That is normally the one in the replicated state. A registration that was found by
    /// [`Self::find_unapplied_registration`] takes precedence, until its entry is applied or has left the log.
    pub fn registration(&self) -> Result<WitnessRegistration, NoAnswer> {
        let state = self.machine.current_state().state;
        let unapplied = self.unapplied.lock().clone();
        if let Some((entry, registration)) = unapplied
            && entry.index > state.applied().index
            && self.machine.log.id_at(entry.index) == Some(entry)
        {
            return Ok(registration);
        }
        state.witness().cloned().ok_or(NoAnswer::NoWitness)
    }

    /// Searches the end of the log for a registration that is not known to be committed, and uses it from here on.
    ///
    /// The operator may have replaced the witness just before the other node failed. This node cannot apply that entry
    /// without a quorum, and it gets a quorum only from the new witness.
    pub async fn find_unapplied_registration(&self) -> io::Result<()> {
        let log = self.machine.log.clone();
        if let Some(found) = blocking(move || find_registration(&log)).await? {
            *self.unapplied.lock() = Some(found);
        }
        Ok(())
    }

    /// Asks the witness for its record.
    pub async fn read_record(&self) -> Result<Answer, NoAnswer> {
        self.send(Question::default()).await
    }

    /// Asks the witness to replace its record by `next`, whose generation must be one more than that of the present
    /// record. `Answer::is_swapped` says whether the witness did so.
    pub async fn swap_record(&self, next: WitnessRecord) -> Result<Answer, NoAnswer> {
        self.send(Question { swap: Some(next), ..Question::default() }).await
    }

    /// Makes the witness write to its disk, so that a worn one is noticed before this node needs to borrow the vote.
    pub async fn test_disk(&self) -> Result<Answer, NoAnswer> {
        self.send(Question { must_write: true, ..Question::default() }).await
    }

    /// Adds the description of this node to a request, sends it, and caches the outcome.
    async fn send(&self, question: Question) -> Result<Answer, NoAnswer> {
        // Keep the session if the registration is unchanged, and begin a new one otherwise.
        let mut session = self.session.lock().await;
        let registration = match self.registration() {
            Ok(registration) => registration,
            Err(no_witness) => {
                *session = None;
                return Err(no_witness);
            }
        };
        let outdated = session.take_if(|session| session.registration != registration);
        // With the same token it is the same witness at a new address, so the new session inherits the last record.
        let same_witness =
            outdated.filter(|outdated| outdated.registration.token == registration.token);
        let WitnessSession { client, last_record, receipt, .. } =
            session.get_or_insert_with(|| WitnessSession {
                registration: registration.clone(),
                client: (self.dial)(&registration),
                last_record: same_witness.and_then(|outdated| outdated.last_record),
                receipt: 0,
            });

        let caller = Some(self.caller(last_record.clone(), *receipt));
        let answer = match client.ask(Question { caller, ..question }).await {
            // `recognition` says whether the witness takes the caller for a clone. Only an old release leaves it out.
            Ok(answer) if answer.recognition.is_none() => Err(WitnessError::TooOld),
            answer => answer,
        };

        if let Ok(answer) = &answer {
            *last_record = Some(answer.record.clone());
            *receipt = answer.receipt;
            *self.clock.lock() = Some((answer.unix_ms, Instant::now()));
            self.identity.lock().note_recognition(answer.recognition);
        }
        self.outcome.send_replace(Some(Outcome { registration, answer: answer.clone() }));
        Ok(answer?)
    }

    /// Describes this process and its log for the witness.
    fn caller(&self, last_record: Option<WitnessRecord>, receipt: u64) -> Caller {
        let ProcessIdentity { process, credibility, witness_voter_id } = *self.identity.lock();
        Caller {
            node: self.node,
            process,
            credibility,
            silence_max_ms: (self.base_delay * SILENCE_FACTOR).as_millis() as u64,
            voter: witness_voter_id,
            committed: self.machine.log.committed(),
            last_entry: self.machine.log.last(),
            last_record,
            receipt: Some(receipt),
        }
    }

    /// The cached outcome of the last request to the present witness.
    pub fn last_answer(&self) -> Result<Answer, NoAnswer> {
        let registration = self.registration()?;
        let outcome = self.outcome.borrow().clone();
        match outcome {
            Some(outcome) if outcome.registration == registration => Ok(outcome.answer?),
            _ => Err(NoAnswer::NotAsked),
        }
    }

    /// Waits until the record in the last answer fulfils `condition`, and returns it. This sends no request itself, and
    /// relies on [`Self::poll`] for new answers.
    pub async fn wait_for_record(
        &self,
        condition: impl Fn(&WitnessRecord) -> bool,
    ) -> WitnessRecord {
        let mut outcomes = self.outcome.subscribe();
        loop {
            match self.last_answer() {
                Ok(answer) if condition(&answer.record) => return answer.record,
                // Waiting cannot fail, because `self` has the sender.
                _ => drop(outcomes.changed().await),
            }
        }
    }

    /// Reads the record periodically, forever. That keeps the last answer fresh and the connection open, and raises the
    /// witness's floor as the log grows.
    pub async fn poll(&self) {
        let mut was_reachable = true;
        loop {
            let answer = self.read_record().await;
            if was_reachable && let Err(NoAnswer::Failed(error)) = &answer {
                tracing::warn!(%error, "this node cannot borrow the witness's vote now");
            }
            was_reachable = !matches!(answer, Err(NoAnswer::Failed(_)));
            sleep(self.base_delay * POLL_FACTOR).await;
        }
    }

    /// The present time on the witness's clock, extrapolated from its last answer, if there was one.
    pub fn witness_time_ms(&self) -> Option<i64> {
        self.clock
            .lock()
            .map(|(unix_ms, at)| unix_ms.saturating_add(at.elapsed().as_millis() as i64))
    }

    /// Tells the failure detector, which decides when to borrow the vote, that the process of a node has ended.
    pub fn note_death(&self, node: NodeId) {
        *self.dead.lock() = Some(node);
    }

    /// For the failure detector: takes the news of [`Self::note_death`].
    pub fn take_death(&self) -> Option<NodeId> {
        self.dead.lock().take()
    }
}

/// The last registration among the entries that are not known to be committed.
fn find_registration(log: &Log) -> io::Result<Option<(EntryId, WitnessRegistration)>> {
    let next_index = |entry: Option<EntryId>| entry.map_or(0, |entry| entry.index + 1);
    // A limit of 0 bytes still reads one entry.
    for index in (next_index(log.committed())..next_index(log.last())).rev() {
        if let Some(entry) = log.read(index..index + 1, 0)?.pop()
            && let Payload::Normal(Proposal::Change(Change::SetWitness(Some(found)))) =
                entry.payload
        {
            return Ok(Some((entry_id(&entry.log_id), found)));
        }
    }
    Ok(None)
}
