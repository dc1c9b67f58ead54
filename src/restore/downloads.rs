//! Downloads databases and large files into a workspace, in parallel, and checks them.
//!
//! Each block is written straight to its places in the copies of the files. What an earlier attempt has left counts only
//! if it has the right checksum, so nothing has to be synced or recorded for a restore to resume.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::THREADS;
use super::contents::{Contents, Item, JOURNALS, is_sqlite_file, journal_suffix};
use super::error::{Damage, Result, cannot};
use super::progress::Progress;
use super::source::{Source, unless_damaged};
use super::workspace::{Workspace, name_for, remove};
use litefs_py_backup::{Plan, check_room, read_block};
use litefs_py_base::SQLITE_MAGIC;
use litefs_py_base::parallel::in_parallel;
use litefs_py_blocks::{Block, BlockId};
use litefs_py_files::{Entry, Extent};
use litefs_py_store::{beside, read_or_zeros};

/// The moment at which the backup has what a restore has replaced.
#[derive(Debug, Clone, Copy)]
pub struct UndoPoint {
    /// The entry of the log, which names the state in any target.
    pub entry: u64,
    pub time_ms: i64,
}

#[derive(Default)]
pub struct Outcome {
    /// A restore to this point undoes this one.
    pub undo: Option<UndoPoint>,
    /// The positions that databases had, if the backup has them.
    pub undo_positions: BTreeMap<PathBuf, String>,
    pub resumed_bytes: u64,
    /// How many files and databases were written.
    pub written: usize,
    /// How many files and databases were created after the restored state. They are removed if the options say so.
    pub later: usize,
    pub skipped: Damage,
}

enum Job<'a> {
    Database(&'a Plan, PathBuf),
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
            Self::Block(_, places) => places.iter().map(|(copy, _)| copy).collect(),
        }
    }

    /// Returns how many bytes an earlier attempt had restored, or the damage.
    fn run(&self, source: &Source, progress: &Progress) -> Result<Result<u64, String>> {
        let (block, places) = match self {
            Self::Database(plan, copy) => {
                return unless_damaged(source.download(plan, copy, progress));
            }
            Self::Block(block, places) => (block, places),
        };
        let is_there = places.iter().all(|(copy, extent)| {
            File::open(copy).is_ok_and(|file| {
                has_data(&file, extent.offset..extent.end())
                    && extent
                        .read_from(&file)
                        .is_ok_and(|bytes| extent.proves(&bytes) == Some(true))
            })
        });
        if !is_there {
            let content = match unless_damaged(read_block(&source.target, block))? {
                Ok(content) => content,
                Err(why) => return Ok(Err(why)),
            };
            for (copy, extent) in places {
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

pub struct Downloads<'a> {
    source: &'a Source,
    contents: &'a Contents,
    directory: PathBuf,
    /// The copy of each database, and of each file that has blocks. Hard links share one. Other files are in the tree.
    copies: BTreeMap<&'a Path, PathBuf>,
    pub damage: Damage,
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

    pub fn copy(&self, path: &Path) -> Option<&Path> {
        self.copies.get(path).map(PathBuf::as_path)
    }

    /// Downloads the wanted items, except those of an earlier call. Afterwards they need the target no more. The disk
    /// must have room for `more_bytes` too.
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
                        // Nothing checks the holes of a copy, so they are part of its name.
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
        self.source.accept(&self.damage)
    }

    /// An earlier attempt may have been for another time. A database's bookmark has its name and an extension.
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

    /// Writes the parts of these copies that are in the tree, and returns the jobs for the rest.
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
        Ok(blocks.into_values().map(|(block, places)| Job::Block(block, places)).collect())
    }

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

    pub fn is_sqlite_file(&self, path: &Path, entry: &Entry) -> Result<bool> {
        let Some(copy) = self.copy(path) else {
            return Ok(is_sqlite_file(self.contents.tree_copy()?, entry)?);
        };
        let mut begin = [0; SQLITE_MAGIC.len()];
        let read = File::open(copy).and_then(|file| read_or_zeros(&file, &mut begin, 0));
        read.map_err(cannot("read", copy))?;
        Ok(begin == *SQLITE_MAGIC)
    }

    /// Writes the content of a downloaded file or symbolic link under a free name, in a private directory.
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
        // Dropping the file would hide an error of its close, and on the mount that is what publishes it.
        file.set_len(entry.size).and_then(|()| file.sync_all()).map_err(failed)
    }
}

pub fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all()).map_err(cannot("write", path))
}
