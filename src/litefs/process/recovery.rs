//! Repairs LiteFS's data directory between two runs of LiteFS, for the supervisor.
//!
//! A database that cannot be repaired is *set aside*: copied to where the operator can export it. A *position* is the
//! last transaction id and checksum of a database.

use super::supervisor::RunError;
use crate::data::{finish_litefs_commits, litefs_positions, set_database_aside};
use crate::error::SetAsideError;
use crate::node::Litefs;
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::{DatabaseName, Position};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long the primary may take to report its positions.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(2);

impl Litefs {
    /// Recovers the commits that SQLite had acknowledged, but that LiteFS had not recorded when it exited.
    /// No comparison with a new primary (`crate::attachment`) runs meanwhile, or before the first call has ended.
    pub(super) async fn finish_commits(&self) {
        let mut is_recovered = self.attachment.is_recovered.lock().await;
        let directory = self.settings.directory.clone();
        let finish = tokio::task::spawn_blocking(move || finish_litefs_commits(&directory));
        for (database, position) in finish.await.unwrap_or_default() {
            // Another node may be the primary, and lacks this commit. Withdraw the permission to replicate from it, so
            // that the databases are compared again, and a copy is saved before LiteFS overwrites this one.
            *self.attachment.allowed_tenure.lock() = None;
            tracing::warn!(%database, %position, "finished the commit that LiteFS had answered when it ended");
        }
        *is_recovered = true;
    }

    /// Sets aside the database that the previous LiteFS could not open, if another node is the primary and has it too.
    /// LiteFS then fetches it again. While the database is there, LiteFS cannot start.
    pub(super) async fn set_unopenable_aside(self: &Arc<Self>) -> Result<(), RunError> {
        let Some(name) = self.process.unopenable.lock().take() else { return Ok(()) };
        let state = self.raft.state();
        let holder = state.lease().holder().filter(|holder| holder.node != self.node_id);
        let primary_has_it = match holder {
            Some(holder) => {
                let positions = self.positions_of(holder.node, PRIMARY_TIMEOUT).await;
                positions.is_ok_and(|positions| positions.contains_key(&name))
            }
            None => false,
        };
        if !primary_has_it {
            tracing::error!(
                database = name,
                "LiteFS cannot open this database, and no other node that has it is primary"
            );
            *self.process.unopenable.lock() = Some(name);
            return Ok(());
        }
        let directory = self.settings.directory.clone();
        let aside = self.settings.aside.clone();
        // Save a copy of the database, and then delete it from LiteFS's directory.
        let set_aside = tokio::task::spawn_blocking(move || {
            let database = DatabaseName::new(name.clone())?;
            let failed = |source| SetAsideError::Io { name: name.clone(), source };
            let known = litefs_positions(&directory).unwrap_or_default();
            let position = known.get(&name).copied().unwrap_or(Position::EMPTY);
            let why = "LiteFS could not open it, and fetched it again from the primary";
            let kept =
                set_database_aside(&directory, &database, position, &aside, why, unix_seconds());
            let kept = kept.map_err(failed)?;
            std::fs::remove_dir_all(directory.join("dbs").join(&name)).map_err(failed)?;
            // It is `None` if a copy at this position exists already.
            if let Some(place) = &kept {
                tracing::error!(database = name, kept = %place.display(), why, "a database was set aside");
            }
            Ok::<_, SetAsideError>(kept.is_some())
        });
        let has_made_copy = set_aside.await??;
        if has_made_copy {
            self.attachment.set_aside_count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
