//! Downloads the databases and the large files of a restore into a local workspace, in parallel, and checks them.
//!
//! The cluster keeps its directories and ordinary files in one database, the *tree*, which [`Contents`] has downloaded
//! already. A file's content is a list of *extents*. Each lies either in the tree, or in a *block*, a separate object
//! of up to 4 MiB in the backup. Only databases and files with blocks get a local *copy* here.
//!
//! Each block is written straight to its offsets in the copies. An interrupted restore resumes with the copies that it
//! has left. It trusts their data only if that has the right checksum, so nothing has to be synced or recorded
//! meanwhile.
//!
//! [`Downloads::fetch`] is the entry point. *Damage* means that an object of the backup is missing or corrupt. It
//! affects only the paths that need that object, and the user may choose to restore the rest.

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

/// The restore point at which the backup has the data that a restore has replaced. Restoring it undoes that restore.
#[derive(Debug, Clone, Copy)]
pub struct UndoPoint {
    /// The index of the point's entry in the Raft log. Unlike the time, it is the same in each bucket or directory that
    /// has the backup.
    pub entry: u64,
    pub time_ms: i64,
}

/// What a restore has done.
#[derive(Default)]
pub struct Outcome {
    /// A restore to this point undoes this one.
    pub undo: Option<UndoPoint>,
    /// The position (transaction id and checksum) that each replaced database had, if the backup has that state.
    pub undo_positions: BTreeMap<PathBuf, String>,
    /// How many bytes an earlier attempt had downloaded already.
    pub resumed_bytes: u64,
    /// How many files and databases were written.
    pub written: usize,
    /// How many files and databases the destination had that the restored state lacks. A restore in place may have
    /// removed them.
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

    /// The local copies into which this job writes.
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
        // The download is not needed if an earlier attempt has written the block into each copy.
        let is_already_written = uses.iter().all(|(copy, extent)| has_whole_block(copy, extent));
        if !is_already_written {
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
        Ok(Ok(if is_already_written { block.bytes } else { 0 }))
    }
}

/// Whether the file `copy` is known to have the data of this extent, by the hash of the extent's block. The hash cannot
/// tell for an extent that is only a part of its block, so the result is then `false`.
fn has_whole_block(copy: &Path, extent: &Extent) -> bool {
    let Ok(file) = File::open(copy) else { return false };
    has_data(&file, extent.offset..extent.end())
        && extent
            .read_from(&file)
            .is_ok_and(|bytes| extent.matches_block_hash(&bytes) == Some(true))
}

