//! The scheduler. One thread runs at a time, and the seed determines which one, for how long, and what the clock shows.
//!
//! A thread gives up its turn when it waits (futex, sleep, join, a sync of the disk), and now and
//! then when it wakes another one or writes to a file. Then the next is drawn among those that can
//! run. When none can, the clock moves to the first deadline.
#![allow(unsafe_code)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use super::Chances;
use super::context::{self, Context};
use super::disk::Disk;

/// Nodes are numbered from 1; 0 is the world: the network, the faults, the checks.
pub const NODES: usize = 16;
pub const WORLD: usize = 0;
/// Applications that outlive their daemon are scheduled as a separate node. Its number is this plus their node's
/// number.
pub const APPLICATIONS: usize = NODES / 2;

/// What the simulated monotonic clock shows at the start, in nanoseconds.
pub const BOOTED: u64 = 1_000_000_000_000;
/// What the wall clock shows at the start: a day in 2027.
pub const WALL: u64 = 1_800_000_000_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// In the queue, or running.
    Runs,
    /// Waits for a futex, or for its deadline.
    Waits,
    /// Its node was killed.
    Gone,
    Done,
}

struct Thread {
    node: usize,
    state: State,
    context: Context,
    /// What a new thread has to run.
    work: Option<Box<dyn FnOnce()>>,
    address: usize,
    deadline: Option<(u64, u64)>,
    woken: bool,
}

#[derive(Default, Clone)]
pub struct Node {
    pub paused: bool,
    /// The offset of the node's wall clock, in nanoseconds.
    pub wall: i64,
    /// Its program ended by itself, with this exit code.
    pub ended: Option<i32>,
    stopped: Vec<usize>,
}

pub struct Machine {
    threads: Vec<Thread>,
    runnable: Vec<usize>,
    deadlines: BTreeMap<(u64, u64), usize>,
    waiting: BTreeMap<usize, VecDeque<usize>>,
    joins: BTreeMap<usize, usize>,
    running: usize,
    sequence: u64,
    pub now: u64,
    /// The time that has passed only on the wall clocks, in nanoseconds.
    pub calendar: u64,
    pub chances: Chances,
    pub nodes: Vec<Node>,
    pub disk: Disk,
    /// A hash of all events, in their order.
    trace: u64,
    pub switches: u64,
    /// A run that reaches this time counts as hanging.
    pub limit: u64,
}

static ON: AtomicBool = AtomicBool::new(false);
static mut MACHINE: Option<Machine> = None;

/// Whether this process runs a simulation.
pub fn is_on() -> bool {
    ON.load(Ordering::Relaxed)
}

/// Only the thread whose turn it is may call this.
#[allow(static_mut_refs)]
pub fn machine() -> &'static mut Machine {
    // SAFETY: one thread runs at a time, and none keeps this reference while it hands over.
    unsafe {
        match MACHINE.as_mut() {
            Some(machine) => machine,
            None => std::process::abort(),
        }
    }
}

/// Begins the simulation; the caller is the world's thread.
pub fn begin(seed: u64) {
    let world = Thread {
        node: WORLD,
        state: State::Runs,
        context: Context::current(),
        work: None,
        address: 0,
        deadline: None,
        woken: false,
    };
    let machine = Machine {
        threads: vec![world],
        runnable: Vec::new(),
        deadlines: BTreeMap::new(),
        waiting: BTreeMap::new(),
        joins: BTreeMap::new(),
        running: 0,
        sequence: 0,
        now: 0,
        calendar: 0,
        chances: Chances::new(seed),
        nodes: vec![Node::default(); NODES],
        disk: Disk::default(),
        trace: seed,
        switches: 0,
        limit: u64::MAX,
    };
    // SAFETY: nothing of the simulation runs yet.
    unsafe { MACHINE = Some(machine) };
    ON.store(true, Ordering::SeqCst);
}

fn me() -> usize {
    machine().running
}

/// The node that the running thread belongs to.
pub fn node() -> usize {
    machine().threads[me()].node
}

/// Assigns the running thread to another node, and returns its previous node.
pub fn become_node(node: usize) -> usize {
    std::mem::replace(&mut machine().threads[me()].node, node)
}

impl Machine {
    /// Adds an event to the trace by which two runs are compared.
    pub fn note(&mut self, what: u64) {
        self.trace = (self.trace ^ what).wrapping_mul(0x0100_0000_01b3).rotate_left(17);
    }

    pub fn trace(&self) -> u64 {
        self.trace
    }

    fn ready(&mut self, thread: usize) {
        self.threads[thread].state = State::Runs;
        let node = self.threads[thread].node;
        if self.nodes[node].paused {
            self.nodes[node].stopped.push(thread);
        } else {
            self.runnable.push(thread);
        }
    }

    fn forget(&mut self, thread: usize) {
        let it = &mut self.threads[thread];
        if let Some(deadline) = it.deadline.take() {
            self.deadlines.remove(&deadline);
        }
        let address = std::mem::take(&mut it.address);
        if address != 0
            && let Some(queue) = self.waiting.get_mut(&address)
        {
            queue.retain(|waiter| *waiter != thread);
            if queue.is_empty() {
                self.waiting.remove(&address);
            }
        }
    }

    fn wakes_at(&mut self, thread: usize, time: u64) {
        self.sequence += 1;
        let deadline = (time, self.sequence);
        self.threads[thread].deadline = Some(deadline);
        self.deadlines.insert(deadline, thread);
    }

    /// Makes the world's thread wake up by this time.
    pub fn world_wakes_by(&mut self, time: u64) {
        let world = &self.threads[0];
        if world.state != State::Waits || world.deadline.is_some_and(|(at, _)| at <= time) {
            return;
        }
        if let Some(deadline) = world.deadline {
            self.deadlines.remove(&deadline);
        }
        self.wakes_at(0, time);
    }

