//! The *manifest* of the local copy that is made of an application's data before an update. It is a JSON file beside the
//! copy, with a checksum of each database and each other file.
//!
//! The Raft log records two checksums of the manifest itself, in a [`SavedState`]. So a restore can prove that it has the
//! right manifest ([`read_manifest`]), and then that a directory has the saved content ([`Manifest::compare`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::backup::{checksum_of, mismatch_error};
use crate::error::Error;
use litefs_py_base::releases::SavedState;
use litefs_py_base::{DatabaseName, hex};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tree::{join, walk};
use litefs_py_store::{SqliteFile, beside};

/// The checksums of a directory's databases and other files, by their relative paths.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub databases: BTreeMap<String, String>,
    files: BTreeMap<String, String>,
}

impl Manifest {
    /// Reads the directory `top`. The `databases` get a checksum of their pages, which does not depend on how those are
    /// split between the main file and the WAL.
    pub fn read<'a>(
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
    pub fn checksums(&self) -> (String, Option<String>) {
        let checksum = |entries: &BTreeMap<String, String>| {
            checksum_of(entries.iter().map(|entry| format!("{entry:?}")))
        };
        (checksum(&self.databases), Some(checksum(&self.files)))
    }

    /// Fails unless a directory has exactly this content.
    pub fn compare(&self, top: &Path) -> Result<(), Error> {
        let actual = Self::read(top, self.databases.keys(), &mut Hashes::default())?;
        let [expected, actual] = [self, &actual].map(|manifest| {
            manifest.databases.iter().chain(&manifest.files).collect::<BTreeSet<_>>()
        });
        let paths: BTreeSet<_> =
            expected.symmetric_difference(&actual).map(|(path, _)| path).collect();
        if paths.is_empty() { Ok(()) } else { Err(mismatch_error(paths.into_iter())) }
    }
}

pub(super) fn manifest_path(copy: &Path) -> PathBuf {
    copy.with_extension("json")
}

/// Reads a copy's manifest, and fails unless it has the checksums that the log has recorded. One that cannot be parsed
/// counts as empty.
pub(super) fn read_manifest(copy: &Path, saved: &SavedState) -> Result<Manifest, Error> {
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

/// Identifies one version of a file's content.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileVersion {
    inode: u64,
    ctime_seconds: i64,
    ctime_nanoseconds: i64,
}

/// A cache of the hashes of files.
#[derive(Default)]
pub(super) struct Hashes(BTreeMap<FileVersion, String>);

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
