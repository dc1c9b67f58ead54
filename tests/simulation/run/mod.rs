//! One seed: a cluster, its applications, its faults, and the end.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use litefs_py_base::NodeId;
use tracing::info;

use self::witness_machine::{Stored, WitnessMachine};
use crate::app::{self, COUNTS, add};
use crate::checker::Ledger;
use crate::faults::{Fault, Faults, MachineFault};
use crate::net::{CLONE, Event, Life, Net};
use crate::node::{self, Sim, Up};
use crate::os::symbols::die;
use crate::os::threads::{self, NODES, machine};
use crate::os::{Chance, disk};
use crate::{is_without, log, vfs};

mod copies;
mod delivery;
mod ending;
mod held_answers;
mod outage;
mod plan;
mod stop_check;
mod witness;
mod witness_machine;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;
/// The other nodes treat a node as lost when they have not reached it for this long.
const SILENT: u64 = 1_500 * MILLI;
/// The faults begin by this time, or as soon as the cluster is ready. Time without faults costs the most, and shows the least.
const WARM_UP: u64 = 2 * SECOND;
/// When all nodes are back, the applications go on for this long, or until each node has committed.
const LAST_WRITES: u64 = 1_500 * MILLI;
const LOOK: u64 = 100 * MILLI;

/// What the world is to do at some time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Do {
    Fault,
    MachineFault,
    TakeImages,
    /// Switches off the clone that has this life.
    EndClone(u64),
    Isolate(usize),
    /// Isolates a node whose application is about to commit, for longer than a group of commits may be pending.
    IsolateWriter(usize),
    Switchover,
    BreakWitnessDisk,
    WitnessDiskWell,
    Look,
    Calm,
    Start(usize),
    GoOn(usize),
    Tell(usize),
    DiskWell(usize),
    Join(usize, usize),
    Died(usize, usize),
    Heal,
    Read(usize),
    Cut(usize, usize),
    Release(usize, usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Runs,
    Down,
    /// The node has lost data that its disk had reported as synced, and stays down.
    Damaged,
    /// The node has another history than its leader, and stays down.
    Halted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    WarmUp {
        faults_last: u64,
    },
    Faults,
    StopCheck(stop_check::StopCheck),
    Outage(outage::Outage),
    LastWrites {
        since: u64,
    },
    /// The applications begin nothing new.
    Quiet,
}

struct World {
    seed: u64,
    sim: Arc<Sim>,
    status: Vec<Status>,
    lives: Vec<u64>,
    faults: Faults,
    phase: Phase,
    /// When a node will report another one that it cannot reach as lost, or `None` if it has done so.
    out_of_reach: BTreeMap<(usize, usize), Option<u64>>,
    /// The one node of the run whose disk may lie.
    liar: Option<usize>,
    /// The nodes that may not vote yet. No disk lies until they may, because the loss of its node would leave no quorum.
    joining: BTreeSet<usize>,
    /// Whether a node's disk had a fault since its start, so that its daemon may exit by itself.
    excused: Vec<bool>,
    witness: WitnessMachine,
    /// When the last swap that the network holds will arrive.
    last_late_swap: u64,
    copies: copies::Copies,
    /// The nodes that may have the only copy of something: they have asked for a loan, or their partner was wiped.
    indispensable: BTreeSet<usize>,
    /// The last life of each node before its disk was wiped.
    wiped: BTreeMap<usize, u64>,
    ended: u64,
}

