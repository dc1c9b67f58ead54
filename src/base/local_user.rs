//! A user of this machine, and what the permissions of a file allow that user.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;

use procfs::net::TcpNetEntry;
use procfs::process::Process;

use crate::procfs::{pids, status_of};

/// A user whose program runs on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalUser {
    pub uid: u32,
    /// All groups that any process of this user has. A unit or a container can give it more than `/etc/group` does.
    pub groups: BTreeSet<u32>,
}

/// What a user may do with a file or a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rights {
    None,
    Reader,
    Owner,
}

impl LocalUser {
    /// Finds the user whose program has opened a TCP connection from `client` to `server`, both on this machine.
    /// Returns `None` if that socket is not open any more. This blocks while it reads `/proc`.
    pub fn from_connection(client: SocketAddr, server: SocketAddr) -> Option<Self> {
        let same = |a: SocketAddr, b: SocketAddr| {
            (a.ip().to_canonical(), a.port()) == (b.ip().to_canonical(), b.port())
        };
        // A socket that its program has closed has no inode, and is listed as root's (`sock_i_uid`, net/core/sock.c).
        let is_client = |socket: &TcpNetEntry| {
            socket.inode != 0
                && same(socket.local_address, client)
                && same(socket.remote_address, server)
        };
        let own = Process::myself().ok()?;
        // The kernel lists the sockets in pieces, and can miss one while others come and go.
        let tables = [Process::tcp, Process::tcp6, Process::tcp, Process::tcp6];
        let uid = tables.iter().flat_map(|table| table(&own)).flatten().find(is_client)?.uid;
        let is_theirs = |pid: &u32| {
            std::fs::metadata(format!("/proc/{pid}")).is_ok_and(|directory| directory.uid() == uid)
        };
        // Root needs no groups, and has most processes.
        let processes = pids().take_while(|_| uid != 0).filter(is_theirs).filter_map(status_of);
        let groups = processes
            .filter(|status| status.euid == uid)
            .flat_map(|status| status.groups.into_iter().chain([status.egid]));
        Some(Self { uid, groups: groups.collect() })
    }

    /// The user's rights to something with this mode, owner and group (`path_resolution(7)`).
    pub fn rights(&self, mode: u32, uid: u32, gid: u32) -> Rights {
        let read_bit = if self.groups.contains(&gid) { 0o040 } else { 0o004 };
        if uid == self.uid {
            Rights::Owner
        } else if mode & read_bit != 0 {
            Rights::Reader
        } else {
            Rights::None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_has_a_user_until_its_program_closes_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        let user = LocalUser::from_connection(client, server).unwrap();
        assert_eq!(user.uid, rustix::process::geteuid().as_raw());
        drop(stream);
        assert_eq!(LocalUser::from_connection(client, server), None);
    }

    #[test]
    fn a_member_of_the_group_has_the_rights_of_the_group_alone() {
        let user = LocalUser { uid: 5, groups: [7].into() };
        assert_eq!(user.rights(0o700, 5, 0), Rights::Owner);
        assert_eq!(user.rights(0o750, 0, 7), Rights::Reader);
        assert_eq!(user.rights(0o705, 0, 7), Rights::None);
        assert_eq!(user.rights(0o751, 0, 0), Rights::None);
    }
}
