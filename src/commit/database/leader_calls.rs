//! The calls with which a node gets and releases the cluster's write lock of one database, and finds out who holds it.
//!
//! Before SQLite gets its write lock on any node, that node needs a cluster-wide lock for the database. The Raft leader
//! grants these locks from a table in its memory, the *arbiter*. A request carries a *ticket*, which identifies it so
//! that a repeated call keeps its place in the queue. [`super::steps`] makes these calls through [`LeaderCalls`], which
//! goes to the local arbiter directly if this node leads.
//!
//! The second half of this file identifies the program that holds the lock ([`LockHolder`]), on this node or another.
//! That is needed only for the status, and for the warning that an application finds its database locked.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::shared::Shared;
use super::storage::Storage;
use crate::consensus::group::{GroupError, Leadership, unless_changed};
use crate::consensus::rpc::{
    LockAnswer, LockCall, LockTicket, Program, Progress, UnlockCall, WaitedForCall, WriterCall,
};
use crate::settings::{CALL_TIMEOUT, LOCK_CALL_TIME};
use litefs_py_base::{DatabaseName, NodeId, procfs};
use litefs_py_logic::cluster::Ticket;
use litefs_py_logic::gate::Gate;
use litefs_py_mesh::Call;
use litefs_py_store::off_worker;

/// Remembers a leader that has not answered this node's request for the write lock.
///
/// That leader's daemon may be restarting while a program on its node holds the lock. Programs keep writing across a
/// restart, but the next leader cannot ask the absent daemon about its locks. So this node tells the next leader that
/// it was kept waiting ([`LeaderCalls::report_unresponsive_leader`]), and the lock is then reserved for that node.
#[derive(Default)]
pub struct UnresponsiveLeader(Option<NodeId>);

impl UnresponsiveLeader {
    /// Records the result of a request to the node `asked`, which is `None` if no leader was known. `NotLeader` also
    /// stands for a call that got no answer. The first such node is remembered until any leader answers.
    pub fn note_answer(&mut self, asked: Option<NodeId>, answer: LockAnswer) {
        match answer {
            LockAnswer::Granted { .. } | LockAnswer::Waiting => self.0 = None,
            LockAnswer::NotLeader => self.0 = self.0.or(asked),
        }
    }

    /// The unresponsive leader, unless that is the present `leader`.
    pub fn other_than(&self, leader: NodeId) -> Option<NodeId> {
        self.0.filter(|silent| *silent != leader)
    }
}

/// Makes the calls about the write lock of one database.
pub struct LeaderCalls<'a> {
    shared: &'a Shared,
    name: &'a DatabaseName,
}

impl<'a> LeaderCalls<'a> {
    pub fn new(shared: &'a Shared, name: &'a DatabaseName) -> Self {
        Self { shared, name }
    }

    /// Asks the leader for the lock once. A call to another node is given up when `leadership` changes, and any failure
    /// is returned as `NotLeader`.
    pub async fn request_lock(
        &self,
        leadership: &mut watch::Receiver<Leadership>,
        term: u64,
        leader: NodeId,
        ticket: Ticket,
    ) -> LockAnswer {
        let database = self.name.clone();
        if leader == self.shared.group.own_id() {
            let arbiter = self.shared.arbiter();
            return arbiter.request(term, database, leader, ticket).await;
        }
        let request = LockTicket { term, database, ticket };
        let timeout = LOCK_CALL_TIME + CALL_TIMEOUT;
        let call =
            async { Ok(call_node::<LockCall>(self.shared, leader, &request, timeout).await) };
        match unless_changed(leadership, call).await {
            Ok(Some(answer)) => answer,
            Ok(None) | Err(_) => LockAnswer::NotLeader,
        }
    }

    /// Tells the new `leader` that this node was waiting for the lock when the previous leader, `silent`, stopped
    /// answering. Returns whether the caller may go on to request the lock, which is false only if `leader` says that
    /// it does not lead `term` yet.
    pub async fn report_unresponsive_leader(
        &self,
        term: u64,
        leader: NodeId,
        silent: NodeId,
    ) -> bool {
        if leader == self.shared.group.own_id() {
            // Despite its name, this records the report, and returns whether this node leads.
            return self.shared.arbiter().keep_for_previous_leader(term, self.name, silent);
        }
        let request = (term, self.name.clone(), silent);
        let answer = call_node::<WaitedForCall>(self.shared, leader, &request, CALL_TIMEOUT).await;
        answer != Some(Progress::Waiting)
    }

    /// Asks the leader which other node has the lock, and that node which program holds it. Returns `None` if nobody on
    /// another node holds it, or a call fails.
    pub async fn ask_lock_holder(&self, leader: NodeId) -> Option<(NodeId, Program)> {
        // Each node answers with the holding node according to its arbiter, and with its own writing program.
        let ask_for_writer =
            |node| call_node::<WriterCall>(self.shared, node, self.name, CALL_TIMEOUT);
        let holding_node = if leader == self.shared.group.own_id() {
            self.shared.arbiter().holder(self.name)?
        } else {
            let writer = ask_for_writer(leader).await?;
            if writer.node == Some(leader) {
                return Some((leader, writer.program?));
            }
            writer.node?
        };
        if holding_node == self.shared.group.own_id() {
            return None;
        }
        Some((holding_node, ask_for_writer(holding_node).await?.program?))
    }
}

