//! Copies a directory or a file while it is in use, like repeated runs of `rsync`, without missing a write.
//!
//! This keeps an application's downtime short when its data move to or from the replicated FUSE mount. The caller uses a
//! [`Mirror`] like this:
//!
//! 1. [`Mirror::pass`] copies what has changed since the pass before. It is repeated while the application runs.
//! 2. Optionally, [`Mirror::convert`] makes the mount turn a large copied SQLite file into a replicated database. That
//!    is slow, and would otherwise happen at the application's start. Further passes update such a *converted* database
//!    page by page, see [`converted`].
//! 3. [`Mirror::final_pass`] makes the copy exact, once the application has stopped.
//!
//! This file decides what a pass has to copy or remove, and [`single_entry`] copies one file or link.
//!
//! # Rules
//!
//! - **Only settled files are skipped.** A file is *settled* if no process has it open for writing, and its last change
//!   is at least [`SETTLING_TIME`] old. Any later write then changes its timestamps. A pass skips a file only if it was
//!   settled at the pass before, and its timestamps are the same. All other files are read again, and compared by the
//!   hashes of their blocks. Without this, the copy would lack writes that change no timestamp: two writes can fall into
//!   one tick of the clock, and a write through a mapping changes none once its page is dirty.
//! - **A converted database has to match.** It is kept only if, after the final pass, the mount's checksum of its pages
//!   is that of the stopped original. Otherwise the original's files are copied again. Without this, the application
//!   could start on a mix of several states, or without its last commits.

mod converted;
mod single_entry;

use self::converted::Converted;
pub(super) use self::single_entry::copy_owner_mode_and_time;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, DirBuilder, File, Metadata};
use std::hash::RandomState;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use litefs_py_base::parallel::in_parallel;
use litefs_py_base::procfs::pids;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::observation::{FileId, written_files};
use litefs_py_guard::paths::is_mounted;
use litefs_py_guard::tree::{MOUNT_THREADS, TreeSize, join, remove_all, walk};

/// How old a file's last change has to be for it to count as settled. Some file systems store only whole seconds.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// A callback for progress. Its arguments are the name of what is being copied, the bytes done, and the total bytes.
pub type Progress<'a> = &'a (dyn Fn(&str, u64, u64) + Sync);

/// The state of one file, directory or link of the original, as a pass has found it.
struct Entry {
    metadata: Metadata,
    /// Whether any later change is certain to show in the metadata.
    is_settled: bool,
    /// If this is a further name of a file with hard links, the file's first name. The copy is then a hard link to that.
    link_to: Option<PathBuf>,
    /// The hash of each block that was copied. It is empty unless this is a regular file whose content was read.
    block_hashes: Vec<u64>,
}

/// The copy of one directory or file, with what the previous pass has learnt about the original.
pub struct Mirror {
    /// The name of the original in progress reports.
    label: String,
    /// The original.
    from: PathBuf,
    /// The copy.
    to: PathBuf,
    /// The entries that the copy has, by their paths relative to `from`.
    copied: BTreeMap<PathBuf, Entry>,
    /// The converted databases, by their relative paths. Their files are not in `copied`.
    converted: BTreeMap<PathBuf, Converted>,
    hasher: RandomState,
}

impl Entry {
    /// Whether this entry was settled, and `now` shows no change since.
    fn shows_no_change(&self, now: &Self) -> bool {
        self.is_settled && is_unchanged(&now.metadata, &self.metadata)
    }
}

/// Whether both describe the same inode, with the same size and timestamps.
fn is_unchanged(now: &Metadata, earlier: &Metadata) -> bool {
    let stamp = |metadata: &Metadata| {
        (
            FileId::from_metadata(metadata),
            metadata.len(),
            metadata.ctime(),
            metadata.ctime_nsec(),
            metadata.mtime(),
            metadata.mtime_nsec(),
        )
    };
    stamp(now) == stamp(earlier)
}

fn is_database_or_wal(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b"-wal") || is_database(path)
}

impl Mirror {
    /// Prepares a copy of `from` at `to`, which may be an empty directory already.
    pub fn new(label: &str, from: &Path, to: &Path) -> Self {
        Self {
            label: label.to_owned(),
            from: from.to_owned(),
            to: to.to_owned(),
            copied: BTreeMap::new(),
            converted: BTreeMap::new(),
            hasher: RandomState::new(),
        }
    }

    /// The path of the copy.
    pub fn destination(&self) -> &Path {
        &self.to
    }

    /// The metadata of all entries that the previous pass has found in the original.
    pub fn entries(&self) -> impl Iterator<Item = &Metadata> {
        let converted = self.converted.values().flat_map(|entry| &entry.files);
        self.copied.values().chain(converted).map(|entry| &entry.metadata)
    }

