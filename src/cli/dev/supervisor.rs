//! The main loop of `litefs-py dev`, which runs a test cluster as child processes on one machine.
//!
//! [`run`] starts the witness (a tie-breaker for two nodes), if there is one, and the nodes. When all serve, it writes
//! `ready.json`. From then on [`Cluster`] answers `dev kill` and `dev restart` on the control socket, and reports nodes
//! that end, without restarting them. A signal stops everything: first the applications, then the nodes, and last their
//! mounts.
//!
//! A [`NodeSlot`] holds what belongs to one node, and does what systemd would do on a real machine:
//!
//! - Its *fd store* keeps the node's FUSE descriptors open while the node is down. Programs that use the mount then wait
//!   instead of getting errors, and the next process of the node continues with the same mount.
//! - Its *agent* is the process that runs the node's applications, each under a supervising process, its *guard*. On
//!   SIGTERM the agent stops them gracefully, and on SIGUSR1 it kills them. It exits only when they have ended.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::SignalKind;
use tokio::time::Instant;

use super::control::{self, PendingRequest, Request};
use super::layout::{Layout, Node, remove_if_exists};
use super::processes::{Agent, LoggedChild, WITNESS_NAME, Witness};
use super::readiness::{why_not_ready, write_ready_file};
use super::{mounts, print_message};
use crate::runtime::listen_for;
use crate::supervision::{FdStore, node_program};
use crate::{Exit, Failure, file_failure};
use litefs_py_base::{QuorumSet, approvals};
use litefs_py_node::{DEV_APPLICATIONS_VARIABLE, DataDirectory, Hangup};
use litefs_py_supervision::{Child, STOP_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long to wait for a killed process to exit. One that takes longer is stuck in the kernel, and waiting for it would
/// make `dev kill` or the shutdown hang too.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the mount of a node that has ended is held open. Programs wait during this time, and get errors afterwards.
const MOUNT_HOLD_TIME: Duration = Duration::from_secs(10);

/// Overrides [`MOUNT_HOLD_TIME`], in milliseconds, for tests of those errors.
const MOUNT_HOLD_TIME_VARIABLE: &str = "LITEFS_PY_DEV_KEEP_MS";

fn mount_hold_time() -> Duration {
    let override_ms =
        std::env::var(MOUNT_HOLD_TIME_VARIABLE).ok().and_then(|text| text.parse().ok());
    override_ms.map_or(MOUNT_HOLD_TIME, Duration::from_millis)
}

/// One node of the cluster, with its processes.
struct NodeSlot<'a> {
    node: &'a Node,
    /// The node's latest process, which may have ended. It is `None` before the first start.
    process: Option<LoggedChild>,
    /// Holds the node's mount while it is down.
    fd_store: FdStore,
    /// When the end of `process` was noticed. It is `None` while the node runs.
    ended: Option<Instant>,
    /// The node's latest agent, which runs from when the node is ready until the node ends.
    agent: Option<Agent>,
}

impl NodeSlot<'_> {
    fn child(&self) -> Option<&Child> {
        self.process.as_ref().map(|process| &process.child)
    }

    /// Starts the node, and returns its process id.
    fn start(&mut self) -> Result<u32, Failure> {
        let mut program = node_program(&self.node.config(), &self.fd_store)?;
        // The node reads the logs of its applications from this directory, because there is no journal.
        program.command.env(DEV_APPLICATIONS_VARIABLE, self.node.applications());
        self.ended = None;
        Ok(self.process.insert(LoggedChild::start(program, self.node.log())?).child.pid())
    }

    /// Returns whether the agent is still running. It ends only after its applications have.
    fn is_agent_running(&self) -> bool {
        self.agent.as_ref().is_some_and(|agent| !agent.has_ended())
    }

    /// Tells the agent to stop its applications gracefully, and to end.
    fn stop_applications(&self) {
        if let Some(agent) = &self.agent {
            agent.stop(Signal::TERM);
        }
    }

    /// Tells the agent to kill its applications, and to end.
    fn kill_applications(&self) {
        if let Some(agent) = &self.agent {
            agent.stop(Signal::USR1);
        }
    }

    /// Returns whether any application has been added to the cluster and not removed, as far as this node knows.
    fn has_applications(&self) -> bool {
        // An approval names the definition of an application, and has none once the application is removed.
        approvals::read(&self.node.data())
            .is_ok_and(|all| all.values().any(|approval| approval.definition.is_some()))
    }
}

