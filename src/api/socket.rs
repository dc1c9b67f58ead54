//! The API's Unix socket. It is created so that nobody else can open it at any moment, and its path may be longer
//! than the system allows for sockets.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with,
};

use litefs_py_base::ShortPath;

/// How many connections may wait to be accepted on the Unix socket.
const BACKLOG: i32 = 128;

/// Listens on a non-blocking Unix socket of mode 0660, which no other user can open at any moment. Its path may be longer
/// than the system allows for sockets. A socket left by an earlier process is replaced atomically. The directory is created
/// if it is missing, because /run is empty after each boot.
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

/// Binds a socket at a path that is free. Nobody can connect before `listen`, and by then its mode and its group are set.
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
