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
//! The seeds from 1000000 on have two nodes and a witness.
//!
//! With `SIMULATION_WITHOUT=sync` syncs do nothing, and with `=cache` the kernel never invalidates a page. Some seeds
//! have to fail then.
//!
//! Promises: no-lost-ack, one-history, invisible-until-committed, one-primary, caught-up,
//! nothing-discarded, bounded-answer, readers-go-on, converges. Rules 1 to 22 ([`checker`] says what
//! is looked at; docs/internals/testing.md which broken builds it sees).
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
mod habits;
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

fn main() {
    driver::main();
}
