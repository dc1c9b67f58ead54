//! Puts a command into the Raft log, and waits for its *verdict*: the state machine's decision to accept or refuse it.
//!
//! Each COMMIT of this node goes through the [`Proposer`]:
//!
//! 1. [`Proposer::submit`] gives the command an id, and starts a task for it ([`Proposer::drive`]).
//! 2. The task sends the command to the leader. If no verdict comes, or the leader changes, it sends the same command
//!    again. That is always safe, because the state machine never judges an id twice.
//! 3. The thread that applies the log calls [`Proposer::decide`], which passes the verdict to the caller's [`OnEvent`].
//!
//! A command that was sent cannot be taken back. To give it up, the task proposes [`Command::Abandon`] for the same id,
//! and whichever of the two comes first in the log decides the verdict. So an outcome can be unknown for a while, but
//! not for ever. The task gives up in three cases:
//!
//! - A leader that it can reach does not commit the proposal. The caller goes on waiting for the verdict.
//! - The calling program has lost a file lock ([`WaitLimit::may_propose`]). It also goes on waiting for the verdict.
//! - The [`WaitLimit`] is reached, because the calling program is killed or a timeout has passed. The caller then gets
//!   [`Event::TimedOut`] before the verdict, and the transaction is *indeterminate*: it may still be committed.
//!
//! # Rules
//! - **Only the applied log gives a verdict.** It comes from this node's own applied log, and the leader's answer only
//!   confirms that the proposal arrived. Each proposal also names a term, and a leader appends it only in that term.
//!   Without this, a leader could pause while another one is elected and the writer is told that it failed. If the first
//!   leader were then elected again, it would append the failed transaction.

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, FusedFuture, FutureExt};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::arbiter::Arbiter;
use super::contact::QuorumContact;
use super::group::{GroupError, Leadership, SharedGroup, unless_changed};
use super::rpc::ProposeCall;
use super::stage::{STAGING_TIMEOUT, StagedPayload};
use super::transaction_ids::TransactionIds;
use super::wait_limit::WaitLimit;
use crate::settings::{CALL_TIMEOUT, STALL_TIMEOUT};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::{Indeterminate, Outcome};
use litefs_py_base::{Boot, DatabaseName, EntryId, NodeId, TransactionId};
use litefs_py_logic::cluster::{Command, KEPT_VERDICTS, State, Verdict};
use litefs_py_mesh::Call;

/// Where the pages of a proposal come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A program or the daemon has written them into this node's files.
    LocalFiles,
    /// They are not in the files, as with an import, and have to be applied from the log.
    External,
}

/// What has brought a verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VerdictSource {
    Log,
    Snapshot,
}

/// The delay before a retry, when the leader did not accept a proposal.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A proposal that the leader accepted is repeated if it has no verdict after this long.
const REPEAT_DELAY: Duration = Duration::from_secs(1);

/// While no quorum answers, a proposal waits for one, but is repeated after this long. If the transaction is *staged*,
/// that is, sent as a separate file because it is large, that keeps the file from expiring.
const SILENT_REPEAT_DELAY: Duration = Duration::from_mins(1);

/// How far the newest proposal may be ahead of the oldest one without a verdict. It is half of the verdicts that the
/// state machine keeps.
const SEQUENCE_WINDOW: u64 = KEPT_VERDICTS as u64 / 2;

/// How many indeterminate transactions are remembered for the status.
const OPEN_OUTCOMES_MAX: usize = 100;

/// What happened to a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The log's verdict, which is final. `late` is true if it follows [`Event::TimedOut`]. `in_snapshot` is true if
    /// this node gets a snapshot in place of the entry.
    Verdict { verdict: Verdict, entry: EntryId, late: bool, in_snapshot: bool },
    /// The [`WaitLimit`] is reached, and the transaction is *indeterminate*. The verdict follows later.
    TimedOut,
    /// The transaction could not be proposed in time, and never will be. This is final.
    NotProposed,
}

/// Called for each event of a proposal, with the id of its transaction.
pub type OnEvent = Box<dyn FnMut(TransactionId, Event) + Send>;

