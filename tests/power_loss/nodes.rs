//! One, two or all nodes lose their power at random, sometimes after a failed sync. Every acknowledged commit must be
//! there at the end, and every node must start without help.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use litefs_py_config::Passthrough;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use sha2::{Digest, Sha256};

use crate::cluster::{Cluster, SOON, program, until};
use crate::disk::Tear;
use crate::rack::Rack;

/// no-lost-ack, one-history, converges, through power losses.
#[test]
fn nodes_recover_all_acknowledged_commits() {
    let seed = number("POWER_LOSS_SEED").unwrap_or(1);
    let rounds = number("POWER_LOSS_ROUNDS").unwrap_or(7);
    run(seed, rounds);
}

/// The long version of the test above. It runs batches of rounds with a seed each, and skips those that this build has
/// already passed (`target/power-loss-passed`).
#[test]
#[ignore = "takes half an hour"]
fn nodes_recover_from_hundreds_of_power_losses() {
    let batches = number("POWER_LOSS_BATCHES").unwrap_or(12);
    let passed = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/power-loss-passed");
    let bytes = fs::read(program()).unwrap_or_default();
    let digest = u128::from_be_bytes(*Sha256::digest(&bytes).first_chunk().unwrap());
    for seed in 1..=batches {
        let before = fs::read_to_string(&passed).unwrap_or_default();
        let mark = format!("{digest:032x} {seed}");
        if before.lines().any(|line| line == mark) {
            println!("seed {seed} passed before");
            continue;
        }
        run(seed, 30);
        fs::write(&passed, format!("{before}{mark}\n")).unwrap();
    }
}

/// With write-behind, a directory and its databases are as they were at one moment, with all that was synced or answered.
#[test]
fn an_application_with_write_behind_recovers_a_prefix_of_its_changes() {
    let mut rng = StdRng::seed_from_u64(number("POWER_LOSS_SEED").unwrap_or(1));
    let mut cluster = Cluster::new(Rack::new(), Passthrough::Auto);
    cluster.all_serve();
    for round in 0..number("POWER_LOSS_ROUNDS").unwrap_or(4) {
        let holder = cluster.run_application();
        let nodes = if round % 2 == 0 { vec![0, 1, 2] } else { vec![holder] };
        for node in nodes {
            cluster.power_loss(node, tear(&mut rng));
        }
        cluster.all_serve();
    }
    let holder = cluster.run_application();
    cluster.kill(holder);
    cluster.all_serve();
    cluster.run_application();
    println!("steps that were promised, and starts: {}", cluster.check_application());
}

/// bounded-answer: without passthrough (Linux before 6.9), a killed daemon waits for an answer from its own mount. The
/// next start releases it.
#[test]
fn a_killed_node_without_passthrough_starts_again() {
    let mut cluster = Cluster::new(Rack::new(), Passthrough::Off);
    cluster.all_serve();
    cluster.create();
    for number in [0, 1, 2, 0] {
        cluster.write_some();
        cluster.kill_and_leave(number);
        cluster.all_serve();
        let node = &mut cluster.nodes[number];
        until("the end of the killed one", SOON, || node.killed_are_gone().then_some(()));
        // Its clients now get only errors.
        cluster.end_writers(number);
    }
    cluster.check();
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// What happens in a round.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// This many nodes lose their power at the same moment.
    Power(usize),
    /// A sync of one node fails. Its process starts again and goes on, and then the power of this node, or of
    /// all, goes.
    Sync { then_all: bool },
    /// A process is killed, starts again, and then the power of all goes.
    Process,
}

fn fault(rng: &mut StdRng, round: u64) -> Fault {
    // The first three rounds have the worst fault of each kind.
    match (round, rng.random_range(0..100)) {
        (0, _) | (_, 0..25) => Fault::Power(3),
        (1, _) | (_, 25..40) => Fault::Sync { then_all: rng.random() },
        (2, _) | (_, 40..60) => Fault::Power(2),
        (_, 60..85) => Fault::Power(1),
        _ => Fault::Process,
    }
}

