//! Puts a command into the Raft log, and waits for its *verdict*: the state machine's decision to accept or refuse it.
//!
//! Each COMMIT of this node goes through the [`Proposer`]:
//!
//! 1. [`Proposer::submit`] gives the command an id, registers it as *undecided*, and starts a task for it.
//! 2. The task ([`sending`]) repeats the command to the leader until there is a verdict.
//! 3. The thread that applies the log calls [`Proposer::deliver_verdict`], which passes it to the caller's [`OnEvent`].
//!    It also tells that thread whether the caller has put the pages into this node's files already ([`LocalPages`]).
//!
//! The caller may stop waiting earlier, at its [`WaitLimit`]: a timeout, or the death of the program that commits. It
//! then gets [`Event::TimedOut`] before the verdict, and the transaction is *indeterminate*. The task asks the log to
//! *abandon* it, but it may still be committed.
//!
//! # Rules
//! - **Only the applied log gives a verdict.** It comes from this node's own applied log, and the leader's answer only
//!   confirms that the proposal arrived. Each proposal also names a term, and a leader appends it only in that term.
//!   Without this, a leader could pause while another one is elected and the writer is told that it failed. If the first
//!   leader were then elected again, it would append the failed transaction.

mod indeterminate;
mod sending;

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use self::indeterminate::IndeterminateList;
use super::arbiter::Arbiter;
use super::contact::QuorumContact;
use super::group::SharedGroup;
use super::transaction_ids::TransactionIds;
use super::wait_limit::WaitLimit;
use litefs_py_base::engine::Indeterminate;
use litefs_py_base::{Boot, DatabaseName, EntryId, TransactionId};
use litefs_py_logic::cluster::{Command, KEPT_VERDICTS, State, Verdict};

/// Where the pages of a proposal come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A program or the daemon has written them into this node's files.
    LocalFiles,
    /// They may not be in the files, as with an import, so the entry is applied from the log.
    External,
}

/// Whether a local writer has put the pages of a transaction into this node's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalPages {
    /// The writer that has proposed it was still waiting for the verdict.
    Written,
    /// If the transaction is accepted, it has to be applied from the log.
    MayBeMissing,
}

/// What has brought a verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VerdictSource {
    Log,
    Snapshot,
}

