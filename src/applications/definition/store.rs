//! Stores the definitions of one application on the replicated mount, where every machine can read them.
//!
//! A *definition* describes how to run one release of the application. The store also has the archives of a Compose
//! project's files and images. It is content-addressed: the name of each file, its *id*, is its hash. An *approval* is
//! the record in the Raft log by which root allows all machines to run the definition with one id.
//!
//! # Rules
//!
//! - **Only approved content runs.** The mount is not trusted. A machine runs a definition only if its hash is in an
//!   approval, and uses a file only after a private copy of it has matched its id. Only root can change an approval,
//!   which the node enforces. Without this, whoever can restore a file through the API, or write one from a container,
//!   would run code as root on all machines.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use sha2::{Digest, Sha256};

use super::{Definition, ProjectCopy, format};
use litefs_py_base::applications::DEFINITIONS_DIRECTORY;
use litefs_py_base::report::size;
use litefs_py_base::{hex, unhex};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tool;
use litefs_py_guard::tree::remove_tree;

/// The name of a file while it is being written.
const PARTIAL: &str = "partial";

/// An id is this much of a SHA-256, so that it can be typed.
const ID_BYTES: usize = 16;
const DEFINITION_BYTES_MAX: u64 = 16 << 20;
const BUFFER_BYTES: usize = 1 << 20;

/// The directory on the mount that has one application's definitions and archives.
pub struct Store {
    directory: PathBuf,
}

/// Copies a stream, and returns the id of its content.
fn copy_and_hash(from: &mut impl Read, to: &mut impl Write) -> io::Result<String> {
    let mut hash = Sha256::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = from.read(&mut buffer)?;
        if len == 0 {
            return Ok(hex(&hash.finalize()[..ID_BYTES]));
        }
        hash.update(&buffer[..len]);
        to.write_all(&buffer[..len])?;
    }
}

/// Creates a new file that only its owner can open, in place of any file at this path.
fn create_private(path: &Path) -> io::Result<File> {
    // An interrupted run may have left a file here.
    let _ = fs::remove_file(path);
    File::options().read(true).write(true).create_new(true).mode(0o600).open(path)
}

/// Creates a private temporary file in a local directory, and unlinks it.
pub(super) fn nameless_file(directory: &Path) -> Result<File, GuardError> {
    let path = directory.join(format!(".{PARTIAL}-{:x}", rand::random::<u64>()));
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .map_err(failed("create", directory))?;
    let file = create_private(&path).map_err(failed("create", &path))?;
    fs::remove_file(&path).map_err(failed("remove", &path))?;
    Ok(file)
}

fn check_size(definition_bytes: u64) -> Result<(), GuardError> {
    if definition_bytes <= DEFINITION_BYTES_MAX {
        return Ok(());
    }
    Err(GuardError::Input(format!(
        "the definition is too large: with its files it has {}, and the limit is {}; put large files into the image or the data",
        size(definition_bytes),
        size(DEFINITION_BYTES_MAX)
    )))
}

impl Store {
    pub fn new(mount: &Path, application: &str) -> Self {
        Self { directory: mount.join(DEFINITIONS_DIRECTORY).join(application) }
    }

    #[cfg(test)]
    pub(super) fn path_of(&self, id: &str) -> PathBuf {
        self.directory.join(id)
    }