/// Runs a seed, and ends the process.
pub fn run(seed: u64, base: &Path, verbose: bool) -> ! {
    threads::begin(seed);
    vfs::register(seed);
    let mut chance = Chance::new(seed.wrapping_mul(77));
    let (plan, work) = plan::plan(seed, &mut chance, base);
    for node in 1..=plan.nodes {
        disk::format(&base.join(format!("n{node}")));
    }
    std::fs::create_dir_all(base.join("graves")).unwrap();
    machine().disk.follow(base);
    machine().disk.deaf = is_without("sync");
    crate::kernel::DEAF.store(is_without("cache"), Ordering::Relaxed);
    log::begin(verbose);
    info!("{plan:?}\n{work:?}");
    let net = Net::default();
    net.inner().usual = *chance.pick(&[300_000, 2_000_000, 10_000_000]).unwrap();
    let nodes = plan.nodes;
    let sim = Arc::new(Sim {
        plan,
        ledger: Mutex::new(Ledger::new(seed, work.groups != app::Groups::Off)),
        work,
        net,
        up: Mutex::default(),
        kernels: Mutex::default(),
    });
    // A loan takes some seconds from its beginning to its end.
    let has_witness = sim.plan.has_witness;
    let has_machine_faults = sim.plan.has_machine_faults;
    let least = if has_witness { 8 } else { 3 } + if has_machine_faults { 2 } else { 0 };
    let lasts = (least + chance.below(7)) * SECOND;
    // During a loan, data has one copy. So it has after a node is restored.
    let may_lie = !has_witness && !has_machine_faults;
    let mut world = World {
        seed,
        status: vec![Status::Down; NODES],
        lives: vec![0; NODES],
        faults: Faults::new(&mut chance, MachineFault::of_seed(seed, has_witness)),
        phase: Phase::WarmUp { faults_last: lasts },
        out_of_reach: BTreeMap::new(),
        liar: (may_lie && chance.one_in(2)).then(|| 1 + chance.below(nodes as u64) as usize),
        joining: (1..=nodes).collect(),
        excused: vec![false; NODES],
        witness: WitnessMachine::new(Stored::default()),
        last_late_swap: 0,
        copies: copies::Copies::default(),
        indispensable: BTreeSet::new(),
        wiped: BTreeMap::new(),
        ended: 0,
        sim,
    };
    for node in 1..=nodes {
        world.start(node);
    }
    world.after(LOOK, Do::Look);
    world.go_on_until_the_end()
}

impl World {
    fn after(&self, time: u64, what: Do) {
        self.sim.net.at(machine().now + time, Event::Run(what));
    }

    fn go_on_until_the_end(&mut self) -> ! {
        loop {
            self.see_who_ended();
            match self.sim.net.due() {
                Ok(event) => self.event(event),
                Err(next) => {
                    threads::wait(0, next);
                }
            }
        }
    }

    fn nodes(&self) -> std::ops::RangeInclusive<usize> {
        1..=self.sim.plan.nodes
    }

    /// The nodes that are to come back after each fault.
    fn remaining_nodes(&self) -> Vec<usize> {
        let remains = |node: &usize| matches!(self.status[*node], Status::Runs | Status::Down);
        self.nodes().filter(remains).collect()
    }

    /// Returns the node if its threads can receive something now.
    fn up(&self, node: usize) -> Option<Up> {
        let it = &machine().nodes[node];
        if it.paused || it.ended.is_some() {
            return None;
        }
        self.sim.up.lock().unwrap().get(&node).cloned()
    }

    fn is_paused(&self, node: usize) -> bool {
        machine().nodes[node].paused
    }

    // ---- nodes --------------------------------------------------------------------------------

    fn start(&mut self, node: usize) {
        let stays_away = matches!(self.phase, Phase::Outage(outage) if outage.lost == node)
            || self.copies.absent == Some(node);
        if self.status[node] != Status::Down || stays_away {
            return;
        }
        self.lives[node] = self.lives.iter().max().unwrap() + 1;
        self.status[node] = Status::Runs;
        let health = &machine().disk.health[node];
        self.excused[node] = health.full || health.fails;
        let life = Life { node, life: self.lives[node] };
        info!("n{node} starts, life {}", life.life);
        node::start(&self.sim, life);
        self.sim.net.inner().connections[node] = Default::default();
        for other in self.nodes().filter(|_| node != CLONE) {
            self.out_of_reach.remove(&(other, node));
            self.after(30 * MILLI, Do::Join(other, node));
        }
    }

    fn kill(&mut self, node: usize, power: bool) {
        if self.status[node] != Status::Runs {
            return;
        }
        self.status[node] = Status::Down;
        self.sim.ledger.lock().unwrap().gives_up(node);
        threads::kill(node);
        if power {
            self.sim.end_mount(node);
        }
        if let Some(up) = self.sim.up.lock().unwrap().remove(&node) {
            std::mem::forget(up);
        }
        self.sim.net.gone(node, power);
        if power {
            let owes = machine().disk.owes(node);
            let mut chance = Chance::new(machine().chances.disk.next());
            machine().disk.power_loss(node, &mut chance);
            if owes {
                info!("n{node} lost what its disk had promised: it stays away");
                self.status[node] = Status::Damaged;
                self.sim.ledger.lock().unwrap().damaged.insert(node);
            }
        } else {
            if !self.sim.net.is_cut(node, crate::witness::ADDRESS) {
                self.witness.hang_up(Life { node, life: self.lives[node] });
            }
            for other in self.nodes().filter(|other| *other != node) {
                self.after(MILLI, Do::Died(other, node));
            }
        }
    }

