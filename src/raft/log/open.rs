//! Opening the log: recovery, and the start of the thread that writes.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;

use super::disk::Disk;
use super::error::LogError;
use super::recover::recover;
use super::segments::JanitorJobs;
use super::staged::StagedFiles;
use super::writer::Writer;
use super::{Log, LogConfig, OnFatal, Shared, State, WriterHandle};
use litefs_py_base::panics;
use litefs_py_store::SyncTimer;

impl Log {
    /// Recovers the log from the disk, or begins an empty one, and starts its threads.
    ///
    /// # Errors
    /// The disk fails, or the log is damaged; then nothing was changed.
    pub fn open(
        disk: Arc<dyn Disk>,
        config: LogConfig,
        staged: Arc<dyn StagedFiles>,
        on_fatal: OnFatal,
    ) -> Result<Self, LogError> {
        let io = |what| move |source| LogError::Io { what, source };
        let found = recover(&*disk)?;
        let state = State {
            segments: found.segments,
            queue: VecDeque::new(),
            mark_changed: false,
            syncs: Vec::new(),
            asleep: false,
            stop: false,
            failed: None,
            memory: found.memory,
        };
        let flushed = watch::Sender::new(state.memory.flushed);
        let durable = state.memory.purged.map_or(0, |id| id.index.saturating_add(1));
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            work: Condvar::new(),
            flushed,
            state_next: watch::Sender::new(durable),
            staged,
            on_fatal,
            config,
            sync_timer: SyncTimer::default(),
        });
        let janitor =
            JanitorJobs::start(Arc::clone(&disk), config.segment, found.spares, config.background)
                .map_err(io("tidy the files"))?;
        let writer = Writer::resume(Arc::clone(&shared), disk, janitor, found.active)
            .map_err(io("begin a segment"))?;
        let thread = std::thread::Builder::new()
            .name("raft-log".into())
            .spawn(panics::watch(move || writer.run()))
            .map_err(io("start the writer"))?;
        let owner = Arc::new(WriterHandle {
            shared: Arc::clone(&shared),
            thread: Mutex::new(Some(thread)),
        });
        Ok(Self { shared, owner })
    }
}
