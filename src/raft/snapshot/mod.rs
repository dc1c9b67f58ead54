//! Raft snapshots, and the other bulk transfers between nodes.
//!
//! A snapshot ([`SnapshotData`]) is the replicated state, which is the cluster's metadata as of one log entry, and
//! every database as of that entry or a later one. The leader sends it to a node whose next entries are no longer in
//! the log ([`send_snapshot`]): the state first, and then the databases. The receiver writes everything to files, and
//! installs the snapshot only once it is complete ([`receive_snapshot`]).
//!
//! One of the databases is the *tree*, which stores the ordinary files of the mount. A row in an application's database
//! may refer to such a file, for example to an upload, and must never be visible without that file. So the tree is sent
//! last, which makes it at least as new as the other databases, and it is installed first.
//!
//! Each transfer has a stream of its own. [`messages`] defines what is sent on it, and [`transfer`] has the helpers for
//! sending and receiving. Databases go page by page, so that only missing pages are sent ([`pages`]). Two smaller
//! transfers use the same messages: [`database`] copies a single database to a node whose copy is damaged, and
//! [`staged`] copies the separate file of a transaction that is too large for a log entry.

pub mod database;
pub mod messages;
pub mod pages;
pub mod staged;
pub mod transfer;

use std::future::Future;
use std::io;
use std::sync::Arc;

use openraft::type_config::alias::SnapshotOf;
use tokio::sync::mpsc;

use self::messages::{DatabaseHeader, Part, Reply, Request};
use self::pages::{Inbox, ReceivePermit, receive_pages, send_pages};
use self::transfer::{
    DATABASES_MAX, PARTS_AHEAD, read_chunks, receive, receive_state, send_parts,
    spawn_part_producer, wait_installed, with_keep_alives,
};
use crate::links::{LinkError, Links, Receiver, Sender, Stream};
use crate::replica::{IncomingDatabase, Replica};
use crate::transfer_progress::DatabaseTransfers;
use crate::types::{Types, Vote};
use crate::wire::{WireMeta, WireVote, encode};
use litefs_py_logic::cluster::State;
use litefs_py_mesh::{LogThrottle, Purpose};

/// A snapshot as openraft passes it around: the replicated state, and where its databases are.
///
/// A node's own snapshot refers to its live databases, and nothing is copied until it is sent. A snapshot from another
/// node has its databases in files.
pub struct SnapshotData {
    pub state: Arc<State>,
    source: Source,
}

enum Source {
    /// The databases of this node.
    Live(Arc<dyn Replica>),
    /// Databases from another node.
    Received(Vec<IncomingDatabase>),
}

impl SnapshotData {
    pub fn live(state: Arc<State>, replica: Arc<dyn Replica>) -> Self {
        Self { state, source: Source::Live(replica) }
    }

    pub fn received(state: State, mut databases: Vec<IncomingDatabase>) -> Self {
        // The tree is installed first (`false` sorts before `true`), so that no reader finds a row before its file.
        databases.sort_by_key(|database| !database.name.is_tree());
        Self { state: Arc::new(state), source: Source::Received(databases) }
    }

    /// This node's databases, if the snapshot is its own.
    pub fn live_replica(&self) -> Option<&Arc<dyn Replica>> {
        match &self.source {
            Source::Live(replica) => Some(replica),
            Source::Received(_) => None,
        }
    }

    /// The databases to install. This fails for a node's own snapshot, unless that has no databases: openraft's test
    /// suite installs such a snapshot.
    pub fn into_databases(self) -> io::Result<Vec<IncomingDatabase>> {
        match self.source {
            Source::Received(databases) => Ok(databases),
            Source::Live(_) if self.state.databases().next().is_none() => Ok(Vec::new()),
            Source::Live(_) => Err(io::Error::other("a node cannot install its own databases")),
        }
    }
}

type Snapshot = SnapshotOf<Types, SnapshotData>;

