//! Answers other nodes' calls to the write path.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::timeout;

use super::announcements::Announced;
use super::consensus::arbiter::{Arbiter, Holder};
use super::consensus::group::{GroupError, SharedGroup};
use super::consensus::rpc::{Answer, Program, Request, RpcError};
use super::database::local_holder;
use super::databases::AllDatabases;
use super::settings::LOCK_CALL_TIME;
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::{Command, Payload};

/// The running fetches of staged files, by hash. Each channel gets the result of its fetch.
pub type Fetching = Arc<Mutex<HashMap<[u8; 32], watch::Receiver<Option<Result<(), GroupError>>>>>>;

/// Why a request of another node failed. That node gets the text.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(transparent)]
    Encoding(#[from] RpcError),
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error("the fetch of the staged file ended without a result")]
    FetchEnded,
}

pub struct Service {
    pub group: SharedGroup,
    pub arbiter: Arc<Arbiter>,
    pub databases: Arc<AllDatabases>,
    /// Files that are being fetched for other nodes' proposals.
    pub fetching: Fetching,
}

impl Service {
    /// Answers one call of another node.
    ///
    /// # Errors
    /// The request cannot be decoded or carried out.
    pub async fn call(&self, from: NodeId, request: &[u8]) -> Result<Bytes, ServiceError> {
        let request = Request::decode(request)?;
        let answer = match request {
            Request::Propose { term, command } => self.propose(from, term, command).await?,
            Request::Lock { term, database, ticket } => {
                self.arbiter.request(term, database, from, ticket).await
            }
            Request::Unlock { term, database, ticket } => {
                self.arbiter.release(term, &database, from, ticket);
                Answer::Ok
            }
            Request::Recall { term, database, ticket } => {
                self.on_blocking(move |databases| {
                    databases.catalog().recall(term, &database, ticket);
                })
                .await;
                Answer::Ok
            }
            Request::Stage { sha256, len } => self.stage(from, sha256, len).await?,
            Request::Writer { database } => Answer::Writer {
                node: self.arbiter.holder(&database),
                program: self.local_writer(&database),
            },
            Request::WaitedFor { term, database, leader } => {
                if self.arbiter.was_waited_for(term, &database, leader) {
                    Answer::Ok
                } else {
                    Answer::Waiting
                }
            }
            Request::KnowsResize | Request::KnowsBlocks | Request::KnowsRecords => Answer::Ok,
            Request::Usage { database } => {
                let databases = Arc::clone(&self.databases);
                let usage = tokio::task::spawn_blocking(move || {
                    databases.ordinary_files().usage_here(&database)
                })
                .await;
                Answer::Usage(usage?)
            }
            Request::Announce { txid, keys } => self.hear(Announced::Transaction(txid), keys).await,
            Request::AnnounceRecords { directory, number, keys } => {
                self.hear(Announced::Records { node: from, directory, number }, keys).await
            }
            Request::CommitTime { database } => Answer::CommitTime(
                self.databases.find(&database).and_then(|found| found.commit_time()),
            ),
            Request::Held { term } => {
                Answer::Held { databases: self.databases.catalog().held(term) }
            }
        };
        Ok(answer.encode()?)
    }

    /// The program on this node that holds the write lock of a database.
    fn local_writer(&self, name: &DatabaseName) -> Option<Program> {
        let database = self.databases.find(name)?;
        local_holder(self.databases.shared(), &database.state().lock().gate)
    }

    /// Answers when the kernel no longer has the names that are about to change.
    async fn hear(&self, change: Announced, keys: Vec<u64>) -> Answer {
        let databases = &self.databases;
        let is_shown = |change: &Announced| databases.announced_changes().is_shown(change);
        let announcements = &databases.announcements;
        announcements.hear(change, keys.clone(), is_shown, std::time::Instant::now());
        if let Some(until) = announcements.on_hearing.get().and_then(|tell| tell(&keys)) {
            tokio::time::sleep_until(until.into()).await;
        }
        if let Some(left) = databases.shared().cache_time_left() {
            tokio::time::sleep(left).await;
        }
        Answer::Ok
    }

    /// Fetches a staged file in the background. If that takes long, the caller gets `Waiting` and asks again.
    async fn stage(
        &self,
        from: NodeId,
        sha256: [u8; 32],
        len: u64,
    ) -> Result<Answer, ServiceError> {
        let mut fetched = {
            let mut fetching = self.fetching.lock();
            let under_way = fetching.entry(sha256).or_insert_with(|| {
                let (sender, receiver) = watch::channel(None);
                let group = Arc::clone(&self.group);
                let all = Arc::clone(&self.fetching);
                tokio::spawn(async move {
                    let done = group.fetch_staged(from, sha256, len).await;
                    all.lock().remove(&sha256);
                    sender.send_replace(Some(done));
                });
                receiver
            });
            under_way.clone()
        };
        match timeout(LOCK_CALL_TIME, fetched.wait_for(Option::is_some)).await {
            Ok(Ok(done)) => Ok(done.clone().unwrap_or(Ok(())).map(|()| Answer::Ok)?),
            Ok(Err(_ended)) => Err(ServiceError::FetchEnded),
            Err(_under_way) => Ok(Answer::Waiting),
        }
    }

    async fn propose(
        &self,
        from: NodeId,
        term: u64,
        command: Command,
    ) -> Result<Answer, ServiceError> {
        if let Some(commit) = command.commit()
            && let Payload::Staged { sha256, len } = &commit.payload
        {
            self.group.fetch_staged(from, *sha256, *len).await?;
        }
        self.arbiter.propose(term, command).await?;
        Ok(Answer::Ok)
    }

    async fn on_blocking(&self, work: impl FnOnce(&AllDatabases) + Send + 'static) {
        let databases = Arc::clone(&self.databases);
        let _done = tokio::task::spawn_blocking(move || work(&databases)).await;
    }
}
