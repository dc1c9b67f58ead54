//! Makes sure that a change of the members loses no blocks of large files.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::membership::{Membership, unavailable};
use crate::core::members::{MemberRefusal, Told};
use crate::core::{DatabaseName, NodeId};

/// A change of the voters waits this long for nodes that lack only the last few blocks. Later it is tried each second.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Membership {
    /// Rule 66: whether a quorum of these nodes has every block, and will get every later one.
    pub(super) async fn have_all_blocks(&self, voters: &BTreeSet<NodeId>) -> bool {
        let Some(files) = self.files.get() else {
            return !self.config.has_files()
                || self.databases.find(&DatabaseName::of_tree()).is_none();
        };
        let deadline = Instant::now() + FETCH_TIMEOUT;
        loop {
            match files.prepare_voters(voters).await {
                Ok(true) => return true,
                Ok(false) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                waits => {
                    tracing::debug!(
                        ?waits,
                        "the voters change when a quorum of them has all blocks"
                    );
                    return false;
                }
            }
        }
    }

    pub(super) async fn settle_voters(&self, voters: &BTreeSet<NodeId>) {
        if let Some(files) = self.files.get()
            && let Err(error) = files.settle_voters(voters).await
        {
            tracing::debug!(%error, "the tree still names other voters");
        }
    }

    pub(super) async fn upgrade_files(&self) -> Result<Told, MemberRefusal> {
        let _same_members = self.busy.lock().await;
        let flat = || {
            MemberRefusal::Refused("the leader's mount has no files; set mount.files first".into())
        };
        let Some(files) = self.files.get() else {
            return Err(if self.config.has_files() {
                unavailable("the leader is starting")
            } else {
                flat()
            });
        };
        match files.upgrade().await {
            Ok(upgrade) => Ok(Told::Files { upgrade }),
            Err(error) if error.errno() == libc::EPERM => {
                Err(MemberRefusal::Refused(error.to_string()))
            }
            Err(error) => Err(unavailable(error)),
        }
    }
}