    /// Moves the copy to `target`, unless it is there. Do this before converting a database, because a rename on the
    /// mount turns the databases back into ordinary files.
    pub fn move_to(&mut self, target: &Path) -> io::Result<()> {
        if self.to != target {
            target.parent().iter().try_for_each(fs::create_dir_all)?;
            fs::rename(&self.to, target)?;
            target.clone_into(&mut self.to);
        }
        Ok(())
    }

    /// Like [`Self::pass`], for when nothing writes any more. A converted database that does not match its original even
    /// then, for example because that has a hot journal, is copied again as ordinary files.
    pub fn final_pass(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        self.pass(progress)?;
        let inexact: Vec<_> =
            self.converted.extract_if(.., |_, database| !database.copy.is_exact()).collect();
        for (relative, _) in &inexact {
            let path = join(&self.to, relative);
            remove_all(&path).map_err(failed("remove", &path))?;
        }
        if inexact.is_empty() { Ok(()) } else { self.pass(progress).map(drop) }
    }

    /// Brings the copy up to date. The result is exact only if nothing writes meanwhile. Returns the number and the
    /// size of the files that had to be read.
    pub fn pass(&mut self, progress: Progress<'_>) -> Result<TreeSize, GuardError> {
        self.try_pass(progress).map_err(failed("copy", &self.from))
    }

    fn try_pass(&mut self, progress: Progress<'_>) -> io::Result<TreeSize> {
        let mut present = self.list_original()?;
        self.update_converted(&mut present, progress)?;
        self.remove_outdated(&present)?;

        // Sort what may have changed by its kind.
        present.retain(|relative, now| {
            !self.copied.get(relative).is_some_and(|previous| previous.shows_no_change(now))
        });
        let (directories, others): (Vec<_>, Vec<_>) =
            present.into_iter().partition(|(_, entry)| entry.metadata.is_dir());
        let (hard_links, files): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|(_, entry)| entry.link_to.is_some());