fn tear(rng: &mut StdRng) -> Tear {
    match rng.random_range(0..6) {
        0 => Tear::Nothing,
        1 => Tear::Names,
        2 => Tear::Bytes,
        _ => Tear::Some(rng.random()),
    }
}

fn run(seed: u64, rounds: u64) {
    println!("seed {seed} (POWER_LOSS_SEED), {rounds} rounds");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::new(Rack::new(), Passthrough::Auto);
    let begin = Instant::now();
    cluster.all_serve();
    cluster.create();
    let mut losses = 0;
    for round in 0..rounds {
        let fault = fault(&mut rng, round);
        cluster.write_some();
        let mut nodes: Vec<usize> = (0..cluster.nodes.len()).collect();
        nodes.shuffle(&mut rng);
        match fault {
            Fault::Power(count) => losses += power(&mut cluster, &nodes[..count], &mut rng),
            Fault::Sync { then_all } => {
                fail_a_sync(&mut cluster, nodes[0], &mut rng);
                let count = if then_all { nodes.len() } else { 1 };
                losses += power(&mut cluster, &nodes[..count], &mut rng);
            }
            Fault::Process => {
                cluster.kill(nodes[0]);
                cluster.all_serve();
                cluster.write();
                losses += power(&mut cluster, &nodes, &mut rng);
            }
        }
        cluster.all_serve();
        let rows = cluster.acknowledged().len();
        let seconds = begin.elapsed().as_secs();
        println!("round {round}: {fault:?}, {rows} rows acknowledged, {seconds} s");
        // After all nodes have lost their power, only the disks have any data.
        if rows > 0 && matches!(fault, Fault::Power(3)) {
            cluster.check();
        }
    }
    let rows = cluster.check();
    let files = cluster.files;
    assert!(files > 0, "no file was acknowledged");
    println!(
        "seed {seed}: {rounds} rounds, {losses} power losses, {rows} rows and {files} files acknowledged, none lost"
    );
}

/// Cuts the power of these nodes after the first of them has done some more operations. Returns the number of nodes.
fn power(cluster: &mut Cluster, nodes: &[usize], rng: &mut StdRng) -> usize {
    let trigger = &cluster.nodes[nodes[0]].disk;
    trigger.cut_at(trigger.done() + rng.random_range(0..400));
    // An idle node loses its power right away.
    trigger.is_down_within(Duration::from_secs(2));
    for number in nodes {
        cluster.nodes[*number].disk.cut();
    }
    for number in nodes {
        let tear = tear(rng);
        cluster.power_loss(*number, tear);
    }
    nodes.len()
}

/// A node ends if a sync of one of these fails. Any other file is a copy that it can do without or get again:
/// a staged transaction, a draft, the history of leaders.
const DURABLE_TRUTH: [&str; 3] = ["/data/raft/log/", "/data/raft/state", "/data/dbs/"];

/// A sync of the node fails. Its process ends by itself, or the cluster goes on writing. Then it starts again, with
/// what the kernel still has.
fn fail_a_sync(cluster: &mut Cluster, number: usize, rng: &mut StdRng) {
    cluster.nodes[number].disk.fail_sync_after(rng.random_range(0..60), rng.random());
    cluster.wait_for("a sync that fails", |now| now.nodes[number].disk.failed_sync().is_some());
    let node = &mut cluster.nodes[number];
    let path = node.disk.failed_sync().unwrap();
    println!("the sync of {path} failed on {}", node.name);
    if DURABLE_TRUTH.iter().any(|part| path.starts_with(part)) {
        let deadline = Instant::now() + SOON;
        while node.ended().is_none() {
            assert!(Instant::now() < deadline, "{path} failed, and it goes on:\n{}", node.said());
            std::thread::sleep(Duration::from_millis(10));
        }
    } else {
        cluster.write_some();
    }
    cluster.kill(number);
    cluster.all_serve();
    cluster.write_some();
}
