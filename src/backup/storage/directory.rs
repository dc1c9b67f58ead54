//! Implements the backup's [`Storage`] in a directory: on another disk of this machine, or on one that is mounted over
//! the network.
//!
//! As in S3, a file appears whole or not at all, because it is written and synced under a temporary name first. Only
//! the owner can read what is stored, whatever the umask is.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::interface::{Content, LevelNames, Reader, Storage};
use crate::error::{BackupError, io_at};
use litefs_py_base::durable;

const BUFFER_BYTES: usize = 256 << 10;

/// The top directory of a backup.
#[derive(Debug, Clone)]
pub struct Directory(PathBuf);

impl Directory {
    /// Parses a URL such as `file:///mnt/backup`.
    ///
    /// # Errors
    /// The URL is not `file://` with an absolute path.
    pub fn from_url(url: &str) -> Result<Self, BackupError> {
        let path = url.strip_prefix("file://").filter(|path| path.starts_with('/'));
        path.map(|path| Self(path.into()))
            .ok_or_else(|| BackupError::InvalidUrl { url: url.to_owned() })
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Fails unless the directory exists. It is never created: if its disk is not mounted, the backup would go to the
    /// disk below.
    pub(super) fn check(&self) -> Result<(), BackupError> {
        if self.0.is_dir() {
            Ok(())
        } else {
            Err(BackupError::NoDirectory { path: self.0.clone() })
        }
    }

    /// Creates the directory of a file, and returns the file's path.
    fn prepare(&self, name: &str) -> Result<PathBuf, BackupError> {
        self.check()?;
        let path = self.path(name);
        if let Some(directory) = path.parent().filter(|directory| !directory.is_dir()) {
            durable::make_directory_with_mode(directory, 0o700)
                .map_err(io_at("creating", directory))?;
        }
        Ok(path)
    }
}

impl Storage for Directory {
    fn url_of(&self, name: &str) -> String {
        format!("file://{}", self.path(name).display())
    }

    fn level_names(&self) -> LevelNames {
        LevelNames::OfDirectory
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, BackupError> {
        self.check()?;
        let path = self.path(directory);
        let entries = match fs::read_dir(&path) {
            Err(error) if is_absent(&error) => return Ok(Vec::new()),
            entries => entries.map_err(io_at("reading", &path))?,
        };
        let mut names = Vec::new();
        for entry in entries {
            let name = entry.map_err(io_at("reading", &path))?.file_name();
            names.extend(name.into_string().ok().filter(|name| name.as_str() > after));
        }
        names.sort_unstable();
        Ok(names)
    }

    fn put(&self, name: &str, content: &mut dyn Content, time_ms: i64) -> Result<(), BackupError> {
        let path = self.prepare(name)?;
        let written = write(&path, content, Some(time_ms), |from| fs::rename(from, &path));
        written.map_err(io_at("writing", &path))
    }

    fn create(&self, name: &str, mut bytes: &[u8]) -> Result<bool, BackupError> {
        let path = self.prepare(name)?;
        // Moves the temporary file to its name, unless that is taken.
        let give_name =
            |from: &Path| match renameat_with(CWD, from, CWD, &path, RenameFlags::NOREPLACE) {
                // The file system lacks this flag, as NFS does (rename(2)). A link replaces nothing either.
                Err(Errno::INVAL) => match rustix::fs::link(from, &path) {
                    // link(2) has these errors for a file system without hard links.
                    Err(Errno::PERM | Errno::NOSYS | Errno::OPNOTSUPP) => {
                        Err(io::ErrorKind::Unsupported.into())
                    }
                    linked => linked.map_err(io::Error::from).and_then(|()| fs::remove_file(from)),
                },
                renamed => Ok(renamed?),
            };
        match write(&path, &mut bytes, None, give_name) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                Err(BackupError::NoAtomicCreate { path: self.0.clone() })
            }
            written => written.map(|()| true).map_err(io_at("writing", &path)),
        }
    }

    /// Creates a hard link, which is safe because files never change. A file system without hard links gets a copy.
    fn copy(&self, from: &str, to: &str, time_ms: i64) -> Result<(), BackupError> {
        let from = self.path(from);
        let path = self.prepare(to)?;
        if fs::hard_link(&from, &path).is_ok() {
            return durable::sync_parent(&path).map_err(io_at("writing", &path));
        }
        self.put(to, &mut File::open(&from).map_err(io_at("opening", &from))?, time_ms)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Reader>, BackupError> {
        let path = self.path(name);
        let mut file = match File::open(&path) {
            // A missing file is reported as such only if the top directory is there, and so its disk is mounted.
            Err(error) if is_absent(&error) => return self.check().map(|()| None),
            file => file.map_err(io_at("opening", &path))?,
        };
        file.seek(SeekFrom::Start(range.start)).map_err(io_at("reading", &path))?;
        Ok(Some(Box::new(file.take(range.end - range.start))))
    }

    fn remove(&self, names: &[String]) -> Result<(), BackupError> {
        for path in names.iter().map(|name| self.path(name)) {
            match fs::remove_file(&path) {
                Err(error) if !is_absent(&error) => {
                    return Err(io_at("removing", &path)(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn remove_directory(&self, directory: &str) -> Result<(), BackupError> {
        let path = self.path(directory);
        match fs::remove_dir_all(&path) {
            Err(error) if !is_absent(&error) => return Err(io_at("removing", &path)(error)),
            _ => {}
        }
        if let Some((parent, _)) = directory.rsplit_once('/') {
            // As in S3, a directory disappears with its last file. This fails while there are others.
            let _ = fs::remove_dir(self.path(parent));
        }
        Ok(())
    }
}

/// Writes and syncs a file under a temporary name, and passes that to `give_name`, which moves it to `path`. So it has
/// its content and its modification time before anybody can find it.
fn write(
    path: &Path,
    content: &mut dyn Read,
    time_ms: Option<i64>,
    give_name: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let unfinished = path.with_file_name(format!(".{:016x}", rand::random::<u64>()));
    let write = || {
        let mut file =
            File::options().write(true).create_new(true).mode(0o600).open(&unfinished)?;
        io::copy(&mut io::BufReader::with_capacity(BUFFER_BYTES, content), &mut file)?;
        if let Some(time_ms) = time_ms {
            file.set_modified(UNIX_EPOCH + Duration::from_millis(time_ms.unsigned_abs()))?;
        }
        file.sync_all()?;
        give_name(&unfinished)?;
        durable::sync_parent(path)
    };
    write().inspect_err(|_| {
        // Best effort: the failure is reported.
        let _ = fs::remove_file(&unfinished);
    })
}

/// Whether the error means that nothing has this name, or that a part of the path is a file, which somebody else has
/// put there.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}
