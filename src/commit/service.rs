//! Answers the calls that other nodes make to this one in order to write databases and files.
//!
//! The node's network layer passes each request to [`Service::call`], which decodes it by its tag
//! ([`super::consensus::rpc`] defines the calls). They serve four purposes:
//!
//! 1. **Write locks.** A node needs a cluster-wide lock before it writes a database. The Raft leader's table of those
//!    locks is the *arbiter*. A node asks it with `LockCall` and `UnlockCall`, and a *ticket* numbers the request. The
//!    leader asks a holder with `RecallCall` and `HeldCall`. `WaitedForCall` tells a new leader of a lock that was
//!    taken.
//! 2. **Commits.** `ProposeCall` asks the leader to append a command to the log. A transaction that is too large for an
//!    entry is *staged*: it is a separate file, which `StageCall` makes this node fetch from the caller.
//! 3. **Announcements.** Before another node answers a program that has changed ordinary files, it names those files
//!    in `AnnounceCall` or `AnnounceRecordsCall`. Readers here then wait for the change instead of seeing the old
//!    state.
//! 4. **Questions** about one database: `WriterCall`, `UsageCall` and `CommitTimeCall`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::announcements::TreeChange;
use super::consensus::arbiter::{Arbiter, LocalHolder};
use super::consensus::group::{GroupError, SharedGroup};
use super::consensus::rpc::{
    AnnounceCall, AnnounceRecordsCall, CommitTimeCall, HeldCall, LockCall, LockTicket, Program,
    Progress, ProposeCall, RecallCall, StageCall, UnlockCall, UsageCall, WRITE_METHOD,
    WaitedForCall, Writer, WriterCall,
};
use super::database::local_holder;
use super::databases::AllDatabases;
use super::settings::LOCK_CALL_TIME;
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::{Command, Payload};
use litefs_py_mesh::{Call, HandlerError, Versioned};

/// How long a call waits for a fetch before it is answered with `Waiting`. A request for a lock waits as long.
const FETCH_WAIT: Duration = LOCK_CALL_TIME;

/// The running fetches of staged files, by hash. Each channel gets the result of its fetch.
pub type StagedFetches =
    Arc<Mutex<HashMap<[u8; 32], watch::Receiver<Option<Result<(), GroupError>>>>>>;

/// The handler for those calls.
pub struct Service {
    /// The Raft cluster.
    pub group: SharedGroup,
    pub arbiter: Arc<Arbiter>,
    pub databases: Arc<AllDatabases>,
    /// Files that are being fetched for other nodes' proposals.
    pub fetching: StagedFetches,
}

impl Service {
    /// Answers one call of another node.
    ///
    /// # Errors
    /// The request cannot be decoded or carried out.
    pub async fn call(&self, from: NodeId, request: &[u8]) -> Result<Bytes, HandlerError> {
        match Versioned::tag(request) {
            ProposeCall::TAG => {
                let (term, command) = ProposeCall::read_request(request)?;
                self.propose(from, term, command).await.map_err(HandlerError::failed)?;
                ProposeCall::write_answer(&())
            }
            LockCall::TAG => {
                let LockTicket { term, database, ticket } = LockCall::read_request(request)?;
                LockCall::write_answer(&self.arbiter.request(term, database, from, ticket).await)
            }
            UnlockCall::TAG => {
                let LockTicket { term, database, ticket } = UnlockCall::read_request(request)?;
                self.arbiter.release(term, &database, from, ticket);
                UnlockCall::write_answer(&())
            }
            RecallCall::TAG => {
                let LockTicket { term, database, ticket } = RecallCall::read_request(request)?;
                // The leader wants a write lock back from this node.
                self.on_blocking(move |all| all.catalog().recall(term, &database, ticket)).await?;
                RecallCall::write_answer(&())
            }
            HeldCall::TAG => {
                // A new leader asks which write locks this node holds.
                let term = HeldCall::read_request(request)?;
                HeldCall::write_answer(&self.databases.catalog().held(term))
            }
            StageCall::TAG => {
                let (sha256, len) = StageCall::read_request(request)?;
                StageCall::write_answer(&self.fetch_staged_or_wait(from, sha256, len).await?)
            }
            WriterCall::TAG => {
                // Who writes this database? The holding node is known only to the leader, and the program only to its
                // node.
                let database = WriterCall::read_request(request)?;
                let node = self.arbiter.holder(&database);
                WriterCall::write_answer(&Writer { node, program: self.local_writer(&database) })
            }
            WaitedForCall::TAG => {
                // The caller was waiting for this lock when the previous leader stopped answering, so some node held
                // it. Other holders report their locks to the new leader, but the previous leader cannot. In case it
                // was the holder, the arbiter keeps the lock for it.
                let (term, database, previous_leader) = WaitedForCall::read_request(request)?;
                let is_recorded =
                    self.arbiter.keep_for_previous_leader(term, &database, previous_leader);
                // `Waiting` means that this node does not lead `term` yet, and makes the caller try again.
                WaitedForCall::write_answer(&if is_recorded {
                    Progress::Done
                } else {
                    Progress::Waiting
                })
            }
            UsageCall::TAG => {
                // Does a program here use this path? The caller wants to turn a database into a file, or the reverse.
                let database = UsageCall::read_request(request)?;
                let usage =
                    self.on_blocking(move |all| all.file_conversion().usage_here(&database));
                UsageCall::write_answer(&usage.await?)
            }
            AnnounceCall::TAG => {
                // The change is the transaction `txid` of the *tree*, the database that stores all ordinary files.
                let (txid, keys) = AnnounceCall::read_request(request)?;
                self.receive_announcement(TreeChange::Transaction(txid), keys).await;
                AnnounceCall::write_answer(&())
            }
            AnnounceRecordsCall::TAG => {
                // The node that runs an application logs changes in its directory as small numbered *records*, instead
                // of transactions of the tree.
                let (directory, number, keys) = AnnounceRecordsCall::read_request(request)?;
                self.receive_announcement(
                    TreeChange::Records { node: from, directory, number },
                    keys,
                )
                .await;
                AnnounceRecordsCall::write_answer(&())
            }
            CommitTimeCall::TAG => {
                // When was this database last committed to?
                let database = self.databases.find(&CommitTimeCall::read_request(request)?);
                CommitTimeCall::write_answer(&database.and_then(|database| database.commit_time()))
            }
            _ => Err(HandlerError::UnknownTag(WRITE_METHOD)),
        }
    }

