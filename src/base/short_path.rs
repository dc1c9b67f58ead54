//! Paths of Unix sockets that are longer than the system allows.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, open};

/// unix(7): `sun_path` has 108 bytes, of which one ends the path.
const PATH_MAX: usize = 107;

/// A path that fits into the address of a Unix socket, and leads to the same place.
pub struct ShortPath {
    path: PathBuf,
    /// The short path leads through this open directory.
    _directory: Option<OwnedFd>,
}

impl ShortPath {
    /// Shortens `path`, if it is too long, by going through its open directory in `/proc/self/fd`.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn for_socket(path: &Path) -> io::Result<Self> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path names no socket"));
        };
        if path.as_os_str().len() <= PATH_MAX {
            return Ok(Self { path: path.to_owned(), _directory: None });
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = open(directory, flags, Mode::empty())?;
        let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
        Ok(Self { path, _directory: Some(directory) })
    }

    #[must_use]
    pub fn as_path(&self) -> &Path {
        &self.path
    }
}
