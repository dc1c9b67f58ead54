//! The witness of a `dev` cluster, which is a process of its own like each node.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tokio::net::TcpStream;

use super::layout::{Layout, Node};
use super::logs::LoggedChild;
use crate::supervision::unmanaged_command;
use crate::{Exit, Failure, file_failure};
use litefs_py_api::Client;
use litefs_py_api::requests::{AddWitness, Json, Timeout, WitnessBody};
use litefs_py_supervision::{Program, StartError};
use litefs_py_witness::TOKEN_FILE;

pub const NAME: &str = "witness";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// This file marks that the witness was added, so that a later start does not undo its removal.
const ADDED_FILE: &str = "added";

pub struct Witness {
    pub address: SocketAddr,
    pub process: Option<LoggedChild>,
    dir: PathBuf,
}

impl Witness {
    pub fn of(layout: &Layout) -> Result<Option<Self>, Failure> {
        let Some(port) = layout.witness_port else { return Ok(None) };
        let dir = layout.dir().join(NAME);
        fs::create_dir_all(&dir).map_err(|error| file_failure("make", &dir, &error))?;
        Ok(Some(Self { address: (Ipv4Addr::LOCALHOST, port).into(), process: None, dir }))
    }

    /// Ends the present process, if there is one. Returns the id of the next one when that listens.
    pub async fn start(&mut self) -> Result<u32, Failure> {
        if let Some(LoggedChild { child, .. }) = &self.process {
            child.signal(Signal::KILL);
            child.wait().await;
        }
        let data = self.dir.join("data");
        let listen = format!("--listen={}", self.address);
        let arguments = [NAME.as_ref(), "--data-dir".as_ref(), data.as_os_str(), listen.as_ref()];
        let command = unmanaged_command(&arguments).map_err(StartError::of("the witness"))?;
        let process =
            LoggedChild::start(Program::new("the witness", command), self.dir.join("log"))?;
        let process = self.process.insert(process);
        while TcpStream::connect(self.address).await.is_err() {
            if process.child.exit().is_some() {
                let why = format!("the witness ended while starting:\n{}", process.tail());
                return Err(Failure::new(Exit::Unavailable, why));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(process.child.pid())
    }

    pub async fn add_once(&self, through: &Node) -> Result<(), Failure> {
        let added = self.dir.join(ADDED_FILE);
        let file = self.dir.join("data").join(TOKEN_FILE);
        if added.exists() {
            return Ok(());
        }
        let token =
            fs::read_to_string(&file).map_err(|error| file_failure("read", &file, &error))?;
        let body = Json(WitnessBody { address: self.address.to_string(), token });
        Client::of_socket(through.socket())
            .send(&AddWitness { body, timeout: Timeout::DEFAULT })
            .await?;
        fs::write(&added, "").map_err(|error| file_failure("write", &added, &error))
    }
}