/// Runs the cluster until a signal ends it.
pub async fn run(layout: &Layout, timeout: Duration) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let slots = layout.nodes().iter().map(|node| {
        let failed = |error| file_failure("listen in", node.dir(), &error);
        Ok(NodeSlot {
            node,
            process: None,
            fd_store: FdStore::start(node.dir()).map_err(failed)?,
            ended: None,
            agent: None,
        })
    });
    let slots = slots.collect::<Result<Vec<_>, Failure>>()?;
    let witness = Witness::for_layout(layout)?;
    let mut cluster =
        Cluster { layout, timeout, mount_hold_time: mount_hold_time(), slots, witness };
    // Clear away what an earlier run that was killed may have left.
    remove_if_exists(&layout.ready_file())?;
    detach_all(layout);
    let result = tokio::select! {
        name = signals.next() => {
            print_message(&format!("{name}: stopping"));
            Ok(())
        }
        failure = cluster.run() => Err(failure),
    };
    // Each step of the clean-up runs, whatever has failed before it. The first failure is returned.
    let ready_file_removed = remove_if_exists(&layout.ready_file());
    cluster.stop(&mut signals).await;
    detach_all(layout);
    let socket_removed = remove_if_exists(&layout.control_socket());
    result.and(ready_file_removed).and(socket_removed)
}

/// Unmounts the nodes' mounts, and no others, because the cluster's directory may itself be the mount point of a disk.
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

    /// Waits for the next signal, and returns its name.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            () = self.hangup.wait() => "SIGHUP",
        }
    }
}

