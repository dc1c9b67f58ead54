//! What the backup needs of the cluster, as its leader sees it in one term. The node and the simulation each implement
//! it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::error::BackupError;
use litefs_py_base::{DatabaseName, Incarnation, Position};
use litefs_py_blocks::{Block, Content, Pin};
use litefs_py_logic::cluster::{Claim, Claims};
use litefs_py_store::PageSet;

/// One state of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    pub incarnation: Incarnation,
    pub position: Position,
    pub page_size: u32,
    pub pages: u32,
}

impl Version {
    /// Whether this is the same state, or a later one of the same database.
    pub fn covers(&self, other: &Self) -> bool {
        self.incarnation == other.incarnation && self.position.txid >= other.position.txid
    }
}

/// The databases that have pages, as of an entry of the log.
#[derive(Debug, Clone, Default)]
pub struct Committed {
    pub index: u64,
    pub databases: BTreeMap<DatabaseName, Version>,
    /// The next entry has records of files that the tree lacks. The other databases may be further, so a restored row could
    /// name a missing file (Rule 135).
    pub lacks_records: bool,
}

/// The leader puts no transaction into its log until all clones of this are dropped, or some milliseconds have passed.
pub type Pause = Arc<dyn Send + Sync>;

/// Blocks of the tree. This node keeps them for as long as the list lives.
pub struct BlockList {
    /// Each with the number of its publication. That is 0 if no file has used it yet.
    pub blocks: Vec<(i64, Block)>,
    /// Later blocks have higher ids, and later publications have higher numbers.
    pub last_number: i64,
    pub pin: Pin,
}

pub trait Cluster: Send + Sync {
    fn name(&self) -> String;

    /// Where the members listen.
    fn addresses(&self) -> Vec<String>;

    /// Whether somebody accepts connections at this address.
    fn is_listening(&self, address: &str) -> bool;

    /// Begins a pause, and returns when the transactions that were under way can be read, and the tree has all records.
    /// The pause may end early, so
    /// the positions that are read say whether it has worked.
    fn pause(&self) -> Pause;

    /// The last entry that this node has applied.
    fn index(&self) -> u64;

    /// What this node has applied.
    fn committed(&self) -> Committed;

    /// Milliseconds since 1970, by the clocks of the quorum as [`Cluster::compare_clocks`] last found them.
    fn now_ms(&self) -> i64;

    fn compare_clocks(&self) -> Result<(), BackupError>;

    /// Asks a quorum whether this node still leads, and waits until it has applied all that is committed. Returns the
    /// claims that they know.
    fn confirm(&self) -> Result<Claims, BackupError>;

    /// Generates a claim, and stores it on a quorum.
    fn new_claim(&self) -> Result<Claim, BackupError>;

    /// Adds to the claims of a quorum.
    fn store_claims(&self, claims: Claims) -> Result<(), BackupError>;

    /// Tracks from now on which pages of a database change.
    fn watch(&self, name: &DatabaseName) -> Result<Box<dyn Watch>, BackupError>;

    /// All blocks, or those that were published after a number. They include those of each state of the tree since
    /// `read_at`, which is a time since the machine's start. `None`: the tree has format 1.
    fn list_blocks(
        &self,
        published_after: Option<i64>,
        read_at: Duration,
    ) -> Result<Option<BlockList>, BackupError>;

    /// `None`: nobody provides the block, although the tree still has it.
    fn read_block(&self, block: &Block) -> Result<Option<Content>, BackupError>;

    /// The blocks that the files of a restored tree use, each with the number of its publication.
    fn blocks_of(&self, tree: &Path) -> std::io::Result<Vec<(i64, Block)>>;
}

pub trait Watch: Send {
    /// Begins a read transaction. Adds to `changed` the pages that have changed since the last call, also if it fails.
    /// `sums` takes the checksum of every page. `None`: the files were replaced, and need a new watch.
    fn read(
        &self,
        changed: &mut PageSet,
        sums: Option<&mut Vec<u64>>,
    ) -> Result<Option<Box<dyn Image + '_>>, BackupError>;
}

/// A read transaction. It ends when this is dropped.
pub trait Image {
    fn version(&self) -> Version;

    fn page(&self, pgno: u32, page: &mut Vec<u8>) -> Result<(), BackupError>;
}
