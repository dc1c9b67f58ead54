//! The *catalog* is the index of a backup *target* (a bucket or a directory): who writes it, and what can be restored.
//!
//! It has three things:
//!
//! - For each database, the valid generations of its backup, called *lines*. Each is a directory with one full copy and
//!   the later changes.
//! - The *kept states*, the daily, weekly, monthly and named restore points. A background job copies their databases out
//!   of the lines, so that they outlive those. Each result is a [`KeptCopy`].
//! - The *claim*, a token that identifies the Raft leader that may write to the target.
//!
//! The catalog is a series of numbered JSON files, its *revisions*. A writer creates the number after the one that it
//! knows, and the storage refuses that if the name is taken. So a leader that was paused or partitioned changes nothing
//! once another one has written. Every 32nd revision lists all databases, and the others list those that have changed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::json_file::{self, JSON_BYTES_MAX};
use super::kept::{KeptCopy, KeptState, Stage};
use super::lines::{CATALOG_DIRECTORY, History, LineInfo};
use super::litestream::check_for_litestream;
use super::old_formats;
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;
use litefs_py_logic::cluster::BackupClaim;

/// The version of everything in a target. Format 3 adds kept states. A catalog without any is still written as format
/// 2, which older versions accept. They have to refuse one with kept states, because they would remove the files that
/// those need.
const FORMAT: u32 = 3;
const FORMAT_WITHOUT_KEPT_STATES: u32 = 2;

/// The distance between two revisions that list all databases. Tests use a short one, so that they cross it often.
const FULL_PERIOD: u64 = if cfg!(test) { 2 } else { 32 };

/// What each revision says of the whole backup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Summary {
    pub cluster: String,
    /// The token of the leader that has written the revision.
    pub claim: BackupClaim,
    /// A random number that changes whenever a cluster takes the backup from another one by force.
    pub lineage: u64,
    /// The entry of the Raft log that the writer had applied.
    pub index: u64,
    /// No time in the catalog is later.
    pub time_ms: i64,
    /// The time of the newest state of a database that has reached the target.
    pub stored_ms: Option<i64>,
    /// Restores of everything reach back to this time. Lines that were needed only before it may have expired.
    pub horizon_ms: i64,
    /// The result of the last drill, which is a test restore.
    pub drill: Option<DrillResult>,
    /// When the last drill of all databases ended that found nothing wrong.
    #[serde(rename = "proven_ms")]
    pub last_good_drill_ms: Option<i64>,
    /// A search for restore points (*moments*) goes back no further than this. Earlier writers did not record them.
    pub moments_since_ms: Option<i64>,
    /// Where the members of the cluster listen.
    pub addresses: Vec<String>,
    pub drill_cursor: DrillCursor,
    /// The kept states, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<KeptState>,
    /// The last midnight for which a leader has looked for the daily, weekly or monthly state to keep.
    #[serde(rename = "midnight_ms")]
    pub last_handled_midnight_ms: Option<i64>,
    /// Kept states expire by this time in place of the wall clock. It is normally `last_handled_midnight_ms`, but gains
    /// at most one extra day at each midnight, so that wrong clocks cannot expire all states at once.
    #[serde(rename = "expiry_ms")]
    pub retention_clock_ms: Option<i64>,
}

/// How far the drills have read the blocks of large files, which are numbered in the order in which files first used
/// them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillCursor {
    /// Each block up to this number has been read at least once.
    pub newest: i64,
    /// The daily drill reads a sample of the older blocks again. The next sample begins after this number.
    pub sampled: i64,
}

/// The result of a drill, as the catalog stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillResult {
    pub ended_ms: i64,
    /// The target had everything up to this entry of the Raft log when the drill began.
    pub index: u64,
    pub node: String,
    pub failure: Option<String>,
}

/// The content of one file of the catalog.
#[derive(Serialize, Deserialize)]
struct Revision {
    format: u32,
    /// The last revision up to this one that lists all databases.
    full: u64,
    summary: Summary,
    databases: BTreeMap<DatabaseName, History>,
}

/// The one field that is read before it is known whether this version understands the rest.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

