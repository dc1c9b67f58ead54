//! Tests that need private parts of the crate.

mod elections;
mod forks;
mod network;
mod reversion;
mod simulation;
mod start;
mod suite;
mod witness;
mod witness_cluster;
mod witness_copies;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use super::*;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, TransactionId};
use litefs_py_logic::cluster::{Command, State};

/// A thread that prepares files would outlive its node, and disturb the next one in the same directory.
const SMALL_LOG: LogConfig =
    LogConfig { segment: 1 << 14, cache: 2_000, read: 1 << 20, background: false };

/// A replica without databases that records the entries it is told of.
#[derive(Default)]
struct Recorder {
    applied: Mutex<Vec<Applied>>,
    /// The entry of each command.
    entries: Mutex<BTreeMap<TransactionId, EntryId>>,
}

/// Proposes a command and waits until it is applied on this node.
async fn propose(
    node: &RaftNode,
    recorder: &Recorder,
    command: Command,
) -> Result<EntryId, ProposeError> {
    let leadership = *node.leadership().borrow();
    let id = command.id();
    let mut applied = node.applied();
    node.submit(leadership.leader.unwrap_or_default(), leadership.term, command).await?;
    loop {
        let entry = recorder.entries.lock().unwrap().get(&id).copied();
        if let Some(entry) = entry {
            return Ok(entry);
        }
        applied.changed().await.map_err(|error| ProposeError::Stopped(error.to_string()))?;
    }
}

impl Replica for Recorder {
    fn begins(&self, _: &State) -> io::Result<()> {
        Ok(())
    }

    fn applied(&self, applied: Applied) {
        if let Some(command) = &applied.command {
            self.entries.lock().unwrap().insert(command.id(), applied.entry);
        }
        self.applied.lock().unwrap().push(applied);
    }

    fn make_durable(&self, _: EntryId) -> io::Result<()> {
        Ok(())
    }

    fn databases_for_snapshot(&self, _: &State) -> io::Result<Vec<SnapshotDatabase>> {
        Ok(Vec::new())
    }

    fn database(
        &self,
        name: &DatabaseName,
        _: Incarnation,
        _: u64,
    ) -> io::Result<SnapshotDatabase> {
        Err(io::Error::other(format!("{name} is not here")))
    }

    fn install_snapshot(
        &self,
        _: &State,
        databases: &mut dyn Iterator<Item = io::Result<IncomingDatabase>>,
    ) -> io::Result<()> {
        assert_eq!(databases.count(), 0);
        Ok(())
    }
}

fn recorder() -> Arc<Recorder> {
    Arc::new(Recorder::default())
}
