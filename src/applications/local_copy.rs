//! An application's directory in a copy on this machine, from which a failed update goes back if there is no backup.
//!
//! A *manifest* beside the copy has a checksum of each database and each file, and the log has a checksum of the manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::backup::{checksum_of, differs, positions_in};
use crate::cluster::Cluster;
use crate::definition::UndoCopy;
use crate::error::Error;
use litefs_py_base::releases::{Before, SavedState};
use litefs_py_base::{DatabaseName, durable, hex};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tree::{join, walk};
use litefs_py_store::{SqliteFile, beside};

/// The node may checkpoint a database between the copies of its two files, so the last pass is repeated this often.
const LAST_PASSES_MAX: usize = 4;

/// What a directory has. The keys are paths within it.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Manifest {
    databases: BTreeMap<String, String>,
    files: BTreeMap<String, String>,
}

/// The hashes of the files that have been read, by their inodes and the times of their last changes.
#[derive(Default)]
struct Hashes(BTreeMap<(u64, i64, i64), String>);

impl Hashes {
    fn of(&mut self, path: &Path, found: &Metadata) -> io::Result<String> {
        if found.is_symlink() {
            return Ok(format!(
                "link {}",
                hex(fs::read_link(path)?.as_os_str().as_encoded_bytes())
            ));
        } else if !found.is_file() {
            return Ok(if found.is_dir() { "directory" } else { "special" }.to_owned());
        }
        let key = (found.ino(), found.ctime(), found.ctime_nsec());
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
    /// Reads a directory in which these paths are databases.
    fn read<'a>(
        top: &Path,
        databases: impl Iterator<Item = &'a String>,
        hashes: &mut Hashes,
    ) -> Result<Self, GuardError> {
        let mut manifest = Self::default();
        let mut parts = BTreeSet::new();
        for within in databases {
            let checksum = SqliteFile::open(&top.join(within)).and_then(|file| file.checksum());
            let checksum =
                checksum.map_or_else(|error| error.to_string(), |it| format!("{:016x}", it.0));
            manifest.databases.insert(within.clone(), checksum);
            parts.extend(
                DatabaseName::SUFFIXES
                    .into_iter()
                    .chain([""])
                    .map(|it| beside(within.as_ref(), it)),
            );
        }
        for (within, found) in walk(top).map_err(failed("read", top))? {
            if !parts.contains(&within) {
                let path = join(top, &within);
                let hash = hashes.of(&path, &found).map_err(failed("read", &path))?;
                manifest.files.insert(within.to_string_lossy().into_owned(), hash);
            }
        }
        Ok(manifest)
    }

    fn checksums(&self) -> (String, Option<String>) {
        let of =
            |all: &BTreeMap<String, String>| checksum_of(all.iter().map(|it| format!("{it:?}")));
        (of(&self.databases), Some(of(&self.files)))
    }

    /// Fails unless a directory has exactly this content.
    fn compare(&self, top: &Path) -> Result<(), Error> {
        let found = Self::read(top, self.databases.keys(), &mut Hashes::default())?;
        let [wanted, found] =
            [self, &found].map(|it| it.databases.iter().chain(&it.files).collect::<BTreeSet<_>>());
        let paths: BTreeSet<_> =
            wanted.symmetric_difference(&found).map(|(path, _)| path).collect();
        if paths.is_empty() { Ok(()) } else { Err(differs(paths.into_iter())) }
    }
}

fn manifest_path(copy: &Path) -> PathBuf {
    copy.with_extension("json")
}

/// A copy that is being made.
pub struct LocalCopy {
    mirror: UndoCopy,
    path: PathBuf,
    hashes: Hashes,
}

impl LocalCopy {
    /// Copies most of the data while the application still runs.
    pub fn begin(cluster: &Cluster<'_>, directory: &str, release: u64) -> Result<Self, Error> {
        let path = cluster.installation().undo_copy(release);
        let data = cluster.config.mount.path.join(directory);
        let begun = UndoCopy::begin(&data, &path, &cluster.copy_progress());
        cluster.observer.progress("");
        let mut copy = Self { mirror: begun?, path, hashes: Hashes::default() };
        // Then the pause has to read only the files that have changed.
        Manifest::read(&copy.path, [].into_iter(), &mut copy.hashes)?;
        Ok(copy)
    }

    /// Copies the rest of a stopped application's data, and returns where and what that state is.
    pub fn complete(
        &mut self,
        cluster: &Cluster<'_>,
        directory: &str,
    ) -> Result<(Before, SavedState), Error> {
        for _ in 0..LAST_PASSES_MAX {
            let entry = cluster.barrier()?;
            self.mirror.complete(&cluster.copy_progress())?;
            let mut on_mount = BTreeMap::new();
            for (path, position) in positions_in(directory, cluster.node.mount()?.databases) {
                let within = path.strip_prefix(directory).unwrap_or(&path).to_string_lossy();
                on_mount.insert(within.into_owned(), format!("{:016x}", position.checksum.0));
            }
            let manifest = Manifest::read(&self.path, on_mount.keys(), &mut self.hashes)?;
            if manifest.databases != on_mount {
                continue;
            }
            let path = manifest_path(&self.path);
            durable::write(&path, &serde_json::to_vec(&manifest).unwrap_or_default())
                .map_err(failed("write", &path))?;
            let (databases_checksum, files_checksum) = manifest.checksums();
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
            cluster.name
        )))
    }
}

/// Replaces an application's directory by a copy, if that has the `saved` state. A copy that version 0.5 has made has
/// none. Returns where the replaced data are now.
pub fn restore(
    copy: &Path,
    data: &Path,
    saved: Option<&SavedState>,
) -> Result<Option<PathBuf>, Error> {
    let manifest = saved.map(|saved| read_manifest(copy, saved)).transpose()?;
    manifest.iter().try_for_each(|manifest| manifest.compare(copy))?;
    let kept = UndoCopy::restore(copy, data)?;
    manifest.iter().try_for_each(|manifest| manifest.compare(data))?;
    Ok(kept)
}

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
