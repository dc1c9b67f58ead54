//! The API's Unix socket. It is created so that nobody else can open it at any moment, and its path may be longer
//! than the system allows for sockets.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with,
};

/// unix(7): `sun_path` has 108 bytes, of which one ends the path.
const PATH_MAX: usize = 107;

/// Connections that wait to be accepted.
const BACKLOG: i32 = 128;

/// A path that fits into the address of a Unix socket, and leads to the same place.
pub struct ShortPath {
    path: PathBuf,
    /// The short path leads through this open directory.
    _directory: Option<File>,
}

impl ShortPath {
    /// Shortens `path`, if it is too long, by going through its open directory in `/proc/self/fd`.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn of(path: &Path) -> io::Result<Self> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path names no socket"));
        };
        if path.as_os_str().len() <= PATH_MAX {
            return Ok(Self { path: path.to_owned(), _directory: None });
        }
        let directory = File::options()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_DIRECTORY)
            .open(directory)?;
        let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
        Ok(Self { path, _directory: Some(directory) })
    }

    #[must_use]
    pub fn as_path(&self) -> &Path {
        &self.path
    }
}

/// Listens on a non-blocking Unix socket of mode 0660 (authenticated-access). A socket left by an earlier process is
/// replaced atomically. The directory is created if it is missing, because /run is empty after each boot.
///
/// # Errors
/// The directory cannot be created or written to, or the group cannot be set.
pub fn bind_socket(path: &Path, group: Option<u32>) -> io::Result<UnixListener> {
    let Some(name) = path.file_name() else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path names no socket"));
    };
    let mut new = std::ffi::OsString::from(".");
    new.push(name);
    new.push(format!(".{}", std::process::id()));
    let new = path.with_file_name(new);
    if let Some(directory) = path.parent().filter(|directory| !directory.as_os_str().is_empty()) {
        std::fs::create_dir_all(directory)?;
    }
    match std::fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = bind_new(&new, group);
    let listener = listener.and_then(|listener| {
        std::fs::rename(&new, path)?;
        Ok(listener)
    });
    if listener.is_err() {
        // Best effort: the error that counts is the one above.
        let _ = std::fs::remove_file(&new);
    }
    listener
}

/// Nobody can connect before `listen`, and by then mode and group are set.
fn bind_new(path: &Path, group: Option<u32>) -> io::Result<UnixListener> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    let short = ShortPath::of(path)?;
    bind(&socket, &SocketAddrUnix::new(short.as_path())?)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o660))?;
    if group.is_some() {
        std::os::unix::fs::chown(path, None, group)?;
    }
    listen(&socket, BACKLOG)?;
    Ok(UnixListener::from(socket))
}