    /// The program on this node that holds the write lock of a database.
    fn local_writer(&self, name: &DatabaseName) -> Option<Program> {
        let database = self.databases.find(name)?;
        local_holder(self.databases.shared(), &database.state().lock().gate)
    }

    /// Stores an announcement, whose `keys` identify the files and names that will change.
    ///
    /// It returns only when this node's kernel can no longer serve those names from its cache. The other node waits for
    /// that before it answers its writer, so no reader here sees the old state after the write has returned.
    async fn receive_announcement(&self, change: TreeChange, keys: Vec<u64>) {
        let databases = &self.databases;
        // Earlier announcements are dropped once readers here see their change.
        let is_shown = |change: &TreeChange| databases.announced_changes().is_shown(change);
        let announcements = &databases.announcements;
        announcements.receive(change, keys.clone(), is_shown, std::time::Instant::now());
        if let Some(expiry) = announcements.kernel_cache_expiry(&keys) {
            tokio::time::sleep_until(expiry.into()).await;
        }
        // While an application runs on this node, no other node can write its directory (this one is the *sole
        // writer*). So the kernel may cache all names there, and the wait above does not cover them. If the application
        // has just stopped running here, wait until those names have expired too.
        if let Some(time_left) = databases.shared().sole_writer_cache_time_left() {
            tokio::time::sleep(time_left).await;
        }
    }

    /// Fetches a staged file from the node `from`, or joins the fetch that is running already. If that takes long, it
    /// goes on in the background, and the caller gets `Waiting` and asks again.
    async fn fetch_staged_or_wait(
        &self,
        from: NodeId,
        sha256: [u8; 32],
        len: u64,
    ) -> Result<Progress, HandlerError> {
        let mut fetched = {
            let mut fetching = self.fetching.lock();
            let under_way = fetching.entry(sha256).or_insert_with(|| {
                let (sender, receiver) = watch::channel(None);
                let group = Arc::clone(&self.group);
                let fetches = Arc::clone(&self.fetching);
                tokio::spawn(async move {
                    let result = group.fetch_staged(from, sha256, len).await;
                    fetches.lock().remove(&sha256);
                    sender.send_replace(Some(result));
                });
                receiver
            });
            under_way.clone()
        };
        match timeout(FETCH_WAIT, fetched.wait_for(Option::is_some)).await {
            Ok(Ok(result)) => match result.clone() {
                Some(Err(error)) => Err(HandlerError::failed(error)),
                _ => Ok(Progress::Done),
            },
            Ok(Err(_ended)) => {
                Err(HandlerError::failed("the fetch of the staged file ended without a result"))
            }
            Err(_under_way) => Ok(Progress::Waiting),
        }
    }

    /// Appends another node's command to the log, after fetching its staged file if this node lacks it.
    async fn propose(&self, from: NodeId, term: u64, command: Command) -> Result<(), GroupError> {
        if let Some(commit) = command.single_commit()
            && let Payload::Staged { sha256, len } = &commit.payload
        {
            self.group.fetch_staged(from, *sha256, *len).await?;
        }
        self.arbiter.propose(term, command).await
    }

    /// Runs `work` on a thread that may block.
    async fn on_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&AllDatabases) -> T + Send + 'static,
    ) -> Result<T, HandlerError> {
        let databases = Arc::clone(&self.databases);
        tokio::task::spawn_blocking(move || work(&databases)).await.map_err(HandlerError::failed)
    }
}
