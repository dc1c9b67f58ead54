//! Decides whether the mount takes files, if the configuration does not say. A new cluster has them, and an existing
//! one keeps its mode.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::standing::{Message, StandingCall};
use litefs_py_base::NodeId;
use litefs_py_base::config::Config;
use litefs_py_base::durable;
use litefs_py_mesh::{Call, CallError, Mesh};
use litefs_py_raft::has_log;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("mount-files")
}

fn remembered(data_dir: &Path) -> Option<bool> {
    std::fs::read_to_string(file(data_dir)).ok()?.trim().parse().ok()
}

/// `None`: the node has no data yet. Version 0.1.0 remembered nothing, and its default was a flat mount.
pub fn known_mount_mode(config: &Config) -> Option<bool> {
    let earlier = || has_log(&config.data_dir.join("raft")).then_some(false);
    config.mount.files.or_else(|| remembered(&config.data_dir)).or_else(earlier)
}

/// A node without data asks the others. If none answers, the cluster is new, unless this node knows it to be `founded`.
pub async fn decide_mount_mode(
    config: &Config,
    mesh: &Mesh,
    others: Vec<NodeId>,
    founded: bool,
) -> bool {
    let has_files = match known_mount_mode(config) {
        Some(known) => known,
        None => ask(mesh, others).await.unwrap_or(!founded),
    };
    if remembered(&config.data_dir) != Some(has_files)
        && let Err(error) =
            durable::write(&file(&config.data_dir), has_files.to_string().as_bytes())
    {
        tracing::warn!(%error, has_files, "cannot store the mode of the mount; set mount.files");
    }
    has_files
}

async fn ask(mesh: &Mesh, others: Vec<NodeId>) -> Option<bool> {
    let question = Message::default();
    let asked =
        others.into_iter().map(|node| StandingCall::call(mesh, node, &question, ANSWER_TIMEOUT));
    let mut answers = asked.collect::<FuturesUnordered<_>>();
    let mut of_earlier_version = None;
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(Message { standing: Some(standing), .. }) => return Some(standing.has_files),
            Err(CallError::UnknownMethod { .. }) => of_earlier_version = Some(false),
            _ => {}
        }
    }
    of_earlier_version
}
