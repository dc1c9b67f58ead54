//! Compares this node's databases with those of a new primary before LiteFS may *attach* to it, that is, replicate from
//! it.
//!
//! When LiteFS attaches to a primary, it overwrites every database that differs, without a warning. After a failover,
//! that would destroy transactions that only this node has.
//!
//! The primary is the *holder* of a lease in the Raft log. A *tenure* is one node's time as primary, and is identified
//! by `Holder::period_number`, which rises with each new primary. LiteFS learns who the primary is from the daemon,
//! which stands in for Consul. [`Litefs`] is the daemon's supervisor of the LiteFS process. It names a primary only
//! once its `attachment.allowed_tenure` is that primary's tenure, and LiteFS then connects through its `tunnels`.
//!
//! [`keep_attached`] runs on every node, and does this for each new primary:
//!
//! 1. It closes LiteFS's connections to the previous primary, so that the databases stop changing.
//! 2. It sends the *position* (last transaction id and checksum) of each database to the new primary for comparison.
//! 3. It *sets aside* each database that may have other transactions: it stores a copy that the operator can export.
//! 4. It allows the attachment.
//! 5. Once LiteFS has overwritten the databases that differed, it stores the tenure, because elections prefer later ones.
//!
//! | The primary's answer for a database | Set aside | Overwritten by LiteFS |
//! |---|---|---|
//! | `Follows`: it has all of this node's transactions | no | no |
//! | `Diverged`: it has other transactions | yes | yes |
//! | `Unknown`: it cannot tell | unless LiteFS has followed this primary before | yes |
//! | `Lacking`: it has no such database | yes | no |

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinError;
use tokio::time::{Instant, sleep};

use super::calls::CompareCall;
use super::data::set_database_aside;
use super::error::SetAsideError;
use super::node::Litefs;
use super::positions::{Comparison, Positions};
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::durable;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_logic::cluster::Holder;
use litefs_py_mesh::{Call, CallError};

/// The interval between checks while no log entry arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before a comparison is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long LiteFS may take to report its status, and the primary to compare.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between log lines while the databases cannot be compared.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The file that stores the last tenure in which this node's LiteFS was the primary, or followed it. An election prefers
/// the node with the later tenure.
const LAST_TENURE_FILE: &str = "last-tenure";

