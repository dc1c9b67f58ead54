//! Saves an application's directory on this machine's disk before an update, if the cluster has no backup.
//!
//! If the update fails, the data have to come back, because the earlier software must not start on data that the newer
//! one has changed. There are two layers:
//!
//! - A [`PlainCopy`] only copies the files from the replicated mount, and back. It copies in passes, each of which
//!   takes what has changed since the last, so that little is left when the application has stopped.
//! - A [`VerifiedCopy`] wraps it, and adds verification. It writes a *manifest* beside the copy, with a checksum of each
//!   database and each file. Checksums of the manifest go into the Raft log, as a [`SavedState`]. [`restore`] checks
//!   the manifest against those, and then both the copy and the restored directory against the manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::backup::{checksum_of, mismatch_error, positions_in};
use crate::cluster::AppContext;
use crate::definition::{Mirror, Progress, catch_up, copy_all};
use crate::error::Error;
use litefs_py_base::releases::{Before, SavedState};
use litefs_py_base::{DatabaseName, durable, hex};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tree::{TreeSize, join, remove_all, walk};
use litefs_py_store::{SqliteFile, beside};

/// The copy is made only if this much stays free, or a quarter of a small disk, because the node needs the disk too.
const RESERVE_BYTES: u64 = 1 << 30;

/// The files of a local copy. They stay when this is dropped, because another process may have to restore them.
pub struct PlainCopy(Mirror);

/// Whether the disk of `destination`, which need not exist yet, has room for a copy of `data`.
pub fn has_room_to_undo(data: &Path, destination: &Path) -> bool {
    let disk = destination.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    disk.is_some_and(|disk| {
        let reserve = RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 4);
        disk.f_bavail.saturating_mul(disk.f_frsize) > TreeSize::at(data).bytes + reserve
    })
}

/// A free name beside an application's directory, for the data of a release that has failed.
pub fn unused_failed_path(data: &Path) -> PathBuf {
    let mut names =
        (1..u32::MAX).map(|number| data.with_added_extension(format!("failed-{number}")));
    names.find(|name| name.symlink_metadata().is_err()).unwrap_or_default()
}

/// Renames the directory of a release that has failed, and returns the new path. It is kept because clients may have
/// written to it.
pub(crate) fn keep_failed(data: &Path) -> Result<PathBuf, GuardError> {
    let kept = unused_failed_path(data);
    fs::rename(data, &kept).map_err(failed("rename", data))?;
    Ok(kept)
}

impl PlainCopy {
    /// Empties the parent of `copy`, which holds only such copies. Then copies most of `data` while the application still runs.
    pub fn begin(data: &Path, copy: &Path, progress: Progress<'_>) -> Result<Self, GuardError> {
        let cannot_create = failed("create", copy);
        if let Some(parent) = copy.parent() {
            remove_all(parent).map_err(&cannot_create)?;
            DirBuilder::new().recursive(true).mode(0o700).create(parent).map_err(cannot_create)?;
        }
        let mut mirror = Mirror::new("a copy for undoing the update", data, copy);
        // `catch_up` repeats the passes until one is quick.
        catch_up([&mut mirror], progress).inspect_err(|_| Self::remove(copy))?;
        Ok(Self(mirror))
    }

    /// Copies the rest. The application has to be stopped.
    pub fn complete(&mut self, progress: Progress<'_>) -> Result<(), GuardError> {
        self.0.pass(progress).map(drop)
    }

    /// Replaces `data` by a complete copy. It can be repeated after an interruption. Returns where the data of the failed
    /// update are now.
    pub fn restore(copy: &Path, data: &Path) -> Result<Option<PathBuf>, GuardError> {
        // The copy goes to `<data>.restored` first, and then takes the place of `data`. No progress is reported.
        let restored = data.with_added_extension("restored");
        remove_all(&restored).map_err(failed("remove", &restored))?;
        let no_progress: Progress<'_> = &|_, _, _| ();
        copy_all("the data from before the update", copy, &restored, no_progress)?;
        let kept = if data.exists() { Some(keep_failed(data)?) } else { None };
        fs::rename(&restored, data).map_err(failed("rename", &restored))?;
        Ok(kept)
    }

    /// Removes a copy, or the directory of the copies.
    pub fn remove(copy: &Path) {
        // The next update removes what is left.
        let _ = remove_all(copy);
    }
}

/// How often the last pass is tried. It fails if the node checkpoints a database between the copying of its main file
/// and of its WAL.
const LAST_PASSES_MAX: usize = 4;