    /// Creates the directory. Fails if other users have access to it or to its parent, because definitions contain
    /// secrets.
    fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        for directory in self.directory.ancestors().take(2) {
            let metadata = directory.symlink_metadata()?;
            if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o077 != 0
            {
                let why = format!("other users have access to {}; remove it", directory.display());
                return Err(io::Error::other(why));
            }
        }
        Ok(())
    }

    /// Hard-links a file of another application's store into this one, as for a clone. It takes no room, and stays when
    /// the other store removes it.
    pub(super) fn share(&self, other: &Self, id: &str) -> Result<(), GuardError> {
        let path = self.directory.join(id);
        let link = || fs::hard_link(other.directory.join(id), &path);
        match self.create().and_then(|()| link()) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            linked => linked.map_err(failed("create", &path)),
        }
    }

    /// Stores a file, and returns its id.
    pub(super) fn put(&self, content: &mut impl Read) -> Result<String, GuardError> {
        let put = |content| {
            self.create()?;
            let partial = self.directory.join(PARTIAL);
            let mut file = create_private(&partial)?;
            let id = copy_and_hash(content, &mut file)?;
            file.sync_all()?;
            fs::rename(partial, self.directory.join(&id)).map(|()| id)
        };
        put(content).map_err(failed("write to", &self.directory))
    }

    /// Like [`Self::put`], for a range of a local file. If the store has an intact file with this content, nothing is
    /// written, so the backup has nothing to upload either.
    pub(super) fn put_part(
        &self,
        mut file: &File,
        part: &Range<u64>,
    ) -> Result<String, GuardError> {
        let cannot_read = GuardError::system("read a temporary file");
        let mut rewind_to_part = || {
            file.seek(SeekFrom::Start(part.start)).map_err(&cannot_read)?;
            Ok::<_, GuardError>(file.take(part.end - part.start))
        };
        // Both copies into the sink only compute a hash: first of the part, and then of the stored file with that id.
        let id = copy_and_hash(&mut rewind_to_part()?, &mut io::sink()).map_err(&cannot_read)?;
        if self.copy_verified(&id, u64::MAX, &mut io::sink()).is_ok() {
            return Ok(id);
        }
        self.put(&mut rewind_to_part()?)
    }

    /// Copies up to `bytes_max` bytes of a file to `to`, and then fails unless they match the id. After an error, the
    /// caller must not use what was copied.
    fn copy_verified(
        &self,
        id: &str,
        bytes_max: u64,
        to: &mut impl Write,
    ) -> Result<(), GuardError> {
        // This also keeps an id such as `../x` from leading out of the directory.
        if unhex::<ID_BYTES>(id).is_none() {
            return Err(GuardError::Input(format!("{id:?} is not the id of a definition")));
        }
        let path = self.directory.join(id);
        let cannot_read = failed("read", &path);
        let file = File::open(&path).map_err(&cannot_read)?;
        let actual_id = copy_and_hash(&mut file.take(bytes_max), to).map_err(&cannot_read)?;
        if actual_id != id {
            cov_mark::hit!(changed_definition_is_refused);
            let why = "its content has been changed; restore it from the backup";
            return Err(cannot_read(io::Error::other(why)));
        }
        Ok(())
    }

    /// Returns a verified concatenation of these files, as an unlinked temporary file in `local_directory`.
    pub(super) fn open(&self, ids: &[String], local_directory: &Path) -> Result<File, GuardError> {
        let mut file = nameless_file(local_directory)?;
        ids.iter().try_for_each(|id| self.copy_verified(id, u64::MAX, &mut file))?;
        file.rewind().map_err(failed("read a file in", local_directory))?;
        Ok(file)
    }

    /// Writes the files of a project to a local directory.
    pub(super) fn unpack(&self, project: &ProjectCopy, directory: &Path) -> Result<(), GuardError> {
        fs::create_dir_all(directory).map_err(failed("create", directory))?;
        let mut tar = tool::command("tar");
        tar.args(["--extract", "--file=-", "--numeric-owner", "--directory"]).arg(directory);
        tar.stdin(self.open(std::slice::from_ref(&project.archive), directory)?);
        tool::output(&mut tar).map(drop).map_err(failed("unpack the project in", directory))
    }

    /// Returns the bytes that [`Self::write`] would store. Fails for a definition that is too large.
    pub fn encode(&self, definition: &Definition) -> Result<Vec<u8>, GuardError> {
        let bytes = format::encode(definition)
            .map_err(|error| failed("write to", &self.directory)(error.into()))?;
        check_size(bytes.len() as u64)?;
        Ok(bytes)
    }

    /// Stores a definition, and returns its id.
    pub fn write(&self, definition: &Definition) -> Result<String, GuardError> {
        self.put(&mut &self.encode(definition)?[..])
    }

    pub fn read(&self, id: &str) -> Result<Definition, GuardError> {
        Ok(self.read_with_bytes(id)?.0)
    }

    /// Reads a definition, and also returns its stored bytes, which are what root has approved.
    pub(super) fn read_with_bytes(&self, id: &str) -> Result<(Definition, Vec<u8>), GuardError> {
        // Without this check, a definition that is too large would be cut off below, and so be reported as changed.
        if let Ok(metadata) = self.directory.join(id).metadata() {
            check_size(metadata.len())?;
        }
        let mut bytes = Vec::new();
        self.copy_verified(id, DEFINITION_BYTES_MAX, &mut bytes)?;
        let definition =
            format::decode(&bytes).map_err(failed("read", &self.directory.join(id)))?;
        Ok((definition, bytes))
    }

    /// The modification time and the name of each file.
    fn files(&self) -> Vec<(SystemTime, String)> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let describe = |entry: fs::DirEntry| {
            Some((entry.metadata().ok()?.modified().ok()?, entry.file_name().into_string().ok()?))
        };
        entries.filter_map(describe).collect()
    }

    /// The id of the definition that was written last.
    pub fn newest(&self) -> Option<String> {
        // Only definitions can be read as such, so the filter drops the archives.
        self.files().into_iter().filter(|(_, id)| self.read(id).is_ok()).max().map(|(_, id)| id)
    }

    /// The references (digests or unique tags) of the container images of all definitions in the store. Returns `None`
    /// if one of its files cannot be read.
    pub(super) fn image_references(&self) -> Option<BTreeSet<String>> {
        let mut references = BTreeSet::new();
        for entry in fs::read_dir(&self.directory).ok()? {
            let id = entry.ok()?.file_name().into_string().ok()?;
            if unhex::<ID_BYTES>(&id).is_none() {
                continue;
            }
            // The first bytes tell a definition from an archive.
            let mut head = Vec::new();
            let file = File::open(self.directory.join(&id)).ok()?;
            file.take(format::BEGINNING.len() as u64).read_to_end(&mut head).ok()?;
            if head == format::BEGINNING {
                references
                    .extend(self.read(&id).ok()?.images().map(|image| image.reference.clone()));
            }
        }
        Some(references)
    }

    /// Removes all but these definitions and their archives. Removes nothing if one of them exists but cannot be read,
    /// because its archives are unknown then.
    pub fn keep_only(&self, ids: &[&str]) -> Result<(), GuardError> {
        let mut kept: BTreeSet<String> = ids.iter().map(|id| (*id).to_owned()).collect();
        for id in ids {
            match self.read(id) {
                Ok(definition) => kept
                    .extend(definition.project.iter().flat_map(ProjectCopy::stored_files).cloned()),
                Err(_) if matches!(self.directory.join(id).try_exists(), Ok(false)) => {}
                Err(error) => {
                    tracing::warn!(%error, "the files of expired releases are not removed");
                    return Ok(());
                }
            }
        }
        for (_, id) in self.files().into_iter().filter(|(_, id)| !kept.contains(id)) {
            let path = self.directory.join(id);
            fs::remove_file(&path).map_err(failed("remove", &path))?;
        }
        Ok(())
    }

    pub fn remove(&self) -> Result<(), GuardError> {
        remove_tree(&self.directory)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use litefs_py_guard::options::Options;

    fn definition(program: &str) -> Definition {
        Definition::new("n1", Options::default(), vec![program.to_owned()])
    }

    /// Otherwise whoever can write to the mount would run code as root on all machines.
    #[test]
    fn a_definition_that_was_changed_on_the_mount_is_refused() {
        cov_mark::check!(changed_definition_is_refused);
        let mount = tempfile::tempdir().unwrap();
        let store = Store::new(mount.path(), "web");
        let [id, other] =
            ["web", "other"].map(|program| store.write(&definition(program)).unwrap());
        assert_eq!(store.read(&id).unwrap(), definition("web"));
        fs::rename(store.directory.join(other), store.directory.join(&id)).unwrap();
        assert!(store.read(&id).unwrap_err().to_string().contains("has been changed"));
        assert!(store.open(&[id], mount.path()).is_err());
        assert!(matches!(store.read("../../etc/passwd"), Err(GuardError::Input(_))));
    }

    #[test]
    fn a_definition_above_the_limit_is_refused_as_too_large() {
        let mount = tempfile::tempdir().unwrap();
        let store = Store::new(mount.path(), "web");
        let large = definition(&"a".repeat(DEFINITION_BYTES_MAX as usize));
        assert!(store.write(&large).unwrap_err().to_string().contains("too large"));
        let id = store.write(&definition("web")).unwrap();
        let file = File::options().write(true).open(store.directory.join(&id)).unwrap();
        file.set_len(DEFINITION_BYTES_MAX + 1).unwrap();
        assert!(store.read(&id).unwrap_err().to_string().contains("too large"));
    }

    #[test]
    fn nothing_is_stored_where_others_could_read_it() {
        let mount = tempfile::tempdir().unwrap();
        let store = Store::new(mount.path(), "web");
        let id = store.write(&definition("web")).unwrap();
        assert_eq!(store.directory.join(id).metadata().unwrap().mode() & 0o777, 0o600);
        fs::set_permissions(
            mount.path().join(DEFINITIONS_DIRECTORY),
            fs::Permissions::from_mode(0o755),
        )
        .unwrap();
        assert!(store.write(&definition("other")).is_err());
    }

    #[test]
    fn nothing_is_removed_while_a_definition_to_keep_cannot_be_read() {
        let mount = tempfile::tempdir().unwrap();
        let store = Store::new(mount.path(), "web");
        let [id, other] =
            ["web", "other"].map(|program| store.write(&definition(program)).unwrap());
        fs::write(store.path_of(&id), "damaged").unwrap();
        store.keep_only(&[&id]).unwrap();
        assert!(store.path_of(&other).exists());
        fs::remove_file(store.path_of(&id)).unwrap();
        store.keep_only(&[&id]).unwrap();
        assert!(!store.path_of(&other).exists());
    }
}