/// The catalog in memory. A leader changes it here, and then writes the next revision.
#[derive(Debug, Default)]
pub struct Catalog {
    pub summary: Summary,
    databases: BTreeMap<DatabaseName, History>,
    /// The number of the next revision.
    next: u64,
    /// The databases that have changed since the last revision.
    unwritten: BTreeSet<DatabaseName>,
}

impl Catalog {
    /// Reads the newest revision, and those back to the last one that lists all databases. Fails with `NoCatalog` if
    /// nobody has written one.
    pub fn read(target: &Target) -> Result<Self, BackupError> {
        let Some(&last) = revisions(target)?.last() else {
            check_for_litestream(target)?;
            return Err(BackupError::NoCatalog { place: target.url_of("") });
        };
        target.check_key(&path(last))?;
        let newest = read_revision(target, last)?;
        // Start at the last revision that lists all databases. Each later one overrides the entries that it has.
        let mut databases = BTreeMap::new();
        for number in newest.full..last {
            databases.extend(read_revision(target, number)?.databases);
        }
        databases.extend(newest.databases);
        Ok(Self { summary: newest.summary, databases, next: last + 1, unwritten: BTreeSet::new() })
    }

    /// Fails unless the target can be read with its credentials and its key. It takes at most three requests.
    pub fn check_access(target: &Target) -> Result<(), BackupError> {
        revisions(target)?.last().map_or(Ok(()), |last| target.check_key(&path(*last)))
    }

    pub fn databases(&self) -> &BTreeMap<DatabaseName, History> {
        &self.databases
    }

    /// The databases that were not deleted, each with its newest line.
    pub fn live(&self) -> impl Iterator<Item = (&DatabaseName, &LineInfo)> {
        self.databases.iter().filter_map(|(name, history)| Some((name, history.live()?)))
    }

    pub fn live_line(&self, name: &DatabaseName) -> Option<&LineInfo> {
        self.databases.get(name)?.live()
    }

    /// The copies that the kept states have of a database, the oldest first.
    pub(crate) fn copies(&self, name: &DatabaseName) -> &[KeptCopy] {
        self.databases.get(name).map_or(&[], |history| &history.copies)
    }

    /// The last kept state up to this time whose data have been copied, so that it no longer depends on the lines.
    pub(crate) fn kept_before(&self, at_ms: i64) -> Option<&KeptState> {
        self.summary
            .kept
            .iter()
            .rfind(|state| state.time_ms <= at_ms && state.stage == Stage::Copied)
    }

    /// The kept state that the user has given this name.
    pub fn named(&self, name: &str) -> Option<&KeptState> {
        self.summary.kept.iter().find(|state| state.names.contains(name))
    }

    /// Whether some database of a kept state is known to be lost.
    pub fn is_damaged(&self, state: &KeptState) -> bool {
        let mut copies = self.databases.values().flat_map(|history| &history.copies);
        match state.stage {
            // It has not been copied yet, and the lines still have it.
            Stage::Pending => false,
            // One of its copies could not be made, cannot be read, or lacks pieces of large files.
            Stage::Copied => copies.any(|copy| {
                copy.serves(state)
                    && copy.intact_content().is_none_or(|content| content.lacks_blocks)
            }),
            // The restore point itself could not be read for copying.
            Stage::Lost => true,
        }
    }

    /// The earliest time to which everything can be restored.
    pub fn restorable_from_ms(&self) -> Option<i64> {
        let oldest_lines = self.databases.values().filter_map(|history| history.lines.first());
        oldest_lines.map(|line| line.began_ms.max(self.summary.horizon_ms)).min()
    }

    /// Fails unless the catalog still knows all databases that were there at this time.
    pub fn check_horizon(&self, at_ms: i64) -> Result<(), BackupError> {
        if at_ms < self.summary.horizon_ms {
            return Err(BackupError::Expired { horizon: utc(self.summary.horizon_ms) });
        }
        Ok(())
    }

    /// Gives access to a database's entry, and marks it for the next revision.
    pub(crate) fn change(&mut self, name: &DatabaseName) -> &mut History {
        self.unwritten.insert(name.clone());
        self.databases.entry(name.clone()).or_default()
    }

