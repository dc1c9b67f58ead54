//! Runs many seeds, each in a process of its own.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::witness::FIRST_SEED;

/// How many seeds run by default, without and with a witness. The kinds of seed repeat every 30.
const SEEDS: u64 = 60;
const SEEDS_WITH_WITNESS: u64 = 8;

/// The real time that one seed may take. In `make verify` it gets only the processor time that other tests leave.
const LONGEST: Duration = Duration::from_mins(15);

/// One thread runs at a time, so one arena is enough. It never returns memory, because page faults would take much of
/// a seed's time (the glibc manual, "Memory Allocation Tunables").
const MALLOC_TUNABLES: &str = "glibc.malloc.arena_max=1:glibc.malloc.mmap_threshold=0x2000000:\
    glibc.malloc.trim_threshold=0x40000000:glibc.malloc.top_pad=0x1000000:glibc.malloc.hugetlb=1:\
    glibc.malloc.tcache_count=100";

struct Asked {
    seeds: Option<Range<u64>>,
    one: Option<u64>,
    verbose: bool,
    /// How many of the seeds run a second time, to show that they take the same course.
    twice: usize,
    /// Each seed that passed is written to this file, and is not run again.
    results: Option<PathBuf>,
    /// No new seed is begun after so many minutes.
    minutes: u64,
}

#[derive(Debug, thiserror::Error)]
enum ArgumentError {
    #[error("{0} needs a value")]
    NoValue(String),
    #[error("--seeds needs FIRST..END")]
    NoRange,
    #[error(transparent)]
    Number(#[from] std::num::ParseIntError),
}

fn asked() -> Result<Asked, ArgumentError> {
    let mut asked =
        Asked { seeds: None, one: None, verbose: false, twice: 4, results: None, minutes: 24 * 60 };
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| ArgumentError::NoValue(argument.clone()));
        let number = |text: &str| text.parse::<u64>();
        match argument.as_str() {
            "--seed" => asked.one = Some(number(&value()?)?),
            "--seeds" => {
                let range = value()?;
                let (first, end) = range.split_once("..").ok_or(ArgumentError::NoRange)?;
                asked.seeds = Some(number(first)?..number(end)?);
            }
            "--twice" => asked.twice = value()?.parse()?,
            "--results" => asked.results = Some(PathBuf::from(value()?)),
            "--minutes" => asked.minutes = number(&value()?)?,
            "--verbose" => asked.verbose = true,
            // Other arguments come from cargo test, and are meant for the standard harness.
            _ => {}
        }
    }
    Ok(asked)
}

fn base() -> PathBuf {
    let shm = PathBuf::from("/dev/shm");
    let directory = if shm.is_dir() { shm } else { std::env::temp_dir() };
    directory.join(format!("litefs-py-simulation-{}", std::process::id()))
}

pub fn main() {
    let asked = match asked() {
        Ok(asked) => asked,
        Err(why) => {
            crate::say(&why.to_string());
            std::process::exit(2);
        }
    };
    if let Some(seed) = asked.one {
        if let Ok(base) = std::env::var("SIMULATION_BASE") {
            std::panic::set_hook(Box::new(move |panic| {
                crate::os::symbols::die(&format!("seed {seed}: {panic}"), 1);
            }));
            crate::run::run(seed, &PathBuf::from(base), asked.verbose);
        }
        let (good, output) = child(seed, asked.verbose);
        crate::say(&output);
        std::process::exit(i32::from(!good));
    }
    many(&asked);
}

/// Runs one seed in a process of its own. Returns whether it passed, and its output.
///
/// A verbose run has the allocator's default settings, so its heap has another layout even if the kernel gives every
/// process the same addresses.
fn child(seed: u64, verbose: bool) -> (bool, String) {
    let base = base().join(seed.to_string());
    let _ = std::fs::create_dir_all(&base);
    let Ok(program) = std::env::current_exe() else { return (false, String::new()) };
    let mut command = Command::new(program);
    command.args(["--seed", &seed.to_string()]).env("SIMULATION_BASE", &base).stdin(Stdio::null());
    if verbose {
        command.arg("--verbose");
    } else {
        command.env("GLIBC_TUNABLES", MALLOC_TUNABLES);
    }
    let output = base.with_extension("out");
    let Ok(file) = std::fs::File::create(&output) else { return (false, String::new()) };
    let Ok(errors) = file.try_clone() else { return (false, String::new()) };
    let Ok(mut child) = command.stdout(file).stderr(errors).spawn() else {
        return (false, "cannot start".into());
    };
    let deadline = Instant::now() + LONGEST;
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break Some(status),
            Ok(None) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(20));
            }
            _ => {
                let _ = child.kill();
                let _ = child.wait();
                break None;
            }
        }
    };
    let mut text = std::fs::read_to_string(&output).unwrap_or_default();
    if status.is_none() {
        text += "FAILED it hangs: no end within its real time\n";
    }
    let _ = std::fs::remove_dir_all(&base);
    let _ = std::fs::remove_file(&output);
    let _ = std::fs::remove_dir(self::base());
    (status.is_some_and(|status| status.success()), text)
}

/// The figures that a passing seed has printed.
fn figures(output: &str) -> Option<Value> {
    let line = output.lines().rfind(|line| line.starts_with('{'))?;
    serde_json::from_str(line).ok()
}

/// The seeds that passed in an earlier part of the run.
fn held_before(results: &Path) -> BTreeMap<u64, Value> {
    let text = std::fs::read_to_string(results).unwrap_or_default();
    let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter_map(|value| Some((value.get("seed")?.as_u64()?, value))).collect()
}