    fn see_who_ended(&mut self) {
        for node in self.nodes().chain([CLONE]) {
            let Some(code) = machine().nodes[node].ended else { continue };
            info!("n{node} ended by itself: {code}");
            if code == node::HALTED {
                add(&COUNTS.halts);
                self.sim
                    .ledger
                    .lock()
                    .unwrap()
                    .forks("one-history", &format!("n{node} has halted"));
                self.kill(node, true);
                self.status[node] = Status::Halted;
                continue;
            }
            if code != 0 {
                self.ended += 1;
                // A snapshot that broke off may have left a database of the other history, which the next start sets aside.
                if !self.excused[node] {
                    let why = format!("n{node} ended by itself: {code}");
                    self.sim.ledger.lock().unwrap().forks("converges", &why);
                }
            }
            self.kill(node, false);
            let pause = machine().chances.faults.between(200, 1_500) * MILLI;
            self.after(pause, Do::Start(node));
        }
    }

    fn leader(&self) -> Option<usize> {
        self.nodes()
            .find(|node| self.up(*node).is_some_and(|up| up.raft.leadership().borrow().is_leader))
    }

    // ---- what happens ---------------------------------------------------------------------------

    fn act(&mut self, what: Do) {
        match what {
            Do::Fault => {
                if self.phase == Phase::Faults {
                    self.fault();
                    let mut pause = machine().chances.faults.between(100, 1_200) * MILLI;
                    if self.sim.plan.has_witness {
                        pause += self.witness_fault();
                    }
                    self.after(pause, Do::Fault);
                }
            }
            Do::MachineFault => self.machine_fault(),
            Do::TakeImages => self.take_images(),
            Do::EndClone(life) if self.lives[CLONE] == life => self.kill(CLONE, true),
            Do::Isolate(node) if self.phase == Phase::Faults => self.isolate(node),
            Do::IsolateWriter(node) if self.phase == Phase::Faults => {
                info!("n{node} is cut off before a COMMIT");
                self.isolate(node);
                self.after(machine().chances.faults.between(1_000, 4_000) * MILLI, Do::Heal);
            }
            Do::Switchover if self.phase == Phase::Faults => self.switch_over(self.victim()),
            Do::BreakWitnessDisk => {
                info!("the witness's disk fails");
                self.witness.is_disk_broken = true;
                let time = machine().chances.faults.between(500, 2_500) * MILLI;
                self.after(time, Do::WitnessDiskWell);
            }
            // A stop that was promised has to work with the disk as it is.
            Do::WitnessDiskWell if !matches!(self.phase, Phase::Outage(_)) => {
                self.witness.is_disk_broken = false;
            }
            Do::EndClone(_)
            | Do::Isolate(_)
            | Do::IsolateWriter(_)
            | Do::Switchover
            | Do::WitnessDiskWell => {}
            Do::Look => {
                self.look();
                self.watch_restored();
                self.keep_logs();
                self.after(LOOK, Do::Look);
                self.advance_phase();
            }
            Do::Heal => self.sim.net.heal(),
            Do::Read(node) => self.read(node),
            Do::Cut(from, to) => self.sim.net.cut(from, to, true),
            Do::Release(from, to) => self.sim.net.release(from, to),
            Do::Calm => self.calm(),
            Do::Start(node) => self.start(node),
            Do::GoOn(node) => {
                if self.is_paused(node) {
                    info!("n{node} goes on");
                    threads::go_on(node);
                }
            }
            Do::Tell(node) => machine().disk.tell(node),
            Do::DiskWell(node) => {
                let health = &mut machine().disk.health[node];
                *health = disk::Health { lies: health.lies, ..disk::Health::default() };
            }
            Do::Join(a, b) => {
                let reaches = self.reaches(a, b);
                self.sim.net.inner().connections[a][b] |= reaches;
                if let Some(up) = self.up(a).filter(|_| a != b && reaches) {
                    let raft = Arc::clone(&up.raft);
                    let arbiter = Arc::clone(&up.arbiter);
                    up.runtime.spawn(async move {
                        arbiter.node_returned(NodeId(b as u64));
                        raft.peer_came_back(NodeId(b as u64));
                    });
                }
            }
            Do::Died(a, b) => {
                if let Some(up) = self.up(a).filter(|_| self.status[b] == Status::Down)
                    && !self.sim.net.is_cut(a, b)
                    && !self.sim.net.is_cut(b, a)
                {
                    self.sim.net.inner().connections[a][b] = false;
                    let raft = Arc::clone(&up.raft);
                    let arbiter = Arc::clone(&up.arbiter);
                    up.runtime.spawn(async move {
                        arbiter.handle_daemon_exit(NodeId(b as u64));
                        raft.peer_died(NodeId(b as u64));
                    });
                }
            }
        }
    }

