//! The machine that the simulated cluster runs on. One seed determines its scheduling, clock, random numbers and disk.
//!
//! The product runs unchanged. This program defines the symbols through which Rust's library and tokio reach the
//! operating system ([`symbols`]): `syscall` for futexes, `pthread_create`, `clock_gettime`, `nanosleep`, `getrandom`,
//! `pwrite64`, `fsync`, `rename` and others. madsim does the same for the clock and random numbers. Exactly one thread
//! runs at a time, and the seed determines which one, for how long, and what the clock shows ([`threads`]). So the
//! product's threads run with their real locks, and in the same way each time.
//!
//! Each thread belongs to a node, or to the *world* (0), which is the harness. Killing a node means that its threads
//! are never scheduled again. Pausing it means the same for a while.
//!
//! `unsafe` is needed to define C functions, and for the state that the one running thread owns.

mod context;
pub mod disk;
pub mod symbols;
pub mod threads;

/// The generators of a run. Each part has its own, so that one more draw in one part changes no draw of the others.
pub struct Chances {
    pub scheduler: Chance,
    pub faults: Chance,
    pub disk: Chance,
    pub network: Chance,
    pub work: Chance,
    /// The bytes of `getrandom`, which seed every `HashMap` and the choices of tokio's `select!`.
    pub entropy: Chance,
}

impl Chances {
    fn new(seed: u64) -> Self {
        let mut seeds = Chance::new(seed);
        let mut chance = || Chance::new(seeds.next());
        Self {
            scheduler: chance(),
            faults: chance(),
            disk: chance(),
            network: chance(),
            work: chance(),
            entropy: chance(),
        }
    }
}

/// A seeded random number generator (`SplitMix64`).
#[derive(Debug, Clone)]
pub struct Chance(u64);

impl Chance {
    pub fn new(seed: u64) -> Self {
        Self(seed ^ 0x9e37_79b9_7f4a_7c15)
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.next() % end }
    }

    pub fn between(&mut self, first: u64, end: u64) -> u64 {
        first + self.below(end.saturating_sub(first))
    }

    /// True once in `n` times.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        of.get(self.below(of.len() as u64) as usize)
    }
}
