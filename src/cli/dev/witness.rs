//! The witness of a `dev` cluster, which is a process of its own like each node.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use tokio::net::TcpStream;

use super::layout::{Layout, Node};
use crate::client::{Address, Client};
use crate::supervision::{FdStore, NodeProgram, Process};
use crate::{Exit, Failure, file_failure};
use litefs_py_base::members::Told;
use litefs_py_witness::TOKEN_FILE;

pub const NAME: &str = "witness";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// This file marks that the witness was added, so that a later start does not undo its removal.
const ADDED_FILE: &str = "added";

pub struct Witness {
    pub address: SocketAddr,
    pub process: Option<Process>,
    dir: PathBuf,
    /// It stays empty, because a witness has no mount.
    fd_store: FdStore,
}

impl Witness {
    pub fn of(layout: &Layout) -> Result<Option<Self>, Failure> {
        let Some(port) = layout.witness_port else { return Ok(None) };
        let dir = layout.dir().join(NAME);
        let fd_store = fs::create_dir_all(&dir).and_then(|()| FdStore::start(&dir));
        let fd_store = fd_store.map_err(|error| file_failure("listen in", &dir, &error))?;
        Ok(Some(Self { address: (Ipv4Addr::LOCALHOST, port).into(), process: None, dir, fd_store }))
    }

    /// Ends the present process, if there is one. Returns the id of the next one when that listens.
    pub async fn start(&mut self) -> Result<u32, Failure> {
        if let Some(process) = &mut self.process {
            process.signal(Signal::KILL);
            process.wait().await;
        }
        let data = self.dir.join("data");
        let listen = format!("--listen={}", self.address);
        let arguments = vec![NAME.into(), "--data-dir".into(), data.into(), listen.into()];
        let log = self.dir.join("log");
        let program = NodeProgram { arguments, log: Some(log.clone()), applications: None };
        let process = self.process.insert(Process::start(&program, &self.fd_store)?);
        while TcpStream::connect(self.address).await.is_err() {
            if process.ended().is_some() {
                let why = format!("the witness ended while starting:\n{}", process.tail(&log));
                return Err(Failure::new(Exit::Unavailable, why));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(process.pid)
    }

    pub async fn add_once(&self, through: &Node) -> Result<(), Failure> {
        let added = self.dir.join(ADDED_FILE);
        let file = self.dir.join("data").join(TOKEN_FILE);
        if added.exists() {
            return Ok(());
        }
        let token =
            fs::read_to_string(&file).map_err(|error| file_failure("read", &file, &error))?;
        let client = Client { address: Address::Socket(through.socket()), token: None };
        let body = json!({"address": self.address.to_string(), "token": token});
        client.post::<Told>("/witness", Some(&body)).await?;
        fs::write(&added, "").map_err(|error| file_failure("write", &added, &error))
    }
}
