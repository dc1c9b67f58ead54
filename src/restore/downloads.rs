//! Downloads the databases and the large files of a restore into a local workspace, in parallel, and checks them.
//!
//! The cluster keeps its directories and ordinary files in one database, the *tree*, which [`Contents`] has downloaded
//! already. A file's content is a list of *extents*. Each lies either in the tree, or in a *block*, a separate object
//! of up to 4 MiB in the backup. Only databases and files with blocks get a local *copy* here.
//!
//! A database is rebuilt from the files of the backup that its [`Plan`] lists.
//!
//! Each block is written straight to its offsets in the copies. An interrupted restore resumes with the copies that it
//! has left, even if the user then asks for another time. It trusts their data only if that has the right checksum, so
//! nothing has to be synced or recorded meanwhile.
//!
//! [`Downloads::fetch`] is the entry point. *Damage* means that an object of the backup is missing or corrupt. It
//! affects only the paths that need that object, and the user may choose to restore the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::THREADS;
use super::contents::{Contents, Item};
use super::error::{Damage, Result, cannot};
use super::progress::Progress;
use super::source::{Fetched, Source, split_off_damage};
use super::sqlite_files::{JOURNAL_AND_FILE_SUFFIXES, is_sqlite_file, journal_suffix};
use super::workspace::{Workspace, name_for, remove};
use litefs_py_backup::{Plan, check_room, read_block};
use litefs_py_base::SQLITE_MAGIC;
use litefs_py_base::parallel::in_parallel;
use litefs_py_blocks::{Block, BlockId};
use litefs_py_files::{Entry, Extent};
use litefs_py_store::{beside, read_or_zeros};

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

    /// Downloads into the copies, and returns the number of bytes that an earlier attempt had left.
    fn run(&self, source: &Source, progress: &Progress) -> Result<Fetched<u64>> {
        let (block, uses) = match self {
            Self::Database(plan, copy) => {
                return split_off_damage(source.download(plan, copy, progress));
            }
            Self::Block(block, uses) => (block, uses),
        };
        // The download is not needed if an earlier attempt has written the block into each copy.
        let is_already_written = uses.iter().all(|(copy, extent)| has_whole_block(copy, extent));
        if !is_already_written {
            let content = match split_off_damage(read_block(&source.target, block))? {
                Fetched::Intact(content) => content,
                Fetched::Damaged(why) => return Ok(Fetched::Damaged(why)),
            };
            for (copy, extent) in uses {
                let file = File::options().write(true).open(copy);
                file.and_then(|file| file.write_all_at(&extent.cut_from(&content), extent.offset))
                    .map_err(cannot("write", copy))?;
            }
        }
        progress.add(block.bytes);
        Ok(Fetched::Intact(if is_already_written { block.bytes } else { 0 }))
    }
}

/// Whether `copy` has the data of this extent already. Only a block has a hash to check that by, so the result is
/// `false` for an extent that is just a part of its block.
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

/// An ordinary file that has blocks.
struct LargeFile {
    size: u64,
    extents: Vec<Extent>,
}

/// The copies that one call of [`Downloads::fetch`] has to make. Both maps have the path of the copy as their key.
#[derive(Default)]
struct NewCopies<'a> {
    database_jobs: Vec<Job<'a>>,
    large_files: BTreeMap<PathBuf, LargeFile>,
    /// The size of each copy without its holes.
    data_bytes: BTreeMap<PathBuf, u64>,
}

