//! Turns the file operations on one database into transactions.
//!
//! For *invisible-until-committed*, this module identifies the commit point, which is the one operation that is withheld
//! until the transaction is committed. It also enforces Rule 8 (a journal that ends without a changed page is not a
//! transaction) and Rule 20 (at most one transaction for each hold of the write lock).
//!
//! It does no I/O except reading earlier writes through [`ReadAt`]. A capture
//! lasts for one hold of the write lock. After an error or a refusal, the operation fails with EIO and the hold is
//! doomed (Rule 1), so none of its later operations is carried out.

mod commit_frame;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod journal;
mod ranges;
mod resumed;
mod spilled;
mod super_journal;
mod view;
mod wal;

pub use error::CaptureError;
pub use journal::{DatabaseShape, JournalCapture, JournalCommit, JournalEvent, Refusal};
pub use view::ReadAt;
pub use wal::{WalCapture, WalEvent, WalTransaction};

#[cfg(test)]
mod tests;