    fn advance_phase(&mut self) {
        let now = machine().now;
        match self.phase {
            Phase::WarmUp { faults_last } if now >= WARM_UP || self.is_ready() => {
                self.phase = Phase::Faults;
                self.after(faults_last, Do::Calm);
                if self.seed % 10 < 2 {
                    self.hold_answers();
                } else if self.sim.plan.has_machine_faults {
                    // The first fault of a machine often meets a sound cluster.
                    self.after(machine().chances.faults.below(faults_last / 2), Do::Fault);
                } else {
                    self.after(0, Do::Fault);
                }
                if self.sim.plan.has_machine_faults {
                    self.take_images();
                }
            }
            Phase::StopCheck(check) => self.watch_stop_check(check),
            Phase::Outage(outage) => self.watch_outage(outage),
            Phase::LastWrites { since } if self.are_last_writes_over(since) => {
                info!("quiet");
                self.phase = Phase::Quiet;
                app::become_quiet();
                self.converge();
            }
            _ => {}
        }
    }

    fn is_ready(&self) -> bool {
        self.is_founded()
            && self.sim.ledger.lock().unwrap().acknowledged > 0
            && (!self.sim.plan.has_witness || self.is_witness_settled())
    }

    /// Whether all nodes vote, and all databases have their tables.
    fn is_founded(&self) -> bool {
        self.joining.is_empty()
            && self.sim.ledger.lock().unwrap().first.len() == self.sim.work.databases.len()
    }

    /// A node that was restored, cloned or absent has to commit again, and so do the others.
    fn are_last_writes_over(&self, since: u64) -> bool {
        let ledger = self.sim.ledger.lock().unwrap();
        let is_idle = |node: &usize| ledger.last_made.get(node).is_none_or(|at| *at <= since);
        let Some(idle) = self.nodes().find(is_idle) else { return true };
        let waited = machine().now - since;
        if !self.sim.plan.has_machine_faults || !self.must_catch_up_in_time() {
            return waited >= LAST_WRITES;
        }
        if waited > ending::CONVERGES {
            self.tell_positions();
            die(&format!("seed {}: n{idle} commits nothing after the last fault", self.seed), 1);
        }
        false
    }

    /// A program that keeps a database to itself, or reads one with a rollback journal, can delay a node for as long as it runs.
    fn must_catch_up_in_time(&self) -> bool {
        let work = &self.sim.work;
        !work.habits.has_any() && work.journal == "wal" && !self.status.contains(&Status::Halted)
    }

    fn reaches(&self, a: usize, b: usize) -> bool {
        let net = &self.sim.net;
        self.status[b] == Status::Runs
            && !self.is_paused(b)
            && !net.is_cut(a, b)
            && !net.is_cut(b, a)
    }

    /// Finds the nodes that have been silent for too long or are back, and records the positions of the databases.
    fn look(&mut self) {
        let now = machine().now;
        for a in self.nodes() {
            for b in self.nodes().filter(|b| *b != a) {
                if self.reaches(a, b) {
                    self.sim.net.inner().connections[a][b] = true;
                    if self.out_of_reach.remove(&(a, b)).is_some() {
                        self.after(MILLI, Do::Join(a, b));
                    }
                    continue;
                }
                // A paused node notices the silence when it goes on, as `watch_peers` does.
                let is_awake = !self.is_paused(a);
                let due = self.out_of_reach.entry((a, b)).or_insert(Some(now + SILENT));
                if due.take_if(|due| is_awake && now >= *due).is_none() {
                    continue;
                }
                self.sim.net.inner().connections[a][b] = false;
                if let Some(up) = self.up(a) {
                    self.sim.ledger.lock().unwrap().gives_up(b);
                    let arbiter = Arc::clone(&up.arbiter);
                    up.runtime
                        .spawn(async move { arbiter.handle_unreachable_node(NodeId(b as u64)) });
                }
            }
            if let Some(up) = self.up(a) {
                if up.raft.may_vote() {
                    self.joining.remove(&a);
                }
                let sim = Arc::clone(&self.sim);
                let databases = Arc::clone(&up.databases);
                up.runtime.spawn(async move {
                    for database in databases.all() {
                        let position = database.store().position();
                        if let Some(life) = database.state().incarnation() {
                            let name = database.name.to_string();
                            let txid = position.txid.0;
                            let checksum = position.checksum.0;
                            sim.ledger.lock().unwrap().stands(a, &name, life.0, txid, checksum);
                        }
                    }
                });
            }
        }
    }

