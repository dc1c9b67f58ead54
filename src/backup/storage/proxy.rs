//! Lets a user read a backup in a directory through the node, which owns the files. Group permissions cannot do that,
//! because a group has another number on each machine that mounts the directory.
//!
//! The node serves the files with a [`SharedDirectory`]. The user's command reads them with [`Proxied`], a read-only
//! [`Storage`], and a [`Proxy`] carries the calls between the two. Encrypted files stay encrypted on the way.

use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;

use super::directory::Directory;
use super::interface::{Content, LevelNames, Reader, Storage};
use crate::error::{BackupError, io_at};

/// The node returns at most this many bytes of a file at a time.
const PIECE_BYTES: u64 = 4 << 20;

/// The calls that reach the node's [`SharedDirectory`].
pub trait Proxy: Send + Sync {
    /// Returns the sorted names in a directory.
    fn list(&self, directory: &str) -> io::Result<Vec<String>>;

    /// Reads up to `bytes` bytes of a file. Returns `None` if there is no such file.
    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Option<Vec<u8>>>;
}

/// The node's side of the proxy. Its callers can choose the backup's URL and may own that directory. So it shows only
/// names that a backup can have, and follows no symbolic link below the top.
pub struct SharedDirectory(Directory);

impl SharedDirectory {
    pub fn from_url(url: &str) -> Result<Self, BackupError> {
        Directory::from_url(url).map(Self)
    }

    /// The sorted names in a directory of the backup.
    pub fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        let Some(opened) = self.open(directory, OFlags::DIRECTORY)? else { return Ok(Vec::new()) };
        let list = || -> io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in Dir::new(opened)? {
                names.extend(entry?.file_name().to_str().ok().map(str::to_owned));
            }
            names.retain(|name| name != "." && name != "..");
            names.sort_unstable();
            Ok(names)
        };
        list().map_err(io_at("reading", &self.0.path(directory)))
    }

    /// Reads a piece of a file as it is stored, which is empty at the end of the file. Returns `None` if the backup has
    /// no such file.
    pub fn read(
        &self,
        name: &str,
        offset: u64,
        bytes: u64,
    ) -> Result<Option<Vec<u8>>, BackupError> {
        // Opening a pipe would wait for its other end.
        let Some(opened) = self.open(name, OFlags::NONBLOCK)? else { return Ok(None) };
        let read = || -> io::Result<Vec<u8>> {
            let (mut file, mut piece) = (File::from(opened), Vec::new());
            file.seek(SeekFrom::Start(offset))?;
            file.take(bytes.min(PIECE_BYTES)).read_to_end(&mut piece)?;
            Ok(piece)
        };
        read().map(Some).map_err(io_at("reading", &self.0.path(name)))
    }

    /// Opens a path below the top. Returns `None` if it is missing, or is no name of a backup.
    fn open(&self, name: &str, flags: OFlags) -> Result<Option<OwnedFd>, BackupError> {
        self.0.check()?;
        if !is_of_backup(name) {
            return Ok(None);
        }
        let top = File::open(self.0.path("")).map_err(io_at("opening", &self.0.path("")))?;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        match openat2(top, name, flags | OFlags::CLOEXEC, Mode::empty(), resolve) {
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(error) => Err(io_at("opening", &self.0.path(name))(error.into())),
            Ok(opened) => Ok(Some(opened)),
        }
    }
}

/// Whether a name can belong to a backup. It has to be below `.catalog` or `.litefs-files`, or in a *line*. That is a
/// directory with backup files of one database, and has a name such as `2026-11-29T12-00-00.000Z-5f3a9c01`.
fn is_of_backup(name: &str) -> bool {
    let is_line = |part: &str| {
        part.split_once("Z-").is_some_and(|(time, _)| {
            time.contains('T') && time.chars().all(|it| it.is_ascii_digit() || "T-.".contains(it))
        })
    };
    let is_internal =
        [".catalog", ".litefs-files"].iter().any(|top| Path::new(name).starts_with(top));
    (is_internal || name.split('/').any(is_line)) && !name.split('/').any(|part| part == "..")
}

/// The user's side of the proxy. It cannot write.
pub(super) struct Proxied {
    /// The directory is used only for its URL and its layout, and is never opened.
    pub directory: Directory,
    pub proxy: Arc<dyn Proxy>,
}

impl Proxied {
    fn failed(&self, what: &'static str, name: &str, why: &dyn ToString) -> BackupError {
        BackupError::Storage { what, place: self.url_of(name), why: why.to_string() }
    }

    fn refuse<T>(&self, name: &str) -> Result<T, BackupError> {
        Err(self.failed("changing", name, &"only the node's user can do that"))
    }
}

