//! openraft's own suite for stores, on our log and state machine.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::super::NoStagedFiles;
use super::super::log::disk::Directory;
use super::super::log::{Log, LogConfig};
use super::super::types::Types;
use crate::state_file::StateFile;
use crate::state_machine::{AppliedState, Machine, SharedMachine};
use crate::testing::TestReplica;

struct Builder;

impl StoreBuilder<Types, Log, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Log, Machine), StorageError<Types>> {
        let directory = tempfile::tempdir().unwrap();
        let (file, _) = StateFile::open(directory.path()).unwrap();
        let disk = Directory::new(&directory.path().join("log")).unwrap();
        let config =
            LogConfig { segment: 4096, cache: 500, background: false, ..LogConfig::default() };
        let log =
            Log::open(Arc::new(disk), config, Arc::new(NoStagedFiles), Arc::new(|_| {})).unwrap();
        // The suite purges what no state holds, and applies what no log has flushed.
        log.note_state_file_reaches(u64::MAX);
        let shared =
            SharedMachine::new(TestReplica::empty(), file, log.clone(), AppliedState::default())
                .without_waiting_for_log();
        Ok((directory, log, Machine(Arc::new(shared))))
    }
}

#[tokio::test]
async fn openrafts_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}
