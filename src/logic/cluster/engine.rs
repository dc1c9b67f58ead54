//! Decides which *engine* replicates a cluster's databases: the built-in one, or LiteFS as a child process.
//!
//! Each node is configured with an engine, but the whole cluster must use one. The Raft log's state machine asks
//! [`State::refuses_entries_of`] before it accepts an entry of either. The built-in engine leaves databases in the state,
//! and LiteFS leaves the [`Lease`] that names its primary, so the state shows which has been used.
//!
//! # Rules
//!
//! - **One engine for each cluster.** The log accepts transactions and LiteFS's lease only from the cluster's engine.
//!   That is the one that an entry has recorded, and until then the only one that has been used. Without this, members
//!   with different engines each acknowledge commits that the others never see.

use super::{ChangeRefusal, Lease, State};
use litefs_py_base::ClusterVersion;
use litefs_py_base::EngineKind;

/// What the log says about the cluster's engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterEngine {
    /// No engine has been used yet.
    Open,
    /// Only this engine has been used.
    Observed(EngineKind),
    /// Both engines have been used, which a cluster of version 4 does not prevent. Each may have data that the other
    /// lacks.
    Disputed,
    /// An entry has recorded the engine, for good.
    Recorded(EngineKind),
}

impl ClusterEngine {
    /// Returns the cluster's engine, or `None` if that is not settled.
    #[must_use]
    pub fn known(self) -> Option<EngineKind> {
        match self {
            Self::Observed(engine) | Self::Recorded(engine) => Some(engine),
            Self::Open | Self::Disputed => None,
        }
    }

    /// Whether a node with this engine may write.
    #[must_use]
    pub fn admits(self, engine: EngineKind) -> bool {
        self == Self::Open || self.known() == Some(engine)
    }
}

impl State {
    /// Returns what the log says about the cluster's engine.
    #[must_use]
    pub fn engine(&self) -> ClusterEngine {
        if let Some(engine) = self.engine {
            return ClusterEngine::Recorded(engine);
        }
        match (self.databases.is_empty(), self.lease == Lease::default()) {
            (true, true) => ClusterEngine::Open,
            (true, false) => ClusterEngine::Observed(EngineKind::Litefs),
            (false, true) => ClusterEngine::Observed(EngineKind::Embedded),
            (false, false) => ClusterEngine::Disputed,
        }
    }

    /// Whether the entries of this engine are refused. A cluster of version 4 refuses none, so that its log is replayed
    /// with the results that it first had.
    pub(super) fn refuses_entries_of(&self, engine: EngineKind) -> bool {
        self.version >= ClusterVersion::V5 && !self.engine().admits(engine)
    }

    /// Applies the entry that records the engine. It is refused if the cluster is known to have the other one.
    pub(super) fn record_engine(&mut self, engine: EngineKind) -> Result<(), ChangeRefusal> {
        if self.engine().known().is_some_and(|known| known != engine) {
            return Err(ChangeRefusal::OtherEngine);
        }
        self.engine = Some(engine);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::cluster::{Change, Command, Commit, Effect, LeaseChange, Payload};
    use EngineKind::{Embedded, Litefs};
    use litefs_py_base::{Boot, Checksum, DatabaseName, NodeId, Position, TransactionId, Txid};

    fn change(state: &mut State, change: &Change) -> bool {
        state.apply_change(state.applied(), change).is_ok()
    }

    fn raise(state: &mut State) {
        change(
            state,
            &Change::RaiseVersion { version: ClusterVersion::V5, imported: Box::default() },
        );
    }

    /// Whether the log accepts an entry of this engine.
    fn writes(state: &mut State, engine: EngineKind) -> bool {
        let node = NodeId(1);
        if engine == Litefs {
            return change(state, &Change::Lease(LeaseChange::Choose { node, requested_by: None }));
        }
        let sequence = state.last_transaction_of(node).map_or(1, |last| last.sequence + 1);
        let commit = Command::Commit(Commit {
            id: TransactionId { node, boot: Boot(1), sequence },
            database: DatabaseName::new(format!("{sequence}.db")).unwrap(),
            incarnation: None,
            base: Position::EMPTY,
            new: Position { txid: Txid(1), checksum: Checksum(Checksum::FLAG) },
            page_size: 4096,
            pages: 1,
            payload: Payload::Inline(Bytes::new()),
        });
        matches!(state.apply_command(state.applied(), &commit), Effect::Accepted { .. })
    }

    #[test]
    fn only_the_first_engine_writes() {
        for (first, second) in [(Embedded, Litefs), (Litefs, Embedded)] {
            let mut state = State::default();
            raise(&mut state);
            assert!(writes(&mut state, first) && !writes(&mut state, second));
            assert_eq!(state.engine(), ClusterEngine::Observed(first));
            assert!(!change(&mut state, &Change::Engine(second)));

            let mut state = State::default();
            raise(&mut state);
            assert!(change(&mut state, &Change::Engine(first)));
            assert!(!writes(&mut state, second) && !change(&mut state, &Change::Engine(second)));
            assert!(writes(&mut state, first));
            assert_eq!(State::decode(&state.encode()).unwrap().engine(), state.engine());
        }
    }

    #[test]
    fn after_both_engines_have_written_none_does_until_one_is_recorded() {
        for (chosen, other) in [(Embedded, Litefs), (Litefs, Embedded)] {
            let mut state = State::default();
            assert!(writes(&mut state, Litefs) && writes(&mut state, Embedded));
            raise(&mut state);
            assert_eq!(state.engine(), ClusterEngine::Disputed);
            assert!(!writes(&mut state, Litefs) && !writes(&mut state, Embedded));
            assert!(change(&mut state, &Change::Engine(chosen)));
            assert_eq!(state.databases().len(), 1);
            assert!(writes(&mut state, chosen) && !writes(&mut state, other));
        }
    }
}
