//! Downloads the databases and the large files of a restore into a local workspace, in parallel, and checks them.
//!
//! The cluster keeps its directories and ordinary files in one database, the *tree*, which [`Contents`] has downloaded
//! already. A file's content is a list of *extents*. Each lies either in the tree, or in a *block*, a separate object
//! of up to 4 MiB in the backup. Only databases and files with blocks get a local *copy* here.
//!
//! Each block is written straight to its offsets in the copies. What an earlier attempt has left counts only if it has
//! the right checksum, so nothing has to be synced or recorded for a restore to resume.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::THREADS;
use super::contents::{Contents, Item, JOURNALS, is_sqlite_file, journal_suffix};
use super::error::{Damage, Result, cannot};
use super::source::{Progress, Source, unless_damaged};
use super::workspace::{Workspace, name_for, remove};
use litefs_py_backup::{Plan, check_room, read_block};
use litefs_py_base::SQLITE_MAGIC;
use litefs_py_base::parallel::in_parallel;
use litefs_py_blocks::{Block, BlockId};
use litefs_py_files::{Entry, Extent};
use litefs_py_store::{beside, read_or_zeros};

/// The restore point at which the backup has the data that a restore has replaced.
#[derive(Debug, Clone, Copy)]
pub struct UndoPoint {
    /// The index in the Raft log, which identifies the state in any target of the backup.
    pub entry: u64,
    pub time_ms: i64,
}

/// What a restore has done.
#[derive(Default)]
pub struct Outcome {
    /// A restore to this point undoes this one.
    pub undo: Option<UndoPoint>,
    /// The positions that the replaced databases had, for those whose state the backup has.
    pub undo_positions: BTreeMap<PathBuf, String>,
    /// How many bytes an earlier attempt had downloaded already.
    pub resumed_bytes: u64,
    /// How many files and databases were written.
    pub written: usize,
    /// How many files and databases were created after the restored state. They are removed if the options say so.
    pub later: usize,
    /// The paths that were left out because their backup is damaged.
    pub skipped: Damage,
}

/// One download, for one thread.
enum Job<'a> {
    /// A database, with the path of its copy.
    Database(&'a Plan, PathBuf),
    /// A block, with each copy and extent that needs it.
    Block(Block, Vec<(PathBuf, Extent)>),
}

impl Job<'_> {
    fn bytes(&self) -> u64 {
        match self {
            Self::Database(plan, _) => plan.bytes(),
            Self::Block(block, _) => block.bytes,
        }
    }

    fn copies(&self) -> Vec<&PathBuf> {
        match self {
            Self::Database(_, copy) => vec![copy],
            Self::Block(_, uses) => uses.iter().map(|(copy, _)| copy).collect(),
        }
    }

    /// Downloads into the copies. The inner result is the number of bytes that an earlier attempt had left, or a
    /// description of damage in the backup. The outer error ends the restore.
    fn run(&self, source: &Source, progress: &Progress) -> Result<Result<u64, String>> {
        let (block, uses) = match self {
            Self::Database(plan, copy) => {
                return unless_damaged(source.download(plan, copy, progress));
            }
            Self::Block(block, uses) => (block, uses),
        };
        let is_there = uses.iter().all(|(copy, extent)| {
            File::open(copy).is_ok_and(|file| {
                has_data(&file, extent.offset..extent.end())
                    && extent
                        .read_from(&file)
                        .is_ok_and(|bytes| extent.matches_block_hash(&bytes) == Some(true))
            })
        });
        if !is_there {
            let content = match unless_damaged(read_block(&source.target, block))? {
                Ok(content) => content,
                Err(why) => return Ok(Err(why)),
            };
            for (copy, extent) in uses {
                let file = File::options().write(true).open(copy);
                file.and_then(|file| file.write_all_at(&extent.cut_from(&content), extent.offset))
                    .map_err(cannot("write", copy))?;
            }
        }
        progress.add(block.bytes);
        Ok(Ok(if is_there { block.bytes } else { 0 }))
    }
}

