//! A cluster as one of its leaders sees it. A leader that was replaced hears nothing new.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;

use super::storage::Memory;
use crate::{
    BackupClaim, BackupClaims, BackupError, BlockList, ChangeTracker, Cluster, CommittedVersions,
    DatabaseVersion, PauseGuard, ReadTransaction, agreed_offset_ms,
};
use litefs_py_base::{Checksum, DatabaseName, Incarnation, Position, Txid};
use litefs_py_blocks::{Block, Content};
use litefs_py_logic::ltx::page_checksum;
use litefs_py_store::PageSet;

const PAGE_SIZE: u32 = 512;

#[derive(Clone)]
pub struct Database {
    version: DatabaseVersion,
    /// Each page is made of one number.
    pages: Vec<i64>,
}

/// The size of the pages that cannot be compressed.
pub const NOISY_PAGE_SIZE: u32 = 4096;

static NOISE: LazyLock<Vec<u8>> =
    LazyLock::new(|| rand::random_iter().take(NOISY_PAGE_SIZE as usize - 8).collect());

fn page(number: i64, page_size: u32) -> Vec<u8> {
    match page_size {
        NOISY_PAGE_SIZE => [&number.to_be_bytes(), &NOISE[..]].concat(),
        _ => number.to_be_bytes().repeat(page_size as usize / 8),
    }
}

fn sums(pages: &[i64], page_size: u32) -> impl Iterator<Item = Checksum> {
    (1..).zip(pages).map(move |(pgno, number)| page_checksum(pgno, &page(*number, page_size)))
}

#[derive(Clone, Default)]
pub struct View {
    pub index: u64,
    pub databases: BTreeMap<DatabaseName, Database>,
    /// The blocks of the tree. The id of each is also the number of its publication.
    pub blocks: Vec<(Block, Content)>,
    /// No node has any of them.
    pub are_blocks_lost: bool,
    /// The log has records that the tree lacks.
    pub lacks_records: bool,
    pub claims: BackupClaims,
    pub is_replaced: bool,
    /// What the cluster had when this leader was elected, unless it was started from copied disks.
    pub at_election: Option<CommittedVersions>,
    /// The blocks of each state that the tree has had, by its checksum.
    pub blocks_by_tree: BTreeMap<Checksum, Vec<Block>>,
    /// How wrong this leader's clock is, and those of the two other nodes.
    pub skews_ms: [i64; 3],
    offset_ms: i64,
}

impl View {
    /// One transaction: it gives the database this size, and changes a page.
    pub fn write(&mut self, name: &DatabaseName, size: u32, number: i64) {
        let at = (self.index as usize + 1) % size as usize;
        self.write_pages(name, (size, PAGE_SIZE), &[at], number);
    }

    /// The same for several pages. The size of a page counts only for a new database.
    pub fn write_pages(
        &mut self,
        name: &DatabaseName,
        (size, page_size): (u32, u32),
        changed: &[usize],
        number: i64,
    ) {
        self.index += 1;
        let version = DatabaseVersion {
            incarnation: Incarnation(self.index),
            position: Position::EMPTY,
            page_size,
            pages: 0,
        };
        let Database { version, pages } =
            self.databases.entry(name.clone()).or_insert(Database { version, pages: Vec::new() });
        pages.resize(size as usize, 0);
        for at in changed {
            pages[*at] = number;
        }
        let checksum = sums(pages, version.page_size).fold(Checksum(0), Checksum::toggle);
        (version.position, version.pages) =
            (Position { txid: Txid(version.position.txid.0 + 1), checksum }, size);
    }
}

#[derive(Clone)]
pub struct Node {
    pub view: Arc<Mutex<View>>,
    pub clock_ms: Arc<AtomicI64>,
    pub storage: Arc<Memory>,
}

impl Cluster for Node {
    fn name(&self) -> String {
        "app".into()
    }

    fn addresses(&self) -> Vec<String> {
        Vec::new()
    }

    fn is_listening(&self, _: &str) -> bool {
        false
    }

    fn pause(&self) -> PauseGuard {
        Arc::new(())
    }

    fn index(&self) -> u64 {
        self.view.lock().index
    }

    fn committed(&self) -> CommittedVersions {
        let view = self.view.lock();
        let databases =
            view.databases.iter().map(|(name, database)| (name.clone(), database.version));
        CommittedVersions {
            index: view.index,
            databases: databases.collect(),
            tree_is_behind_log: view.lacks_records,
        }
    }

