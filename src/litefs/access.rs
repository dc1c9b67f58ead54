//! Decides which local users may use the databases, and serves LiteFS's HTTP API to them on `litefs.port`.
//!
//! The kernel enforces the permissions ([`Access`]) on the mount. LiteFS's HTTP API can read and overwrite any database
//! and has no authentication, so LiteFS listens only on a private Unix socket. Scripts and `litefs run` expect the API
//! on a loopback TCP port. The daemon therefore owns that port, looks up the user behind each connection, and proxies
//! the permitted ones to the socket ([`serve_port`]).
//!
//! # Rules
//!
//! - **The port is as private as the mount.** It passes on only the connections of root, the node's user, and users who
//!   may write to the mount. Without it, every local user could download and overwrite the databases.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use rustix::process::{getegid, geteuid, getgroups};
use tokio::io::{AsyncWriteExt, copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::sockets::Socket;
use litefs_py_base::local_user::{LocalUser, Rights};

/// The permission bits for reading and writing, as they are for "others".
const READ_WRITE: u32 = 0o6;

/// The permissions of the mount, from the settings `mount.owner`, `group`, `mode` and `allow_other`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub allow_other: bool,
}

impl Access {
    /// Makes this process's user the owner if `allow_other` is off, because nobody else can use the mount then.
    #[must_use]
    pub fn for_this_process(self) -> Self {
        if self.allow_other { self } else { Self { uid: geteuid().as_raw(), ..self } }
    }

    /// Returns the rights of a user other than root and the node's own.
    #[must_use]
    pub fn rights(self, user: &LocalUser) -> Rights {
        if self.allow_other { user.rights(self.mode, self.uid, self.gid) } else { Rights::None }
    }

    /// Whether the user may use LiteFS's HTTP API, which reads and overwrites any database.
    pub(crate) fn may_use_port(self, user: &LocalUser) -> bool {
        [0, geteuid().as_raw()].contains(&user.uid) || (self.allow_other && self.may_write(user))
    }

    /// Whether the daemon can open the databases, as it has to on a replica.
    #[must_use]
    pub fn admits_this_process(self) -> bool {
        let groups = getgroups().unwrap_or_default().into_iter().chain([getegid()]);
        let own = LocalUser {
            uid: geteuid().as_raw(),
            groups: groups.map(rustix::process::Gid::as_raw).collect(),
        };
        own.uid == 0 || self.may_write(&own)
    }

    /// Whether the user may read and write. The first matching class of owner, group and others decides
    /// (`path_resolution(7)`).
    fn may_write(self, user: &LocalUser) -> bool {
        let shift = if user.uid == self.uid {
            6
        } else if user.groups.contains(&self.gid) {
            3
        } else {
            0
        };
        (self.mode >> shift) & READ_WRITE == READ_WRITE
    }
}

/// The delay after a connection could not be accepted.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a refused client may take to read the answer. Closing before that would reset the connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

const REFUSAL: &str = "HTTP/1.1 403 Forbidden\r\nConnection: close\r\n\r\n\
                       this port answers only users who may write to the mount; see mount.owner, group and mode\n";

/// Binds `litefs.port` on the loopback address.
pub async fn bind_port(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await
}

/// Proxies the connections of permitted users to LiteFS's socket, and answers 403 to the others, until the future is
/// dropped. It looks up one user at a time, so that a flood of connections occupies only one thread.
pub async fn serve_port(listener: TcpListener, access: Access, litefs: Socket) {
    loop {
        match listener.accept().await {
            Ok((client, _))
                if user_of(&client).await.is_some_and(|it| access.may_use_port(&it)) =>
            {
                tokio::spawn(pass_on(client, litefs.clone()));
            }
            Ok((client, _)) => drop(tokio::spawn(timeout(REFUSAL_TIMEOUT, refuse(client)))),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on litefs.port");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn user_of(client: &TcpStream) -> Option<LocalUser> {
    let (from, to) = (client.peer_addr().ok()?, client.local_addr().ok()?);
    tokio::task::spawn_blocking(move || LocalUser::from_connection(from, to)).await.ok()?
}

async fn pass_on(mut client: TcpStream, litefs: Socket) -> io::Result<()> {
    client.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut litefs.connect().await?).await.map(drop)
}

async fn refuse(mut client: TcpStream) -> io::Result<()> {
    client.write_all(REFUSAL.as_bytes()).await?;
    client.shutdown().await?;
    copy(&mut client, &mut sink()).await.map(drop)
}