/// The running cluster.
struct Cluster<'a> {
    layout: &'a Layout,
    /// How long the nodes may take to become ready.
    timeout: Duration,
    /// [`MOUNT_HOLD_TIME`], or what a test has set.
    mount_hold_time: Duration,
    slots: Vec<NodeSlot<'a>>,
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

    /// Starts everything, and waits until all nodes serve. Returns the channel of the control socket's requests.
    async fn begin(&mut self) -> Result<tokio::sync::mpsc::Receiver<PendingRequest>, Failure> {
        let requests = control::listen(self.layout)?;
        print_message(&format!(
            "starting {} nodes in {}",
            self.slots.len(),
            self.layout.dir().display()
        ));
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
            print_message(&format!("witness  {}", witness.address));
        }
        self.write_ready()?;
        for slot in &self.slots {
            print_message(&format!(
                "{}  {}  http://{}",
                slot.node.name,
                slot.node.mount().display(),
                slot.node.api
            ));
        }
        print_message("all nodes serve; Ctrl-C stops them");
        Ok(requests)
    }

    /// Answers requests, and watches the processes between them. Returns only if the control socket ends.
    async fn serve(
        &mut self,
        requests: &mut tokio::sync::mpsc::Receiver<PendingRequest>,
    ) -> Failure {
        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(PendingRequest { request, reply }) => {
                        let result = match request {
                            Request::Restart(name) => self.restart(&name).await,
                            Request::Kill(name) => self.kill(&name).await,
                        };
                        // Sending fails if the client has stopped waiting.
                        drop(reply.send(result));
                    }
                    None => return Failure::new(Exit::Software, "the control socket ended"),
                },
                () = tokio::time::sleep(POLL_INTERVAL) => {
                    self.handle_ended_nodes();
                    self.start_agents();
                }
            }
        }
    }

    /// Starts an agent for each running node that has none. After a restart, this waits for the end of the earlier agent.
    fn start_agents(&mut self) {
        for slot in &mut self.slots {
            if slot.node.runs_applications() && slot.ended.is_none() && !slot.is_agent_running() {
                slot.agent = Some(Agent::start(slot.node));
            }
        }
    }

    /// Notices the nodes that have ended. Each is reported once, and its applications are killed.
    ///
    /// Programs that use such a node's mount wait for [`MOUNT_HOLD_TIME`]. Then the fd store is cleared, so that they get errors.
    /// The dead mount is not removed, because a program could then create a database in the directory beneath it, which
    /// nobody replicates.
    fn handle_ended_nodes(&mut self) {
        for slot in &mut self.slots {
            if slot.ended.is_some_and(|ended| ended.elapsed() > self.mount_hold_time) {
                slot.fd_store.clear();
            }
            if let Some(exit) = slot.child().and_then(Child::exit)
                && slot.ended.is_none()
            {
                slot.ended = Some(Instant::now());
                slot.kill_applications();
                if slot.has_applications() {
                    // A killed application cannot exit while it waits for the mount, and would keep the port that the next
                    // node needs for it. So the mount fails at once.
                    slot.fd_store.clear();
                }
                let name = &slot.node.name;
                let dir = self.layout.dir().display();
                print_message(&format!(
                    "{name} ended ({exit}); litefs-py dev --dir {dir} restart {name} starts it again"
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

    /// Kills a node with its applications, or the witness, and waits for their end. Returns the killed process's id.
    async fn kill(&mut self, name: &str) -> Result<u32, Failure> {
        let process = if name == WITNESS_NAME
            && let Some(witness) = &self.witness
        {
            witness.process.as_ref().map(|process| &process.child)
        } else {
            let index = self.index_of(name)?;
            self.slots.get(index).and_then(NodeSlot::child)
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
        // Noticing the node's end kills its applications. Wait for them too, because a guard that is still dying would
        // accept the connection of the next client, and then reset it.
        self.handle_ended_nodes();
        let agents_ended = async {
            while self.slots.iter().any(|slot| slot.ended.is_some() && slot.is_agent_running()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(KILL_TIMEOUT, agents_ended).await.is_err() {
            print_message(&format!("a process of an application on {name} has not ended"));
        }
        Ok(pid)
    }

    /// Restarts a node or the witness, whether it runs or not. Returns the id of the new process once that serves.
    async fn restart(&mut self, name: &str) -> Result<u32, Failure> {
        if name == WITNESS_NAME
            && let Some(witness) = &mut self.witness
        {
            let pid = witness.start().await?;
            return self.write_ready().map(|()| pid);
        }
        let index = self.index_of(name)?;
        print_message(&format!("starting {name} again"));
        let Some(slot) = self.slots.get_mut(index) else {
            return Err(Failure::new(Exit::Software, "the node is not in the cluster's list"));
        };

        // End the old process. If the fd store has the mount, the signal is SIGUSR2, which tells the node to leave the
        // mount to its successor. Otherwise it is SIGTERM.
        if let Some(process) = slot.child() {
            let is_mount_stored = slot.fd_store.has_mount();
            process.signal(slot.fd_store.restart_signal());
            let data_dir = slot.node.data();
            let watched_data_dir = if is_mount_stored { None } else { Some(data_dir.as_path()) };
            if !ends_by_itself(process, watched_data_dir).await {
                process.signal(Signal::KILL);
                // The process may be waiting for an answer from its own mount, and cannot exit until that is aborted.
                slot.fd_store.clear();
                mounts::detach(&slot.node.mount());
                process.wait().await;
            }
        }
        // A mount that the new process cannot take over is dead, and is in its way.
        if !slot.fd_store.has_mount() {
            mounts::detach(&slot.node.mount());
        }

        let pid = slot.start()?;
        self.until_ready(&[index]).await?;
        self.write_ready()?;
        let note_on_writes = match (self.has_majority(), &self.witness) {
            (true, _) => "",
            (false, Some(_)) => "; writes wait unless it holds the witness's vote",
            (false, None) => "; writes wait until a quorum runs",
        };
        print_message(&format!("{name} serves again{note_on_writes}"));
        Ok(pid)
    }

    /// Returns whether enough nodes are running to form a quorum.
    fn has_majority(&self) -> bool {
        let nodes = self.slots.iter().filter_map(NodeSlot::child);
        let running = nodes.filter(|process| process.exit().is_none()).count();
        running >= QuorumSet::size(self.slots.len())
    }

    /// Waits until the nodes in these slots are ready. Fails when one of them exits, or on timeout. Without a quorum a
    /// node is never ready, so it is then enough that it answers.
    async fn until_ready(&mut self, indexes: &[usize]) -> Result<(), Failure> {
        let deadline = Instant::now() + self.timeout;
        let mut last_message = String::new();
        loop {
            // This is checked in each round, because a node that is not waited for may end meanwhile.
            let has_majority = self.has_majority();
            let mut waiting = Vec::new();
            let slots = self.slots.iter_mut().enumerate();
            for (_, slot) in slots.filter(|(index, _)| indexes.contains(index)) {
                let Some(process) = &slot.process else { continue };
                let name = &slot.node.name;
                if let Some(exit) = process.child.exit() {
                    slot.ended = Some(Instant::now());
                    slot.kill_applications();
                    let log = slot.node.log();
                    let tail = process.tail();
                    let why = format!(
                        "{name} ended while starting ({exit}); the end of {}:",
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
            if text != last_message {
                print_message(&text);
                last_message = text;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn write_ready(&self) -> Result<(), Failure> {
        let nodes = self.slots.iter().filter_map(|slot| Some((slot.node, slot.child()?.pid())));
        write_ready_file(&self.layout.ready_file(), nodes, self.witness.as_ref())
    }

    /// Stops everything in order, and sends SIGKILL after the timeout or a second signal.
    async fn stop(&mut self, signals: &mut Signals) {
        tokio::select! {
            ended = self.stop_in_order() => {
                if !ended {
                    print_message(&format!("not all nodes ended within {STOP_TIMEOUT:?}: killing them"));
                }
            }
            name = signals.next() => print_message(&format!("{name} again: killing the nodes")),
        }
        // Kill whatever is left. Detaching the mounts frees the processes that hang on them.
        for process in self.processes() {
            process.signal(Signal::KILL);
        }
        for slot in &self.slots {
            slot.kill_applications();
        }
        detach_all(self.layout);
        let all_ended = async {
            self.until_nodes_ended().await;
            self.until_agents_ended().await;
        };
        if tokio::time::timeout(KILL_TIMEOUT, all_ended).await.is_err() {
            print_message(
                "not all nodes ended though they were killed; ps shows what they wait for",
            );
        }
    }

    /// Stops the applications and then the nodes, because an application needs its node while it stops. Returns whether
    /// the nodes have ended in time.
    async fn stop_in_order(&mut self) -> bool {
        for slot in &self.slots {
            slot.stop_applications();
        }
        if tokio::time::timeout(STOP_TIMEOUT, self.until_agents_ended()).await.is_err() {
            print_message(&format!("not all applications ended within {STOP_TIMEOUT:?}"));
        }
        for process in self.processes() {
            process.signal(Signal::TERM);
        }
        tokio::time::timeout(STOP_TIMEOUT, self.until_nodes_ended()).await.is_ok()
    }

    /// Waits until all agents have ended, and so their guards and applications too.
    async fn until_agents_ended(&self) {
        while self.slots.iter().any(NodeSlot::is_agent_running) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the processes of the nodes and of the witness.
    fn processes(&self) -> impl Iterator<Item = &Child> {
        let witness = self.witness.as_ref().and_then(|witness| witness.process.as_ref());
        self.slots.iter().filter_map(NodeSlot::child).chain(witness.map(|process| &process.child))
    }

    /// Waits until the processes of all nodes and of the witness have ended.
    async fn until_nodes_ended(&self) {
        for process in self.processes() {
            process.wait().await;
        }
    }
}

/// Waits for a node's process to exit, and returns false if it is stuck.
///
/// If the fd store does not hold the node's mount, a process that somebody has killed earlier may hang forever in a request
/// to that mount, which it would have to answer itself. The caller then passes `data_dir`, the node's data directory, whose
/// lock file names the process. If that is exiting but has not exited, this returns without waiting for the timeout.
async fn ends_by_itself(process: &Child, data_dir: Option<&Path>) -> bool {
    let deadline = Instant::now() + STOP_TIMEOUT;
    while Instant::now() < deadline {
        if tokio::time::timeout(POLL_INTERVAL, process.wait()).await.is_ok() {
            return true;
        }
        if data_dir.is_some_and(DataDirectory::holder_is_exiting) {
            return false;
        }
    }
    false
}
