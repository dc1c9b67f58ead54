//! Rule 126: copies a directory or a file while it is in use, and later copies only what has changed, without missing
//! a write.
//!
//! A file's times do not show every change. Two writes can fall into one tick of the clock, and a write through a mapping
//! changes no time once its page is dirty. So a file is skipped only if it was *settled* at the last pass: nobody could
//! write to it, and its last change was some time ago. All others are read again, and compared by the hashes of their blocks.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, DirBuilder, File, Metadata};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::os::unix::fs::{
    DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, lchown, symlink,
};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

use super::database_copy::{DatabaseCopy, SUFFIXES, is_large_database};
use litefs_py_base::parallel::in_parallel;
use litefs_py_base::procfs::pids;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::observation::{FileId, written_files};
use litefs_py_guard::paths::is_mounted;
use litefs_py_guard::tree::{
    BLOCK_BYTES, Extent, MOUNT_THREADS, join, remove_all, unless_removed, walk,
};
use litefs_py_store::beside;

const BUFFER_BYTES: usize = 16 * BLOCK_BYTES;

/// Some file systems store only whole seconds.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// The longest list of the names of extended attributes, and the longest value (xattr(7)).
const XATTR_BYTES_MAX: usize = 64 << 10;

/// It gets the name of what is being copied, the bytes that are done, and all bytes.
pub type Progress<'a> = &'a (dyn Fn(&str, u64, u64) + Sync);

/// An entry as the last pass has found it.
struct Copied {
    found: Metadata,
    is_settled: bool,
    /// Another name of the same file, to which the copy is a hard link.
    link_to: Option<PathBuf>,
    block_hashes: Vec<u64>,
}

/// A database that the mount has converted.
struct Converted {
    copy: DatabaseCopy,
    /// The original and the files beside it, as the last pass has found them.
    files: Vec<Copied>,
}

pub struct Mirror {
    label: String,
    from: PathBuf,
    to: PathBuf,
    copied: BTreeMap<PathBuf, Copied>,
    /// Their files are not in `copied`.
    converted: BTreeMap<PathBuf, Converted>,
    hasher: RandomState,
}

impl Copied {
    /// Whether nothing can have changed since.
    fn is_still(&self, now: &Self) -> bool {
        self.is_settled && is_unchanged(&now.found, &self.found)
    }
}

/// A database's own file comes first.
fn files_of(database: &Path) -> impl Iterator<Item = PathBuf> {
    [""].into_iter().chain(SUFFIXES).map(|suffix| beside(database, suffix))
}

/// Whether the database is there, and its files are ordinary ones with one name each.
fn is_plain(entries: &BTreeMap<PathBuf, Copied>, database: &Path) -> bool {
    let mut files = files_of(database).filter_map(|within| entries.get(&within));
    entries.contains_key(database) && files.all(|one| one.found.is_file() && one.found.nlink() == 1)
}

fn is_unchanged(now: &Metadata, before: &Metadata) -> bool {
    let stamp = |it: &Metadata| {
        (FileId::of(it), it.len(), it.ctime(), it.ctime_nsec(), it.mtime(), it.mtime_nsec())
    };
    stamp(now) == stamp(before)
}

/// On the mount, the times of a database's files say nothing about its content.
fn is_of_database(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(b"-wal") || is_database(path)
}

/// Leaves out those that the other file system does not store.
fn copy_xattrs(from: &Path, to: &Path) {
    if !rustix::fs::llistxattr(from, &mut [0_u8; 0][..]).is_ok_and(|len| len > 0) {
        return;
    }
    let mut names = vec![0_u8; XATTR_BYTES_MAX];
    let mut value = vec![0_u8; XATTR_BYTES_MAX];
    let len = rustix::fs::llistxattr(from, &mut names[..]).unwrap_or(0);
    for name in names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if let Ok(len) = rustix::fs::lgetxattr(from, name, &mut value[..]) {
            let _ = rustix::fs::lsetxattr(to, name, &value[..len], XattrFlags::empty());
        }
    }
}