/// Whether a range of a file may have data, which means that it is not known to be a hole. `SEEK_DATA` fails with
/// `ENXIO` if no data follows (lseek(2)), and any other error leaves the question open.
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
    /// The directory of the copies.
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
    pub fn local_copy(&self, path: &Path) -> Option<&Path> {
        self.copies.get(path).map(PathBuf::as_path)
    }

    /// Downloads the wanted items that no earlier call has downloaded. Restoring them then needs no further request to
    /// the backup.
    ///
    /// This fails if the disk lacks room for the downloads and `extra_bytes` more. It also fails on damage, unless the
    /// user has chosen to skip damaged paths.
    pub fn fetch(&mut self, is_wanted: impl Fn(&Path) -> bool, extra_bytes: u64) -> Result<()> {
        // Choose a copy for each item that needs one. Both maps have the path of the copy as their key.
        let mut jobs = Vec::new();
        let mut large_files = BTreeMap::new();
        let mut data_bytes = BTreeMap::new();
        for (path, item) in &self.contents.items {
            match item {
                // This arm comes first, so damage that is already known is recorded whether the path is wanted or not.
                Item::Damaged(why) => _ = self.damage.insert(path.clone(), why.clone()),
                _ if !is_wanted(path) || self.copies.contains_key(path.as_path()) => {}
                Item::Database(name, plan, _) => {
                    // `name_for` makes a file name by hashing, so each attempt gets the same one.
                    let copy = self.directory.join(name_for(&name.as_str()));
                    data_bytes.insert(copy.clone(), plan.bytes());
                    jobs.push(Job::Database(plan, copy.clone()));
                    self.copies.insert(path, copy);
                }
                Item::Entry(entry) => {
                    let extents = self.contents.tree_copy()?.extents(entry)?;
                    if extents.iter().any(|extent| extent.block.is_some()) {
                        // No checksum covers the holes between the extents. An earlier attempt for another state may
                        // have left data there. So the ranges go into the name, and such a copy is not reused.
                        let ranges: Vec<_> =
                            extents.iter().map(|extent| (extent.offset, extent.len)).collect();
                        let copy = self.directory.join(name_for(&(entry.id, ranges)));
                        data_bytes
                            .insert(copy.clone(), extents.iter().map(|extent| extent.len).sum());
                        large_files.insert(copy.clone(), (entry.size, extents));
                        self.copies.insert(path, copy);
                    }
                }
                Item::ImpliedDirectory => {}
            }
        }

        // Check the room, less what earlier attempts have allocated. `blocks` counts in units of 512 bytes (stat(2)).
        self.remove_unused().map_err(cannot("use", &self.directory))?;
        let allocated = |copy: &Path| copy.metadata().map_or(0, |metadata| metadata.blocks() * 512);
        let needed: u64 =
            data_bytes.iter().map(|(copy, bytes)| bytes.saturating_sub(allocated(copy))).sum();
        check_room(&self.directory, needed + extra_bytes)?;

        jobs.extend(self.create_file_copies(large_files)?);
        self.run(&jobs)?;
        self.source.check_damage(&self.damage)
    }

    /// Removes the copies that this restore does not use, which an earlier attempt for another state has left.
    fn remove_unused(&self) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let used: BTreeSet<_> = self.copies.values().collect();
        for directory_entry in fs::read_dir(&self.directory)? {
            let path = directory_entry?.path();
            // The download of a database records its progress in a file with the name of the copy and an extension. That
            // file stays with its copy.
            if !used.contains(&path.with_extension("")) {
                remove(&path)?;
            }
        }
        Ok(())
    }

    /// Creates these copies, each given with its size and extents, and writes the extents that are in the tree. Returns
    /// the jobs for the blocks.
    fn create_file_copies(
        &self,
        files: BTreeMap<PathBuf, (u64, Vec<Extent>)>,
    ) -> Result<Vec<Job<'a>>> {
        // Several extents can use the same block, which is downloaded only once.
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
                    let (_, uses) = blocks.entry(block.id).or_insert((block, Vec::new()));
                    uses.push((copy.clone(), extent));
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
        let mut damaged_copies = BTreeMap::new();
        let progress = source.progress("downloading", jobs.iter().map(Job::bytes).sum());
        let outcomes = in_parallel(THREADS, jobs, |job| job.run(source, &progress))?;
        for (job, outcome) in jobs.iter().zip(outcomes) {
            match outcome {
                Ok(bytes) => self.resumed_bytes += bytes,
                Err(why) => {
                    damaged_copies.extend(job.copies().into_iter().map(|copy| (copy, why.clone())));
                }
            }
        }

        // Record the paths of the damaged copies. A SQLite file and its journals (`-wal`, `-journal`) are only
        // consistent together. So if one of the three is damaged, the other two count as damaged too, where they exist.
        for (path, copy) in &self.copies {
            let Some(why) = damaged_copies.get(copy) else { continue };
            let without_suffix =
                path.to_str().and_then(|text| text.strip_suffix(journal_suffix(path)));
            let main_file = without_suffix.map_or(*path, Path::new);
            for suffix in JOURNALS.into_iter().chain([""]) {
                let related = beside(main_file, suffix);
                if related == *path || self.contents.file(&related).is_some() {
                    self.damage.insert(related, why.clone());
                }
            }
        }
        Ok(())
    }

    /// Makes the copies durable.
    pub fn sync(&self) -> Result<()> {
        let undamaged = self.copies.iter().filter(|(path, _)| !self.damage.contains_key(**path));
        let copies: Vec<_> = undamaged.map(|(_, copy)| copy).collect();
        in_parallel(THREADS, &copies, |copy| sync(copy)).map(drop)
    }

    /// Whether an ordinary file begins with SQLite's magic string.
    pub fn is_sqlite_file(&self, path: &Path, entry: &Entry) -> Result<bool> {
        let Some(copy) = self.local_copy(path) else {
            return Ok(is_sqlite_file(self.contents.tree_copy()?, entry)?);
        };
        let mut first_bytes = [0; SQLITE_MAGIC.len()];
        let read = File::open(copy).and_then(|file| read_or_zeros(&file, &mut first_bytes, 0));
        read.map_err(cannot("read", copy))?;
        Ok(first_bytes == *SQLITE_MAGIC)
    }

    /// Creates the file or symbolic link `to` with the content of `path`, from its copy or from the tree. `to` has to
    /// be a free name in a private directory.
    pub fn write_file(
        &self,
        path: &Path,
        entry: &Entry,
        to: &Path,
        progress: &Progress,
    ) -> Result<()> {
        let tree = self.contents.tree_copy()?;
        let failed = cannot("write", path);
        if !entry.is_file() {
            return std::os::unix::fs::symlink(tree.link_target(entry)?, to).map_err(failed);
        }
        let copy = self.local_copy(path).map(File::open).transpose().map_err(&failed)?;
        let file = File::create_new(to).map_err(&failed)?;
        for extent in tree.extents(entry)? {
            let bytes = match &copy {
                Some(copy) => extent.read_from(copy).map_err(&failed)?,
                None => tree.read(&extent)?,
            };
            file.write_all_at(&bytes, extent.offset).map_err(&failed)?;
            progress.add(extent.len);
        }
        // If `to` is on the replicated mount, the file is replicated when it is synced or closed. Closing it by dropping
        // the `File` would hide an error, so it is synced.
        file.set_len(entry.size).and_then(|()| file.sync_all()).map_err(failed)
    }
}

/// Makes a file or a directory durable.
pub fn sync(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all()).map_err(cannot("write", path))
}
