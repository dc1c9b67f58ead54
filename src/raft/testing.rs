//! Fakes for the tests of this crate and of the crates that use it, so that Raft runs without SQLite and without sockets.
//!
//! [`TestReplica`] stands for the databases of a node, and records what Raft applies to them. [`TestLinks`] stands for
//! the network, and [`streams`] makes a connection in memory.
#![allow(clippy::unwrap_used, clippy::panic, clippy::missing_panics_doc)]

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::links::{LinkError, Links, Receiver, Sender, Stream};
use crate::snapshot::pages::partial::{RECEIVED, ReceivedPages};
use crate::transfer_progress::DatabaseTransfers;
use crate::{
    Applied, Content, IncomingDatabase, NoStagedFiles, OutgoingDatabase, PageReader, ProposeError,
    RaftNode, Replica, StagedFiles,
};
use litefs_py_base::{Checksum, DatabaseName, EntryId, Incarnation, Position, Txid};
use litefs_py_logic::cluster::{Command, Effect, Payload, State};
use litefs_py_logic::ltx::page_checksum;
use litefs_py_mesh::Purpose;
use litefs_py_store::PageFile;

const PAGE_BYTES: usize = 4096;

/// A database that is nothing but the bytes of its transactions, one after the other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestDatabase {
    /// Tells this database from earlier ones of the same name.
    pub incarnation: Incarnation,
    /// The index of the log entry with its last transaction.
    pub index: u64,
    pub bytes: Vec<u8>,
}

impl TestDatabase {
    /// Encodes the database as pages, for a snapshot: the index, the number of bytes, the bytes, and zeros as padding.
    fn to_pages(&self) -> Vec<u8> {
        let head = [self.index, self.bytes.len() as u64].map(u64::to_be_bytes);
        let mut pages = [head.as_flattened(), &self.bytes].concat();
        pages.resize(pages.len().next_multiple_of(PAGE_BYTES), 0);
        pages
    }

    fn from_pages(incarnation: Incarnation, pages: &[u8]) -> Self {
        let [index, len] = [0, 1].map(|at| u64::from_be_bytes(pages.as_chunks().0[at]));
        Self { incarnation, index, bytes: pages[16..][..len as usize].to_vec() }
    }
}

/// The pages of a database that does not change while it is read.
struct FixedPages(Vec<u8>);

impl PageReader for FixedPages {
    fn page_size(&self) -> u32 {
        PAGE_BYTES as u32
    }

