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
//! docs/internals/testing.md has the kinds of seed, and the switches with which some seeds have to fail.
//!
//! Promises: no-lost-ack, one-history, invisible-until-committed, one-primary, caught-up,
//! nothing-discarded, bounded-answer, readers-go-on, converges. It also covers forks, old copies and clones
//! ([`checker`] says what is looked at).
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
