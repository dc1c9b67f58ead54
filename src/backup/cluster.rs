//! The interface through which the backup reads the cluster, as the Raft leader sees it in one term. The node
//! implements it, and so does the simulation in the tests.
//!
//! The cluster stores its directories and ordinary files in one database, the *tree*. The content of large files is in
//! separate *blocks*. A block gets an *id* when it is created. It is *published* when a file first uses it, and then also
//! gets a *publication number*. Both only ever rise.
//!
//! A *claim* is a random token that a leader stores on a quorum and writes into the backup, to mark the backup as its
//! own. A later leader that finds a known claim there can tell that the backup belongs to its cluster.
//!
//! # Rules
//!
//! - **Times come from a majority.** The times in a backup are those on which the clocks of a majority agree, and they
//!   never go backwards. Without this, a leader whose clock is a month ahead would remove all history, and a restore by
//!   time would find the wrong state.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::error::BackupError;
use litefs_py_base::{DatabaseName, Incarnation, Position, QuorumSet};
use litefs_py_blocks::{Block, BlockPin, Content};
use litefs_py_logic::cluster::{BackupClaim, BackupClaims};
use litefs_py_store::PageSet;

/// One state of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseVersion {
    /// Distinguishes this database from earlier and later ones of the same name.
    pub incarnation: Incarnation,
    /// The transaction id and the checksum.
    pub position: Position,
    pub page_size: u32,
    pub pages: u32,
}

impl DatabaseVersion {
    /// Whether this is the same state, or a later one of the same database.
    pub fn covers(&self, other: &Self) -> bool {
        self.incarnation == other.incarnation && self.position.txid >= other.position.txid
    }
}

/// The states of all databases that have pages, as of the Raft log entry `index`.
#[derive(Debug, Clone, Default)]
pub struct CommittedVersions {
    pub index: u64,
    pub databases: BTreeMap<DatabaseName, DatabaseVersion>,
    /// Whether the log has *records* that the tree lacks. A record is a change of a file that goes into the log at
    /// once, and into the tree only later. The other databases may then be ahead of the tree, so that a restored row
    /// could name a missing file.
    pub tree_is_behind_log: bool,
}

/// A guard that holds back new commits. The leader puts no transaction into its log until all clones of it are dropped,
/// or some milliseconds have passed.
pub type PauseGuard = Arc<dyn Send + Sync>;

/// A list of blocks of the tree.
pub struct BlockList {
    /// Each block after its publication number, which is 0 if no file has used it yet.
    pub blocks: Vec<(i64, Block)>,
    /// No id or publication number so far is higher than this, and all later ones are.
    pub last_number: i64,
    /// Has the ids of the blocks, and keeps this node from deleting them for as long as the list lives.
    pub pin: BlockPin,
}

/// What the backup needs of the cluster.
pub trait Cluster: Send + Sync {
    /// The cluster's name.
    fn name(&self) -> String;

    /// Where the members listen.
    fn addresses(&self) -> Vec<String>;

    /// Whether somebody accepts connections at this address.
    fn is_listening(&self, address: &str) -> bool;

    /// Holds back new commits. Returns once the transactions that were under way can be read, and the tree has all
    /// changes of files. The pause may time out early, so the caller has to check which transaction it then reads of each
    /// database.
    fn pause(&self) -> PauseGuard;

    /// The index of the last log entry that this node has applied.
    fn index(&self) -> u64;

    /// The states of the databases as of that entry.
    fn committed(&self) -> CommittedVersions;

    /// The states that the databases had when this node began to lead. No upload by the leader of the earlier `term` can
    /// have a later state. So where the backup has these states already, no late upload can add anything to it.
    ///
    /// Returns `None` unless this process has been in contact with a leader since that term. A cluster that was started
    /// from copied disks has not, and must not add its own history to the files of the original.
    fn versions_at_election(&self, term: u64) -> Option<BTreeMap<DatabaseName, DatabaseVersion>>;

    /// Milliseconds since 1970, by the clocks of the quorum as [`Cluster::compare_clocks`] last found them.
    fn now_ms(&self) -> i64;

    /// Compares this node's clock with those of the other voters. Fails unless a quorum agrees.
    fn compare_clocks(&self) -> Result<(), BackupError>;

    /// Asks a quorum whether this node still leads, and waits until it has applied all that is committed. Returns the
    /// claims of this cluster's leaders that the quorum knows.
    fn confirm_and_read_claims(&self) -> Result<BackupClaims, BackupError>;

    /// Generates a claim, and stores it on a quorum.
    fn new_claim(&self) -> Result<BackupClaim, BackupError>;

    /// Adds these claims to those that a quorum stores.
    fn store_claims(&self, claims: BackupClaims) -> Result<(), BackupError>;

    /// Tracks from now on which pages of a database change.
    fn watch(&self, name: &DatabaseName) -> Result<Box<dyn ChangeTracker>, BackupError>;

    /// Lists all blocks, or those that were published after a number. Returns `None` if the tree still has its first
    /// format, which has no blocks.
    ///
    /// `tree_read_at_uptime` is when the caller began to read the tree, by `clock::since_boot`. The list includes the
    /// blocks of the state that the caller has read. The call fails if the read is so old that some of those may have been
    /// deleted.
    fn list_blocks(
        &self,
        published_after: Option<i64>,
        tree_read_at_uptime: Duration,
    ) -> Result<Option<BlockList>, BackupError>;

    /// Reads a block. Returns `None` if it is lost: no node provides it, although the tree still has it.
    fn read_block(&self, block: &Block) -> Result<Option<Content>, BackupError>;

    /// The blocks that the files of a restored tree use, each with the number of its publication.
    fn blocks_of(&self, tree: &Path) -> std::io::Result<Vec<(i64, Block)>>;
}

/// Tracks which pages of one database change. It never shows a state that was committed after this leader's term.
pub trait ChangeTracker: Send {
    /// Begins a read transaction. Adds to `changed` the pages that have changed since the last call, even if it fails.
    /// `page_checksums` gets the checksum of every page. Returns `None` if the database's files were replaced, so that
    /// it needs a new tracker.
    fn read(
        &self,
        changed: &mut PageSet,
        page_checksums: Option<&mut Vec<u64>>,
    ) -> Result<Option<Box<dyn ReadTransaction + '_>>, BackupError>;
}

/// A read transaction. It ends when this is dropped.
pub trait ReadTransaction {
    fn version(&self) -> DatabaseVersion;

    fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), BackupError>;
}

/// Clocks agree if they are at most this far apart.
pub const SKEW_MAX_MS: i64 = 10_000;

/// Returns what this node has to add to its clock to get a time on which a quorum agrees, or `None` if no quorum does.
/// `others_ms` says how far the clock of each other voter that has answered is ahead of this one.
pub fn agreed_offset_ms(others_ms: &[i64], voters: usize) -> Option<i64> {
    // The candidates are this node's own clock, with the offset 0, and then each other clock.
    let offsets = || std::iter::once(0).chain(others_ms.iter().copied());
    let count_agreeing =
        |offset: &i64| offsets().filter(|other| (other - offset).abs() <= SKEW_MAX_MS).count();
    offsets().find(|offset| count_agreeing(offset) >= QuorumSet::size(voters))
}