    fn versions_at_election(&self, term: u64) -> Option<BTreeMap<DatabaseName, DatabaseVersion>> {
        let at_election = self.view.lock().at_election.clone()?;
        (term < at_election.index).then_some(at_election.databases)
    }

    fn now_ms(&self) -> i64 {
        let view = self.view.lock();
        self.clock_ms.load(Ordering::Relaxed) + view.skews_ms[0] + view.offset_ms
    }

    fn compare_clocks(&self) -> Result<(), BackupError> {
        let mut view = self.view.lock();
        let [own, second, third] = view.skews_ms;
        view.offset_ms =
            agreed_offset_ms(&[second - own, third - own], 3).ok_or(BackupError::ClocksApart)?;
        Ok(())
    }

    fn confirm_and_read_claims(&self) -> Result<BackupClaims, BackupError> {
        let view = self.view.lock();
        if view.is_replaced {
            Err(BackupError::NoQuorum("replaced".into()))
        } else {
            Ok(view.claims.clone())
        }
    }

    fn new_claim(&self) -> Result<BackupClaim, BackupError> {
        let claim = BackupClaim { term: self.index(), random: rand::random() };
        self.store_claims(BackupClaims::from_claim(claim)).map(|()| claim)
    }

    fn store_claims(&self, claims: BackupClaims) -> Result<(), BackupError> {
        self.view.lock().claims.merge(&claims);
        Ok(())
    }

    fn list_blocks(
        &self,
        after: Option<i64>,
        _: Duration,
    ) -> Result<Option<BlockList>, BackupError> {
        let view = self.view.lock();
        let wanted = view.blocks.iter().filter(|(block, _)| Some(block.id) > after);
        let blocks: Vec<_> = wanted.map(|(block, _)| (block.id, *block)).collect();
        let pin = Arc::new(blocks.iter().map(|(id, _)| *id).collect());
        Ok(Some(BlockList { blocks, last_number: view.index.cast_signed(), pin }))
    }

    fn read_block(&self, block: &Block) -> Result<Option<Content>, BackupError> {
        let view = self.view.lock();
        let found = view.blocks.iter().find(|(one, _)| one == block && !view.are_blocks_lost);
        Ok(found.map(|(_, content)| content.clone()))
    }

    fn blocks_of(&self, tree: &Path) -> std::io::Result<Vec<(i64, Block)>> {
        let bytes = std::fs::read(tree)?;
        let sums = (1..)
            .zip(bytes.chunks(PAGE_SIZE as usize))
            .map(|(pgno, page)| page_checksum(pgno, page));
        let view = self.view.lock();
        let blocks = view.blocks_by_tree.get(&sums.fold(Checksum(0), Checksum::toggle));
        Ok(blocks.into_iter().flatten().map(|block| (block.id, *block)).collect())
    }

    fn watch(&self, name: &DatabaseName) -> Result<Box<dyn ChangeTracker>, BackupError> {
        Ok(Box::new(Watched { node: self.clone(), name: name.clone(), seen: Mutex::default() }))
    }
}

struct Watched {
    node: Node,
    name: DatabaseName,
    seen: Mutex<Vec<i64>>,
}

impl ChangeTracker for Watched {
    fn read(
        &self,
        changed: &mut PageSet,
        all: Option<&mut Vec<u64>>,
    ) -> Result<Option<Box<dyn ReadTransaction + '_>>, BackupError> {
        let Some(database) = self.node.view.lock().databases.get(&self.name).cloned() else {
            return Ok(None);
        };
        let seen = std::mem::replace(&mut *self.seen.lock(), database.pages.clone());
        for at in (0..database.pages.len()).filter(|at| seen.get(*at) != database.pages.get(*at)) {
            changed.insert(at as u32 + 1);
        }
        if let Some(all) = all {
            all.extend(sums(&database.pages, database.version.page_size).map(|sum| sum.0));
        }
        Ok(Some(Box::new(Reading { database, _reader: Arc::clone(&self.node.storage.readers) })))
    }
}

struct Reading {
    database: Database,
    _reader: Arc<()>,
}

impl ReadTransaction for Reading {
    fn version(&self) -> DatabaseVersion {
        self.database.version
    }

    fn page(&self, pgno: u32, into: &mut Vec<u8>) -> Result<(), BackupError> {
        *into = page(self.database.pages[pgno as usize - 1], self.database.version.page_size);
        Ok(())
    }
}