impl Storage for Proxied {
    fn url_of(&self, name: &str) -> String {
        self.directory.url_of(name)
    }

    fn level_names(&self) -> LevelNames {
        self.directory.level_names()
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, BackupError> {
        let names = self.proxy.list(directory);
        let names = names.map_err(|why| self.failed("reading", directory, &why))?;
        Ok(names.into_iter().filter(|name| name.as_str() > after).collect())
    }

    fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Reader>, BackupError> {
        let mut pieces = Pieces {
            proxy: Arc::clone(&self.proxy),
            name: name.to_owned(),
            unfetched: range,
            piece: Cursor::default(),
        };
        let exists = pieces.fetch().map_err(|why| self.failed("reading", name, &why))?;
        Ok(exists.then(|| Box::new(pieces) as Reader))
    }

    fn put(&self, name: &str, _: &mut dyn Content, _: i64) -> Result<(), BackupError> {
        self.refuse(name)
    }

    fn create(&self, name: &str, _: &[u8]) -> Result<bool, BackupError> {
        self.refuse(name)
    }

    fn copy(&self, _: &str, to: &str, _: i64) -> Result<(), BackupError> {
        self.refuse(to)
    }

    fn remove(&self, _: &[String]) -> Result<(), BackupError> {
        self.refuse("")
    }

    fn remove_directory(&self, directory: &str) -> Result<(), BackupError> {
        self.refuse(directory)
    }
}

/// Reads a range of a file piece by piece.
struct Pieces {
    proxy: Arc<dyn Proxy>,
    name: String,
    unfetched: Range<u64>,
    piece: Cursor<Vec<u8>>,
}

impl Pieces {
    /// Fetches the next piece. Returns false if there is no such file.
    fn fetch(&mut self) -> io::Result<bool> {
        let Range { start, end } = self.unfetched;
        let Some(piece) = self.proxy.read(&self.name, start, end - start)? else {
            return Ok(false);
        };
        // An empty piece means that the file has ended, so nothing is left to fetch.
        self.unfetched.start = if piece.is_empty() { end } else { start + piece.len() as u64 };
        self.piece = Cursor::new(piece);
        Ok(true)
    }
}

impl Read for Pieces {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_used_up = self.piece.position() == self.piece.get_ref().len() as u64;
        if is_used_up && !self.unfetched.is_empty() && !self.fetch()? {
            return Err(io::Error::other("it was removed meanwhile"));
        }
        self.piece.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::ALL;

    impl Proxy for SharedDirectory {
        fn list(&self, directory: &str) -> io::Result<Vec<String>> {
            Self::list(self, directory).map_err(io::Error::other)
        }

        fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Option<Vec<u8>>> {
            Self::read(self, name, offset, bytes).map_err(io::Error::other)
        }
    }

    #[test]
    fn the_files_of_a_backup_are_shown_and_nothing_else() {
        let top = tempfile::tempdir().unwrap();
        let url = format!("file://{}", top.path().display());
        let directory = Directory::from_url(&url).unwrap();
        let line = format!("shop/a.db/{}", crate::layout::unique_name(1_800_000_000_123));
        let name = format!("{line}/sums");
        let content: Vec<u8> = (0..PIECE_BYTES + 100).map(|at| (at % 251) as u8).collect();
        for name in [&name, "notes", ".catalog/1"] {
            directory.put(name, &mut Cursor::new(&content), 0).unwrap();
        }
        std::os::unix::fs::symlink("../notes", top.path().join(".catalog/2")).unwrap();
        let proxied =
            Proxied { directory, proxy: Arc::new(SharedDirectory::from_url(&url).unwrap()) };
        let read = |name: &str, range| {
            let mut bytes = Vec::new();
            proxied.read(name, range).unwrap()?.read_to_end(&mut bytes).unwrap();
            Some(bytes)
        };
        assert!(read(&name, ALL).is_some_and(|bytes| bytes == content));
        assert_eq!(read(&name, 7..9), Some(vec![7, 8]));
        assert_eq!(proxied.list(&line, "").unwrap(), ["sums"]);
        assert_eq!(proxied.list(".catalog", "1").unwrap(), ["2"]);
        for foreign in ["notes", ".catalog/../notes", ".catalog/3"] {
            assert!(read(foreign, ALL).is_none(), "{foreign}");
        }
        assert!(proxied.list("", "").unwrap().is_empty());
        assert!(proxied.read(".catalog/2", ALL).is_err());
        assert!(
            proxied.remove(std::slice::from_ref(&name)).is_err()
                && fs::exists(top.path().join(name)).unwrap()
        );
    }
}