    /// Changes the newest line of a database.
    pub(crate) fn change_line(&mut self, name: &DatabaseName, change: impl FnOnce(&mut LineInfo)) {
        if let Some(line) = self.change(name).lines.last_mut() {
            change(line);
        }
    }

    /// Fails with `Displaced` if another leader has written a revision since this one's last, or if the catalog is
    /// gone. It advances `next` past revisions that this leader turns out to have written itself.
    pub(crate) fn check_claim(&mut self, target: &Target) -> Result<(), BackupError> {
        while target.has(&path(self.next))? {
            // The revision may be this leader's own, if the storage's answer to that write was lost.
            if read_revision(target, self.next)?.summary.claim != self.summary.claim {
                return Err(displaced(target));
            }
            self.next += 1;
        }
        // The last revision has to exist still. Otherwise, the catalog was deleted, or a later leader has removed it as
        // old.
        match self.next.checked_sub(1) {
            Some(last) if !target.has(&path(last))? => Err(displaced(target)),
            _ => Ok(()),
        }
    }

    /// Writes the next revision. After an error, the changes go into a later one.
    pub(crate) fn write(&mut self, target: &Target) -> Result<(), BackupError> {
        // This check also catches most of the races that a storage without conditional writes would let through.
        self.check_claim(target)?;
        let name = path(self.next);
        // Build the revision.
        let full = self.next - self.next % FULL_PERIOD;
        let lists_all = full == self.next;
        let listed =
            self.databases.iter().filter(|(name, _)| lists_all || self.unwritten.contains(*name));
        let databases = listed.map(|(name, history)| (name.clone(), history.clone())).collect();
        let has_copies = self.databases.values().any(|history| !history.copies.is_empty());
        let keeps_states = has_copies || !self.summary.kept.is_empty();
        let format = if keeps_states { FORMAT } else { FORMAT_WITHOUT_KEPT_STATES };
        let revision = Revision { format, full, summary: self.summary.clone(), databases };
        // Create its file, which fails if the name is taken.
        if !target.storage.create(&name, &json_file::encode(target, &name, &revision)?)? {
            cov_mark::hit!(catalog_revision_is_taken);
            return Err(displaced(target));
        }
        // Creating also succeeds if a later leader has used this number, and has removed that revision as old since. In
        // that case, a higher number exists.
        let numbers = revisions(target)?;
        if numbers.last().is_some_and(|last| *last > self.next) {
            return Err(displaced(target));
        }
        self.next += 1;
        self.unwritten.clear();
        // An empty entry was only needed to tell readers that the database has left the catalog.
        self.databases.retain(|_, history| *history != History::default());
        // Remove old revisions. Those since the full one before the last stay, because a reader may still need them.
        let old = numbers.into_iter().filter(|number| number + FULL_PERIOD < full);
        if let Err(error) = target.storage.remove(&old.map(path).collect::<Vec<_>>()) {
            tracing::warn!(%error, "cannot remove old revisions of the backup's catalog");
        }
        Ok(())
    }
}

fn path(number: u64) -> String {
    format!("{CATALOG_DIRECTORY}/{number:016x}")
}

fn displaced(target: &Target) -> BackupError {
    BackupError::Displaced { place: target.url_of("") }
}

/// The numbers of the revisions in the target, in ascending order.
fn revisions(target: &Target) -> Result<Vec<u64>, BackupError> {
    let names = target.storage.list(CATALOG_DIRECTORY, "")?;
    let names = names.iter().filter(|name| name.len() == 16);
    Ok(names.filter_map(|name| u64::from_str_radix(name, 16).ok()).collect())
}

fn read_revision(target: &Target, number: u64) -> Result<Revision, BackupError> {
    let name = path(number);
    let json = target.read_all(&name, JSON_BYTES_MAX)?;
    // Revisions of old formats have no checksum in front, and are parsed separately.
    if let Some(revision) = old_formats::revision(target, &name, &json)? {
        return Ok(revision);
    }
    // `decode` verifies the checksum, so `parse` below need not.
    let Format { format } = json_file::decode(target, &name, &json)?;
    if format > FORMAT {
        return Err(BackupError::WrittenByNewerVersion { place: target.url_of("") });
    }
    json_file::parse(target, &name, &json)
}
