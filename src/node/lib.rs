//! The daemon of one machine, which is called a *node*: what it starts, in which order, and how it stops.
//!
//! This crate connects the others, and decides nothing about data itself. [`run`] opens the data directory. [`startup`]
//! then starts what every node has: the *store* (the databases' files), the *mesh* (the TLS connections between nodes),
//! the write path ([`wiring`]), and Raft, which replays its log into the databases. These are the node's [`Parts`]. The
//! [`Services`] on top of them, such as the backup and the failover of applications, share one [`NodeContext`].
//!
//! Then the *engine* serves. The embedded engine mounts the databases with FUSE ([`engines::embedded`]), and the other
//! one supervises LiteFS ([`engines::litefs`]). Both open the HTTP API last, and report to systemd that the node is
//! ready.
//!
//! A stop has the reverse order. The engine refuses new work and lets transactions finish. It hands the leadership
//! over, so that no statement fails on other nodes, and closes the API and the mount. Then [`Parts::stop`] makes the
//! databases durable, and ends the tasks, Raft and the mesh. A restart leaves the mount open in systemd's file
//! descriptor store instead ([`fd_store`]), and the next daemon *inherits* it.
//!
//! The crate also has the commands' work on a stopped node: [`convert`], [`recover`] and [`found_with`].
#![forbid(unsafe_code)]

mod applications;
mod approvals;
mod backup;
mod cluster_settings;
mod console;
mod conversion;
mod data_directory;
mod engines;
mod error;
mod events;
mod fd_store;
mod health;
mod incidents;
mod leader_metadata;
mod machine;
mod parts;
mod recovery;
mod restart;
mod restoration;
mod rpc;
mod runtime_config;
mod safety;
mod scrub;
mod sd_status;
mod services;
mod settings;
pub mod setup;
mod signals;
mod startup;
mod upgrade;
pub mod wiring;
mod witness;

use std::time::Duration;

pub use applications::{DEV_APPLICATIONS_VARIABLE, LogFile};
pub use conversion::{Conversion, ConvertError, Converted, GroupRole, convert};
pub use data_directory::{BLOCKS, DataDirectory, DataDirectoryError};
use engines::{EngineExit, embedded, litefs};
pub use error::{ErrorCause, NodeError};
pub use fd_store::{MOUNT_DESCRIPTOR, next_daemon_follows};
pub use health::{ContainerProblems, application_problem, is_application_problem};
pub use recovery::{BlockCount, RecoveryMode, RecoveryReport, probe_voters, recover};
pub use restoration::{FirstDatabase, found_cluster_with};
use runtime_config::RuntimeConfig;
pub use signals::Hangup;
use signals::StopSignals;

use litefs_py_config::{Config, LogLevel};
pub use litefs_py_events::messages::read_url;
pub use litefs_py_litefs::run_watchdog as run_litefs_guard;
pub use litefs_py_members::{founding_file_path as founding_file, known_members};
pub use litefs_py_mount::{
    MountPointState, Protection, aside_directory_of, clear_litefs, clear_mount, end_by_force,
    is_fuse_mounted, run_mount_helper,
};
use litefs_py_raft::RaftError;

/// How long a stopping node goes on applying what its log has.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a node until SIGTERM, SIGINT or SIGHUP. `set_level` changes which messages are logged.
///
/// # Errors
/// The node could not start, or a failure stopped it.
pub async fn run(config: Config, set_level: fn(LogLevel)) -> Result<(), NodeError> {
    let mut signals = StopSignals::new()?;
    let inherited = fd_store::take_inherited_or_end(&config);
    let opened = restart::open_data_directory(&config, inherited.is_some()).await;
    let directory = opened
        .inspect_err(|why| fd_store::end_mount_if_final(&config, inherited.is_some(), why))?;
    keep_private(&config);
    // The log level may have been changed through the API, and has to apply while the node starts.
    set_level(RuntimeConfig::open(&directory, config.clone()).running().log.level);

    let (parts, services, listening) = startup::start(&config, directory, inherited).await?;
    let running_config = services.runtime_config.running();
    let exit = match &parts.litefs {
        None => embedded::run(&running_config, &parts, &services, &mut signals, set_level).await?,
        Some(litefs) => {
            litefs::run(&running_config, &parts, litefs, &services, &mut signals, set_level).await?
        }
    };

    match exit {
        EngineExit::Restart => {
            parts.stop_for_restart(listening).await;
            Ok(())
        }
        EngineExit::BeforeReplay => {
            parts.stop(listening, Duration::ZERO).await;
            Ok(())
        }
        EngineExit::Stopped(outcome) => {
            parts.stop(listening, APPLY_TIMEOUT).await;
            outcome
        }
        EngineExit::Halted(why) => {
            parts.stop(listening, APPLY_TIMEOUT).await;
            Err(RaftError::Halted(why).into())
        }
        EngineExit::Removed(why) => {
            let directory = parts.stop(listening, APPLY_TIMEOUT).await;
            let kept = directory.leave(&why)?.display().to_string();
            Err(DataDirectoryError::Removed { why, kept }.into())
        }
    }
}

/// Restricts the data directory to its owner. It has the content of all databases and files, whatever their own modes
/// are.
fn keep_private(config: &Config) {
    let path = config.data_dir.display();
    if config.api.socket.starts_with(&config.data_dir) {
        tracing::warn!(%path, "the data directory keeps its mode, because api.socket lies in it; move the socket");
    } else if let Err(error) = DataDirectory::make(&config.data_dir) {
        tracing::warn!(%path, %error, "other users may be able to read the data directory; give it the mode 0700");
    }
}