/// Each change is a commit on the mount, so it makes only those that are needed.
pub(super) fn copy_attributes(found: &Metadata, to: &Path) -> io::Result<()> {
    let present = to.symlink_metadata()?;
    let changes_owner = (present.uid(), present.gid()) != (found.uid(), found.gid())
        && rustix::process::geteuid().is_root();
    if changes_owner {
        lchown(to, Some(found.uid()), Some(found.gid()))?;
    }
    // A new owner clears the set-ID bits (chown(2)).
    if !found.is_symlink()
        && (present.mode() != found.mode() || (changes_owner && found.mode() & 0o6000 != 0))
    {
        fs::set_permissions(to, found.permissions())?;
    }
    if (present.mtime(), present.mtime_nsec()) != (found.mtime(), found.mtime_nsec()) {
        let time = Timespec { tv_sec: found.mtime(), tv_nsec: found.mtime_nsec() };
        let times = Timestamps { last_access: time, last_modification: time };
        rustix::fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Fills the buffer, unless the file ends first.
fn read_up_to(file: &File, buffer: &mut Vec<u8>) -> io::Result<usize> {
    buffer.clear();
    file.take(BUFFER_BYTES as u64).read_to_end(buffer)
}

impl Mirror {
    /// `to` may be an empty directory already.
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

    pub fn copy(&self) -> &Path {
        &self.to
    }

    /// What the last pass has found.
    pub fn entries(&self) -> impl Iterator<Item = &Metadata> {
        let converted = self.converted.values().flat_map(|one| &one.files);
        self.copied.values().chain(converted).map(|one| &one.found)
    }

    /// Renames the copy, unless it is there. The mount would turn its databases back into files.
    pub fn move_to(&mut self, target: &Path) -> io::Result<()> {
        if self.to != target {
            target.parent().iter().try_for_each(fs::create_dir_all)?;
            fs::rename(&self.to, target)?;
            target.clone_into(&mut self.to);
        }
        Ok(())
    }

    /// The databases that the mount would take long to convert.
    pub fn large_databases(&self) -> Vec<PathBuf> {
        let is_large = |(within, one): &(&PathBuf, &Copied)| {
            let from = join(&self.from, within);
            within.file_name().is_some()
                && is_large_database(&from, &one.found)
                && is_plain(&self.copied, within)
                && DatabaseCopy::is_possible(&from)
        };
        self.copied.iter().filter(is_large).map(|(within, _)| within.clone()).collect()
    }

    /// Has the mount convert one of the [`Self::large_databases`]. If it does not, the copy stays an ordinary file. In
    /// both cases, it needs another pass.
    pub fn convert(&mut self, within: &Path, progress: Progress<'_>) -> Result<(), GuardError> {
        for other in files_of(within).skip(1).filter(|other| self.copied.remove(other).is_some()) {
            let path = join(&self.to, &other);
            remove_all(&path).map_err(failed("remove", &path))?;
        }
        if let Some(directory) = within.parent().and_then(|parent| self.copied.get_mut(parent)) {
            directory.is_settled = false;
        }
        let Some(mut file) = self.copied.remove(within) else { return Ok(()) };
        let from = join(&self.from, within);
        progress(&format!("converting {}", from.display()), 0, file.found.len());
        match DatabaseCopy::convert(&from, &join(&self.to, within), &file.block_hashes) {
            Ok(copy) => {
                self.converted.insert(within.to_owned(), Converted { copy, files: Vec::new() });
            }
            Err(error) => {
                tracing::warn!(%error, "a database is converted only when it is first opened");
                file.is_settled = false;
                // Its header may have changed.
                file.block_hashes.iter_mut().take(1).for_each(|hash| *hash = !*hash);
                self.copied.insert(within.to_owned(), file);
            }
        }
        Ok(())
    }

    /// Like [`Self::pass`], when nothing writes any more. Rule 195: a database that is not exact even then, for example
    /// because it has a hot journal, is copied again as ordinary files.
    pub fn last_pass(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        self.pass(progress)?;
        let inexact: Vec<_> = self.converted.extract_if(.., |_, it| !it.copy.is_exact()).collect();
        for (within, _) in &inexact {
            let path = join(&self.to, within);
            remove_all(&path).map_err(failed("remove", &path))?;
        }
        if inexact.is_empty() { Ok(()) } else { self.pass(progress).map(drop) }
    }

    /// Makes the copy equal to the original, which is exact only if nothing writes meanwhile. Returns what it had to read.
    pub fn pass(&mut self, progress: Progress<'_>) -> Result<Extent, GuardError> {
        self.try_pass(progress).map_err(failed("copy", &self.from))
    }

    fn try_pass(&mut self, progress: Progress<'_>) -> io::Result<Extent> {
        let began = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let written: HashSet<_> =
            pids().flat_map(written_files).filter_map(|(link, _)| FileId::at(&link)).collect();
        let is_on_mount = is_mounted(&self.from);
        let mut first_names = HashMap::new();
        let mut present = BTreeMap::new();
        for (within, found) in
            walk(&self.from)?.into_iter().filter(|(_, found)| !found.file_type().is_socket())
        {
            let id = FileId::of(&found);
            let first = (found.is_file() && found.nlink() > 1)
                .then(|| first_names.entry(id).or_insert_with(|| within.clone()).clone());
            let is_settled = found.ctime().unsigned_abs()
                < began.saturating_sub(SETTLING_TIME).as_secs()
                && !written.contains(&id)
                && !(is_on_mount && is_of_database(&join(&self.from, &within)));
            let link_to = first.filter(|first| *first != within);
            present.insert(within, Copied { found, is_settled, link_to, block_hashes: Vec::new() });
        }
        self.update_converted(&mut present, progress)?;
        self.remove_outdated(&present)?;
        present
            .retain(|within, now| !self.copied.get(within).is_some_and(|last| last.is_still(now)));
        let changed: Vec<_> = present.into_iter().collect();
        let (directories, others): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|(_, one)| one.found.is_dir());
        let (links, files): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|(_, one)| one.link_to.is_some());
        self.create_directories(&directories)?;
        let read = Extent {
            files: files.len() as u64,
            bytes: files.iter().map(|(_, one)| one.found.len()).sum(),
        };
        let done_bytes = AtomicU64::new(0);
        let advance = |bytes| {
            progress(
                &self.label,
                (done_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes).min(read.bytes),
                read.bytes,
            );
        };
        let copy_one = |(within, one): &(PathBuf, Copied)| {
            let named = |error: io::Error| {
                io::Error::new(error.kind(), format!("{}: {error}", within.display()))
            };
            self.copy_entry(within, &one.found, &advance).map_err(named)
        };
        let hashes = in_parallel(MOUNT_THREADS, &files, copy_one)?;
        for ((within, one), block_hashes) in files.into_iter().zip(hashes) {
            self.copied
                .extend(block_hashes.map(|block_hashes| (within, Copied { block_hashes, ..one })));
        }
        for (within, one) in links {
            let first = one.link_to.as_ref().filter(|first| self.copied.contains_key(*first));
            let Some(first) = first else { continue };
            if !self.copied.contains_key(&within) {
                fs::hard_link(join(&self.to, first), join(&self.to, &within))?;
            }
            self.copied.insert(within, one);
        }
        in_parallel(MOUNT_THREADS, &directories, |(within, one)| self.finish(within, &one.found))?;
        self.copied.extend(directories);
        Ok(read)
    }

    /// Updates the converted databases, and takes their files out of `present`. One that cannot be updated is removed, and
    /// its files stay there.
    fn update_converted(
        &mut self,
        present: &mut BTreeMap<PathBuf, Copied>,
        progress: Progress<'_>,
    ) -> io::Result<()> {
        for (within, Converted { mut copy, files }) in std::mem::take(&mut self.converted) {
            let now: Vec<_> = files_of(&within).filter_map(|it| present.get(&it)).collect();
            let is_still = now.len() == files.len()
                && files.iter().zip(&now).all(|(last, now)| last.is_still(now));
            let is_kept = is_plain(present, &within)
                && ((is_still && copy.is_exact())
                    || self.update(&mut copy, &now[0].found, progress));
            if is_kept {
                self.finish(&within, &now[0].found)?;
                let files = files_of(&within).filter_map(|it| present.remove(&it)).collect();
                self.converted.insert(within, Converted { copy, files });
            } else {
                remove_all(&join(&self.to, &within))?;
            }
        }
        Ok(())
    }

    /// Returns whether the copy is still of use.
    fn update(&self, copy: &mut DatabaseCopy, found: &Metadata, progress: Progress<'_>) -> bool {
        let done_bytes = AtomicU64::new(0);
        let advance = |bytes| {
            let done = done_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
            progress(&self.label, done.min(found.len()), found.len());
        };
        let failed = |error: &_| tracing::warn!(%error, "a database is copied again");
        copy.pass(&self.hasher, &advance).inspect_err(failed).is_ok()
    }

    /// Removes the copies that cannot be changed in place into what is there now.
    fn remove_outdated(&mut self, present: &BTreeMap<PathBuf, Copied>) -> io::Result<()> {
        let is_kept = |within: &PathBuf, last: &Copied| {
            present.get(within).is_some_and(|now| {
                let is_same_file = FileId::of(&now.found) == FileId::of(&last.found)
                    && now.link_to == last.link_to;
                let is_alone = now.found.nlink() == 1 && last.found.nlink() == 1;
                let may_change = last.found.is_file() && (is_same_file || is_alone);
                now.found.file_type() == last.found.file_type()
                    && (last.found.is_dir() || may_change || last.is_still(now))
            })
        };
        let outdated = self.copied.iter().filter(|(within, last)| !is_kept(within, last));
        let outdated: Vec<_> = outdated.map(|(within, _)| within.clone()).collect();
        // What is in a directory follows it directly.
        let mut outermost = outdated.clone();
        outermost.dedup_by(|inner, outer| inner.starts_with(outer));
        in_parallel(MOUNT_THREADS, &outermost, |within| remove_all(&join(&self.to, within)))?;
        for within in outdated {
            self.copied.remove(&within);
        }
        Ok(())
    }

    fn create_directories(&self, directories: &[(PathBuf, Copied)]) -> io::Result<()> {
        let mut new: Vec<_> =
            directories.iter().filter(|(within, _)| !self.copied.contains_key(within)).collect();
        let depth = |(within, _): &&(PathBuf, Copied)| within.iter().count();
        new.sort_by_key(depth);
        for level in new.chunk_by(|a, b| depth(a) == depth(b)) {
            in_parallel(MOUNT_THREADS, level, |(within, one)| {
                DirBuilder::new()
                    .recursive(true)
                    .mode(one.found.mode() & 0o777 | 0o700)
                    .create(join(&self.to, within))
            })?;
        }
        Ok(())
    }

    /// Returns the hashes of its blocks, or `None` if it has been removed meanwhile.
    fn copy_entry(
        &self,
        within: &Path,
        found: &Metadata,
        advance: &dyn Fn(u64),
    ) -> io::Result<Option<Vec<u64>>> {
        let from = join(&self.from, within);
        let to = join(&self.to, within);
        let mut hashes = Vec::new();
        if found.is_symlink() {
            let Some(target) = unless_removed(fs::read_link(&from))? else { return Ok(None) };
            symlink(target, &to)?;
        } else if found.is_file() {
            let follows = if within == Path::new("") { 0 } else { libc::O_NOFOLLOW };
            let opened =
                File::options().read(true).custom_flags(follows | libc::O_NONBLOCK).open(&from);
            let Some(source) = unless_removed(opened)? else { return Ok(None) };
            hashes = self.copy_blocks(&source, within, found, advance)?;
        } else {
            let mode = Mode::from_raw_mode(found.mode());
            rustix::fs::mknodat(
                CWD,
                &to,
                FileType::from_raw_mode(found.mode()),
                mode,
                found.rdev(),
            )?;
        }
        self.finish(within, found).map(|()| Some(hashes))
    }

    /// Writes only the blocks that differ from the last pass. If the original has holes, new blocks of zeros become holes.
    /// Other files get none, because a program may take a file with holes for unfinished (`monitor.c` of `minidlna`).
    fn copy_blocks(
        &self,
        source: &File,
        within: &Path,
        found: &Metadata,
        advance: &dyn Fn(u64),
    ) -> io::Result<Vec<u64>> {
        let last = self.copied.get(within).map(|last| &last.block_hashes[..]);
        let open = || {
            File::options()
                .write(true)
                .create(last.is_none())
                .mode(found.mode() & 0o777)
                .open(join(&self.to, within))
        };
        let mut target = if last.is_none() { Some(open()?) } else { None };
        // stat(2) counts in units of 512 bytes.
        let has_holes = found.blocks() * 512 < found.len();
        let mut hashes = Vec::new();
        let mut buffer = Vec::with_capacity(BUFFER_BYTES.min(found.len() as usize + 1));
        let mut len = 0;
        while read_up_to(source, &mut buffer)? > 0 {
            for block in buffer.chunks(BLOCK_BYTES) {
                let hash = self.hasher.hash_one(block);
                let is_there = match last.and_then(|last| last.get(hashes.len())) {
                    Some(known) => *known == hash,
                    None => has_holes && block.iter().all(|byte| *byte == 0),
                };
                if !is_there {
                    let file = target.take().map_or_else(open, Ok)?;
                    file.write_all_at(block, len)?;
                    target = Some(file);
                }
                hashes.push(hash);
                len += block.len() as u64;
            }
            advance(buffer.len() as u64);
            // A file that has grown behind a short block would shift all later ones.
            if buffer.len() < BUFFER_BYTES {
                break;
            }
        }
        if target.is_some() || last != Some(&hashes[..]) {
            let file = target.map_or_else(open, Ok)?;
            if file.metadata()?.len() != len {
                file.set_len(len)?;
            }
            // Dropping the file would hide an error of its close, and on the mount that is what publishes it.
            file.sync_all()?;
        }
        Ok(hashes)
    }

    fn finish(&self, within: &Path, found: &Metadata) -> io::Result<()> {
        let to = join(&self.to, within);
        copy_xattrs(&join(&self.from, within), &to);
        copy_attributes(found, &to)
    }
}

