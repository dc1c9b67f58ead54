//! Derives the settings of the lower crates from the configuration.

use std::sync::Arc;

use tokio::sync::watch::Sender;

use super::data_directory::DataDirectory;
use litefs_py_base::NodeId;
use litefs_py_commit as commit;
use litefs_py_config::{Config, JournalPolicy};
use litefs_py_members::Roster;
use litefs_py_raft::{Compaction, RaftConfig};

pub fn write_settings(config: &Config) -> commit::Settings {
    commit::Settings {
        lock_wait: config.write.lock_wait,
        commit_timeout: config.write.commit_timeout,
        unlink_timeout: config.write.unlink_timeout,
        staged_above: config.raft.staged_above,
        turn_to_wal: config.journal == JournalPolicy::Wal,
        wal_warn_bytes: config.wal_warn_bytes,
        ..commit::Settings::default()
    }
}

/// Computes when the Raft log is compacted, and how much of it is kept. On a small disk the log stays well within the
/// space that ordinary files leave free, so that the two together do not fill it.
pub fn compaction(config: &Config) -> Compaction {
    let disk = rustix::fs::statvfs(&config.data_dir).ok().filter(|disk| disk.f_blocks > 0);
    let disk_bytes = disk.map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    let after = config.raft.log_purge_bytes.min(disk_bytes / 32);
    Compaction {
        trigger_bytes: after,
        keep_bytes: after / 4,
        keep_bytes_max: after.saturating_mul(8).min(disk_bytes / 16),
    }
}

/// Builds Raft's configuration. `founded` says that the cluster is known to exist already. If Raft fails, it sends the
/// reason to `failure`.
pub fn raft_config(
    config: &Config,
    directory: &DataDirectory,
    roster: &Roster,
    founded: bool,
    failure: Sender<Option<String>>,
) -> RaftConfig {
    let me = NodeId(config.node.id);
    RaftConfig {
        heartbeat: config.raft.heartbeat,
        election: (config.raft.election_timeout_min, config.raft.election_timeout_max),
        compaction: compaction(config),
        bootstrap: config.bootstrap.then(|| roster.current().as_members()),
        was_founded: founded,
        peers: roster.other_voters(me),
        defers_campaigning: true,
        has_new_id: directory.is_newcomer(),
        check_room: super::witness::check_room(directory.path()),
        on_fatal: Arc::new(move |why| {
            tracing::error!(
                why,
                "Raft has failed; the node stops, and its next start recovers from the log"
            );
            failure.send_replace(Some(why));
        }),
        ..RaftConfig::new(me, directory.part("raft"))
    }
}
