//! Starts the nodes, reports when all serve, watches them, and stops them in order.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::SignalKind;
use tokio::time::Instant;

use super::agent::Agent;
use super::control::{self, Order, Request};
use super::files::remove;
use super::layout::{Layout, Node};
use super::logs::LoggedChild;
use super::messages::say;
use super::witness::{self, Witness};
use super::{mounts, ready};
use crate::runtime::listen_for;
use crate::supervision::{FdStore, node_program};
use crate::{Exit, Failure, file_failure};
use litefs_py_api::requests::CheckReadiness;
use litefs_py_api::{Address, Client, ClientError};
use litefs_py_base::{QuorumSet, approvals};
use litefs_py_node::{DEV_APPLICATIONS_VARIABLE, DataDirectory, Hangup};
use litefs_py_supervision::{Child, STOP_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a node may take to say whether it is ready.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a killed process may take to exit. One that takes longer is stuck in the kernel (bounded-answer).
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long programs wait for a node that has ended. Then they get errors.
const KEEP_TIME: Duration = Duration::from_secs(10);

/// Overrides that time, in milliseconds, for tests of the errors.
const KEEP_VARIABLE: &str = "LITEFS_PY_DEV_KEEP_MS";

fn keep_time() -> Duration {
    let set = std::env::var(KEEP_VARIABLE).ok().and_then(|set| set.parse().ok());
    set.map_or(KEEP_TIME, Duration::from_millis)
}

/// A node and its process, once it was started.
struct Slot<'a> {
    node: &'a Node,
    process: Option<LoggedChild>,
    /// Holds the node's mount while it is down.
    fd_store: FdStore,
    /// When its end was reported.
    ended: Option<Instant>,
    /// It runs from when the node is ready until the node ends.
    agent: Option<Agent>,
}

impl Slot<'_> {
    fn child(&self) -> Option<&Child> {
        self.process.as_ref().map(|process| &process.child)
    }

    /// Starts the node, and returns its process id.
    fn start(&mut self) -> Result<u32, Failure> {
        let mut program = node_program(&self.node.config(), &self.fd_store)?;
        program.command.env(DEV_APPLICATIONS_VARIABLE, self.node.applications());
        self.ended = None;
        Ok(self.process.insert(LoggedChild::start(program, self.node.log())?).child.pid())
    }

    fn has_agent(&self) -> bool {
        self.agent.as_ref().is_some_and(|agent| !agent.has_ended())
    }

    fn stop_agent(&self, signal: Signal) {
        if let Some(agent) = &self.agent {
            agent.stop(signal);
        }
    }

    fn has_applications(&self) -> bool {
        approvals::read(&self.node.data())
            .is_ok_and(|all| all.values().any(|it| it.definition.is_some()))
    }
}

/// Runs the cluster until a signal ends it.
pub async fn run(layout: &Layout, timeout: Duration) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let slots = layout.nodes().iter().map(|node| {
        let failed = |error| file_failure("listen in", node.dir(), &error);
        Ok(Slot {
            node,
            process: None,
            fd_store: FdStore::start(node.dir()).map_err(failed)?,
            ended: None,
            agent: None,
        })
    });
    let slots = slots.collect::<Result<Vec<_>, Failure>>()?;
    let witness = Witness::of(layout)?;
    let mut cluster = Cluster { layout, timeout, keep_time: keep_time(), slots, witness };
    remove(&layout.ready_file())?;
    detach_all(layout);
    let result = tokio::select! {
        name = signals.next() => {
            say(&format!("{name}: stopping"));
            Ok(())
        }
        failure = cluster.run() => Err(failure),
    };
    let tidy = remove(&layout.ready_file());
    cluster.stop(&mut signals).await;
    detach_all(layout);
    let socket = remove(&layout.control_socket());
    result.and(tidy).and(socket)
}

/// Ends the nodes' mounts, and no other: the cluster's directory may itself be where a disk is mounted.
fn detach_all(layout: &Layout) {
    for node in layout.nodes() {
        mounts::detach(&node.mount());
    }
}