/// Copies what nothing writes, and syncs the copy.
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
    use super::*;

    /// Each entry's name, mode, time and content, and how many names its file has.
    fn listing(top: &Path) -> BTreeMap<PathBuf, String> {
        let describe = |(within, found): (PathBuf, Metadata)| {
            let path = top.join(&within);
            let content = if found.is_file() {
                Some((fs::read(&path).unwrap(), found.nlink(), found.mtime_nsec()))
            } else {
                None
            };
            (within, format!("{:o} {content:?} {:?}", found.mode(), fs::read_link(path).ok()))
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
                let found = directory.join(name).metadata().unwrap();
                found.blocks() * 512 < found.len()
            });
            assert_eq!(copy, original, "{name}");
        }
    }

    /// Rule 126: otherwise the copy lacks a write that has changed no time, as one through a mapping does.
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
        assert_eq!(mirror.pass(&|_, _, _| {}).unwrap(), Extent { files: 1, bytes: 4 });
    }

    /// Rule 195. No mount keeps the position of the copy here, so the test writes it.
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
            mirror.last_pass(&|_, _, _| {}).unwrap();
            assert_eq!(mirror.converted.len(), usize::from(is_intact));
            assert!(fs::read(&copy).unwrap() == fs::read(&original).unwrap());
        }
    }
}
