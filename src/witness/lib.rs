//! The witness: a small third machine that lets one node of a two-node cluster work alone, but never both.
//!
//! The witness stores no data and takes no part in Raft. It keeps one [`WitnessRecord`], which names the node that has
//! borrowed its Raft vote, and offers a read and a durable compare-and-swap of that record. The nodes decide what the
//! record means (docs/internals/decisions/a-witness-lends-its-vote.md).
//!
//! - On the witness, [`serve`] accepts the nodes' connections, [`Store`] keeps the record on disk, and [`Lender`] decides
//!   each request. The lender keeps clones and restored images of a node from borrowing the vote.
//! - On a node, [`Client`] sends a [`Question`] and returns the [`Answer`].
//! - The [`Token`] authenticates both sides. A node recognises the witness by the certificate's hash in the token, and
//!   proves itself with the token's secret.
#![forbid(unsafe_code)]

mod callers;
mod client;
mod lender;
mod messages;
mod record;
mod server;
mod store;
#[cfg(test)]
mod tests;
mod token;

pub use client::WitnessError;
pub use client::{Client, Witness};
pub use lender::Lender;
pub use messages::{Answer, Caller, Credibility, Question, Recognition};
pub use record::{LoanRefusal, Owner, WitnessRecord};
pub use server::serve;
pub use store::{Store, StoreError, TOKEN_FILE};
pub use token::{Token, TokenError};

/// The TCP port of a witness whose address names none.
pub const PORT_DEFAULT: u16 = 4322;