/// A proposal that has no verdict yet.
struct OpenProposal {
    /// This mutex orders the events of one proposal, so that the map of all proposals need not stay locked.
    on_event: Arc<Mutex<OnEvent>>,
    /// Notified at the verdict, which ends the task that repeats the proposal.
    decided: Arc<Notify>,
    /// The caller has got [`Event::TimedOut`].
    timed_out: bool,
    /// The database that the command changes, or the first of several.
    database: Option<DatabaseName>,
    /// The command is the first transaction of a new database.
    creates_database: bool,
    origin: Origin,
}

/// Tracks the proposals that this daemon has made since it started.
pub struct Proposer {
    /// The Raft cluster.
    group: SharedGroup,
    /// Tracks when a quorum has last answered.
    pub(crate) contact: QuorumContact,
    runtime: Handle,
    /// The number of this start of the daemon.
    boot: Boot,
    ids: TransactionIds,
    /// The proposals that have no verdict yet. A proposal's task stops sending once its id is removed from here.
    waiting: Mutex<HashMap<TransactionId, OpenProposal>>,
    /// How many transactions have become indeterminate.
    indeterminate: AtomicU64,
    /// The most recent indeterminate transactions, for the status. One stays in the list after its late verdict.
    recent_indeterminate: Mutex<VecDeque<Indeterminate>>,
    /// See [`Self::set_arbiter`].
    arbiter: OnceLock<Weak<Arbiter>>,
    /// Notified when any proposal gets its verdict.
    any_decided: Notify,
}

impl Proposer {
    pub fn new(group: SharedGroup, runtime: Handle, boot: Boot) -> Self {
        Self {
            ids: TransactionIds::new(group.own_id(), boot),
            contact: QuorumContact::new(Arc::clone(&group)),
            group,
            runtime,
            boot,
            waiting: Mutex::default(),
            indeterminate: AtomicU64::new(0),
            recent_indeterminate: Mutex::default(),
            arbiter: OnceLock::new(),
            any_decided: Notify::new(),
        }
    }

    /// Sets the arbiter, which grants the write locks while this node leads. The leader's own proposals go through the
    /// arbiter like those of other nodes, because it has to know of all undecided transactions.
    pub(crate) fn set_arbiter(&self, arbiter: &Arc<Arbiter>) {
        let _already = self.arbiter.set(Arc::downgrade(arbiter));
    }

    pub fn boot(&self) -> Boot {
        self.boot
    }

    /// Returns an id that was never used.
    pub(crate) fn next_id(&self) -> TransactionId {
        self.ids.take()
    }

    /// Makes sure that no id is used again which the state machine's `state` already knows from this node. Call it when
    /// a state takes the place of log entries, as a snapshot does.
    pub(crate) fn note_state(&self, state: &State) {
        if let Some(id) = state.last_transaction_of(self.group.own_id()) {
            self.ids.note_used(id);
        }
    }

    /// Builds a command for a new id with `make`, and proposes it until there is a verdict.
    ///
    /// `preparation` is work that has to succeed first, such as sending a large transaction to the other nodes. If it
    /// returns false, the caller gets [`Event::NotProposed`]. `on_event` is called from the thread that applies the log
    /// for a verdict, and from a task for the other events.
    pub fn submit(
        self: &Arc<Self>,
        preparation: Option<BoxFuture<'static, bool>>,
        make: impl FnOnce(TransactionId) -> Command + Send + 'static,
        limit: WaitLimit,
        mut on_event: OnEvent,
    ) {
        let Some(preparation) = preparation else {
            return self.propose(make, limit, on_event, Origin::LocalFiles);
        };
        let proposer = Arc::clone(self);
        self.runtime.spawn(async move {
            // The transaction gets its id only after the preparation. This node may commit thousands of others meanwhile,
            // and the log refuses an id that is older than the verdicts that it still keeps.
            let is_prepared = tokio::select! {
                biased;
                is_prepared = preparation => is_prepared,
                () = limit.until_killed() => false,
            };
            if is_prepared {
                proposer.propose(make, limit, on_event, Origin::LocalFiles);
            } else {
                on_event(proposer.next_id(), Event::NotProposed);
            }
        });
    }