/// Whether a range of a file may be anything but a hole (lseek(2)).
pub fn has_data(file: &File, range: std::ops::Range<u64>) -> bool {
    !range.is_empty()
        && match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(range.start)) {
            Ok(offset) => offset < range.end,
            Err(error) => error != rustix::io::Errno::NXIO,
        }
}

/// The local copies that one restore has downloaded.
pub struct Downloads<'a> {
    source: &'a Source,
    contents: &'a Contents,
    directory: PathBuf,
    /// The copy of each database and of each file that has blocks, by its path on the mount. Hard links share one.
    copies: BTreeMap<&'a Path, PathBuf>,
    /// The paths that cannot be restored.
    pub damage: Damage,
    /// How many bytes an earlier attempt had downloaded already.
    pub resumed_bytes: u64,
}

impl<'a> Downloads<'a> {
    pub fn new(source: &'a Source, contents: &'a Contents, workspace: &Workspace) -> Self {
        let directory = workspace.path().join("downloads");
        Self {
            source,
            contents,
            directory,
            copies: BTreeMap::new(),
            damage: Damage::new(),
            resumed_bytes: 0,
        }
    }

    /// The local copy of a path, or `None` if it has not been fetched or needs none.
    pub fn copy(&self, path: &Path) -> Option<&Path> {
        self.copies.get(path).map(PathBuf::as_path)
    }

    /// Downloads the wanted items, except those of an earlier call, so that writing them needs no further request.
    /// Fails if the disk lacks room for them and `more_bytes`, and on damage unless the user has chosen to skip that.
    pub fn fetch(&mut self, is_wanted: impl Fn(&Path) -> bool, more_bytes: u64) -> Result<()> {
        let mut jobs = Vec::new();
        let mut files = BTreeMap::new();
        let mut sizes = BTreeMap::new();
        for (path, item) in &self.contents.items {
            match item {
                Item::Damaged(why) => _ = self.damage.insert(path.clone(), why.clone()),
                _ if !is_wanted(path) || self.copies.contains_key(path.as_path()) => {}
                Item::Database(name, plan, _) => {
                    let copy = self.directory.join(name_for(&name.as_str()));
                    sizes.insert(copy.clone(), plan.bytes());
                    jobs.push(Job::Database(plan, copy.clone()));
                    self.copies.insert(path, copy);
                }
                Item::Entry(entry) => {
                    let extents = self.contents.tree_copy()?.extents(entry)?;
                    if extents.iter().any(|extent| extent.block.is_some()) {
                        // No checksum covers the holes of a copy. So its name depends on them, and a copy with other
                        // holes is not reused.
                        let ranges: Vec<_> =
                            extents.iter().map(|extent| (extent.offset, extent.len)).collect();
                        let copy = self.directory.join(name_for(&(entry.id, ranges)));
                        sizes.insert(copy.clone(), extents.iter().map(|extent| extent.len).sum());
                        files.insert(copy.clone(), (entry.size, extents));
                        self.copies.insert(path, copy);
                    }
                }
                Item::ImpliedDirectory => {}
            }
        }
        self.remove_unused().map_err(cannot("use", &self.directory))?;
        let there = |copy: &Path| copy.metadata().map_or(0, |found| found.blocks() * 512);
        let needed: u64 = sizes.iter().map(|(copy, bytes)| bytes.saturating_sub(there(copy))).sum();
        check_room(&self.directory, needed + more_bytes)?;
        jobs.extend(self.begin_files(files)?);
        self.run(&jobs)?;
        self.source.check_damage(&self.damage)
    }