        // The directories get their modes and times last, because creating their entries would change the times again.
        self.create_directories(&directories)?;
        let read = self.copy_files(files, progress)?;
        self.create_hard_links(hard_links)?;
        in_parallel(MOUNT_THREADS, &directories, |(relative, entry)| {
            self.copy_metadata(relative, &entry.metadata)
        })?;
        self.copied.extend(directories);
        Ok(read)
    }

    /// Lists the original without its sockets, by relative paths, and decides which entries are settled.
    fn list_original(&self) -> io::Result<BTreeMap<PathBuf, Entry>> {
        let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        // The files that any process of this machine has open for writing, according to `/proc`.
        let open_for_writing: HashSet<_> =
            pids().flat_map(written_files).filter_map(|(link, _)| FileId::at(&link)).collect();
        let is_on_mount = is_mounted(&self.from);
        let mut first_names = HashMap::new();
        let mut present = BTreeMap::new();
        for (relative, metadata) in
            walk(&self.from)?.into_iter().filter(|(_, metadata)| !metadata.file_type().is_socket())
        {
            // Of several hard links, the first name gets the content, and the others link to it.
            let id = FileId::from_metadata(&metadata);
            let mut link_to = None;
            if metadata.is_file() && metadata.nlink() > 1 {
                let first_name = first_names.entry(id).or_insert_with(|| relative.clone());
                if *first_name != relative {
                    link_to = Some(first_name.clone());
                }
            }
            let is_old =
                metadata.ctime().unsigned_abs() < began.saturating_sub(SETTLING_TIME).as_secs();
            // On the replicated mount, the timestamps of a database or a WAL say nothing about its content.
            let is_settled = is_old
                && !open_for_writing.contains(&id)
                && !(is_on_mount && is_database_or_wal(&join(&self.from, &relative)));
            present.insert(
                relative,
                Entry { metadata, is_settled, link_to, block_hashes: Vec::new() },
            );
        }
        Ok(present)
    }

    /// Copies files, symbolic links and special files in parallel, and records them in `copied`. Returns their number
    /// and their size.
    fn copy_files(
        &mut self,
        files: Vec<(PathBuf, Entry)>,
        progress: Progress<'_>,
    ) -> io::Result<TreeSize> {
        let total = TreeSize {
            files: files.len() as u64,
            bytes: files.iter().map(|(_, entry)| entry.metadata.len()).sum(),
        };
        let done_bytes = AtomicU64::new(0);
        let advance = |bytes| {
            let done = done_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
            progress(&self.label, done.min(total.bytes), total.bytes);
        };
        let copy_one = |(relative, entry): &(PathBuf, Entry)| {
            let with_path = |error: io::Error| {
                io::Error::new(error.kind(), format!("{}: {error}", relative.display()))
            };
            self.copy_entry(relative, &entry.metadata, &advance).map_err(with_path)
        };
        let hashes = in_parallel(MOUNT_THREADS, &files, copy_one)?;
        for ((relative, entry), block_hashes) in files.into_iter().zip(hashes) {
            // There are no hashes if the original has been removed meanwhile.
            if let Some(block_hashes) = block_hashes {
                self.copied.insert(relative, Entry { block_hashes, ..entry });
            }
        }
        Ok(total)
    }

    /// Creates the further names of files with hard links, and records them in `copied`. A name is skipped if its file
    /// could not be copied under its first name.
    fn create_hard_links(&mut self, hard_links: Vec<(PathBuf, Entry)>) -> io::Result<()> {
        for (relative, entry) in hard_links {
            let first_name = entry.link_to.as_ref().filter(|name| self.copied.contains_key(*name));
            let Some(first_name) = first_name else { continue };
            if !self.copied.contains_key(&relative) {
                fs::hard_link(join(&self.to, first_name), join(&self.to, &relative))?;
            }
            self.copied.insert(relative, entry);
        }
        Ok(())
    }

    /// Removes the entries of the copy that are gone from the original, or that cannot be updated in place.
    fn remove_outdated(&mut self, present: &BTreeMap<PathBuf, Entry>) -> io::Result<()> {
        let is_kept = |relative: &PathBuf, previous: &Entry| {
            let Some(now) = present.get(relative) else { return false };
            // Writing into a copied file changes all its hard links. That is right only if the original is still the
            // same inode with the same first name, or if it has no other name, neither then nor now.
            let is_same_file = FileId::from_metadata(&now.metadata)
                == FileId::from_metadata(&previous.metadata)
                && now.link_to == previous.link_to;
            let has_one_name = now.metadata.nlink() == 1 && previous.metadata.nlink() == 1;
            let can_be_overwritten = previous.metadata.is_file() && (is_same_file || has_one_name);
            // A symbolic link or a special file that may have changed is created anew.
            now.metadata.file_type() == previous.metadata.file_type()
                && (previous.metadata.is_dir()
                    || can_be_overwritten
                    || previous.shows_no_change(now))
        };
        let outdated =
            self.copied.iter().filter(|(relative, previous)| !is_kept(relative, previous));
        let outdated: Vec<_> = outdated.map(|(relative, _)| relative.clone()).collect();
        // Removing a directory removes its entries, so those are dropped from the list. The paths are sorted, so they
        // follow their directory directly.
        let mut outermost = outdated.clone();
        outermost.dedup_by(|inner, outer| inner.starts_with(outer));
        in_parallel(MOUNT_THREADS, &outermost, |relative| remove_all(&join(&self.to, relative)))?;
        for relative in outdated {
            self.copied.remove(&relative);
        }
        Ok(())
    }

    /// Creates the new directories, one depth at a time, and those of one depth in parallel.
    fn create_directories(&self, directories: &[(PathBuf, Entry)]) -> io::Result<()> {
        let mut new: Vec<_> = directories
            .iter()
            .filter(|(relative, _)| !self.copied.contains_key(relative))
            .collect();
        let depth = |(relative, _): &&(PathBuf, Entry)| relative.iter().count();
        new.sort_by_key(depth);
        for level in new.chunk_by(|a, b| depth(a) == depth(b)) {
            in_parallel(MOUNT_THREADS, level, |(relative, entry)| {
                // The owner needs all rights to fill the directory. The exact mode is set at the end of the pass.
                DirBuilder::new()
                    .recursive(true)
                    .mode(entry.metadata.mode() & 0o777 | 0o700)
                    .create(join(&self.to, relative))
            })?;
        }
        Ok(())
    }
}