    /// Half of the faults go to the leader.
    fn victim(&self) -> usize {
        let chance = &mut machine().chances.faults;
        let leader = self.leader().filter(|_| chance.one_in(2));
        leader.unwrap_or_else(|| 1 + chance.below(self.sim.plan.nodes as u64) as usize)
    }

    fn isolate(&self, node: usize) {
        for other in self.nodes().filter(|other| *other != node) {
            self.sim.net.cut(node, other, true);
            self.sim.net.cut(other, node, true);
        }
    }

    fn switch_over(&self, to: usize) {
        if let Some(up) = self.leader().and_then(|leader| self.up(leader)) {
            let raft = Arc::clone(&up.raft);
            up.runtime.spawn(async move {
                let _handed = raft.transfer_leadership(NodeId(to as u64)).await;
            });
        }
    }

    fn fault(&mut self) {
        let one = self.victim();
        let chance = &mut machine().chances.faults;
        let fault = self.faults.next(chance);
        let other = 1 + chance.below(self.sim.plan.nodes as u64) as usize;
        info!("{fault:?} n{one}");
        let net = self.sim.net.clone();
        match fault {
            Fault::CutOff => self.isolate(one),
            Fault::OneWay => net.cut(one, other, one != other),
            Fault::Heal => {
                net.heal();
                let mut inner = net.inner();
                inner.loses = 0;
                inner.delays = 0;
                inner.doubles = 0;
            }
            Fault::Loses => net.inner().loses = chance.between(10, 200),
            Fault::Delays => net.inner().delays = chance.between(5, 50),
            Fault::Doubles => net.inner().doubles = chance.between(5, 50),
            Fault::Kill | Fault::PowerLoss => {
                if self.status[one] == Status::Runs {
                    let pause = chance.between(50, 3_000) * MILLI;
                    self.kill(one, fault == Fault::PowerLoss);
                    self.after(pause, Do::Start(one));
                }
            }
            Fault::AllPowerLoss => {
                for node in self.nodes() {
                    self.kill(node, true);
                    let pause = machine().chances.faults.between(50, 2_000) * MILLI;
                    self.after(pause, Do::Start(node));
                }
            }
            Fault::Restart => {
                if let Some(up) = self.up(one)
                    && let Some(stop) = up.stop.lock().unwrap().take()
                {
                    let _gone = stop.send(());
                }
            }
            Fault::Pause => {
                if self.status[one] == Status::Runs && !self.is_paused(one) {
                    threads::pause(one);
                    self.after(chance.between(20, 3_000) * MILLI, Do::GoOn(one));
                }
            }
            Fault::DiskFull | Fault::DiskSlow | Fault::SyncFails => {
                let health = &mut machine().disk.health[one];
                match fault {
                    Fault::DiskFull => health.full = true,
                    Fault::SyncFails => health.fails = true,
                    _ => health.slow = chance.between(5, 120) * MILLI,
                }
                self.excused[one] |= fault != Fault::DiskSlow;
                self.after(chance.between(200, 2_000) * MILLI, Do::DiskWell(one));
            }
            Fault::Lies => {
                if let Some(liar) = self.liar.filter(|_| self.joining.is_empty()) {
                    let health = &mut machine().disk.health[liar];
                    health.lies = !health.lies;
                    self.after(chance.between(100, 3_000) * MILLI, Do::Tell(liar));
                }
            }
            Fault::ClockJumps => {
                let jump = chance.below(7_200 * SECOND) as i64 - 3_600 * SECOND as i64;
                machine().nodes[one].wall = jump;
            }
            Fault::Switchover => self.switch_over(other),
        }
    }

    /// Ends all faults.
    fn calm(&mut self) {
        self.phase = Phase::LastWrites { since: machine().now };
        self.copies.absent = None;
        self.kill(CLONE, true);
        self.restart_if_leaderless();
        if self.sim.plan.has_witness && self.sim.plan.has_machine_faults {
            self.begin_stop_check();
        } else if self.sim.plan.has_witness && self.seed.is_multiple_of(2) {
            // The node dies at the moment of another fault, such as a switchover. An odd seed may have removed the witness.
            self.fault();
            self.begin_outage(1 + machine().chances.faults.below(2) as usize, false);
        }
        info!("calm");
        self.sim.net.heal();
        {
            let mut inner = self.sim.net.inner();
            inner.loses = 0;
            inner.delays = 0;
            inner.doubles = 0;
        }
        for node in self.nodes() {
            machine().disk.health[node] = disk::Health::default();
            machine().disk.tell(node);
            if self.is_paused(node) {
                threads::go_on(node);
            }
            self.start(node);
        }
    }
}
