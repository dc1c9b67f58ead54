//! Reads a backup in a directory through the node's socket, for a user who does not own its files.

use std::io;
use std::os::unix::fs::MetadataExt;

use hyper::{Method, StatusCode};

use crate::client::{Address, Answer, CHANGE_TIMEOUT, Client};
use crate::target::Target;
use crate::{Failure, block_on};
use litefs_py_backup::Proxy;
use litefs_py_mesh::http::percent_encode;

/// A target of the node on this machine.
pub struct NodeProxy {
    client: Client,
    encoded_url: String,
}

impl NodeProxy {
    /// `url` is one of the node's targets. Returns `None` for a bucket, for root and the node's own user, and if the node
    /// does not answer.
    pub fn if_needed(node: &Target, url: &str) -> Option<Self> {
        let user = rustix::process::geteuid();
        if user.is_root() || !url.starts_with("file://") {
            return None;
        }
        let client = block_on(node.client()).ok()?;
        let Address::Socket(socket) = &client.address else { return None };
        let is_other_user = socket.metadata().ok()?.uid() != user.as_raw();
        let is_needed = is_other_user && block_on(client.reachable()).is_ok();
        is_needed.then(|| Self { client, encoded_url: percent_encode(url) })
    }

    fn get(&self, path: &str) -> io::Result<Answer> {
        block_on(self.client.ask(Method::GET, path, None, CHANGE_TIMEOUT)).map_err(as_io)
    }

    fn path(&self, route: &str, name: &str) -> String {
        format!("/backup/{route}?target={}&name={}", self.encoded_url, percent_encode(name))
    }
}

fn as_io(failure: Failure) -> io::Error {
    io::Error::other(failure.message)
}

impl Proxy for NodeProxy {
    fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let answer = self.get(&self.path("directory", directory))?;
        answer.read(&self.client.address).map_err(as_io)
    }

    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Option<Vec<u8>>> {
        let path = format!("{}&offset={offset}&bytes={bytes}", self.path("file", name));
        let answer = self.get(&path)?;
        match answer.code {
            StatusCode::OK => Ok(Some(answer.body.into())),
            // A node that lacks the route answers 404, so that cannot stand for a missing file.
            StatusCode::GONE => Ok(None),
            _ => Err(as_io(answer.refusal(&self.client.address))),
        }
    }
}
