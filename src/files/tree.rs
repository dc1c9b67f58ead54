//! Reads and changes the tree.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::new_names::{NewName, NewNames};
use super::pool::Pool;
use super::recent::Recent;
use super::tables::{Format, Tables, now_ns};
use litefs_py_base::{DatabaseName, Position};
use litefs_py_blocks::{Block, Blocks, reserve_on};
use litefs_py_commit::AllDatabases;
use litefs_py_store::{OwnConnection, off_worker};

/// How long a change waits for its verdict. The kernel may keep a directory locked meanwhile.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the repair of a corrupt page may take, and how often the page is read meanwhile.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How many connections are kept, each with a cache of 2 MB; and how many statements each one keeps.
const IDLE_MAX: usize = 4;
const STATEMENTS_MAX: usize = 128;

pub struct Tree {
    pub databases: Arc<AllDatabases>,
    pub blocks: Arc<Blocks>,
    /// For reading blocks from the disk, and for making blocks of drafts.
    pub block_pool: Pool,
    pub name: DatabaseName,
    /// How long content stays after its last use.
    pub expiry: Duration,
    /// The directory for drafts and locks, which is on the disk of the data directory.
    pub folder: PathBuf,
    pub size_limit: Mutex<Option<SizeLimit>>,
    /// A transaction has found format 2. The format never goes back.
    has_blocks: AtomicBool,
    idle: Mutex<Vec<OwnConnection>>,
    pub(super) new_names: Mutex<NewNames>,
    pub(super) recent: Recent,
}

pub fn check_room(folder: &Path, bytes: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(folder).map_err(std::io::Error::from)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < bytes {
        let why =
            format!("{} needs {} MiB of free space; make room", folder.display(), bytes >> 20);
        return Err(FileError::refused(libc::ENOSPC, why));
    }
    Ok(())
}

/// Rule 52: content leaves this much of a disk to the log and the databases.
pub const CONTENT_RESERVE_BYTES: u64 = 512 << 20;

pub fn content_reserve_bytes(disk_bytes: u64) -> u64 {
    reserve_on(disk_bytes, CONTENT_RESERVE_BYTES)
}

/// Like [`check_room`], but a small disk keeps less.
pub fn check_reserve(folder: &Path, bytes: u64) -> Result<()> {
    let disk = rustix::fs::statvfs(folder).map_err(std::io::Error::from)?;
    check_room(folder, reserve_on(disk.f_blocks.saturating_mul(disk.f_frsize), bytes))
}

/// How large content may make the tree, and whose disk allows no more.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SizeLimit {
    pub bytes: u64,
    pub node: String,
}

impl Tree {
    pub fn new(
        databases: Arc<AllDatabases>,
        blocks: Arc<Blocks>,
        folder: PathBuf,
        expiry: Duration,
        new_names: NewNames,
    ) -> Self {
        Self {
            block_pool: Pool::new(&databases.shared().runtime),
            databases,
            blocks,
            expiry,
            has_blocks: AtomicBool::new(false),
            name: DatabaseName::of_tree(),
            folder,
            size_limit: Mutex::default(),
            idle: Mutex::default(),
            new_names: Mutex::new(new_names),
            recent: Recent::default(),
        }
    }

    pub fn node(&self) -> i64 {
        self.databases.shared().group.me().0.cast_signed()
    }

    pub fn position(&self) -> Position {
        self.databases.position_of(&self.name)
    }

    /// Whether anything was ever committed to the tree.
    pub fn exists(&self) -> bool {
        self.position() != Position::EMPTY
    }

    pub fn leads(&self) -> bool {
        self.databases.shared().group.leadership().borrow().ready
    }

    pub fn is_stopped(&self) -> bool {
        self.databases.shared().stopped.load(Ordering::Acquire)
    }

    /// The format that the last transaction has found.
    pub fn format(&self) -> Format {
        if self.has_blocks.load(Ordering::Acquire) { Format::Two } else { Format::One }
    }

    pub fn check_writable(&self) -> Result<()> {
        if self.databases.shared().is_read_only() {
            Err(FileError::Errno(libc::EROFS))
        } else {
            Ok(())
        }
    }

    /// Reads what this node shows.
    pub fn read<T>(&self, work: impl Fn(&Tables<'_>) -> Result<T>) -> Result<T> {
        let names = self.new_names.lock().list();
        off_worker(|| self.transaction(&names, &work, |_| (), Format::One)).map(|(value, ())| value)
    }

    /// The deadline of a change that is requested now.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.databases.shared().settings.now().commit_timeout
    }