/// Copies a directory or a file to which nothing writes, in one pass, and syncs the copy.
pub fn copy_all(
    label: &str,
    from: &Path,
    to: &Path,
    progress: Progress<'_>,
) -> Result<(), GuardError> {
    to.parent().iter().try_for_each(fs::create_dir_all).map_err(failed("create", to))?;
    Mirror::new(label, from, to).pass(progress)?;
    let cannot_sync = failed("sync", to);
    let copy = File::open(to).map_err(&cannot_sync)?;
    rustix::fs::syncfs(copy).map_err(|error| cannot_sync(error.into()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use litefs_py_guard::tree::BLOCK_BYTES;
    use litefs_py_store::beside;

    /// Each entry's name, mode, time and content, and how many names its file has.
    fn listing(top: &Path) -> BTreeMap<PathBuf, String> {
        let describe = |(relative, metadata): (PathBuf, Metadata)| {
            let path = top.join(&relative);
            let content = if metadata.is_file() {
                Some((fs::read(&path).unwrap(), metadata.nlink(), metadata.mtime_nsec()))
            } else {
                None
            };
            (relative, format!("{:o} {content:?} {:?}", metadata.mode(), fs::read_link(path).ok()))
        };
        walk(top).unwrap().into_iter().map(describe).collect()
    }

    #[test]
    fn a_later_pass_brings_every_kind_of_change() {
        let top = tempfile::tempdir().unwrap();
        let from = top.path().join("from");
        let to = top.path().join("to");
        let shell = |script: &str| {
            assert!(
                std::process::Command::new("sh")
                    .args(["-ec", script])
                    .current_dir(&from)
                    .status()
                    .unwrap()
                    .success()
            );
        };
        fs::create_dir(&from).unwrap();
        let mut mirror = Mirror::new("from", &from, &to);
        for script in [
            "mkdir -p a/b c; seq 30000 > big; echo 1 > a/b/f; ln a/b/f hard; ln -s big link; mkfifo pipe; truncate -s 200k holes",
            "printf x | dd of=big bs=1 seek=70000 conv=notrunc status=none; echo 2 >> hard; chmod 1750 c; echo y >> holes",
            "truncate -s 65536 big; rm -r a; echo 3 > a; ln -sf c link; rmdir c; ln hard c",
            "truncate -s 140000 big; rm hard; echo 4 > hard; : > holes; rm a; mkdir -p a/b; ln c a/b/g",
            "truncate -s 10 big; mv a z",
        ] {
            shell(script);
            mirror.pass(&|_, _, _| {}).unwrap();
            assert!(listing(&to) == listing(&from), "after {script}");
        }
    }

    #[test]
    fn a_copy_has_holes_only_if_its_original_has_some() {
        let top = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| top.path().join(name));
        fs::create_dir(&from).unwrap();
        fs::write(from.join("silence"), vec![0; 4 * BLOCK_BYTES]).unwrap();
        File::create(from.join("sparse")).unwrap().set_len(4 * BLOCK_BYTES as u64).unwrap();
        copy_all("from", &from, &to, &|_, _, _| {}).unwrap();
        for name in ["silence", "sparse"] {
            let [original, copy] = [&from, &to].map(|directory| {
                let metadata = directory.join(name).metadata().unwrap();
                metadata.blocks() * 512 < metadata.len()
            });
            assert_eq!(copy, original, "{name}");
        }
    }

    /// Otherwise the copy would lack a write that has changed no time, as one through a mapping does.
    #[test]
    fn only_a_settled_file_is_skipped_for_its_times() {
        let top = tempfile::tempdir().unwrap();
        let from = top.path().join("from");
        fs::create_dir(&from).unwrap();
        fs::write(from.join("closed"), "closed").unwrap();
        let open = File::create(from.join("open")).unwrap();
        open.write_all_at(b"open", 0).unwrap();
        let mut mirror = Mirror::new("from", &from, &top.path().join("to"));
        assert_eq!(mirror.pass(&|_, _, _| {}).unwrap().files, 2);
        assert_eq!(
            mirror.pass(&|_, _, _| {}).unwrap().files,
            2,
            "both have only just been written"
        );
        while mirror.pass(&|_, _, _| {}).unwrap().files == 2 {
            std::thread::sleep(Duration::from_millis(100));
        }
        assert_eq!(mirror.pass(&|_, _, _| {}).unwrap(), TreeSize { files: 1, bytes: 4 });
    }

    /// No mount keeps the `-pos` file with the copy's checksum here, so the test writes it.
    #[test]
    fn a_converted_database_stays_only_if_it_has_the_checksum_of_its_original() {
        for is_intact in [true, false] {
            let top = tempfile::tempdir().unwrap();
            let [from, to] = ["from", "to"].map(|name| top.path().join(name));
            let [original, copy] = [&from, &to].map(|directory| directory.join("app.db"));
            fs::create_dir(&from).unwrap();
            let run =
                |sql| rusqlite::Connection::open(&original).unwrap().execute_batch(sql).unwrap();
            let set_position = |of: &Path| {
                let sum = litefs_py_store::SqliteFile::open(of).unwrap().checksum().unwrap();
                fs::write(beside(&copy, "-pos"), format!("1/{:x}", sum.0)).unwrap();
            };
            run("CREATE TABLE t AS SELECT randomblob(2000000)");
            let mut mirror = Mirror::new("from", &from, &to);
            mirror.pass(&|_, _, _| {}).unwrap();
            assert_eq!(mirror.large_databases(), [Path::new("app.db")]);
            if !is_intact {
                File::options()
                    .write(true)
                    .open(&copy)
                    .unwrap()
                    .write_all_at(b"wrong", 500_000)
                    .unwrap();
            }
            set_position(&copy);
            mirror.convert("app.db".as_ref(), &|_, _, _| {}).unwrap();
            assert_eq!(mirror.converted.len(), 1);
            mirror.final_pass(&|_, _, _| {}).unwrap();
            assert_eq!(mirror.converted.len(), usize::from(is_intact));
            assert!(fs::read(&copy).unwrap() == fs::read(&original).unwrap());
        }
    }
}