/// How far the newest proposal may be ahead of the oldest one without a verdict. It is half of the verdicts that the
/// state machine keeps.
const SEQUENCE_WINDOW: u64 = KEPT_VERDICTS as u64 / 2;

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
struct UndecidedProposal {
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
    undecided: Mutex<HashMap<TransactionId, UndecidedProposal>>,
    /// The recent indeterminate transactions, for the node's status.
    indeterminate: IndeterminateList,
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
            undecided: Mutex::default(),
            indeterminate: IndeterminateList::default(),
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
    pub(crate) fn skip_used_ids(&self, state: &State) {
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
            return self.register_and_spawn(make, limit, on_event, Origin::LocalFiles);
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
                proposer.register_and_spawn(make, limit, on_event, Origin::LocalFiles);
            } else {
                on_event(proposer.next_id(), Event::NotProposed);
            }
        });
    }

    /// Like [`Self::submit`], for a command whose pages may not be in this node's files, such as an import. Its verdict
    /// reports [`LocalPages::MayBeMissing`].
    pub(crate) fn submit_external(
        self: &Arc<Self>,
        make: impl FnOnce(TransactionId) -> Command,
        limit: WaitLimit,
        on_event: OnEvent,
    ) {
        self.register_and_spawn(make, limit, on_event, Origin::External);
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
        let proposal = UndecidedProposal {
            on_event: Arc::new(Mutex::new(on_event)),
            decided: Arc::clone(&decided),
            timed_out: false,
            database,
            creates_database: false,
            origin: Origin::External,
        };
        self.undecided.lock().insert(id, proposal);
        let proposer = Arc::clone(self);
        self.runtime.spawn(async move {
            let reached = limit.until_reached();
            proposer.send_or_abandon(id, &Command::Abandon { id }, &decided, &limit, reached).await;
        });
    }

    /// Registers a proposal under a new id, and starts the task that sends it.
    fn register_and_spawn(
        self: &Arc<Self>,
        make: impl FnOnce(TransactionId) -> Command,
        limit: WaitLimit,
        on_event: OnEvent,
        origin: Origin,
    ) {
        let id = self.next_id();
        let command = make(id);
        let decided = Arc::new(Notify::new());
        let proposal = UndecidedProposal {
            on_event: Arc::new(Mutex::new(on_event)),
            decided: Arc::clone(&decided),
            timed_out: false,
            // A database has no incarnation (the id of one life of its name) before its first commit.
            creates_database: command
                .single_commit()
                .is_some_and(|commit| commit.incarnation.is_none()),
            database: command.databases().next().cloned(),
            origin,
        };
        self.undecided.lock().insert(id, proposal);
        let proposer = Arc::clone(self);
        self.runtime.spawn(async move {
            let mut reached = pin!(limit.until_reached());
            tokio::select! {
                biased;
                () = proposer.until_within_window(id) => {}
                () = &mut reached => return proposer.withdraw(id),
            }
            proposer.send_or_abandon(id, &command, &decided, &limit, reached).await;
        });
    }

    /// Delivers a verdict of the log. It does nothing if another node has proposed the command.
    pub fn deliver_verdict(
        &self,
        id: TransactionId,
        verdict: Verdict,
        entry: EntryId,
    ) -> LocalPages {
        self.finish(id, verdict, entry, VerdictSource::Log)
    }

    /// Delivers a verdict that came with a snapshot.
    pub fn deliver_snapshot_verdict(&self, id: TransactionId, verdict: Verdict, entry: EntryId) {
        self.finish(id, verdict, entry, VerdictSource::Snapshot);
    }

    /// Ends the proposal `id`, and calls its `on_event`.
    fn finish(
        &self,
        id: TransactionId,
        verdict: Verdict,
        entry: EntryId,
        source: VerdictSource,
    ) -> LocalPages {
        if id.node != self.group.own_id() {
            return LocalPages::MayBeMissing;
        }
        self.ids.note_used(id);
        let Some(proposal) = self.undecided.lock().remove(&id) else {
            return LocalPages::MayBeMissing;
        };
        proposal.decided.notify_one();
        // A verdict shows that a quorum is working.
        self.contact.note_answer();
        let late = proposal.timed_out;
        if late {
            self.indeterminate.note_verdict(id, verdict);
        }
        self.any_decided.notify_waiters();
        (proposal.on_event.lock())(
            id,
            Event::Verdict { verdict, entry, late, in_snapshot: source == VerdictSource::Snapshot },
        );
        // A writer that has timed out was told of a failure, so its pages cannot be relied on.
        match proposal.origin {
            Origin::LocalFiles if !late => LocalPages::Written,
            _ => LocalPages::MayBeMissing,
        }
    }

    /// Ends a proposal that was never sent.
    fn withdraw(&self, id: TransactionId) {
        let proposal = self.undecided.lock().remove(&id);
        if let Some(proposal) = proposal {
            (proposal.on_event.lock())(id, Event::NotProposed);
        }
    }

    /// Sends [`Event::TimedOut`] to the caller, unless it has got that or the verdict already.
    fn time_out(&self, id: TransactionId) {
        let mut undecided = self.undecided.lock();
        let Some(proposal) = undecided.get_mut(&id).filter(|proposal| !proposal.timed_out) else {
            return;
        };
        proposal.timed_out = true;
        // The list for the status has only proposals with a database. The total below counts all.
        if let Some(database) = proposal.database.clone() {
            self.indeterminate.add(id, database);
        }
        let on_event = Arc::clone(&proposal.on_event);
        // This is locked before the map is unlocked, so that a concurrent verdict is delivered after the timeout.
        let mut on_event = on_event.lock();
        drop(undecided);
        self.indeterminate.count_one();
        tracing::warn!(
            transaction = %id,
            "indeterminate: no outcome in time; it follows from the log"
        );
        on_event(id, Event::TimedOut);
    }

    /// Sends [`Event::TimedOut`] for each proposal that would create this database. Call it when the local files of the
    /// database are no longer served, as after its deletion.
    ///
    /// Such a proposal may still be accepted, as the first transaction of a new database of this name. Its pages are in
    /// the old files, and the timeout makes its verdict report [`LocalPages::MayBeMissing`]. The other
    /// proposals of the old database need no such care, because the log can only refuse them.
    pub(crate) fn time_out_creations(&self, database: &DatabaseName) {
        let ids: Vec<TransactionId> = self
            .undecided
            .lock()
            .iter()
            .filter(|(_, proposal)| {
                proposal.creates_database && proposal.database.as_ref() == Some(database)
            })
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.time_out(id);
        }
    }

    /// Waits until `id` is less than [`SEQUENCE_WINDOW`] ahead of the oldest proposal without a verdict. The state machine
    /// keeps only the last [`KEPT_VERDICTS`] verdicts of each node, and newer proposals must not push that one's out.
    async fn until_within_window(&self, id: TransactionId) {
        loop {
            let any_decided = self.any_decided.notified();
            let is_of_this_boot = |other: &&TransactionId| other.boot == id.boot;
            let oldest =
                self.undecided.lock().keys().filter(is_of_this_boot).map(|id| id.sequence).min();
            if oldest.is_none_or(|oldest| id.sequence.saturating_sub(oldest) < SEQUENCE_WINDOW) {
                return;
            }
            any_decided.await;
        }
    }

    /// The proposals that wait for a verdict, each with its database.
    pub fn undecided_proposals(&self) -> Vec<(TransactionId, Option<DatabaseName>)> {
        self.undecided
            .lock()
            .iter()
            .map(|(id, proposal)| (*id, proposal.database.clone()))
            .collect()
    }

    /// How many proposals wait for a verdict.
    pub fn undecided_count(&self) -> usize {
        self.undecided.lock().len()
    }

    /// How many transactions have become indeterminate since the start.
    pub fn indeterminate_count(&self) -> u64 {
        self.indeterminate.total()
    }

    /// The most recent indeterminate transactions, with their outcomes.
    pub fn recent_indeterminate(&self) -> Vec<Indeterminate> {
        self.indeterminate.recent()
    }
}
