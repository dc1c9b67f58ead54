//! The witness: a small machine that keeps one [`Record`], which says which of two nodes may work alone.
//!
//! It offers a read and a synced compare-and-swap ([`Witness::ask`]), and takes no part in Raft. The nodes decide what the
//! record means (docs/internals/decisions/a-witness-lends-its-vote.md), and the [`Lender`] keeps old copies and clones of them
//! out. They dial the witness, recognise it by the hash in its [`Token`], and prove themselves with the token's secret.
#![forbid(unsafe_code)]

mod callers;
mod client;
mod error;
mod lender;
mod messages;
mod record;
mod server;
mod store;
#[cfg(test)]
mod tests;
mod token;

pub use client::{Client, Witness};
pub use error::WitnessError;
pub use lender::Lender;
pub use messages::{Answer, Caller, Credit, Question, Recognition};
pub use record::{NoLoan, Owner, Record};
pub use server::serve;
pub use store::{Store, StoreError, TOKEN_FILE};
pub use token::{Token, TokenError};

pub const PORT_DEFAULT: u16 = 4322;