    /// Removes the copies that an earlier attempt for another time has left. The bookmark from which a database's
    /// download resumes has the name of the copy with an extension, and stays.
    fn remove_unused(&self) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let used: BTreeSet<_> = self.copies.values().collect();
        for found in fs::read_dir(&self.directory)? {
            let path = found?.path();
            if !used.contains(&path.with_extension("")) {
                remove(&path)?;
            }
        }
        Ok(())
    }

    /// Creates these copies, each given with its size and extents, and writes the extents that are in the tree. Returns
    /// the jobs for the blocks.
    fn begin_files(&self, files: BTreeMap<PathBuf, (u64, Vec<Extent>)>) -> Result<Vec<Job<'a>>> {
        let mut blocks = BTreeMap::<BlockId, _>::new();
        for (copy, (size, extents)) in files {
            let failed = cannot("write", &copy);
            let file = File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(&copy)
                .map_err(&failed)?;
            file.set_len(size).map_err(&failed)?;
            for extent in extents {
                if let Some(block) = extent.block {
                    blocks
                        .entry(block.id)
                        .or_insert((block, Vec::new()))
                        .1
                        .push((copy.clone(), extent));
                } else {
                    let bytes = self.contents.tree_copy()?.read(&extent)?;
                    file.write_all_at(&bytes, extent.offset).map_err(&failed)?;
                }
            }
        }
        Ok(blocks.into_values().map(|(block, uses)| Job::Block(block, uses)).collect())
    }

    /// Runs the jobs in parallel, and records the paths that damage affects.
    fn run(&mut self, jobs: &[Job<'_>]) -> Result<()> {
        let source = self.source;
        let mut damaged = BTreeMap::new();
        let progress = source.progress("downloading", jobs.iter().map(Job::bytes).sum());
        for (job, outcome) in
            jobs.iter().zip(in_parallel(THREADS, jobs, |job| job.run(source, &progress))?)
        {
            match outcome {
                Ok(bytes) => self.resumed_bytes += bytes,
                Err(why) => {
                    damaged.extend(job.copies().into_iter().map(|copy| (copy, why.clone())));
                }
            }
        }
        for (path, copy) in &self.copies {
            let Some(why) = damaged.get(copy) else { continue };
            // An SQLite file and its journals are only right together.
            let base = path.to_str().and_then(|text| text.strip_suffix(journal_suffix(path)));
            let base = base.map_or(*path, Path::new);
            let group = JOURNALS.into_iter().chain([""]).map(|suffix| beside(base, suffix));
            let group = group.filter(|other| other == path || self.contents.file(other).is_some());
            self.damage.extend(group.map(|path| (path, why.clone())));
        }
        Ok(())
    }

    /// Makes the copies durable.
    pub fn sync(&self) -> Result<()> {
        let sound = self.copies.iter().filter(|(path, _)| !self.damage.contains_key(**path));
        let copies: Vec<_> = sound.map(|(_, copy)| copy).collect();
        in_parallel(THREADS, &copies, |copy| sync(copy)).map(drop)
    }

    /// Whether an ordinary file begins with SQLite's magic string.
    pub fn is_sqlite_file(&self, path: &Path, entry: &Entry) -> Result<bool> {
        let Some(copy) = self.copy(path) else {
            return Ok(is_sqlite_file(self.contents.tree_copy()?, entry)?);
        };
        let mut begin = [0; SQLITE_MAGIC.len()];
        let read = File::open(copy).and_then(|file| read_or_zeros(&file, &mut begin, 0));
        read.map_err(cannot("read", copy))?;
        Ok(begin == *SQLITE_MAGIC)
    }

    /// Creates the file or symbolic link `to` with the content of `path`, from its copy or from the tree. `to` has to
    /// be a free name in a private directory.
    pub fn write(&self, path: &Path, entry: &Entry, to: &Path, progress: &Progress) -> Result<()> {
        let tree = self.contents.tree_copy()?;
        let failed = cannot("write", path);
        if !entry.is_file() {
            return std::os::unix::fs::symlink(tree.link_target(entry)?, to).map_err(failed);
        }
        let copy = self.copy(path).map(File::open).transpose().map_err(&failed)?;
        let file = File::create_new(to).map_err(&failed)?;
        for extent in tree.extents(entry)? {
            let bytes = match &copy {
                Some(copy) => extent.read_from(copy).map_err(&failed)?,
                None => tree.read(&extent)?,
            };
            file.write_all_at(&bytes, extent.offset).map_err(&failed)?;
            progress.add(extent.len);
        }
        // On the mount, closing a file replicates it, and dropping the `File` would hide an error of that.
        file.set_len(entry.size).and_then(|()| file.sync_all()).map_err(failed)
    }
}

pub fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all()).map_err(cannot("write", path))
}
