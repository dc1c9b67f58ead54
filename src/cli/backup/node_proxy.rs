//! Lets a user read a backup whose files only the node may open.

use std::io;
use std::os::unix::fs::MetadataExt;

use hyper::StatusCode;

use crate::target::NodeArgs;
use crate::{Failure, block_on};
use litefs_py_api::requests::{ListBackupDirectory, ReadBackupFile};
use litefs_py_api::{Address, Client, ClientError};
use litefs_py_backup::Proxy;

/// Reads a backup in a local directory through the node's Unix socket, for a user who cannot read its files.
pub struct NodeProxy {
    client: Client,
    url: String,
}

impl NodeProxy {
    /// Returns a proxy for `url`, which is one of the node's targets. Returns `None` for a bucket, for root and the
    /// node's own user, and if the node does not answer.
    pub fn if_needed(node: &NodeArgs, url: &str) -> Option<Self> {
        let user = rustix::process::geteuid();
        if user.is_root() || !url.starts_with("file://") {
            return None;
        }
        let client = block_on(node.client()).ok()?;
        let Address::Socket(socket) = &client.address else { return None };
        // The socket belongs to the user as whom the node runs.
        let is_other_user = socket.metadata().ok()?.uid() != user.as_raw();
        let is_needed = is_other_user && block_on(async { Ok(client.reachable().await?) }).is_ok();
        is_needed.then(|| Self { client, url: url.to_owned() })
    }
}

fn as_io(failure: Failure) -> io::Error {
    io::Error::other(failure.message)
}

impl Proxy for NodeProxy {
    fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let request = ListBackupDirectory { target: self.url.clone(), name: directory.to_owned() };
        block_on(async { Ok(self.client.send(&request).await?) }).map_err(as_io)
    }

    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Option<Vec<u8>>> {
        let request =
            ReadBackupFile { target: self.url.clone(), name: name.to_owned(), offset, bytes };
        let read = async {
            match self.client.receive(&request).await {
                // A missing file is 410. It cannot be 404, because that is the answer of an older node without this request.
                Err(ClientError::Refused { code: StatusCode::GONE, .. }) => Ok(None),
                piece => Ok(Some(piece?.body.into())),
            }
        };
        block_on(read).map_err(as_io)
    }
}