    /// Like [`Self::submit`], for a command whose pages may not be in this node's files, such as an import or a group
    /// of commits. If the command is accepted, this node applies it from the log like another node's transaction, unless
    /// `on_event` has written the pages into the files.
    pub(crate) fn submit_external(
        self: &Arc<Self>,
        make: impl FnOnce(TransactionId) -> Command,
        limit: WaitLimit,
        on_event: OnEvent,
    ) {
        self.propose(make, limit, on_event, Origin::External);
    }

    /// Finds out the verdict on a transaction that the previous daemon has proposed, by proposing to abandon it. If the
    /// log has the transaction already, `on_event` gets its original verdict. Otherwise the transaction is refused.
    pub(crate) fn ask_for_old_verdict(
        self: &Arc<Self>,
        id: TransactionId,
        database: Option<DatabaseName>,
        limit: WaitLimit,
        on_event: OnEvent,
    ) {
        let decided = Arc::new(Notify::new());
        let proposal = OpenProposal {
            on_event: Arc::new(Mutex::new(on_event)),
            decided: Arc::clone(&decided),
            timed_out: false,
            database,
            creates_database: false,
            origin: Origin::External,
        };
        self.waiting.lock().insert(id, proposal);
        let proposer = Arc::clone(self);
        self.runtime.spawn(async move {
            let reached = limit.until_reached();
            proposer.drive(id, &Command::Abandon { id }, &decided, &limit, reached).await;
        });
    }

    /// Registers a proposal under a new id, and starts the task that sends it.
    fn propose(
        self: &Arc<Self>,
        make: impl FnOnce(TransactionId) -> Command,
        limit: WaitLimit,
        on_event: OnEvent,
        origin: Origin,
    ) {
        let id = self.next_id();
        let command = make(id);
        let decided = Arc::new(Notify::new());
        let proposal = OpenProposal {
            on_event: Arc::new(Mutex::new(on_event)),
            decided: Arc::clone(&decided),
            timed_out: false,
            // A database has no incarnation (the id of one life of its name) before its first commit.
            creates_database: command.commit().is_some_and(|commit| commit.incarnation.is_none()),
            database: command.databases().next().cloned(),
            origin,
        };
        self.waiting.lock().insert(id, proposal);
        let proposer = Arc::clone(self);
        self.runtime.spawn(async move {
            let mut reached = pin!(limit.until_reached());
            tokio::select! {
                biased;
                () = proposer.until_within_window(id) => {}
                () = &mut reached => return proposer.withdraw(id),
            }
            proposer.drive(id, &command, &decided, &limit, reached).await;
        });
    }

    /// Delivers a verdict of the log. Returns true if a local writer was still waiting for it, so that the
    /// transaction's pages are already in this node's files. Otherwise the caller has to apply an accepted transaction.
    pub fn decide(&self, id: TransactionId, verdict: Verdict, entry: EntryId) -> bool {
        self.deliver_verdict(id, verdict, entry, VerdictSource::Log)
    }

    /// Delivers a verdict that came with a snapshot.
    pub fn decide_by_snapshot(&self, id: TransactionId, verdict: Verdict, entry: EntryId) {
        self.deliver_verdict(id, verdict, entry, VerdictSource::Snapshot);
    }

    /// Ends the proposal `id`, and calls its `on_event`. The result is that of [`Self::decide`].
    fn deliver_verdict(
        &self,
        id: TransactionId,
        verdict: Verdict,
        entry: EntryId,
        source: VerdictSource,
    ) -> bool {
        if id.node != self.group.own_id() {
            return false;
        }
        self.ids.note_used(id);
        let Some(proposal) = self.waiting.lock().remove(&id) else { return false };
        proposal.decided.notify_one();
        // A verdict shows that a quorum is working.
        self.contact.note_answer();
        let late = proposal.timed_out;
        if late {
            self.record_late_verdict(id, verdict);
        }
        self.any_decided.notify_waiters();
        (proposal.on_event.lock())(
            id,
            Event::Verdict { verdict, entry, late, in_snapshot: source == VerdictSource::Snapshot },
        );
        !late && proposal.origin == Origin::LocalFiles
    }

    /// How many transactions have become indeterminate since the start.
    pub fn indeterminate(&self) -> u64 {
        self.indeterminate.load(Ordering::Relaxed)
    }

    /// The most recent indeterminate transactions, with their outcomes.
    pub fn open_outcomes(&self) -> Vec<Indeterminate> {
        self.recent_indeterminate.lock().iter().cloned().collect()
    }

