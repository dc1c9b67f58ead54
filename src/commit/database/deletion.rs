//! The end of a database on this node.

use std::sync::Arc;

use super::state::Database;
use crate::commit::gate::Event;

impl Database {
    /// Whether nobody else can know of it.
    pub(in crate::commit) fn is_nowhere_else(&self) -> bool {
        self.state.lock().gate.is_only_here()
    }

    /// Whether this process alone has connections on this node, and none of them writes. That can be told in WAL mode,
    /// where each connection keeps a lock.
    pub(in crate::commit) fn is_idle_in(&self, pid: u32) -> bool {
        let is_wal = self.is_wal();
        let gate = &self.state.lock().gate;
        is_wal && !gate.is_written() && gate.locks().pids().into_iter().eq([pid])
    }

    /// Closes it for good if nobody else knows of it. The caller then removes its files.
    pub(in crate::commit) fn delete_if_only_here(&self) -> bool {
        self.state.lock().gate.delete_if_only_here()
    }

    /// The database was deleted: its files go, and programs that have them open get errors.
    pub(in crate::commit) fn delete(self: &Arc<Self>) {
        self.step(Event::Deleted);
    }
}