/// The checksums of a directory's databases and other files, by their relative paths.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Manifest {
    databases: BTreeMap<String, String>,
    files: BTreeMap<String, String>,
}

/// Identifies one version of a file's content.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileVersion {
    inode: u64,
    ctime_seconds: i64,
    ctime_nanoseconds: i64,
}

/// A cache of the hashes of files.
#[derive(Default)]
struct Hashes(BTreeMap<FileVersion, String>);

impl Hashes {
    /// Returns the hash of a regular file, and a short description of any other entry.
    fn hash(&mut self, path: &Path, metadata: &Metadata) -> io::Result<String> {
        if metadata.is_symlink() {
            return Ok(format!(
                "link {}",
                hex(fs::read_link(path)?.as_os_str().as_encoded_bytes())
            ));
        } else if !metadata.is_file() {
            return Ok(if metadata.is_dir() { "directory" } else { "special" }.to_owned());
        }
        let key = FileVersion {
            inode: metadata.ino(),
            ctime_seconds: metadata.ctime(),
            ctime_nanoseconds: metadata.ctime_nsec(),
        };
        if let Some(hash) = self.0.get(&key) {
            return Ok(hash.clone());
        }
        let (mut file, mut hash, mut buffer) = (File::open(path)?, Sha256::new(), vec![0; 1 << 16]);
        while let len @ 1.. = file.read(&mut buffer)? {
            hash.update(&buffer[..len]);
        }
        Ok(self.0.entry(key).or_insert(hex(&hash.finalize())).clone())
    }
}

impl Manifest {
    /// Reads the directory `top`. The `databases` get a checksum of their pages, which does not depend on how those are
    /// split between the main file and the WAL.
    fn read<'a>(
        top: &Path,
        databases: impl Iterator<Item = &'a String>,
        hashes: &mut Hashes,
    ) -> Result<Self, GuardError> {
        let mut manifest = Self::default();
        // The main files of the databases, and SQLite's files beside them, which are not hashed as ordinary files.
        let mut database_files = BTreeSet::new();
        for relative in databases {
            // For an unreadable database, the error takes the place of the checksum, so that it matches no real one.
            let checksum = SqliteFile::open(&top.join(relative)).and_then(|file| file.checksum());
            let checksum =
                checksum.map_or_else(|error| error.to_string(), |sum| format!("{:016x}", sum.0));
            manifest.databases.insert(relative.clone(), checksum);
            database_files.extend(
                DatabaseName::SUFFIXES
                    .into_iter()
                    .chain([""])
                    .map(|suffix| beside(relative.as_ref(), suffix)),
            );
        }
        for (relative, metadata) in walk(top).map_err(failed("read", top))? {
            if !database_files.contains(&relative) {
                let path = join(top, &relative);
                let hash = hashes.hash(&path, &metadata).map_err(failed("read", &path))?;
                manifest.files.insert(relative.to_string_lossy().into_owned(), hash);
            }
        }
        Ok(manifest)
    }

    /// The checksums of the databases and of the files, in the form that a [`SavedState`] has.
    fn checksums(&self) -> (String, Option<String>) {
        let checksum = |entries: &BTreeMap<String, String>| {
            checksum_of(entries.iter().map(|entry| format!("{entry:?}")))
        };
        (checksum(&self.databases), Some(checksum(&self.files)))
    }

    /// Fails unless a directory has exactly this content.
    fn compare(&self, top: &Path) -> Result<(), Error> {
        let actual = Self::read(top, self.databases.keys(), &mut Hashes::default())?;
        let [expected, actual] = [self, &actual].map(|manifest| {
            manifest.databases.iter().chain(&manifest.files).collect::<BTreeSet<_>>()
        });
        let paths: BTreeSet<_> =
            expected.symmetric_difference(&actual).map(|(path, _)| path).collect();
        if paths.is_empty() { Ok(()) } else { Err(mismatch_error(paths.into_iter())) }
    }
}

fn manifest_path(copy: &Path) -> PathBuf {
    copy.with_extension("json")
}

/// A local copy that is being made, and that gets a manifest when it is complete.
pub struct VerifiedCopy {
    files: PlainCopy,
    path: PathBuf,
    hashes: Hashes,
}