/// Sends this node's snapshot to node `to`, and waits until it is installed there. Returns the receiver's vote.
pub async fn send_snapshot(
    links: &dyn Links,
    transfers: &DatabaseTransfers,
    to: u64,
    vote: &Vote,
    snapshot: Snapshot,
) -> Result<Vote, LinkError> {
    let data = &snapshot.snapshot;
    let not_own = || LinkError::new("a received snapshot cannot be forwarded");
    let replica = data.live_replica().ok_or_else(not_own)?;

    // Announce the snapshot, and wait until the receiver is ready.
    let mut stream = links.stream(to, Purpose::Bulk).await?;
    let meta =
        WireMeta::from_openraft(snapshot.meta.last_log_id.as_ref(), &snapshot.meta.last_membership);
    let request = Request::Snapshot { vote: WireVote::from_openraft(vote), meta };
    stream.sender.send(encode(&request)).await?;
    match receive(&mut *stream.receiver, "an answer to a snapshot").await? {
        Reply::Ready => {}
        Reply::Failed(why) => return Err(LinkError::new(why)),
        _ => return Err(LinkError::new("the other node sent an unexpected answer")),
    }
    tracing::info!(to, applied = ?data.state.applied(), "sending a snapshot");
    replica.note_snapshot_begun();

    send_state(&mut *stream.sender, data.state.encode()).await?;

    // Send each database as it is when its turn comes, which is as of entry `index` or a later one. The tree goes last,
    // so that it has every file that a row of the other databases refers to.
    let index = data.state.applied().index;
    let mut databases: Vec<_> = data.state.databases().collect();
    databases.sort_by_key(|(name, _)| name.is_tree());
    for (name, database) in databases {
        let incarnation = database.incarnation;
        let header = DatabaseHeader { name: name.clone(), incarnation, index };
        let progress = transfers.begin(name, to);
        send_pages(replica, &mut stream, &header, &progress).await?;
    }
    stream.sender.send(encode(&Part::Done)).await?;
    wait_installed(&mut *stream.receiver).await
}

/// Sends the encoded state, which [`receive_state`] receives.
async fn send_state(sender: &mut dyn Sender, state: Vec<u8>) -> Result<(), LinkError> {
    // Another thread cuts the state into chunks, while this task sends them.
    let (queue, mut parts) = mpsc::channel(PARTS_AHEAD);
    let final_part = None;
    spawn_part_producer(queue, final_part, move |emit| {
        emit(Part::State)?;
        read_chunks(&mut state.as_slice(), emit)
    });
    send_parts(sender, &mut parts).await
}

/// Limits how often the warning is logged, because the leader keeps retrying.
static FAILED_SNAPSHOTS: LogThrottle = LogThrottle::new();

/// Receives a snapshot from the leader `from`, passes it to `install`, and sends the leader the result. This cancels an
/// earlier snapshot that is still arriving. `install` returns this node's vote after the installation.
pub async fn receive_snapshot<F>(
    inbox: &Inbox,
    from: u64,
    mut stream: Stream,
    install: impl FnOnce(SnapshotData) -> F,
) -> Result<(), LinkError>
where
    F: Future<Output = Result<Vote, LinkError>>,
{
    // Only one transfer at a time may write the files of incoming databases, and the `permit` is the right to do so.
    let installed = inbox.permits.run_until_superseded(|permit| async {
        let Stream { sender, receiver } = &mut stream;
        sender.send(encode(&Reply::Ready)).await?;
        let data = receive_contents(inbox, from, permit, &mut **sender, &mut **receiver).await?;
        with_keep_alives(&mut **sender, install(data)).await?
    });
    let installed = installed.await;

    // Record the outcome for status reports. `transfers` keeps failures by node, and `None` stands for this node.
    let this_node = None;
    match &installed {
        Ok(_) => inbox.transfers.note_success(this_node),
        // A lost connection is no fault of this node, and is reported elsewhere.
        Err(error) if error.unreachable => {}
        Err(error) => {
            inbox.transfers.note_failure(this_node, error.to_string());
            if let Some(suppressed) = FAILED_SNAPSHOTS.may_log() {
                tracing::warn!(%error, others = suppressed, "this node cannot catch up");
            }
        }
    }
    send_outcome(stream.sender, installed).await
}

/// Sends the leader the outcome of its snapshot, and closes the stream.
async fn send_outcome(
    mut sender: Box<dyn Sender>,
    installed: Result<Vote, LinkError>,
) -> Result<(), LinkError> {
    let reply = match installed {
        Ok(vote) => Reply::Installed(WireVote::from_openraft(&vote)),
        Err(error) => Reply::Failed(error.to_string()),
    };
    sender.send(encode(&reply)).await?;
    sender.close().await
}

/// Receives the state and all databases.
async fn receive_contents(
    inbox: &Inbox,
    from: u64,
    permit: ReceivePermit,
    sender: &mut dyn Sender,
    receiver: &mut dyn Receiver,
) -> Result<SnapshotData, LinkError> {
    let mut state = None;
    let mut databases = Vec::new();
    loop {
        match receive(receiver, "a part of a snapshot").await? {
            Part::State if state.is_none() => state = Some(receive_state(receiver).await?),
            // An offer announces the next database.
            Part::Offer(offer) if databases.len() < DATABASES_MAX => {
                databases.push(receive_pages(inbox, from, &permit, sender, receiver, offer).await?);
            }
            Part::Done => break,
            Part::Failed(why) => return Err(LinkError::new(why)),
            _ => return Err(LinkError::new("the parts of the snapshot are out of order")),
        }
    }
    let state = state.ok_or_else(|| LinkError::new("the snapshot has no state"))?;
    Ok(SnapshotData::received(state, databases))
}