/// Adds up the counts of all seeds. For the longest times it takes the maximum.
fn total(all: &BTreeMap<u64, Value>) -> Value {
    let mut sums: BTreeMap<String, u64> = BTreeMap::new();
    let mut gaps = Vec::new();
    for value in all.values() {
        let Some(fields) = value.as_object() else { continue };
        let faults = fields.get("faults").and_then(Value::as_object).into_iter().flatten();
        for (name, count) in fields.iter().chain(faults) {
            let Some(count) = count.as_u64().filter(|_| name != "seed") else { continue };
            let sum = sums.entry(name.clone()).or_default();
            *sum = if name.starts_with("longest") { count.max(*sum) } else { *sum + count };
        }
        gaps.extend(fields.get("longest_gap_ms").and_then(Value::as_u64));
    }
    gaps.sort_unstable();
    for (name, part) in [("gap_ms_median", 50), ("gap_ms_95", 95), ("gap_ms_99", 99)] {
        let at = (gaps.len() * part / 100).min(gaps.len().saturating_sub(1));
        sums.insert(name.to_owned(), gaps.get(at).copied().unwrap_or(0));
    }
    sums.insert("seeds".to_owned(), all.len() as u64);
    serde_json::json!({ "total": sums })
}

/// The seeds that follow from the hash of the commit, so that each commit tries new ones. Outside of Git they begin at 0.
fn seeds_of_commit() -> Vec<u64> {
    let git = Command::new("git").args(["rev-parse", "HEAD"]).output();
    let commit = git.ok().and_then(|git| String::from_utf8(git.stdout).ok()).unwrap_or_default();
    let number = commit.get(..12).and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let first = number.unwrap_or(0) % (FIRST_SEED - SEEDS);
    let plain = first..first + SEEDS;
    let with_witness = FIRST_SEED + first..FIRST_SEED + first + SEEDS_WITH_WITNESS;
    let commit = commit.get(..12).unwrap_or("unknown");
    crate::say(&format!("commit {commit}: seeds {plain:?} and {with_witness:?}"));
    // The longest ones come first.
    with_witness.chain(plain).collect()
}

fn many(asked: &Asked) {
    let begun = Instant::now();
    let latest = begun + Duration::from_secs(asked.minutes * 60);
    let before = asked.results.as_deref().map_or_default(held_before);
    let seeds = asked.seeds.clone().map_or_else(seeds_of_commit, Iterator::collect);
    let repeated: Vec<u64> = (0..asked.twice)
        .filter_map(|part| seeds.get(part * seeds.len() / asked.twice))
        .copied()
        .collect();
    let before: BTreeMap<u64, Value> =
        before.into_iter().filter(|(seed, _)| seeds.contains(seed)).collect();
    let known = before.len();
    let next = AtomicUsize::new(0);
    let held: Mutex<BTreeMap<u64, Value>> = Mutex::new(before);
    let failed: Mutex<Vec<String>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = seeds.get(next.fetch_add(1, Ordering::Relaxed)).copied();
                    let Some(seed) = seed.filter(|_| Instant::now() <= latest) else { return };
                    if !held.lock().unwrap().contains_key(&seed) {
                        one_of_many(asked, seed, repeated.contains(&seed), &held, &failed);
                    }
                }
            });
        }
    });
    let held = std::mem::take(&mut *held.lock().unwrap());
    let mut failed = std::mem::take(&mut *failed.lock().unwrap());
    let passed = held.len();
    let done = held.len() + failed.len();
    let all = seeds.len();
    if done < all {
        failed.push(format!("{done} of {all} seeds were run; the next run goes on with the rest"));
    }
    for failed in &failed {
        crate::say(&format!("FAILED simulation: {failed}"));
    }
    crate::say(&total(&held).to_string());
    if known > 0 {
        crate::say(&format!("{known} of them held in an earlier part"));
    }
    let word = if failed.is_empty() { "ok" } else { "FAILED" };
    crate::say(&format!(
        "test result: {word}. {passed} passed; {} failed; 0 ignored; 0 measured; 0 filtered out; \
         finished in {:.2}s",
        failed.len(),
        begun.elapsed().as_secs_f64()
    ));
    std::process::exit(i32::from(!failed.is_empty()));
}

fn one_of_many(
    asked: &Asked,
    seed: u64,
    is_repeated: bool,
    held: &Mutex<BTreeMap<u64, Value>>,
    failed: &Mutex<Vec<String>>,
) {
    let fail = |why: &str| {
        let replay =
            format!("cargo test --profile=dev --test=simulation -- --seed {seed} --verbose");
        failed.lock().unwrap().push(format!("seed {seed} {why}; replay it with: {replay}"));
    };
    let (good, output) = child(seed, false);
    let Some(figures) = figures(&output).filter(|_| good) else {
        crate::say(output.trim_end());
        return fail("FAILED");
    };
    // The figures include a hash of every switch of threads, write, entry and transaction.
    if is_repeated && self::figures(&child(seed, true).1).as_ref() != Some(&figures) {
        return fail("took another course with other addresses and --verbose");
    }
    crate::say(output.lines().find(|line| line.starts_with("seed ")).unwrap_or_default());
    let mut held = held.lock().unwrap();
    if let Some(results) = &asked.results {
        use std::io::Write;
        let file = std::fs::File::options().create(true).append(true).open(results);
        let _written = file.and_then(|mut file| writeln!(file, "{figures}"));
    }
    held.insert(seed, figures);
}
