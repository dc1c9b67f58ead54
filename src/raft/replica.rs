//! What Raft needs from the databases of the node. The crate `commit` implements it.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use crate::membership::Membership;
use crate::page_source::Offered;
use crate::page_source::Pages;
use crate::received_pages::ReceivedPages;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, NodeId, Position};
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::cluster::{Command, Effect, State};

/// An entry that was applied to the state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub entry: EntryId,
    /// `None`: an entry of Raft itself (blank, or a change of members).
    pub command: Option<Command>,
    /// What the command did to the state; `None` without a command.
    pub effect: Option<Effect>,
    /// The members from this entry on, if it changes them.
    pub membership: Option<Membership>,
    /// The applications from this entry on, if it changes them.
    pub applications: Option<Arc<Applications>>,
    /// The registry's learners from this entry on, if it may change them.
    pub learners: Option<BTreeSet<NodeId>>,
}

/// A database from another node.
#[derive(Clone)]
pub struct IncomingDatabase {
    pub name: DatabaseName,
    pub incarnation: Incarnation,
    /// The last log entry that the bytes hold. Entries up to it must not be applied to the database
    /// again.
    pub index: u64,
    pub content: Content,
}

/// The content of a database from another node.
#[derive(Clone)]
pub enum Content {
    /// A file of pages, which may be moved into the database's place.
    Pages(Arc<ReceivedPages>),
    /// This node already has the database at this position ([`Replica::is_at`]).
    Here(Position),
}

impl Content {
    /// The bytes of a page, if any pages have come.
    #[must_use]
    pub fn page_size(&self) -> Option<u32> {
        match self {
            Content::Pages(pages) => Some(pages.file().page_size),
            Content::Here(_) => None,
        }
    }
}

/// The databases of this node.
///
/// Raft keeps the replicated state. After a start it replays the log from the state file on, so
/// that the replica is told entries again that its databases may already hold. Each database knows
/// its last entry and skips those.
pub trait Replica: Send + Sync + 'static {
    /// Called once, before any entry: the state that the log is replayed on. A database that is missing or damaged now
    /// will not be repaired by the log and must be fetched, or the node would serve and spread the damage (Rule 13).
    ///
    /// # Errors
    /// The disk failed; the node does not start.
    fn begins(&self, state: &State) -> io::Result<()>;

    /// An entry was applied to the state. Called in the order of the log. Must not block, because applications wait
    /// here for the verdict on their transactions. A verdict from any other source could turn out false (Rule 6).
    ///
    /// Rule 10: the entry is durable in the log of this node, so a crash cannot leave a database ahead of the log.
    fn applied(&self, applied: Applied);

    /// Blocks until all databases durably hold every entry up to `up_to`, so that the log may drop those (Rule 11). The
    /// committed mark is durable up to there already, so no file gets ahead of what a restart replays (Rule 10).
    ///
    /// # Errors
    /// `TimedOut`, `ResourceBusy` and `StorageFull`: an application keeps a database busy, or a write
    /// has found no room, and this is called again. Any other error: the disk failed, and the node stops.
    fn make_durable(&self, up_to: EntryId) -> io::Result<()>;

    /// This incarnation of a database, as of the entry `at_least` or a later one, for a snapshot or for a node whose own
    /// copy is lost or damaged (Rule 13). May block.
    ///
    /// # Errors
    /// The database is not here, or not current enough. The other node tries again, or asks another
    /// node.
    fn offer(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<Offered>;

    /// This node's own database of this name, whatever its incarnation and position. Pages that it
    /// shares with an incoming database are not sent.
    fn pages_here(&self, _name: &DatabaseName) -> Option<Box<dyn Pages>> {
        None
    }

    /// Whether this node has this incarnation of the database at exactly this position.
    fn is_at(&self, _: &DatabaseName, _: Incarnation, _: Position) -> bool {
        false
    }

    /// A snapshot is being sent to another node.
    fn sends_snapshot(&self) {}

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