/// The local copies that one restore has downloaded.
pub struct Downloads<'a> {
    source: &'a Source,
    contents: &'a Contents,
    /// The directory of the copies.
    directory: PathBuf,
    /// The copy of each database and of each file that has blocks, by its path on the mount. Hard links share one.
    copies: BTreeMap<&'a Path, PathBuf>,
    /// The paths that cannot be restored, because their backup is damaged.
    pub skipped: Damage,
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
            skipped: Damage::new(),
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
        let NewCopies { database_jobs: mut jobs, large_files, data_bytes } =
            self.plan_copies(is_wanted)?;

        // Check the room, less what earlier attempts have allocated. `blocks` counts in units of 512 bytes (stat(2)).
        self.remove_unused().map_err(cannot("use", &self.directory))?;
        let allocated = |copy: &Path| copy.metadata().map_or(0, |metadata| metadata.blocks() * 512);
        let needed: u64 =
            data_bytes.iter().map(|(copy, bytes)| bytes.saturating_sub(allocated(copy))).sum();
        check_room(&self.directory, needed + extra_bytes)?;

        jobs.extend(self.create_file_copies(large_files)?);
        self.run(&jobs)?;
        self.source.check_damage(&self.skipped)
    }

    /// Chooses a copy for each wanted item that needs one and has none yet.
    fn plan_copies(&mut self, is_wanted: impl Fn(&Path) -> bool) -> Result<NewCopies<'a>> {
        let mut new = NewCopies::default();
        for (path, item) in &self.contents.items {
            match item {
                // This arm comes first, so damage that is already known is recorded whether the path is wanted or not.
                Item::Damaged(why) => _ = self.skipped.insert(path.clone(), why.clone()),
                _ if !is_wanted(path) || self.copies.contains_key(path.as_path()) => {}
                Item::Database(name, plan, _) => {
                    // `name_for` makes a file name by hashing, so each attempt gets the same one.
                    let copy = self.directory.join(name_for(&name.as_str()));
                    new.data_bytes.insert(copy.clone(), plan.bytes());
                    new.database_jobs.push(Job::Database(plan, copy.clone()));
                    self.copies.insert(path, copy);
                }
                Item::Entry(entry) => {
                    let extents = self.contents.tree_copy()?.extents(entry)?;
                    if extents.iter().any(|extent| extent.block.is_some()) {
                        // No checksum covers the holes between the extents, where an attempt to restore another version of this file may have
                        // left data. So the ranges go into the name, and a copy with other holes is not reused.
                        let ranges: Vec<_> =
                            extents.iter().map(|extent| (extent.offset, extent.len)).collect();
                        let copy = self.directory.join(name_for(&(entry.id, ranges)));
                        new.data_bytes
                            .insert(copy.clone(), extents.iter().map(|extent| extent.len).sum());
                        new.large_files
                            .insert(copy.clone(), LargeFile { size: entry.size, extents });
                        self.copies.insert(path, copy);
                    }
                }
                Item::ImpliedDirectory => {}
            }
        }
        Ok(new)
    }

    /// Removes the copies that this restore does not use. They are left from an attempt to restore another time.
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

    /// Creates these copies, and writes the extents that are in the tree. Returns the jobs for the blocks.
    fn create_file_copies(&self, files: BTreeMap<PathBuf, LargeFile>) -> Result<Vec<Job<'a>>> {
        // Several extents can use the same block, which is downloaded only once.
        let mut blocks = BTreeMap::<BlockId, _>::new();
        for (copy, LargeFile { size, extents }) in files {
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
                Fetched::Intact(bytes) => self.resumed_bytes += bytes,
                Fetched::Damaged(why) => {
                    damaged_copies.extend(job.copies().into_iter().map(|copy| (copy, why.clone())));
                }
            }
        }
        self.skip_damaged_paths(&damaged_copies);
        Ok(())
    }

    /// Records the paths that use these copies as skipped, each with the reason.
    ///
    /// A SQLite file and its journals (`-wal`, `-journal`) are only consistent together. So if one of the three is
    /// damaged, the other two are skipped too, where they exist.
    fn skip_damaged_paths(&mut self, damaged_copies: &BTreeMap<&PathBuf, String>) {
        for (path, copy) in &self.copies {
            let Some(why) = damaged_copies.get(copy) else { continue };
            // The suffix is empty unless the path is that of a journal.
            let without_suffix =
                path.to_str().and_then(|text| text.strip_suffix(journal_suffix(path)));
            let main_file = without_suffix.map_or(*path, Path::new);
            for suffix in JOURNAL_AND_FILE_SUFFIXES {
                let related = beside(main_file, suffix);
                if related == *path || self.contents.file(&related).is_some() {
                    self.skipped.insert(related, why.clone());
                }
            }
        }
    }

    /// Makes the copies durable.
    pub fn sync(&self) -> Result<()> {
        let undamaged = self.copies.iter().filter(|(path, _)| !self.skipped.contains_key(**path));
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
    pub fn create_file(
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
        let downloaded = self.local_copy(path).map(File::open).transpose().map_err(&failed)?;
        let file = File::create_new(to).map_err(&failed)?;
        for extent in tree.extents(entry)? {
            let bytes = match &downloaded {
                Some(downloaded) => extent.read_from(downloaded).map_err(&failed)?,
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
