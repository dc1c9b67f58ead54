//! One database on this node, from an operation of the mount to its answer.
//!
//! [`state`] has what the daemon keeps of it in memory. [`steps`] hands events to the gate and carries out what the
//! gate wants done.
//!
//! - Applications: [`file_operations`] is their door. [`lock_requests`], [`blocking_locks`] and [`bound_file`] are about
//!   locks, [`writes`] and [`journal`] about what they write.
//! - A COMMIT: [`transaction`] gathers its pages, [`committing`] proposes it and acts on the verdict.
//! - The daemon: [`apply`] puts other nodes' transactions into the files, [`checkpoint`], [`conversion`] and [`put_away`]
//!   keep these small and few, [`corruption`] finds pages that the disk changed. [`succession`] is about the daemon
//!   after this one.

pub mod apply;
mod blocking_locks;
mod bound_file;
mod bytes;
mod checkpoint;
pub mod commit_time;
mod committing;
mod conversion;
mod corrupt_pages;
mod corruption;
mod deletion;
mod exclusive_use;
mod file_operations;
pub mod find_writer;
mod journal;
mod journal_choice;
mod kept;
mod leader_calls;
mod lock_caches;
mod lock_requests;
mod put_away;
mod requests;
pub mod staging;
pub mod state;
pub mod steps;
mod succession;
mod transaction;
mod writer;
mod writes;
pub mod writing;

pub use state::{Database, Shared};
