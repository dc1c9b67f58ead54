//! The witness: a small machine that keeps one [`Record`], which says which of two nodes may work alone.
//!
//! It offers a read and a synced compare-and-swap ([`Witness::ask`]), and knows nothing of Raft. The nodes decide what the
//! record means (docs/internals/decisions/a-witness-lends-its-vote.md). They dial the witness, recognise it by the hash in its
//! [`Token`], and prove themselves with the token's secret.
#![forbid(unsafe_code)]

mod client;
mod messages;
mod record;
mod server;
mod store;
#[cfg(test)]
mod tests;
mod token;

pub use client::{Client, Witness, WitnessError};
pub use messages::Answer;
pub use record::{NoLoan, Owner, Record};
pub use server::serve;
pub use store::{Store, StoreError, TOKEN_FILE};
pub use token::{Token, TokenError};

pub const PORT_DEFAULT: u16 = 4322;