impl VerifiedCopy {
    /// Copies most of the data while the application still runs.
    pub fn begin(cluster: &AppContext<'_>, directory: &str, release: u64) -> Result<Self, Error> {
        let path = cluster.installation().undo_copy(release);
        let data = cluster.config.mount.path.join(directory);
        let begun = PlainCopy::begin(&data, &path, &cluster.copy_progress());
        cluster.observer.progress(""); // Clears the progress line, also before an error is reported.
        let mut copy = Self { files: begun?, path, hashes: Hashes::default() };
        // This fills the cache, so that only changed files have to be hashed while the application is stopped.
        Manifest::read(&copy.path, [].into_iter(), &mut copy.hashes)?;
        Ok(copy)
    }

    /// Copies the rest of a stopped application's data, until its databases have the checksums of those on the mount.
    /// Writes the manifest, and returns the description of the state for the Raft log.
    pub fn complete(
        &mut self,
        cluster: &AppContext<'_>,
        directory: &str,
    ) -> Result<(Before, SavedState), Error> {
        for _ in 0..LAST_PASSES_MAX {
            // The barrier waits until this node has all commits, and returns the index of the last log entry.
            let entry = cluster.barrier()?;
            self.files.complete(&cluster.copy_progress())?;
            // The node knows the checksum of each database on the mount. The copy has to have the same.
            let mut on_mount = BTreeMap::new();
            for (path, position) in positions_in(directory, cluster.node.mount()?.databases) {
                let relative = path.strip_prefix(directory).unwrap_or(&path).to_string_lossy();
                on_mount.insert(relative.into_owned(), format!("{:016x}", position.checksum.0));
            }
            let manifest = Manifest::read(&self.path, on_mount.keys(), &mut self.hashes)?;
            if manifest.databases != on_mount {
                continue;
            }
            let path = manifest_path(&self.path);
            durable::write(&path, &serde_json::to_vec(&manifest).unwrap_or_default())
                .map_err(failed("write", &path))?;
            let (databases_checksum, files_checksum) = manifest.checksums();
            // The cluster sets `until_entry` when the stop ends, and the caller sets `is_code_replaced`.
            let state = SavedState {
                entry,
                until_entry: None,
                databases_checksum,
                files_checksum,
                is_code_replaced: false,
            };
            return Ok((Before::Copy, state));
        }
        Err(Error::TryAgain(format!(
            "the databases of {} cannot be copied exactly; stop whatever else writes to them",
            cluster.app_name
        )))
    }
}

/// Replaces the application's directory `data` by a copy, and returns where the replaced data are kept. Fails unless
/// the copy and the result have the `saved` state. A copy that version 0.5 has made has no such state, and is not
/// verified.
pub fn restore(
    copy: &Path,
    data: &Path,
    saved: Option<&SavedState>,
) -> Result<Option<PathBuf>, Error> {
    let Some(saved) = saved else { return Ok(PlainCopy::restore(copy, data)?) };
    let manifest = read_manifest(copy, saved)?;
    manifest.compare(copy)?;
    let kept = PlainCopy::restore(copy, data)?;
    manifest.compare(data)?;
    Ok(kept)
}

/// Reads a copy's manifest, and fails unless it has the checksums that the log has recorded. One that cannot be parsed
/// counts as empty.
fn read_manifest(copy: &Path, saved: &SavedState) -> Result<Manifest, Error> {
    let path = manifest_path(copy);
    let manifest: Manifest =
        serde_json::from_slice(&fs::read(&path).map_err(failed("read", &path))?)
            .unwrap_or_default();
    if manifest.checksums() != (saved.databases_checksum.clone(), saved.files_checksum.clone()) {
        return Err(Error::Conflict(format!(
            "{} is not of entry {} of the log",
            path.display(),
            saved.entry
        )));
    }
    Ok(manifest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_comparison_names_a_lacking_transaction_and_each_other_file() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        let database = rusqlite::Connection::open(path("shop.db")).unwrap();
        database.execute_batch("CREATE TABLE orders(id)").unwrap();
        let one_short = fs::read(path("shop.db")).unwrap();
        database.execute_batch("INSERT INTO orders VALUES (1)").unwrap();
        fs::write(path("invoice"), "1").unwrap();
        let databases = ["shop.db".to_owned()];
        let manifest =
            Manifest::read(top.path(), databases.iter(), &mut Hashes::default()).unwrap();
        manifest.compare(top.path()).unwrap();

        fs::write(path("shop.db"), one_short).unwrap();
        assert!(manifest.compare(top.path()).unwrap_err().to_string().ends_with(" in shop.db"));
        fs::write(path("invoice"), "2").unwrap();
        fs::write(path("later"), "").unwrap();
        let why = manifest.compare(top.path()).unwrap_err().to_string();
        assert!(why.ends_with(" in invoice, later, shop.db"), "{why}");
    }
}
