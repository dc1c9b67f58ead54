//! The second replication engine: LiteFS with a small patch (`python/litefs-py/litefs.patch`), which the daemon
//! supervises.
//!
//! LiteFS mounts the file system and replicates its databases itself, asynchronously. The daemon
//! starts it, keeps it running, and decides which node's LiteFS is primary. To LiteFS, the daemon
//! looks like a Consul server.
//!
//! ```text
//!   application -- mount -- LiteFS --- /v1/kv, /v1/session ---> consul --+
//!                             |                                          |  lease: raft, cluster
//!                             +--- a Unix socket -----------> tunnel     |
//!                                                               | mesh, mutual TLS
//!                                                               v
//!                                                       the primary's LiteFS
//! ```
//!
//! | module | what it does |
//! |---|---|
//! | [`node`] | [`Litefs`]: its state; start and stop |
//! | [`process`] | runs LiteFS's process |
//! | [`lease`] | decides which node is primary |
//! | [`consul`] | answers LiteFS's requests for the lease |
//! | [`attachment`] | compares databases before LiteFS attaches to a new primary |
//! | [`wal_indexes`] | keeps the wal-indexes of a replica in place |
//! | [`switchover`] | which nodes may be primary, and how the role is handed over |
//! | [`import`], [`copies`] | import, export and verification of databases |
//! | [`access`], [`sockets`] | who may reach LiteFS on this machine |
//! | [`calls`] | requests between the nodes |
//! | [`data`] | LiteFS's data directory |
//! | [`yml`] | converts a `litefs.yml` |
//!
//! Promises:
//!
//! - one-primary: the lease is in the replicated log, and a quorum confirms each renewal. Another
//!   node gets it only when the old primary has certainly stopped writing ([`timing`]). A daemon
//!   without a quorum stops its LiteFS ([`lease::holding`]). A paused daemon's LiteFS is killed
//!   ([`process::watchdog`]).
//! - caught-up: the leader chooses the next primary after a quorum has reported its positions
//!   ([`lease::election`]).
//! - nothing-discarded: databases that LiteFS would overwrite are copied aside first
//!   ([`attachment`]).
//! - bounded-answer: every request of LiteFS is answered within an eighth of the lease's time to
//!   live, with the safe answer if there is no better one ([`consul`]).
//! - authenticated-access: LiteFS uses only private sockets ([`sockets`]). Between nodes, its traffic goes
//!   through the mesh ([`tunnel`]).
//! - converges: LiteFS is restarted whenever it exits.
#![forbid(unsafe_code)]

mod access;
mod attachment;
mod calls;
mod candidacy;
mod client;
mod consul;
mod copies;
mod data;
mod error;
mod import;
mod lease;
mod node;
mod positions;
mod process;
mod settings;
mod sockets;
mod switchover;
mod timing;
mod tunnel;
mod wal_indexes;
mod yml;

pub use access::Access;
pub use calls::LITEFS_METHOD;
pub use data::{LitefsDatabase, LitefsShape, litefs_shape, make_for_litefs};
pub use node::{Litefs, LitefsError, Parts};
pub use positions::{Positions, holds_all_of};
pub use process::application::Application;
pub use process::watchdog::run_watchdog;
pub use settings::Settings;
pub use yml::{ImportOptions, import_config};