    /// Adds a transaction to the list of indeterminate ones.
    fn record_indeterminate(&self, id: TransactionId, database: DatabaseName) {
        let mut kept = self.recent_indeterminate.lock();
        if kept.len() == OPEN_OUTCOMES_MAX {
            kept.pop_front();
        }
        let transaction = id.to_string();
        let answered_ms = signed_unix_ms();
        let outcome = Outcome::Open;
        kept.push_back(Indeterminate { transaction, database, answered_ms, outcome });
    }

    /// Enters the late verdict of a transaction into the list of indeterminate ones.
    fn record_late_verdict(&self, id: TransactionId, verdict: Verdict) {
        let transaction = id.to_string();
        let mut kept = self.recent_indeterminate.lock();
        if let Some(open) = kept.iter_mut().find(|open| open.transaction == transaction) {
            open.outcome = match verdict {
                Verdict::Accepted { .. } => Outcome::Committed,
                Verdict::Refused(_) => Outcome::Refused,
            };
        }
    }

    /// The proposals that wait for a verdict, each with its database.
    pub fn open_proposals(&self) -> Vec<(TransactionId, Option<DatabaseName>)> {
        self.waiting.lock().iter().map(|(id, waiting)| (*id, waiting.database.clone())).collect()
    }

    /// Sends [`Event::TimedOut`] for each proposal that would create this database. Call it when the local files of the
    /// database are no longer served, as after its deletion.
    ///
    /// Such a proposal may still be accepted, as the first transaction of a new database of this name. Its pages are in
    /// the old files, so it has to be applied from the log, which [`Self::decide`] asks for after a timeout. The other
    /// proposals of the old database need no such care, because the log can only refuse them.
    pub(crate) fn time_out_creations(&self, database: &DatabaseName) {
        let ids: Vec<TransactionId> = self
            .waiting
            .lock()
            .iter()
            .filter(|(_, waiting)| {
                waiting.creates_database && waiting.database.as_ref() == Some(database)
            })
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.time_out(id);
        }
    }

    /// How many proposals wait for a verdict.
    pub fn in_flight(&self) -> usize {
        self.waiting.lock().len()
    }

    /// Waits until `id` is less than [`SEQUENCE_WINDOW`] ahead of the oldest proposal without a verdict. The state machine
    /// keeps only the last [`KEPT_VERDICTS`] verdicts of each node, and newer proposals must not push that one's out.
    async fn until_within_window(&self, id: TransactionId) {
        loop {
            let any_decided = self.any_decided.notified();
            let is_of_this_boot = |other: &&TransactionId| other.boot == id.boot;
            let oldest =
                self.waiting.lock().keys().filter(is_of_this_boot).map(|id| id.sequence).min();
            if oldest.is_none_or(|oldest| id.sequence.saturating_sub(oldest) < SEQUENCE_WINDOW) {
                return;
            }
            any_decided.await;
        }
    }

    /// Ends a proposal that was never sent.
    fn withdraw(&self, id: TransactionId) {
        let waiting = self.waiting.lock().remove(&id);
        if let Some(waiting) = waiting {
            (waiting.on_event.lock())(id, Event::NotProposed);
        }
    }

    /// Proposes the command, and then its abandonment if that is needed, until there is a verdict. `limit_reached` is the
    /// future of `limit.until_reached()`, which the caller may have started earlier.
    async fn drive(
        &self,
        id: TransactionId,
        command: &Command,
        decided: &Notify,
        limit: &WaitLimit,
        limit_reached: impl Future<Output = ()>,
    ) {
        // This future sends `Event::TimedOut` to the caller when the limit is reached.
        let mut times_out = pin!(limit_reached.map(|()| self.time_out(id)).fuse());
        // First, the command is sent until there is a verdict, or a reason to give it up.
        tokio::select! {
            biased;
            () = self.send_until_decided(id, command, decided, || limit.may_propose()) => {}
            () = &mut times_out => {}
            () = self.until_stalled() => {}
        }
        // Then the abandon entry is sent. If the verdict has come already, `abandoning` ends at once and sends nothing.
        let abandon = Command::Abandon { id };
        let may_always_send = || true;
        let mut abandoning = pin!(self.send_until_decided(id, &abandon, decided, may_always_send));
        // If the caller has not timed out yet, it can still do so meanwhile.
        if !times_out.is_terminated() {
            tokio::select! {
                biased;
                () = &mut abandoning => return,
                () = times_out => {}
            }
        }
        abandoning.await;
    }

    /// Returns when this node has had contact with a leader for [`STALL_TIMEOUT`] without a break. A proposal that has no
    /// verdict by then may never get one, for example because the leader cannot store the file of a large transaction.
    async fn until_stalled(&self) {
        let mut in_touch_for = Duration::ZERO;
        while in_touch_for < STALL_TIMEOUT {
            sleep(REPEAT_DELAY).await;
            in_touch_for += REPEAT_DELAY;
            if !self.group.in_touch() {
                in_touch_for = Duration::ZERO;
                self.contact.until_quorum_returns().await;
            }
        }
    }

    /// Sends the command to the current leader, again and again, until there is a verdict or `may_send` returns false.
    async fn send_until_decided(
        &self,
        id: TransactionId,
        command: &Command,
        decided: &Notify,
        may_send: impl Fn() -> bool,
    ) {
        let mut leadership = self.group.leadership();
        while self.waiting.lock().contains_key(&id) && may_send() {
            // The file of a large transaction is removed after a while if no log entry names it, unless it is renewed.
            if let Some(staged) =
                command.commit().and_then(|it| StagedPayload::from_payload(&it.payload))
            {
                staged.keep(&self.group);
            }
            let latest = *leadership.borrow_and_update();
            // Send the command once, and choose how long to wait before the next attempt.
            let delay = match latest.leader {
                None => REPEAT_DELAY,
                Some(leader) => {
                    // A frozen leader never answers, so the call is cancelled when there is a new one.
                    match unless_changed(&mut leadership, self.send(leader, latest, command)).await
                    {
                        Ok(()) => REPEAT_DELAY,
                        Err(error) => {
                            tracing::debug!(%id, leader = leader.0, %error, "the leader did not accept a proposal");
                            RETRY_DELAY
                        }
                    }
                }
            };
            let pause = async {
                sleep(delay).await;
                // This returns at once while a quorum answers. Without one, repeating the command is useless.
                let _ended_by_time =
                    timeout(SILENT_REPEAT_DELAY, self.contact.until_quorum_returns()).await;
            };
            tokio::select! {
                biased;
                () = decided.notified() => {}
                // After an error, the group is stopping, and only the verdict can come.
                Ok(()) = leadership.changed() => {}
                () = pause => {}
            }
        }
    }

    /// Sends [`Event::TimedOut`] to the caller, unless it has got that or the verdict already.
    fn time_out(&self, id: TransactionId) {
        let mut waiting = self.waiting.lock();
        let Some(proposal) = waiting.get_mut(&id).filter(|proposal| !proposal.timed_out) else {
            return;
        };
        proposal.timed_out = true;
        if let Some(database) = proposal.database.clone() {
            self.record_indeterminate(id, database);
        }
        let on_event = Arc::clone(&proposal.on_event);
        // This is locked before the map is unlocked, so that a concurrent verdict is delivered after the timeout.
        let mut on_event = on_event.lock();
        drop(waiting);
        self.indeterminate.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(
            transaction = %id,
            "indeterminate: no outcome in time; it follows from the log"
        );
        on_event(id, Event::TimedOut);
    }

    /// Sends the command once to the leader, for the term of `leadership`.
    async fn send(
        &self,
        leader: NodeId,
        leadership: Leadership,
        command: &Command,
    ) -> Result<(), GroupError> {
        if leader == self.group.own_id() {
            let arbiter = self.arbiter.get().and_then(Weak::upgrade);
            let arbiter = arbiter.ok_or(GroupError::Starting)?;
            return arbiter.propose(leadership.term, command.clone()).await;
        }
        // A new leader fetches a staged file before it answers.
        let staged = command
            .commit()
            .and_then(|commit| StagedPayload::from_payload(&commit.payload))
            .is_some();
        let limit = if staged { STAGING_TIMEOUT } else { CALL_TIMEOUT };
        ProposeCall::call(&*self.group, leader, &(leadership.term, command.clone()), limit).await
    }
}