    /// Runs `work` on the newest tree, and returns when a quorum has what it changed. It runs again if another node
    /// came first. A tree that grows must leave `reserve_bytes` of the disk free. Only the commit queue calls this.
    pub fn commit(
        &self,
        reserve_bytes: u64,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<()> {
        self.check_writable()?;
        let deadline = self.deadline();
        let work = |tables: &Tables<'_>| {
            tables.extend()?;
            work(tables).map(|()| tables.changed.take())
        };
        loop {
            let turn = self.databases.take_turn(&self.name, deadline)?;
            let take = |connection: &mut OwnConnection| {
                connection.has_written().then(|| connection.take_transaction())
            };
            let is_new = self.position() == Position::EMPTY;
            let knows_blocks = is_new && self.databases.members_without_blocks()?.0.is_empty();
            let new_format = if knows_blocks { Format::Two } else { Format::One };
            let names = self.new_names.lock().list();
            let (mut keys, written) = self.transaction(&names, &work, take, new_format)?;
            let Some(transaction) = written else {
                self.new_names.lock().settle(&names);
                return Ok(());
            };
            let Some(transaction) = transaction else { continue };
            if transaction.grows {
                check_reserve(&self.folder, reserve_bytes)?;
            }
            if transaction.grows && reserve_bytes >= CONTENT_RESERVE_BYTES {
                self.check_size(transaction.pages)?;
            }
            if transaction.incarnation.is_none() {
                self.check_members()?;
            }
            keys.sort_unstable();
            keys.dedup();
            if self.databases.commit_own(&self.name, turn, &transaction, keys, VERDICT_TIMEOUT)? {
                self.new_names.lock().settle(&names);
                return Ok(());
            }
        }
    }

    /// Rule 52.
    fn check_size(&self, pages: u32) -> Result<()> {
        let page_bytes = self.databases.find(&self.name).map_or(0, |tree| tree.store().page_size());
        match &*self.size_limit.lock() {
            Some(SizeLimit { bytes, node })
                if u64::from(pages) * u64::from(page_bytes) > *bytes =>
            {
                let why = format!(
                    "the disk of {node} has room for only {} MiB of files; remove some, or make room there",
                    bytes >> 20
                );
                Err(FileError::refused(libc::ENOSPC, why))
            }
            _ => Ok(()),
        }
    }

    /// An earlier version cannot read a log that has the tree.
    fn check_members(&self) -> Result<()> {
        match self.databases.member_without_files()? {
            None => Ok(()),
            Some(node) => Err(FileError::refused(
                libc::EPERM,
                format!("{node} runs a version without mount.files; upgrade it first"),
            )),
        }
    }

    /// Shows a transaction the names that are not committed yet. One that is refused is left out, and the publication of
    /// its draft reports that.
    fn insert_new_names(&self, tables: &mut Tables<'_>, names: &[NewName]) -> Result<()> {
        let me = self.databases.shared().group.me();
        let epoch_at = |path: &[u8]| Some(self.grant_of(path).filter(|it| it.node == me)?.epoch);
        names.iter().try_for_each(|name| match name.insert(tables, epoch_at) {
            Err(FileError::Errno(_) | FileError::Refused { .. }) => Ok(()),
            inserted => inserted,
        })
    }

    /// One transaction of SQLite. What it writes is lost, unless `take` takes it. If there is no tree yet, `work` finds
    /// an empty one of `new_format`.
    fn transaction<T, W>(
        &self,
        new_names: &[NewName],
        work: &dyn Fn(&Tables<'_>) -> Result<T>,
        take: fn(&mut OwnConnection) -> W,
        new_format: Format,
    ) -> Result<(T, W)> {
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        loop {
            let idle = self.idle.lock().pop();
            let mut connection = idle.map_or_else(OwnConnection::open, Ok)?;
            connection.sql.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
            let exists = self.databases.begin_own(&self.name, &mut connection)?;
            let read_block = |block: &Block, index| self.blocks.read_piece(block, index);
            let mut tables = Tables::new(&connection.sql, self.node(), now_ns());
            (tables.read_block, tables.expiry_ns) = (&read_block, self.expiry.as_nanos() as i64);
            let done = tables.run("BEGIN", []).and_then(|_| {
                if exists { tables.check_format() } else { tables.create(new_format) }?;
                if exists && tables.has_blocks() {
                    self.has_blocks.store(true, Ordering::Release);
                }
                self.insert_new_names(&mut tables, new_names)?;
                let value = work(&tables)?;
                tables.run("COMMIT", []).map(|_| value)
            });
            let is_reusable = exists && (done.is_ok() || tables.run("ROLLBACK", []).is_ok());
            let done = done.map(|value| (value, take(&mut connection)));
            if self.databases.end_own(&self.name, &mut connection) && Instant::now() < deadline {
                std::thread::sleep(REPAIR_POLL_INTERVAL);
                continue;
            }
            let mut idle = self.idle.lock();
            if is_reusable && idle.len() < IDLE_MAX {
                idle.push(connection);
            }
            return done;
        }
    }
}