    fn next(&mut self) -> usize {
        self.now += 800 + self.chances.scheduler.below(2_000);
        loop {
            while let Some((&(time, sequence), &thread)) = self.deadlines.first_key_value()
                && time <= self.now
            {
                self.deadlines.remove(&(time, sequence));
                self.threads[thread].deadline = None;
                self.forget(thread);
                self.threads[thread].woken = false;
                self.ready(thread);
            }
            if !self.runnable.is_empty() {
                let at = self.chances.scheduler.below(self.runnable.len() as u64) as usize;
                let thread = self.runnable.swap_remove(at);
                self.switches += 1;
                self.note(self.now ^ ((thread as u64) << 48));
                return thread;
            }
            match self.deadlines.first_key_value() {
                Some((&(time, _), _)) if time <= self.limit => self.now = time,
                _ => {
                    super::symbols::die("nothing can run any more: a deadlock", 3);
                }
            }
        }
    }
}

/// Runs the next thread, and returns when it is this thread's turn again.
fn hand_over() {
    let mine = me();
    let next = machine().next();
    if next == mine {
        return;
    }
    machine().running = next;
    let to = machine().threads[next].context;
    // SAFETY: only this thread runs, and its context is written before another one can move the list of threads.
    unsafe { context::switch(&raw mut machine().threads[mine].context, to) };
}

/// Waits until `address` is woken (unless it is 0), or until a time. Returns whether it was woken.
pub fn wait(address: usize, until: Option<u64>) -> bool {
    let mine = me();
    let machine = machine();
    machine.threads[mine].woken = false;
    machine.threads[mine].state = State::Waits;
    if address != 0 {
        machine.threads[mine].address = address;
        machine.waiting.entry(address).or_default().push_back(mine);
    }
    if let Some(until) = until {
        machine.wakes_at(mine, until);
    }
    hand_over();
    self::machine().threads[mine].woken
}

/// Waits for simulated time to pass.
pub fn sleep(nanos: u64) {
    wait(0, Some(machine().now + nanos));
}

/// Wakes the threads that wait for the address, and returns their number.
pub fn wake(address: usize, most: usize) -> usize {
    let machine = machine();
    let mut woken = 0;
    while woken < most {
        let Some(queue) = machine.waiting.get_mut(&address) else { break };
        let at = machine.chances.scheduler.below(queue.len() as u64) as usize;
        let Some(&thread) = queue.get(at) else { break };
        machine.forget(thread);
        machine.threads[thread].woken = true;
        machine.ready(thread);
        woken += 1;
    }
    woken
}

/// Yields to other threads.
pub fn give_way() {
    let mine = me();
    let machine = machine();
    machine.ready(mine);
    hand_over();
}

/// Yields to other threads, with a chance of one in `one_in`.
pub fn maybe_give_way(one_in: u64) {
    if machine().chances.scheduler.one_in(one_in) {
        give_way();
    }
}

/// Adds a thread to the current node. Its context must begin with [`run_thread`]. `handle` is its `pthread_t`.
pub fn spawn(handle: usize, context: Context, work: Box<dyn FnOnce()>) {
    let machine = machine();
    let number = machine.threads.len();
    machine.threads.push(Thread {
        node: node(),
        state: State::Runs,
        context,
        work: Some(work),
        address: 0,
        deadline: None,
        woken: false,
    });
    machine.joins.insert(handle, number);
    machine.ready(number);
}

/// The life of a new thread.
pub extern "C" fn run_thread() -> ! {
    let mine = me();
    machine().threads[mine].work.take().unwrap()();
    machine().threads[mine].state = State::Done;
    wake(join_address(mine), usize::MAX);
    hand_over();
    unreachable!("a thread that has ended has got a turn");
}

/// Waits for the end of a thread.
pub fn join(handle: usize) {
    let thread = machine().joins[&handle];
    while machine().threads[thread].state != State::Done {
        wait(join_address(thread), None);
    }
    machine().joins.remove(&handle);
}

fn join_address(thread: usize) -> usize {
    // No real futex has an odd address.
    1 + thread * 2
}

/// Ends the running thread's node. The world notices that, and this thread never runs again.
pub fn exit(code: i32) -> ! {
    let mine = me();
    let node = machine().threads[mine].node;
    let ended = &mut machine().nodes[node].ended;
    *ended = ended.or(Some(code));
    let now = machine().now;
    machine().world_wakes_by(now);
    loop {
        machine().threads[mine].state = State::Gone;
        hand_over();
    }
}

/// None of the node's threads runs ever again.
pub fn kill(node: usize) {
    let machine = machine();
    for thread in 0..machine.threads.len() {
        let it = &machine.threads[thread];
        if it.node == node && matches!(it.state, State::Runs | State::Waits) {
            machine.forget(thread);
            machine.threads[thread].state = State::Gone;
        }
    }
    let threads = &machine.threads;
    machine.runnable.retain(|thread| threads[*thread].state == State::Runs);
    let it = &mut machine.nodes[node];
    it.stopped.clear();
    it.paused = false;
    it.ended = None;
}

/// None of the node's threads runs for now.
pub fn pause(node: usize) {
    let machine = machine();
    machine.nodes[node].paused = true;
    let threads = &machine.threads;
    let stopped = &mut machine.nodes[node].stopped;
    machine.runnable.retain(|thread| {
        let stops = threads[*thread].node == node;
        if stops {
            stopped.push(*thread);
        }
        !stops
    });
}

pub fn go_on(node: usize) {
    let machine = machine();
    machine.nodes[node].paused = false;
    let stopped = std::mem::take(&mut machine.nodes[node].stopped);
    machine.runnable.extend(stopped);
}
