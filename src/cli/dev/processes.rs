//! The child processes of `litefs-py dev`, which runs a whole test cluster on one machine.
//!
//! The supervisor starts each node as a [`LoggedChild`], whose output goes to a file so that a failure can show the end
//! of it. Beside the nodes it runs an [`Agent`] for each node's applications, and a [`Witness`] if the cluster has one.

use std::fs;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::layout::{Layout, Node};
use super::print_message;
use crate::supervision::own_subcommand;
use crate::{Exit, Failure, file_failure};
use litefs_py_api::Client;
use litefs_py_api::requests::{AddWitness, Json, Timeout, WitnessBody};
use litefs_py_supervision::{Child, Order, Program, Service, StartError};
use litefs_py_witness::TOKEN_FILE;

/// How much of the end of a log is shown, in bytes and lines.
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 20;

/// Appends the output of a command to a file. Returns the offset at which that output will begin.
pub fn log_to(path: &Path, command: &mut Command) -> io::Result<u64> {
    let log = File::options().create(true).append(true).open(path)?;
    let start_bytes = log.metadata()?.len();
    command.stdout(log.try_clone()?).stderr(log);
    Ok(start_bytes)
}

/// The process of a node or of the witness, with the log file to which it writes.
pub struct LoggedChild {
    pub child: Child,
    log: PathBuf,
    /// The offset at which this process's output begins. What is before it comes from earlier runs.
    start_bytes: u64,
}

impl LoggedChild {
    pub fn start(mut program: Program, log: PathBuf) -> Result<Self, Failure> {
        let start_bytes = log_to(&log, &mut program.command)
            .map_err(|error| file_failure("open", &log, &error))?;
        Ok(Self { child: program.start()?, log, start_bytes })
    }

    /// Returns the last lines that the process has printed, indented for an error message.
    pub fn tail(&self) -> String {
        let read = || {
            let mut file = File::open(&self.log)?;
            let end = file.metadata()?.len();
            file.seek(SeekFrom::Start(self.start_bytes.max(end.saturating_sub(TAIL_BYTES))))?;
            let mut bytes = Vec::new();
            file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let text = read().unwrap_or_else(|error: io::Error| format!("({error})"));
        let skipped = text.lines().count().saturating_sub(TAIL_LINES);
        text.lines().skip(skipped).flat_map(|line| ["  | ", line, "\n"]).collect()
    }
}

const AGENT_NAME: &str = "the agent";
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The agent of one node (`litefs-py app serve`), which runs that node's applications. It is started again whenever it
/// ends, as systemd would do on a real machine.
pub struct Agent {
    /// Sends the order to stop to `service`.
    orders: mpsc::UnboundedSender<Order>,
    /// The task that runs and restarts the process.
    service: JoinHandle<()>,
}

impl Agent {
    pub fn start(node: &Node) -> Self {
        let (config, log) = (node.config(), node.agent_log());
        // `service` calls this for each start. `own_subcommand` runs this executable as a child that dies with it.
        let program = move || {
            let arguments =
                ["app".as_ref(), "serve".as_ref(), "--config".as_ref(), config.as_os_str()];
            let mut command =
                own_subcommand(&arguments).map_err(StartError::for_program(AGENT_NAME))?;
            log_to(&log, &mut command).map_err(StartError::for_program(AGENT_NAME))?;
            Ok(Program::new(AGENT_NAME, command))
        };
        let (sender, orders) = mpsc::unbounded_channel();
        // Without a `final_code`, the agent is started again after every exit code.
        let service = Service { program, final_code: None, restart_delay: RESTART_DELAY, orders };
        let name = node.name.clone();
        let service = tokio::spawn(async move {
            if let Err(error) = service.run().await {
                print_message(&format!("{name} runs no applications: {error}"));
            }
        });
        Self { orders: sender, service }
    }

    /// Ends the agent with this signal. On SIGTERM it first stops its applications gracefully, and on SIGUSR1 it kills
    /// them.
    pub fn stop(&self, signal: Signal) {
        // Sending fails only if the agent has ended already.
        let _ = self.orders.send(Order::Stop(signal));
    }

    pub fn has_ended(&self) -> bool {
        self.service.is_finished()
    }
}

/// The name of the witness in `dev kill` and `dev restart`, which is also that of its subcommand and its directory.
pub const WITNESS_NAME: &str = "witness";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// This file marks that the witness was once added to the cluster. If the user then removes it from the cluster, a later
/// start of `dev` does not add it again.
const ADDED_FILE: &str = "added";

/// The witness of the cluster, which stores no data and only decides which of two nodes may continue alone.
pub struct Witness {
    pub address: SocketAddr,
    /// Its latest process, which may have ended. It is `None` before the first start.
    pub process: Option<LoggedChild>,
    dir: PathBuf,
}

impl Witness {
    /// Creates the witness's directory. Returns `None` if the cluster has no witness.
    pub fn for_layout(layout: &Layout) -> Result<Option<Self>, Failure> {
        let Some(port) = layout.witness_port else { return Ok(None) };
        let dir = layout.dir().join(WITNESS_NAME);
        fs::create_dir_all(&dir).map_err(|error| file_failure("make", &dir, &error))?;
        Ok(Some(Self { address: (Ipv4Addr::LOCALHOST, port).into(), process: None, dir }))
    }

    /// Kills the present process, if there is one, and starts another. Returns its id once it listens.
    pub async fn start(&mut self) -> Result<u32, Failure> {
        if let Some(LoggedChild { child, .. }) = &self.process {
            child.signal(Signal::KILL);
            child.wait().await;
        }
        let data = self.dir.join("data");
        let listen = format!("--listen={}", self.address);
        let arguments =
            [WITNESS_NAME.as_ref(), "--data-dir".as_ref(), data.as_os_str(), listen.as_ref()];
        let command = own_subcommand(&arguments).map_err(StartError::for_program("the witness"))?;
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

    /// Adds the witness to the cluster through a node, unless an earlier start has done so.
    pub async fn add_once(&self, through: &Node) -> Result<(), Failure> {
        let added = self.dir.join(ADDED_FILE);
        // The witness has written the secret that the nodes need for it into this file.
        let token_file = self.dir.join("data").join(TOKEN_FILE);
        if added.exists() {
            return Ok(());
        }
        let token = fs::read_to_string(&token_file)
            .map_err(|error| file_failure("read", &token_file, &error))?;
        let body = Json(WitnessBody { address: self.address.to_string(), token });
        Client::for_socket(through.socket())
            .send(&AddWitness { body, timeout: Timeout::DEFAULT })
            .await?;
        fs::write(&added, "").map_err(|error| file_failure("write", &added, &error))
    }
}
