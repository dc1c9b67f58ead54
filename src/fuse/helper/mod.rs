//! The mount's helper: a child process that lets a killed daemon die at once.
//!
//! SIGKILL does not end a thread that waits for a FUSE request which was read (`request_wait_answer`), for a locked
//! page, or for writeback. If that thread is the daemon's, the workers that would answer are dead, and the thread keeps
//! the connection open, so the kernel does not abort it. Therefore:
//!
//! - The helper makes the system calls that may wait for the mount, and the daemon only waits for a pipe ([`calls`]).
//!   If the daemon is killed meanwhile, the next one answers the requests, and applications notice nothing.
//! - Without passthrough, the daemon has to map files of its own mount, and no daemon can resume that mount. When such
//!   a daemon dies, the helper answers all requests with an error until it is gone ([`process`]). Unlike an abort,
//!   this needs neither root nor the FUSE control file system.
//!
//! # Rules
//!
//! - **The daemon never waits for its own mount.** The helper makes the calls that may wait for the mount. If the
//!   daemon has to map files of its own mount, the helper refuses all requests while that daemon dies. Without it, a
//!   killed daemon would wait for its own answer, and never release the mount or the data directory.

mod calls;
mod process;
mod refusal;

pub(super) use calls::{Helper, HelperCall};
pub use process::run as run_helper;