/// Releases a lock at the leader of `term` in the background, if that node still leads.
pub fn send_release(shared: &Arc<Shared>, name: &DatabaseName, term: u64, ticket: Ticket) {
    let leadership = *shared.group.leadership().borrow();
    let Some(leader) = leadership.leader else { return };
    if leadership.term != term {
        return;
    }
    let this = Arc::clone(shared);
    let database = name.clone();
    shared.runtime.spawn(async move {
        if leader == this.group.own_id() {
            this.arbiter().release(term, &database, leader, ticket);
        } else {
            let request = LockTicket { term, database, ticket };
            call_node::<UnlockCall>(&this, leader, &request, CALL_TIMEOUT).await;
        }
    });
}

/// Makes one call to another node. It logs a failure, and returns `None` for it.
async fn call_node<C: Call>(
    shared: &Shared,
    node: NodeId,
    request: &C::Request,
    limit: Duration,
) -> Option<C::Answer> {
    let answer = C::call(&*shared.group, node, request, limit).await;
    match &answer {
        Ok(_) => {}
        Err(GroupError::Encoding(error)) => {
            tracing::warn!(node = node.0, %error, "another node's answer cannot be read");
        }
        Err(error) => {
            tracing::debug!(node = node.0, %error, "a call about a lock was not answered");
        }
    }
    answer.ok()
}

/// If a program is refused the lock, and the holder has had it for this long, a warning names the holder.
const LONG_WRITE: Duration = Duration::from_secs(5);

/// How long another node's report stays valid. While a program waits, that node is asked twice a second.
const REPORT_TTL: Duration = Duration::from_secs(2);

/// A program that holds the write lock.
#[derive(Debug, Clone)]
pub struct LockHolder {
    pub node: NodeId,
    pub pid: Option<u32>,
    /// The program's name.
    pub program: Option<String>,
    /// For how long the program had held the lock at `reported_at`.
    held: Duration,
    pub reported_at: Instant,
}

impl LockHolder {
    pub fn from_program(node: NodeId, program: Program) -> Self {
        let Program { pid, name, held_ms } = program;
        let held = Duration::from_millis(held_ms);
        Self { node, pid, program: name, held, reported_at: Instant::now() }
    }

    /// For how long the program has held the lock, assuming that it still does.
    pub fn held(&self) -> Duration {
        self.held + self.reported_at.elapsed()
    }

    pub fn held_ms(&self) -> u64 {
        u64::try_from(self.held().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The program on this node that holds the write lock. `gate` is the state machine with the database's SQLite locks,
/// and its `hold` describes the holder.
pub fn local_holder(shared: &Shared, gate: &Gate) -> Option<Program> {
    // The daemon's own transactions are too short to be worth reporting.
    let hold = gate.hold.as_ref().filter(|hold| hold.application().is_some())?;
    let held = shared.now().saturating_sub(hold.since);
    let held_ms = u64::try_from(held.as_millis()).unwrap_or(u64::MAX);
    // The pid is 0 for a process outside the daemon's PID namespace.
    let pid = (hold.pid != 0).then_some(hold.pid);
    Some(Program { pid, name: pid.and_then(|pid| off_worker(|| procfs::program_of(pid))), held_ms })
}

/// Knows which program holds a database's write lock.
#[derive(Default)]
pub struct HolderTracker {
    /// The holder on another node, as last reported while this node waited for the lock.
    remote: Option<LockHolder>,
}

impl HolderTracker {
    pub fn set_remote(&mut self, holder: Option<LockHolder>) {
        self.remote = holder;
    }

    /// The holder on this node, or else a recently reported one on another node.
    pub fn current(&self, shared: &Shared, gate: &Gate) -> Option<LockHolder> {
        let local = local_holder(shared, gate)
            .map(|program| LockHolder::from_program(shared.group.own_id(), program));
        let remote = self.remote.as_ref();
        local.or_else(|| remote.filter(|holder| holder.reported_at.elapsed() < REPORT_TTL).cloned())
    }

    /// Logs a rate-limited warning if the lock has been held for [`LONG_WRITE`]. Call it when the process `refused` did
    /// not get the lock.
    pub fn warn_if_held_long(&self, storage: &Storage, gate: &Gate, refused: u32) {
        let now = storage.shared().now();
        let is_long = |since| now.saturating_sub(since) >= LONG_WRITE;
        let is_long_here = gate.hold.as_ref().is_some_and(|hold| is_long(hold.since));
        let is_long_elsewhere =
            self.remote.as_ref().is_some_and(|writer| writer.held() >= LONG_WRITE);
        if !is_long_here && !is_long_elsewhere {
            return;
        }
        // This is the rate limit. It comes before `current`, which reads the holder's name from /proc.
        if !storage.log().is_due("a write lock that is held for long") {
            return;
        }
        if let Some(writer) =
            self.current(storage.shared(), gate).filter(|writer| writer.held() >= LONG_WRITE)
        {
            tracing::warn!(
                database = %storage.name(), refused_pid = refused, node = storage.shared().name_of(writer.node), pid = writer.pid,
                program = writer.program, held_ms = writer.held_ms(),
                "an application is told that the database is locked: another program has held its \
                 write lock for long; transactions that write should be short"
            );
        }
    }
}