    fn read(&mut self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool> {
        let found = self.0.chunks(PAGE_BYTES).nth(pgno as usize - 1);
        Ok(found.map(|found| found.clone_into(page)).is_some())
    }

    fn hold_newest_position(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn release_position(&mut self) {}
}

/// All databases of a [`TestReplica`].
pub type TestDatabases = BTreeMap<DatabaseName, TestDatabase>;

/// What a [`TestReplica`] has, and what it was asked to do.
#[derive(Debug, Default)]
pub struct ReplicaState {
    pub databases: TestDatabases,
    /// The databases as they would be after a restart.
    pub durable: TestDatabases,
    /// The entry up to which `durable` is complete.
    pub durable_to: EntryId,
    /// Every entry that was delivered since the start.
    pub applied: Vec<Applied>,
    /// The number of snapshots that were installed.
    pub snapshots: usize,
    /// The databases that were offered to other nodes, in that order.
    pub sent: Vec<DatabaseName>,
}

/// A [`Replica`] that keeps its databases in memory.
pub struct TestReplica {
    pub state: Mutex<ReplicaState>,
    /// The files of the transactions that are too large for a log entry.
    staged: Arc<dyn StagedFiles>,
}

impl TestReplica {
    /// Starts with the databases that were durable in an earlier run.
    pub fn new(durable: TestDatabases, staged: Arc<dyn StagedFiles>) -> Arc<Self> {
        let state = ReplicaState { databases: durable.clone(), durable, ..ReplicaState::default() };
        Arc::new(Self { state: Mutex::new(state), staged })
    }

    pub fn empty() -> Arc<Self> {
        Self::new(TestDatabases::new(), Arc::new(NoStagedFiles))
    }

    pub fn databases(&self) -> TestDatabases {
        self.state.lock().databases.clone()
    }

    /// Proposes a command to the leader and the term that this replica's node knows, and waits until it is applied here.
    ///
    /// # Errors
    /// The node does not lead, or stops.
    pub async fn propose(
        &self,
        node: &RaftNode,
        command: Command,
    ) -> Result<EntryId, ProposeError> {
        let leadership = *node.leadership().borrow();
        let id = command.id();
        let is_proposed =
            |applied: &&Applied| applied.command.as_ref().is_some_and(|found| found.id() == id);
        let mut applied = node.applied();
        node.submit(leadership.leader.unwrap_or_default(), leadership.term, command).await?;
        loop {
            if let Some(found) = self.state.lock().applied.iter().rev().find(is_proposed) {
                return Ok(found.entry);
            }
            applied.changed().await.map_err(|error| ProposeError::Stopped(error.to_string()))?;
        }
    }
}

impl Replica for TestReplica {
    fn on_replay_start(&self, _: &State) -> io::Result<()> {
        Ok(())
    }

    fn applied(&self, applied: Applied) {
        let mut state = self.state.lock();
        if let (Some(Command::Commit(commit)), Some(Effect::Accepted { incarnation, index })) =
            (&applied.command, applied.effect)
        {
            let empty = TestDatabase { incarnation, index: 0, bytes: Vec::new() };
            let database = state.databases.entry(commit.database.clone()).or_insert(empty);
            // The entries after the state file are delivered again.
            if database.index < index {
                database.index = index;
                match &commit.payload {
                    Payload::Inline(bytes) => database.bytes.extend_from_slice(bytes),
                    Payload::Staged { sha256, .. } => {
                        let mut file = self.staged.open(*sha256).unwrap();
                        file.read_to_end(&mut database.bytes).unwrap();
                    }
                }
            }
        }
        state.applied.push(applied);
    }

    fn make_durable(&self, up_to: EntryId) -> io::Result<()> {
        let mut state = self.state.lock();
        assert!(
            state
                .applied
                .last()
                .is_none_or(|last| { last.entry.index.max(state.durable_to.index) >= up_to.index })
        );
        state.durable = state.databases.clone();
        state.durable_to = up_to;
        Ok(())
    }

    fn open_for_sending(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<OutgoingDatabase> {
        let mut state = self.state.lock();
        state.sent.push(name.clone());
        // Each database is current up to the last applied entry, whether or not that entry has changed it.
        let applied = state.applied.last().map_or(state.durable_to.index, |last| last.entry.index);
        let found = state.databases.get(name);
        let found = found.filter(|found| found.incarnation == incarnation && applied >= at_least);
        let found = found.ok_or_else(|| io::Error::other("not here"))?;
        let pages = found.to_pages();
        let sums =
            (1..).zip(pages.chunks(PAGE_BYTES)).map(|(pgno, page)| page_checksum(pgno, page));
        let sums: Vec<_> = sums.map(|sum| sum.0).collect();
        let checksum = sums.iter().fold(Checksum(0), |total, sum| total.toggle(Checksum(*sum)));
        Ok(OutgoingDatabase {
            index: found.index.max(at_least),
            position: Position { txid: Txid(found.index), checksum },
            page_size: PAGE_BYTES as u32,
            sums,
            pages: Box::new(FixedPages(pages)),
        })
    }

    fn install_snapshot(
        &self,
        snapshot: &State,
        databases: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()> {
        let mut all = TestDatabases::new();
        for IncomingDatabase { name, incarnation, content, .. } in databases {
            let Content::Pages(pages) = content else { panic!("this replica claims no position") };
            all.insert(
                name,
                TestDatabase::from_pages(incarnation, &std::fs::read(&pages.file().path)?),
            );
        }
        assert!(snapshot.databases().map(|(name, _)| name).eq(all.keys()));
        let mut state = self.state.lock();
        state.durable.clone_from(&all);
        state.databases = all;
        state.durable_to = snapshot.applied();
        state.snapshots += 1;
        Ok(())
    }
}

/// Copies all pages of a database into `directory`, as a transfer between nodes does.
///
/// # Errors
/// Like [`Replica::offer`].
pub fn copy_database(
    from: &dyn Replica,
    name: &DatabaseName,
    (incarnation, at_least): (Incarnation, u64),
    directory: &Path,
) -> io::Result<IncomingDatabase> {
    let OutgoingDatabase { index, position, page_size, sums, mut pages } =
        from.open_for_sending(name, incarnation, at_least)?;
    let (mut bytes, mut page) = (Vec::new(), Vec::new());
    let count = sums.len() as u32;
    for pgno in 1..=count {
        assert!(pages.read(pgno, &mut page)?);
        bytes.extend_from_slice(&page);
    }
    let path = directory.join(format!("{incarnation}.{}{RECEIVED}", rand::random::<u64>()));
    std::fs::write(&path, bytes)?;
    let file = PageFile { path, page_size, pages: count, position };
    let received = ReceivedPages::new(file, DatabaseTransfers::default().begin(name, 0));
    let content = Content::Pages(Arc::new(received));
    Ok(IncomingDatabase { name: name.clone(), incarnation, index, content })
}

/// One direction of a stream in memory. The second field is the number of frames that it can still send before it breaks.
struct PipeSender(mpsc::Sender<Bytes>, usize);

impl Sender for PipeSender {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Result<(), LinkError>> {
        Box::pin(async move {
            self.1 = self.1.checked_sub(1).ok_or_else(|| LinkError::new("cut"))?;
            self.0.send(frame).await.map_err(|_| LinkError::new("cut"))
        })
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, Result<(), LinkError>> {
        Box::pin(async { Ok(()) })
    }
}

impl Receiver for mpsc::Receiver<Bytes> {
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, LinkError>> {
        Box::pin(async move { Ok(self.recv().await) })
    }
}

/// Returns the two ends of a stream in memory. The first end breaks after it has sent `frames_max` frames.
pub fn streams(frames_max: usize) -> (Stream, Stream) {
    let [there, back] = [(); 2].map(|()| mpsc::channel(1));
    let end = |sender, receiver| Stream { sender: Box::new(sender), receiver: Box::new(receiver) };
    (end(PipeSender(there.0, frames_max), back.1), end(PipeSender(back.0, usize::MAX), there.1))
}

type Answer = BoxFuture<'static, Result<Bytes, LinkError>>;

/// A network in which closures stand for the other nodes. Each closure gets the id of the node that is addressed. By
/// default no node answers.
pub struct TestLinks {
    pub call: Box<dyn Fn(u64) -> Answer + Send + Sync>,
    pub stream: Box<dyn Fn(u64) -> Option<Stream> + Send + Sync>,
    pub reaches: Box<dyn Fn(u64) -> bool + Send + Sync>,
}

impl Default for TestLinks {
    fn default() -> Self {
        Self {
            call: Box::new(|_| Box::pin(async { Err(LinkError::new("nobody is there")) })),
            stream: Box::new(|_| None),
            reaches: Box::new(|_| true),
        }
    }
}

impl Links for TestLinks {
    fn call(
        &self,
        to: u64,
        _: u8,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'_, Result<Bytes, LinkError>> {
        (self.call)(to)
    }

    fn reaches(&self, node: u64) -> bool {
        (self.reaches)(node)
    }

    fn stream(&self, to: u64, _: Purpose) -> BoxFuture<'_, Result<Stream, LinkError>> {
        Box::pin(async move { (self.stream)(to).ok_or_else(|| LinkError::new("nobody is there")) })
    }
}
