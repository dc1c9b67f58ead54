//! The interface between Raft and the SQLite databases of the node. The crate `commit` implements it.
//!
//! Raft itself keeps only the replicated [`State`]: the cluster's metadata, and the *position* of each database, which
//! is the number and checksum of its last transaction. The [`Replica`] has the pages. Raft tells it of each applied
//! entry, asks it to sync before the log is purged, and reads and replaces whole databases through it for snapshots. An
//! *incarnation* is one life of a database name, from its creation to its deletion.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use crate::membership::Membership;
use crate::snapshot::pages::partial::ReceivedPages;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, NodeId, Position};
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::cluster::{Command, Effect, State};

/// An entry that was applied to the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub entry: EntryId,
    /// The entry's operation on the data, such as a transaction. It is `None` for all other entries: blank ones, and
    /// changes of the members or of the cluster's metadata.
    pub command: Option<Command>,
    /// What the command did to the state; `None` without a command.
    pub effect: Option<Effect>,
    /// Raft's members from this entry on, or `None` if the entry does not change them.
    pub membership: Option<Membership>,
    /// The applications that the cluster runs from this entry on, or `None` if the entry is not about applications.
    pub applications: Option<Arc<Applications>>,
    /// The nodes that the cluster's metadata lists as learners from this entry on, or `None` if the entry cannot change
    /// that list.
    pub learners: Option<BTreeSet<NodeId>>,
}

/// A database from another node.
#[derive(Clone)]
pub struct IncomingDatabase {
    pub name: DatabaseName,
    pub incarnation: Incarnation,
    /// The index of the last log entry that `content` includes. Entries up to it must not be applied to the database
    /// again.
    pub index: u64,
    pub content: Content,
}

/// The content of a database from another node.
#[derive(Clone)]
pub enum Content {
    /// A file of pages, which may be moved into the database's place.
    Pages(Arc<ReceivedPages>),
    /// No pages were sent, because this node already has the database at this position ([`Replica::is_at`]).
    AlreadyPresent(Position),
}

impl Content {
    /// The page size in bytes, or `None` if no pages were sent.
    #[must_use]
    pub fn page_size(&self) -> Option<u32> {
        match self {
            Content::Pages(pages) => Some(pages.file().page_size),
            Content::AlreadyPresent(_) => None,
        }
    }
}

/// The databases of this node.
///
/// After a start, Raft replays the log from its last durable state on. So the replica is told again of entries that its
/// databases may already hold. Each database knows its last entry, and skips those.
pub trait Replica: Send + Sync + 'static {
    /// Receives the state on which the log is about to be replayed, once and before any entry. The replica has to check
    /// its databases against this state. The log cannot repair a database that is missing or damaged at this point, so
    /// the replica must fetch such a database from another node, and not serve it.
    ///
    /// # Errors
    /// The disk failed; the node does not start.
    fn on_replay_start(&self, state: &State) -> io::Result<()>;

    /// Receives each entry that was applied to the state, in the order of the log.
    ///
    /// This call is how a committing application learns whether its transaction was accepted, because only applying the
    /// entry decides that. Applications are waiting, so it must not block.
    ///
    /// The entry is durable in the log of this node, so a crash cannot leave a database ahead of the log.
    fn applied(&self, applied: Applied);

    /// Blocks until all databases durably hold every entry up to `up_to`, so that the log may drop those entries. The
    /// caller has already made the log's commit index durable up to there. So writing the databases cannot put them
    /// ahead of what a restart replays.
    ///
    /// # Errors
    /// `TimedOut`, `ResourceBusy` and `StorageFull`: an application keeps a database busy, or a write
    /// has found no room, and this is called again. Any other error: the disk failed, and the node stops.
    fn make_durable(&self, up_to: EntryId) -> io::Result<()>;

    /// Opens this incarnation of a database for sending, as of the entry `at_least` or a later one. It is for a
    /// snapshot, or for a node whose own copy is lost or damaged. This may block.
    ///
    /// # Errors
    /// The database is not here, or not current enough. The other node tries again, or asks another
    /// node.
    fn open_for_sending(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<OutgoingDatabase>;

    /// Opens this node's own database of this name, if it has one, whatever its incarnation and position. While the
    /// database is received from another node, the pages that are equal are copied from here, and need not be sent.
    fn open_local_pages(&self, _name: &DatabaseName) -> Option<Box<dyn PageReader>> {
        None
    }

    /// Whether this node has this incarnation of the database at exactly this position.
    fn is_at(&self, _: &DatabaseName, _: Incarnation, _: Position) -> bool {
        false
    }

    /// Notes that a snapshot is being sent to another node, for the metrics.
    fn note_snapshot_begun(&self) {}

    /// Replaces the databases of this node by those of the snapshot, and blocks until they are
    /// durable. Databases that the snapshot does not have are removed. No entry is applied
    /// meanwhile.
    ///
    /// # Errors
    /// The disk failed, or a received file is not a database. The node stops.
    fn install_snapshot(
        &self,
        state: &State,
        databases: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()>;
}

/// Reads the pages of one of this node's databases, for a transfer between nodes. The methods may block.
///
/// Applications keep writing the database. So pages are read only while a position is *held*, which works like a read
/// transaction of SQLite: all pages are as of that position, and the WAL cannot be reset meanwhile.
pub trait PageReader: Send {
    /// The page size in bytes.
    fn page_size(&self) -> u32;

    /// Reads a page into `page`. Returns `false` if the database has no page of this number.
    ///
    /// # Errors
    /// The disk failed, or no position is held.
    fn read(&mut self, pgno: u32, page: &mut Vec<u8>) -> io::Result<bool>;

    /// Holds the database's current position, until [`Pages::release_position`] or the next call of this method.
    ///
    /// # Errors
    /// The database was deleted or replaced, or an application keeps it busy for too long.
    fn hold_newest_position(&mut self) -> io::Result<()>;

    /// Releases the position, so that the WAL of the database can be reset.
    fn release_position(&mut self);
}

/// A database at one position, opened for sending to a node that may have some of its pages.
pub struct OutgoingDatabase {
    /// The index of the last log entry that the pages include.
    pub index: u64,
    pub position: Position,
    /// The page size in bytes.
    pub page_size: u32,
    /// The checksum of each page, beginning with page 1.
    pub sums: Vec<u64>,
    /// The reader of the pages, which already holds `position`.
    pub pages: Box<dyn PageReader>,
}
