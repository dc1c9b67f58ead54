//! Finds the Unix sockets through which an application can get work from other programs. All functions here block the
//! calling thread.
//!
//! While a new release has not passed its first health check, a firewall keeps all clients from it, so that its data
//! can be rolled back safely. No firewall covers Unix sockets. So the *guard*, which supervises the application, keeps
//! looking for them during that time, and if it finds one, a failure no longer rolls the data back. It looks in both
//! directions: with [`listener_open_to_others`] and with [`connection_to_other_program`].

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use procfs::net::UnixState;
use procfs::process::{FDTarget, Process};
use rustix::net::sockopt::{socket_acceptconn, socket_type};
use rustix::net::{SocketAddrAny, SocketAddrUnix, SocketType, getpeername, getsockname};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use crate::observation::sockets_of;
use crate::payload::Payload;
use crate::systemd::PERMITS;
use litefs_py_base::applications::EXEC_SOCKET;

/// The sockets in these directories bring no work: those of the journal, the system bus, the lookup of names, the
/// litefs-py daemon, and the guard ([`PERMITS`]).
const SYSTEM_SOCKET_DIRECTORIES: [&str; 7] = [
    "/run/systemd",
    "/run/dbus",
    "/var/run/dbus",
    "/var/run/nscd",
    "/var/lib/sss",
    "/run/litefs-py",
    PERMITS,
];

/// The path of a Unix socket on which the application listens, and to which other users may connect, if there is one.
pub fn listener_open_to_others(payload: &Payload) -> Option<PathBuf> {
    // The sockets of a Compose project's containers are in their own file systems.
    if payload.project().is_some() {
        return None;
    }
    payload.processes().into_iter().find_map(|pid| {
        let process = Process::new(pid.cast_signed()).ok()?;
        let own: BTreeSet<_> = sockets_of(&process).collect();
        // `/proc/net/unix` shows a listener as an unconnected stream socket.
        let listening = process.unix().ok()?.into_iter().filter(|socket| {
            own.contains(&socket.inode)
                && i32::from(socket.socket_type) == libc::SOCK_STREAM
                && socket.state == UnixState::UNCONNECTED
        });
        let root = PathBuf::from(format!("/proc/{pid}/root"));
        let is_writable =
            |path: &Path| root.join(path).metadata().is_ok_and(|it| it.mode() & 0o022 != 0);
        // `EXEC_SOCKET` is litefs-py's own, for `app exec`.
        listening.filter_map(|socket| socket.path).find(|path| {
            !path.ends_with(EXEC_SOCKET) && path.strip_prefix("/").is_ok_and(is_writable)
        })
    })
}

/// Copies of the sockets that a process has open (`pidfd_getfd(2)`).
fn copy_sockets(pid: u32) -> Option<impl Iterator<Item = OwnedFd>> {
    let process = pidfd_open(Pid::from_raw(pid.cast_signed())?, PidfdFlags::empty()).ok()?;
    let all = Process::new(pid.cast_signed()).ok()?.fd().ok()?.flatten();
    let sockets = all.filter(|open| matches!(open.target, FDTarget::Socket(_)));
    Some(sockets.filter_map(move |it| pidfd_getfd(&process, it.fd, PidfdGetfdFlags::empty()).ok()))
}

/// The path of a Unix socket, or its abstract name. Returns `None` for an unnamed socket, and for another family.
fn name_of(address: SocketAddrAny) -> Option<PathBuf> {
    let address = SocketAddrUnix::try_from(address).ok()?;
    // rustix gives an unnamed socket, such as one of a pair, an empty abstract name (`read_sockaddr_unix`).
    let name = address.path_bytes().or(address.abstract_name()).filter(|name| !name.is_empty())?;
    Some(OsStr::from_bytes(name).into())
}

/// The name of another program's Unix socket to which these processes have a connection, such as that of a queue, if
/// there is one. `/proc` does not name the peer of a socket, so the sockets are copied and asked.
pub fn connection_to_other_program(pids: &[u32]) -> Option<PathBuf> {
    let (mut listening, mut connected) = (BTreeSet::new(), BTreeSet::new());
    for socket in pids.iter().copied().filter_map(copy_sockets).flatten() {
        if socket_acceptconn(&socket) == Ok(true) {
            listening.extend(getsockname(&socket).ok().and_then(name_of));
        } else if socket_type(&socket) != Ok(SocketType::DGRAM)
            && let Some(name) = getpeername(&socket).ok().flatten().and_then(name_of)
            && !SYSTEM_SOCKET_DIRECTORIES.iter().any(|directory| name.starts_with(directory))
        {
            connected.insert(name);
        }
    }
    // A connection to one of the application's own listeners leads to no other program.
    connected.difference(&listening).next().cloned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};
    use std::process::Command;

    use super::*;

    /// What is found in a process that has these two sockets.
    fn found_with(first: impl Into<OwnedFd>, second: impl Into<OwnedFd>) -> Option<PathBuf> {
        let mut command = Command::new("sleep");
        let mut child =
            command.arg("60").stdin(first.into()).stdout(second.into()).spawn().unwrap();
        let found = connection_to_other_program(&[child.id()]);
        child.kill().unwrap();
        child.wait().unwrap();
        found
    }

    #[test]
    fn a_pair_of_sockets_leads_to_no_other_program() {
        let (first, second) = UnixStream::pair().unwrap();
        assert_eq!(name_of(getpeername(&first).unwrap().unwrap()), None);
        assert_eq!(found_with(first, second), None);
    }

    #[test]
    fn a_connection_to_its_own_socket_leads_to_no_other_program() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("own");
        let listener = UnixListener::bind(&path).unwrap();
        let connection = UnixStream::connect(&path).unwrap();
        assert_eq!(name_of(getpeername(&connection).unwrap().unwrap()), Some(path));
        assert_eq!(found_with(listener, connection), None);
    }
}
