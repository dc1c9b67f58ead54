//! Identifies the program that holds a database's write lock, on this node or another. That is needed only for the
//! status, and for the warning that a program finds its database locked.

use std::time::Duration;

use tokio::time::Instant;

use super::shared::Shared;
use super::storage::Storage;
use crate::consensus::rpc::Program;
use litefs_py_base::{NodeId, procfs};
use litefs_py_logic::gate::Gate;
use litefs_py_store::off_worker;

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
        // The rate limit comes before `current`, which reads the holder's name from /proc.
        if !storage.error_log().may_warn("a write lock that is held for long") {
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