/// The signals that stop the cluster.
struct Signals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    hangup: Hangup,
}

impl Signals {
    fn new() -> Result<Self, Failure> {
        let failed =
            |error| Failure::new(Exit::OsError, format!("cannot listen for signals: {error}"));
        Ok(Self {
            interrupt: listen_for(SignalKind::interrupt())?,
            terminate: listen_for(SignalKind::terminate())?,
            hangup: Hangup::new().map_err(failed)?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            () = self.hangup.wait() => "SIGHUP",
        }
    }
}

struct Cluster<'a> {
    layout: &'a Layout,
    timeout: Duration,
    /// [`KEEP_TIME`], or what a test has set.
    keep_time: Duration,
    slots: Vec<Slot<'a>>,
    witness: Option<Witness>,
}

impl Cluster<'_> {
    /// Starts all nodes and serves requests to restart or kill one. Returns only if something fails.
    async fn run(&mut self) -> Failure {
        match self.begin().await {
            Ok(mut requests) => self.serve(&mut requests).await,
            Err(failure) => failure,
        }
    }

    async fn begin(&mut self) -> Result<tokio::sync::mpsc::Receiver<Order>, Failure> {
        let requests = control::listen(self.layout)?;
        say(&format!("starting {} nodes in {}", self.slots.len(), self.layout.dir().display()));
        if let Some(witness) = &mut self.witness {
            witness.start().await?;
        }
        for slot in &mut self.slots {
            slot.start()?;
        }
        let all: Vec<usize> = (0..self.slots.len()).collect();
        self.until_ready(&all).await?;
        if let Some(witness) = &self.witness
            && let Some(first) = self.slots.first()
        {
            witness.add_once(first.node).await?;
            say(&format!("witness  {}", witness.address));
        }
        self.write_ready()?;
        for slot in &self.slots {
            say(&format!(
                "{}  {}  http://{}",
                slot.node.name,
                slot.node.mount().display(),
                slot.node.api
            ));
        }
        say("all nodes serve; Ctrl-C stops them");
        Ok(requests)
    }

    async fn serve(&mut self, requests: &mut tokio::sync::mpsc::Receiver<Order>) -> Failure {
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    // An answer that nobody waits for any more is dropped.
                    Some(Order { request: Request::Restart(name), reply }) => drop(reply.send(self.restart(&name).await)),
                    Some(Order { request: Request::Kill(name), reply }) => drop(reply.send(self.kill(&name).await)),
                    None => return Failure::new(Exit::Software, "the control socket ended"),
                },
                () = tokio::time::sleep(POLL_INTERVAL) => {
                    self.report_ends();
                    self.start_agents();
                }
            }
        }
    }

    /// Gives each running node an agent, once an earlier one has ended.
    fn start_agents(&mut self) {
        for slot in &mut self.slots {
            if slot.node.runs_applications() && slot.ended.is_none() && !slot.has_agent() {
                slot.agent = Some(Agent::start(slot.node));
            }
        }
    }

    /// Reports the end of each node once. Programs that use its mount wait for [`KEEP_TIME`]. Then the mount returns
    /// errors. It stays, because otherwise an application could create a database in the directory below, which nobody
    /// replicates.
    fn report_ends(&mut self) {
        for slot in &mut self.slots {
            if slot.ended.is_some_and(|ended| ended.elapsed() > self.keep_time) {
                slot.fd_store.clear();
            }
            if let Some(how) = slot.child().and_then(Child::exit)
                && slot.ended.is_none()
            {
                slot.ended = Some(Instant::now());
                slot.stop_agent(Signal::USR1);
                if slot.has_applications() {
                    // A killed instance could wait for the mount, and would keep the port that its successor needs.
                    slot.fd_store.clear();
                }
                let name = &slot.node.name;
                let dir = self.layout.dir().display();
                say(&format!(
                    "{name} ended ({how}); litefs-py dev --dir {dir} restart {name} starts it again"
                ));
            }
        }
    }

    fn index_of(&self, name: &str) -> Result<usize, Failure> {
        self.slots.iter().position(|slot| slot.node.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.slots.iter().map(|slot| slot.node.name.as_str()).collect();
            let why = format!("there is no node {name:?}; the nodes are: {}", names.join(", "));
            Failure::new(Exit::Usage, why)
        })
    }

    async fn kill(&mut self, name: &str) -> Result<u32, Failure> {
        let process = if let Some(witness) = self.witness.as_ref().filter(|_| name == witness::NAME)
        {
            witness.process.as_ref().map(|process| &process.child)
        } else {
            let index = self.index_of(name)?;
            self.slots.get(index).and_then(Slot::child)
        };
        let Some(process) = process.filter(|process| process.exit().is_none()) else {
            return Err(Failure::new(Exit::Unavailable, format!("{name} is down already")));
        };
        process.signal(Signal::KILL);
        let pid = process.pid();
        if tokio::time::timeout(KILL_TIMEOUT, process.wait()).await.is_err() {
            let why =
                format!("{name} has not ended though it was killed; ps shows what it waits for");
            return Err(Failure::new(Exit::TryAgain, why));
        }
        self.report_ends();
        // A guard that is still dying would reset the next client's connection.
        let guards_ended = async {
            while self.slots.iter().any(|slot| slot.ended.is_some() && slot.has_agent()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(KILL_TIMEOUT, guards_ended).await.is_err() {
            say(&format!("a process of an application on {name} has not ended"));
        }
        Ok(pid)
    }

    async fn restart(&mut self, name: &str) -> Result<u32, Failure> {
        if let Some(witness) = self.witness.as_mut().filter(|_| name == witness::NAME) {
            let pid = witness.start().await?;
            return self.write_ready().map(|()| pid);
        }
        let index = self.index_of(name)?;
        say(&format!("starting {name} again"));
        let Some(slot) = self.slots.get_mut(index) else {
            return Err(Failure::new(Exit::Software, "the node is not in the cluster's list"));
        };
        if let Some(process) = slot.child() {
            let is_stored = slot.fd_store.has_mount();
            process.signal(slot.fd_store.restart_signal());
            let data = slot.node.data();
            if !ends_by_itself(process, (!is_stored).then_some(&data)).await {
                process.signal(Signal::KILL);
                slot.fd_store.clear();
                // Otherwise the process could wait forever for an answer from its own mount.
                mounts::detach(&slot.node.mount());
                process.wait().await;
            }
        }
        if !slot.fd_store.has_mount() {
            mounts::detach(&slot.node.mount());
        }
        let pid = slot.start()?;
        self.until_ready(&[index]).await?;
        self.write_ready()?;
        let writes = match (self.has_majority(), &self.witness) {
            (true, _) => "",
            (false, Some(_)) => "; writes wait unless it holds the witness's vote",
            (false, None) => "; writes wait until a quorum runs",
        };
        say(&format!("{name} serves again{writes}"));
        Ok(pid)
    }

    fn has_majority(&self) -> bool {
        let nodes = self.slots.iter().filter_map(Slot::child);
        let running = nodes.filter(|process| process.exit().is_none()).count();
        running >= QuorumSet::size(self.slots.len())
    }

    /// Waits until these nodes are ready. Fails when one of them exits, or on timeout. Without a quorum a node is never
    /// ready, so it is then enough that it answers.
    async fn until_ready(&mut self, indexes: &[usize]) -> Result<(), Failure> {
        let deadline = Instant::now() + self.timeout;
        let mut last = String::new();
        loop {
            // Another node may end meanwhile.
            let has_majority = self.has_majority();
            let mut waiting = Vec::new();
            let slots = self.slots.iter_mut().enumerate();
            for (_, slot) in slots.filter(|(index, _)| indexes.contains(index)) {
                let Some(process) = &slot.process else { continue };
                let name = &slot.node.name;
                if let Some(how) = process.child.exit() {
                    slot.ended = Some(Instant::now());
                    slot.stop_agent(Signal::USR1);
                    let log = slot.node.log();
                    let tail = process.tail();
                    let why = format!(
                        "{name} ended while starting ({how}); the end of {}:",
                        log.display()
                    );
                    return Err(Failure::new(Exit::Unavailable, format!("{why}\n{tail}")));
                }
                if let Some(why) = why_not_ready(slot.node, has_majority).await {
                    waiting.push(format!("{name} ({why})"));
                }
            }
            if waiting.is_empty() {
                return Ok(());
            }
            let text = format!("waiting for {}", waiting.join(", "));
            if Instant::now() >= deadline {
                let why = format!("gave up after {:?}, {text}; see the logs", self.timeout);
                return Err(Failure::new(Exit::Unavailable, why));
            }
            if text != last {
                say(&text);
                last = text;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn write_ready(&self) -> Result<(), Failure> {
        let nodes = self.slots.iter().filter_map(|slot| Some((slot.node, slot.child()?.pid())));
        ready::write(&self.layout.ready_file(), nodes, self.witness.as_ref())
    }

    /// Stops everything in order, and sends SIGKILL after the timeout or a second signal.
    async fn stop(&mut self, signals: &mut Signals) {
        tokio::select! {
            ended = self.stop_in_order() => {
                if !ended {
                    say(&format!("not all nodes ended within {STOP_TIMEOUT:?}: killing them"));
                }
            }
            name = signals.next() => say(&format!("{name} again: killing the nodes")),
        }
        for process in self.processes() {
            process.signal(Signal::KILL);
        }
        for slot in &self.slots {
            slot.stop_agent(Signal::USR1);
        }
        detach_all(self.layout);
        let all_ended = async {
            self.until_ended().await;
            self.until_guards_ended().await;
        };
        if tokio::time::timeout(KILL_TIMEOUT, all_ended).await.is_err() {
            say("not all nodes ended though they were killed; ps shows what they wait for");
        }
    }

    /// The applications stop first, because they need their nodes for that. Returns whether the nodes ended in time.
    async fn stop_in_order(&mut self) -> bool {
        for slot in &self.slots {
            slot.stop_agent(Signal::TERM);
        }
        if tokio::time::timeout(STOP_TIMEOUT, self.until_guards_ended()).await.is_err() {
            say(&format!("not all applications ended within {STOP_TIMEOUT:?}"));
        }
        for process in self.processes() {
            process.signal(Signal::TERM);
        }
        tokio::time::timeout(STOP_TIMEOUT, self.until_ended()).await.is_ok()
    }

    async fn until_guards_ended(&self) {
        while self.slots.iter().any(Slot::has_agent) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn processes(&self) -> impl Iterator<Item = &Child> {
        let witness = self.witness.as_ref().and_then(|witness| witness.process.as_ref());
        self.slots.iter().filter_map(Slot::child).chain(witness.map(|process| &process.child))
    }

    async fn until_ended(&self) {
        for process in self.processes() {
            process.wait().await;
        }
    }
}

/// Waits for the process to exit, and returns false if it is stuck. `data` is its data directory if the fd store does
/// not hold its mount, because a killed process may then wait forever for that mount.
async fn ends_by_itself(process: &Child, data: Option<&Path>) -> bool {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while Instant::now() < deadline {
        if tokio::time::timeout(POLL_INTERVAL, process.wait()).await.is_ok() {
            return true;
        }
        if data.is_some_and(DataDirectory::holder_is_dead) {
            return false;
        }
    }
    false
}

async fn why_not_ready(node: &Node, has_majority: bool) -> Option<String> {
    let client = Client { address: Address::Tcp(node.api.to_string()), token: None };
    match client.receive_within(&CheckReadiness { lag: None }, PROBE_TIMEOUT).await {
        Ok(_) => None,
        Err(ClientError::Refused { message, .. }) => has_majority.then_some(message),
        Err(_) => Some("not up yet".to_owned()),
    }
}
