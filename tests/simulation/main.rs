//! A whole cluster in one process, on a simulated clock, network and disk, from one seed.
//!
//! ```text
//! cargo test --test simulation                          the seeds of this commit, and some of them twice
//! cargo test --test simulation -- --seeds 1000..2000    these seeds, and some of them twice
//! cargo test --test simulation -- --seed 17 --verbose   one seed, with what happens
//! cargo test --test simulation -- --seeds 0..5000 --results FILE --minutes 35
//!                                                       in parts: what held is not run again
//! ```
//!
//! A seed takes the same course each time on one commit, also after a rebuild and with `--verbose`. The seeds of a commit
//! follow from its hash: 60 without a witness, and 8 with one.
//!
//! Promises: no-lost-ack, one-history, invisible-until-committed, one-primary, caught-up,
//! nothing-discarded, bounded-answer, readers-go-on, converges. It also covers forks, old copies and clones
//! ([`checker`] says what is looked at).
//!
//! # Kinds of seed
//!
//! In every seed, programs write databases, and write and lock ordinary files. The seed's number chooses the rest:
//!
//! - In every third seed, applications outlive their daemon. In every sixth one, they write many files.
//! - In another sixth, the nodes take an application from each other at any moment ([`instances`], [`history`]).
//! - Programs change journal modes if the seed ends in 2 or 5, and use exclusive locking mode if it ends in 4 or 5.
//! - Their commits form groups if it ends in 1, 3, 4 or 9, unless they use a rollback journal.
//! - If it ends in 0 or 1, the first fault replaces the leader while the network holds its followers' answers.
//! - Four of seven seeds have faults of whole machines: a disk that goes back to an earlier image, a clone, or an
//!   absence of months. Where the product cannot prevent a fork, the checker only demands that no two nodes go on
//!   serving with different histories.
//! - The seeds from 1,000,000 on have two nodes and a witness. An even one can wipe the disk of a node that has never
//!   borrowed the witness's vote, and an odd one can remove the witness.
//! - With a witness, a seed with faults of machines ends by testing `can-stop`, and any other even seed with an outage:
//!   one node is killed, and the other must commit alone within 30 simulated seconds, unless it is right to refuse
//!   writes.
//!
//! # Taking a protection away
//!
//! `SIMULATION_WITHOUT` takes one protection away. Some seeds must then fail, which shows that the simulation can detect
//! such a fault. Its values are:
//!
//! - `sync`: The disk ignores syncs.
//! - `cache`: The kernel ignores invalidations of its cache.
//! - `group-commits`, `group-reads`, `group-queries`: That kind of request does not wait for a group of commits.
//! - `samples`: A leader does not compare its history with a follower's.
//! - `floor`: The witness does not follow the commits.
//! - `processes`: The witness does not tell two processes of one node apart.
//! - `disk-test`: The witness does not write to its disk before `can-stop` says yes.
#![allow(clippy::unwrap_used, clippy::cast_precision_loss)]
// The simulation replaces functions of the C library, whose numbers have C's types.
#![allow(clippy::cast_sign_loss, clippy::cast_possible_wrap)]
// Some functions are long sequences of steps, and some methods use nothing of their `self`.
#![allow(clippy::too_many_lines, clippy::unused_self)]

mod app;
mod checker;
mod comings;
mod contents;
mod driver;
mod faults;
mod files;
mod grants;
mod groups;
mod habits;
mod history;
mod instances;
mod kernel;
mod log;
mod net;
mod node;
mod os;
mod report;
mod requests;
mod run;
mod vfs;
mod witness;

/// Prints a line, from any thread.
pub fn say(line: &str) {
    use std::io::Write;
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}");
}

/// Whether `SIMULATION_WITHOUT` takes this protection away, to show that the checks notice.
pub fn is_without(protection: &str) -> bool {
    std::env::var("SIMULATION_WITHOUT").is_ok_and(|value| value == protection)
}

fn main() {
    driver::main();
}