/// Why the databases were not compared with the primary's. The comparison is retried.
#[derive(Debug, thiserror::Error)]
enum CompareError {
    #[error("LiteFS is still attached to the previous primary")]
    StillAttached,
    #[error("LiteFS has changed its databases while they were copied")]
    ChangedDuringCopy,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    SetAside(#[from] SetAsideError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Lets LiteFS attach to each new primary, and records the tenures that it takes part in. Runs until LiteFS has stopped.
pub async fn keep_attached(litefs: Arc<Litefs>) {
    let mut applied = litefs.raft.applied();
    let mut last_tenure = litefs.read_last_tenure();
    *litefs.attachment.last_tenure.lock() = last_tenure;
    // The databases that LiteFS will overwrite after attaching, with the positions that they had before.
    let mut to_overwrite = Positions::new();
    loop {
        applied.mark_unchanged();
        let holder = litefs.raft.state().lease().holder().cloned();
        if let Some(holder) = holder {
            // Steps 1 to 4, if another node has become the primary.
            if !litefs.may_attach_to(&holder) && holder.node != litefs.node_id {
                *litefs.attachment.allowed_tenure.lock() = None;
                litefs.tunnels.close_all();
                to_overwrite = litefs.allow_attachment(&holder, last_tenure).await;
            }
            // Step 5. The primary stores its own tenure here too.
            if litefs.takes_part_in_tenure(&holder, &to_overwrite)
                && last_tenure != Some(holder.period_number)
            {
                last_tenure = Some(holder.period_number);
                litefs.remember_tenure(holder.period_number).await;
            }
        } else {
            // The lease is vacant. LiteFS cannot acquire it while it waits on its connection to the old primary.
            let was_allowed = litefs.attachment.allowed_tenure.lock().take().is_some();
            if was_allowed {
                litefs.tunnels.close_all();
            }
        }
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

impl Litefs {
    fn may_attach_to(&self, holder: &Holder) -> bool {
        *self.attachment.allowed_tenure.lock() == Some(holder.period_number)
    }

    /// Whether this node is the primary of the holder's tenure, or follows it. A replica follows only when LiteFS has
    /// overwritten all of `to_overwrite`, because until then it still has data of an earlier tenure.
    fn takes_part_in_tenure(&self, holder: &Holder, to_overwrite: &Positions) -> bool {
        let status = self.cached_status();
        let follows = status.attached_to.is_some()
            && self.may_attach_to(holder)
            && to_overwrite
                .iter()
                .all(|(name, old_position)| status.positions.get(name) != Some(old_position));
        let is_primary = holder.node == self.node_id && status.primary;
        is_primary || follows
    }

    /// Reads [`LAST_TENURE_FILE`]. Returns `None` if it is missing or unreadable.
    fn read_last_tenure(&self) -> Option<u64> {
        std::fs::read_to_string(self.settings.private_dir.join(LAST_TENURE_FILE))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    /// Stores the tenure in memory and in [`LAST_TENURE_FILE`].
    async fn remember_tenure(&self, tenure: u64) {
        *self.attachment.last_tenure.lock() = Some(tenure);
        let path = self.settings.private_dir.join(LAST_TENURE_FILE);
        let written = tokio::task::spawn_blocking(move || {
            durable::write(&path, format!("{tenure}\n").as_bytes())
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%error, "cannot write the last tenure; more databases than necessary may be set aside");
        }
    }

    /// Compares the databases, and then lets LiteFS attach to `holder`. Retries until that succeeds or the tenure ends.
    /// Returns the databases that LiteFS will overwrite, which are none if the tenure has ended. `last_tenure` is the
    /// last tenure that this node took part in.
    async fn allow_attachment(
        self: &Arc<Self>,
        holder: &Holder,
        last_tenure: Option<u64>,
    ) -> Positions {
        let mut logged: Option<Instant> = None;
        loop {
            // A killed LiteFS may have left commits in its WALs, and the positions are final only once those are
            // recovered. A recovery holds this lock too, so none can change the positions during the comparison.
            let is_recovered = self.attachment.is_recovered.lock().await;
            if *is_recovered {
                match self.compare_and_set_aside(holder, last_tenure).await {
                    Ok(to_overwrite) => {
                        *self.attachment.allowed_tenure.lock() = Some(holder.period_number);
                        return to_overwrite;
                    }
                    Err(error) if logged.is_none_or(|at| at.elapsed() > LOG_INTERVAL) => {
                        let primary = self.name_of(holder.node);
                        tracing::info!(
                            primary,
                            why = error.to_string(),
                            "cannot compare the databases with the new primary's yet"
                        );
                        logged = Some(Instant::now());
                    }
                    Err(_) => {}
                }
            }
            drop(is_recovered);
            sleep(RETRY_DELAY).await;
            let state = self.raft.state();
            if state.lease().holder().is_none_or(|now| now.period_number != holder.period_number) {
                return Positions::new();
            }
        }
    }

    /// Makes one attempt at steps 2 and 3. Returns the databases that LiteFS will overwrite.
    async fn compare_and_set_aside(
        self: &Arc<Self>,
        holder: &Holder,
        last_tenure: Option<u64>,
    ) -> Result<Positions, CompareError> {
        let ours = self.current_status(COMPARE_TIMEOUT).await;
        if ours.primary || ours.attached_to.is_some() {
            return Err(CompareError::StillAttached);
        }
        if ours.positions.is_empty() {
            return Ok(Positions::new());
        }
        let compared: BTreeMap<String, Comparison> =
            CompareCall::call(&self.mesh, holder.node, &ours.positions, COMPARE_TIMEOUT).await?;
        let primary = self.name_of(holder.node);
        // If LiteFS has followed this primary before, nobody else has written since, so the history cannot have diverged.
        let followed_before = last_tenure == Some(holder.period_number);
        let will_be_overwritten = |name: &String| {
            matches!(compared.get(name), Some(Comparison::Diverged | Comparison::Unknown))
        };
        let mut to_overwrite = ours.positions.clone();
        to_overwrite.retain(|name, _| will_be_overwritten(name));
        let to_set_aside = ours.positions.into_iter().filter_map(|(name, position)| {
            let why = match compared.get(&name) {
                Some(Comparison::Follows) => return None,
                Some(Comparison::Unknown) if followed_before => return None,
                Some(Comparison::Unknown) => {
                    format!(
                        "{primary} became primary, and no longer knows its checksum at {position}"
                    )
                }
                Some(Comparison::Diverged) => {
                    format!("{primary} became primary, and has other transactions up to {position}")
                }
                Some(Comparison::Lacking) | None => format!("{primary} became primary without it"),
            };
            Some(ToSetAside { name, position, why })
        });
        let to_set_aside: Vec<_> = to_set_aside.collect();
        if to_set_aside.is_empty() {
            return Ok(to_overwrite);
        }
        let directory = self.settings.directory.clone();
        let aside = self.settings.aside.clone();
        let copying =
            tokio::task::spawn_blocking(move || set_all_aside(&directory, &aside, to_set_aside));
        let new_copies = copying.await??;
        self.attachment.set_aside_count.fetch_add(new_copies, Ordering::Relaxed);
        // The copies are consistent only if LiteFS wrote nothing meanwhile, as a primary or as an attached replica.
        let after_copy = self.current_status(COMPARE_TIMEOUT).await;
        if after_copy.primary || after_copy.attached_to.is_some() {
            return Err(CompareError::ChangedDuringCopy);
        }
        Ok(to_overwrite)
    }
}

/// A database that may have transactions which the primary lacks.
struct ToSetAside {
    name: String,
    position: Position,
    /// The reason, as the operator will read it.
    why: String,
}

/// Copies the databases from LiteFS's data `directory` to `aside`. Returns how many new copies it has made.
fn set_all_aside(
    directory: &Path,
    aside: &Path,
    databases: Vec<ToSetAside>,
) -> Result<u64, SetAsideError> {
    let mut new_copies = 0;
    for ToSetAside { name, position, why } in databases {
        let database = DatabaseName::new(name.clone())?;
        let copied =
            set_database_aside(directory, &database, position, aside, &why, unix_seconds());
        let copied = copied.map_err(|source| SetAsideError::Io { name: name.clone(), source })?;
        // It is `None` if an earlier attempt has made the copy at this position already.
        if let Some(place) = copied {
            tracing::error!(database = name, kept = %place.display(), why, "a database was set aside");
            new_copies += 1;
        }
    }
    Ok(new_copies)
}
