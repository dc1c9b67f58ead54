//! The Raft leader's side of the backup, which keeps a *target* (a bucket or a directory) up to date.
//!
//! An [`Uploader`] is the thread for one target. It first makes itself the writer of the target's index, the *catalog*
//! ([`claim`]). It then runs a [`session`], which decides what has to be sent, and records restore points
//! ([`pending_moments`]). Each [`job`] runs on a thread of its own, and usually adds to the [`line`](mod@line) of one
//! database: its full copy with the later changes. [`retention`] decides which daily, weekly, monthly and named states
//! outlive the lines, and [`copying`] stores those.

mod blocks;
pub mod claim;
mod copying;
mod full_copy;
pub mod job;
mod levels;
mod line;
mod local_file;
mod pending_moments;
mod predecessor;
mod probe;
mod removals;
mod retention;
pub mod session;
mod uploader;
mod worker;
mod written_moments;

pub use probe::check_target;
pub use uploader::{HANDOVER_TIMEOUT, UploadProgress, Uploader};
