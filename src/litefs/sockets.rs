//! The Unix sockets over which LiteFS and the daemon talk (authenticated-access).
//!
//! They are in a directory that only the node's user can enter, and which is LiteFS's working directory. To LiteFS with
//! our patch, a host whose name ends in `.sock` is such a socket.

use std::io;
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};

use litefs_py_base::{NodeId, ShortPath};

/// The name of the socket on which LiteFS serves its HTTP API.
pub const LITEFS: &str = "litefs.sock";
/// The name of the socket on which the daemon stands in for Consul.
pub const DAEMON: &str = "daemon.sock";

/// Returns the name of the socket that is a tunnel to the LiteFS of another node.
pub fn tunnel_to(node: NodeId) -> String {
    format!("node-{}.sock", node.0)
}

/// The path of a Unix socket. It may be longer than a socket address allows.
#[derive(Debug, Clone)]
pub struct Socket(PathBuf);

impl Socket {
    pub fn new(directory: &Path, name: &str) -> Self {
        Self(directory.join(name))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Removes the file that an earlier process has left, because nobody can listen there while it exists.
    pub fn remove(&self) -> io::Result<()> {
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    pub fn listen(&self) -> io::Result<UnixListener> {
        self.remove()?;
        UnixListener::bind(ShortPath::for_socket(&self.0)?.as_path())
    }

    pub async fn connect(&self) -> io::Result<UnixStream> {
        let short = ShortPath::for_socket(&self.0)?;
        UnixStream::connect(short.as_path()).await
    }
}
