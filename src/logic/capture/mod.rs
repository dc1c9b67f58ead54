//! Turns SQLite's file operations on one database into transactions.
//!
//! The daemon sees only writes, truncations and removals on its FUSE mount. Nobody may read a transaction before the
//! cluster has committed it (invisible-until-committed). So this module identifies the *commit point*: the one
//! operation that would make the transaction visible, which the daemon withholds until then. It also reports which
//! pages the transaction has changed.
//!
//! [`WalCapture`] does that in WAL mode, and [`JournalCapture`] with a rollback journal. A capture lasts for one
//! *hold*, the time for which an application has the write lock. It refuses a second transaction in the same hold,
//! because the Raft log would not know the state on which that one is based.
//!
//! A capture does no I/O, except that it reads earlier writes through [`ReadAt`]. After an error or a refusal, the
//! operation fails with EIO, and none of the hold's later operations is carried out.

mod after_commit;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod journal;
mod resumed;
mod spilled;
mod unverified;
mod view;
mod wal;

pub use error::CaptureError;
pub use journal::{DatabaseShape, JournalCapture, JournalCommit, JournalEvent, Refusal};
pub use view::ReadAt;
pub use wal::{WalCapture, WalEvent, WalTransaction};

#[cfg(test)]
mod tests;
