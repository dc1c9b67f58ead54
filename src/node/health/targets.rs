//! Finds out whether this node could continue the backup, before it has to. Only the leader uploads, so a stop of the
//! leader could otherwise end the backup.
//!
//! Requests to a target, which is a bucket or a directory, can cost money. So a follower reads its targets until that
//! has succeeded once, and again for each self-test. In between, it reads only the local files with credentials and
//! keys.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::disk::CheckDepth;
use crate::parts::NodeContext;
use crate::runtime_config::RuntimeConfig;
use litefs_py_backup::{BackupError, Catalog, Target};
use litefs_py_config::BackupTarget;
use litefs_py_members::MembershipManager;

const INSPECT_INTERVAL: Duration = Duration::from_secs(2);

/// The obstacle until the targets have answered.
pub const NO_ANSWER: &str = "its targets have not answered";

/// Checks at intervals whether this node can use the backup's targets.
pub struct TargetWatch {
    config: Arc<RuntimeConfig>,
    membership: Arc<MembershipManager>,
    /// The targets of the last read, if that has succeeded. It is locked during an inspection.
    readable: Arc<tokio::sync::Mutex<Vec<BackupTarget>>>,
    obstacle: Mutex<Option<String>>,
}

impl TargetWatch {
    pub fn new(context: &Arc<NodeContext>, config: &Arc<RuntimeConfig>) -> Arc<Self> {
        Arc::new(Self {
            config: Arc::clone(config),
            membership: Arc::clone(&context.membership),
            readable: Arc::default(),
            obstacle: Mutex::new(Some(NO_ANSWER.to_owned())),
        })
    }

    /// Why this node could not continue the backup as the leader, according to the last inspection.
    pub fn obstacle(&self) -> Option<String> {
        self.obstacle.lock().clone()
    }

    /// Inspects at intervals, until the node stops.
    pub async fn run(self: Arc<Self>) {
        loop {
            self.inspect(CheckDepth::Routine).await;
            tokio::time::sleep(INSPECT_INTERVAL).await;
        }
    }

    /// Updates the obstacle, and returns it. If a target hangs, this keeps one thread waiting.
    pub async fn inspect(self: &Arc<Self>, depth: CheckDepth) -> Option<String> {
        let mut readable = Arc::clone(&self.readable).lock_owned().await;
        let this = Arc::clone(self);
        let inspect = move || {
            let found = this.find_obstacle(&mut readable, depth);
            this.obstacle.lock().clone_from(&found);
            found
        };
        let found = tokio::task::spawn_blocking(inspect).await;
        found.unwrap_or_else(|error| Some(error.to_string()))
    }

    fn find_obstacle(&self, readable: &mut Vec<BackupTarget>, depth: CheckDepth) -> Option<String> {
        let targets = self.config.running().backup.targets;
        if targets.is_empty() {
            readable.clear();
            return Some("it has no target; litefs-py config set gives one to all nodes".into());
        }
        let is_new = *readable != targets;
        // The leader's own backup shows whether it can use them.
        let reads = depth == CheckDepth::SelfTest || (is_new && !self.membership.leads());
        if reads && is_new {
            self.obstacle.lock().get_or_insert_with(|| NO_ANSWER.to_owned());
        }
        if let Err(error) = targets.iter().try_for_each(|target| check(target, reads)) {
            readable.clear();
            return Some(error.to_string());
        }
        if reads {
            *readable = targets;
        }
        None
    }
}

fn check(settings: &BackupTarget, reads: bool) -> Result<(), BackupError> {
    let target = Target::open(settings)?;
    if reads { Catalog::check_access(&target) } else { Ok(()) }
}
