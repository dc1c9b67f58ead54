//! Writes, reads and removes *moments*, the restore points in a backup *target* (a bucket or a directory).
//!
//! Each database is uploaded by itself. A moment lists the *positions* (transaction id and checksum) that all of them
//! had at one entry of the Raft log. It is *partial* if the target lacks some of those states, and *complete*
//! otherwise.
//!
//! Moments are JSON files in `.catalog/moments/<hour>/`, named `<time>-<entry>`, or `<time>-<entry>-partial`. In a
//! cluster with many databases, a moment lists only what differs from a *base*, a full list of positions that is in the
//! same directory and has its hash in its name.
//!
//! The *catalog* is the target's index. Two of its times matter here: the backup has moments from `moments_since_ms`
//! on, and the data from before `horizon_ms` may have expired.
//!
//! # Rules
//!
//! - **Several databases are restored from one moment.** The leader records a moment while no transaction enters the
//!   log, and uploads it after the states that it refers to. Without this, the upload of the ordinary files could be
//!   slower than that of a database, and a restored row would name a file that is missing.
//! - **Moments form a chain.** Each names the moment before it, and says until when the cluster had that earlier state.
//!   A separate object, the [head](super::Head), says the same of the newest moment. A restore checks this, and fails at
//!   a hole. Without this, a lost object or an outage of the target would give an older state, and the restore would
//!   report success.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::catalog::Catalog;
use super::json_file::{self, JSON_BYTES_MAX};
use super::lines::CATALOG_DIRECTORY;
use super::old_formats;
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::{DatabaseName, Position, hex};

pub const HOUR_MS: i64 = 3_600_000;

/// The suffix of the name of a partial moment.
pub(super) const PARTIAL: &str = "-partial";

/// [`Moment::near_entry`] reads at most this many moments.
const NEAR_MAX: usize = 6;

/// A moment with up to this many positions needs no base.
const WITHOUT_BASE_MAX: usize = 64;

/// The position of each database.
pub type Positions = BTreeMap<DatabaseName, Position>;

/// A restore point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moment {
    pub time_ms: i64,
    /// The entry of the Raft log.
    pub index: u64,
    pub positions: Positions,
    /// The databases that the target does not have at their position. The moment is partial if there are any.
    pub missing: BTreeSet<DatabaseName>,
    /// The setting `backup.exclude` at that time.
    pub exclude: Vec<String>,
    /// The path of the last moment that was written before it.
    pub previous: Option<String>,
    /// When the state of the previous moment ended, give or take one `backup.interval`. A gap from here to `time_ms` is
    /// an outage of the backup.
    pub previous_until_ms: Option<i64>,
}

/// A [`Moment`] as its JSON file has it.
#[derive(Serialize, Deserialize)]
struct StoredMoment {
    time_ms: i64,
    index: u64,
    /// The path of the base, if the moment has one.
    base: Option<String>,
    /// The positions that differ from the base. `None` means that the database is gone.
    positions: BTreeMap<DatabaseName, Option<Position>>,
    missing: BTreeSet<DatabaseName>,
    exclude: Vec<String>,
    previous: Option<String>,
    previous_until_ms: Option<i64>,
}

fn hours_directory() -> String {
    format!("{CATALOG_DIRECTORY}/moments")
}

fn hour_of(time_ms: i64) -> String {
    format!("{:08}", time_ms / HOUR_MS)
}

/// Writes the moments of one leader.
#[derive(Default)]
pub struct MomentWriter {
    /// The path of the last base, and what it has.
    base: Option<(String, Positions)>,
}

impl MomentWriter {
    /// Uploads a moment, and first a new base if that pays. Returns the moment's path.
    pub fn write(&mut self, target: &Target, moment: Moment) -> Result<String, BackupError> {
        let Moment {
            time_ms,
            index,
            positions: all,
            missing,
            exclude,
            previous,
            previous_until_ms,
        } = moment;
        let directory = format!("{}/{}", hours_directory(), hour_of(time_ms));
        // A base is removed together with its hour, so a new hour cannot use the old one.
        self.base.take_if(|(path, _)| !path.starts_with(&directory));
        let mut positions = difference(self.base.as_ref().map(|(_, base)| base), &all);
        // A new base costs its size once, and a long difference costs its size with each moment. As a compromise, the
        // difference may grow to four times the square root of the number of databases.
        if positions.len() > WITHOUT_BASE_MAX.max(4 * all.len().isqrt()) {
            let json = json_file::to_json(&directory, &all)?;
            let path = format!("{directory}/{}", base_name(&json));
            target.storage.put(&path, &mut Cursor::new(target.seal(&path, &json)?), time_ms)?;
            positions.clear();
            self.base = Some((path, all));
        }
        let suffix = if missing.is_empty() { "" } else { PARTIAL };
        let base = self.base.as_ref().map(|(path, _)| path.clone());
        let stored = StoredMoment {
            time_ms,
            index,
            base,
            positions,
            missing,
            exclude,
            previous,
            previous_until_ms,
        };
        let path = format!("{directory}/{time_ms:015}-{index}{suffix}");
        json_file::put(target, &path, &stored, time_ms).map(|()| path)
    }
}

fn base_name(json: &[u8]) -> String {
    format!("base-{}", hex(&Sha256::digest(json)))
}

/// The entries that turn `base` into `all`.
fn difference(
    base: Option<&Positions>,
    all: &Positions,
) -> BTreeMap<DatabaseName, Option<Position>> {
    let names = all.keys().chain(base.into_iter().flat_map(Positions::keys));
    let differing = names.filter(|name| base.and_then(|base| base.get(*name)) != all.get(*name));
    differing.map(|name| (name.clone(), all.get(name).copied())).collect()
}

/// The directories of the hours that can have moments of these times, in order.
pub(super) fn hours(
    target: &Target,
    times: &RangeInclusive<i64>,
) -> Result<Vec<String>, BackupError> {
    let wanted = times.start() / HOUR_MS..=times.end() / HOUR_MS;
    let mut hours = target.storage.list(&hours_directory(), "")?;
    hours.retain(|hour| hour.parse().is_ok_and(|hour| wanted.contains(&hour)));
    Ok(hours.iter().map(|hour| format!("{}/{hour}", hours_directory())).collect())
}

/// The times and paths of the moments in the directory of an hour, in order.
pub(super) fn moments_of(
    target: &Target,
    hour: &str,
    times: &RangeInclusive<i64>,
) -> Result<Vec<(i64, String)>, BackupError> {
    let paths = target.storage.list(hour, "")?.into_iter().map(|name| format!("{hour}/{name}"));
    Ok(paths
        .filter_map(|path| Some((time_of(&path).filter(|ms| times.contains(ms))?, path)))
        .collect())
}

/// The path of the last moment in the target, whether it can be read or not.
pub fn newest_moment_path(target: &Target) -> Result<Option<String>, BackupError> {
    let times = 0..=i64::MAX;
    for hour in hours(target, &times)?.iter().rev() {
        let mut moments = moments_of(target, hour, &times)?;
        // A moment with a slow upload is written twice, first as a partial one. The complete one counts as the later.
        moments.sort_by_key(|(time_ms, path)| (*time_ms, !path.ends_with(PARTIAL)));
        if let Some((_, path)) = moments.pop() {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

impl Moment {
    /// The newest moment, whether it is complete or not.
    pub fn newest(target: &Target, catalog: &Catalog) -> Result<Option<Self>, BackupError> {
        newest_moment_path(target)?.map(|path| Self::read(target, catalog, &path)).transpose()
    }

    /// The complete or partial moments that are nearest to the log entry `index`, the nearest first. Damaged ones are
    /// left out.
    pub fn near_entry(
        target: &Target,
        catalog: &Catalog,
        index: u64,
    ) -> Result<Vec<Self>, BackupError> {
        let times = catalog.summary.moments_since_ms.unwrap_or(i64::MAX)..=i64::MAX;
        // Collect entries and paths from the newest hour backwards, until an hour begins before the wanted entry.
        let mut candidates = Vec::new();
        for hour in hours(target, &times)?.iter().rev() {
            let paths = moments_of(target, hour, &times)?.into_iter().rev();
            candidates.extend(paths.filter_map(|(_, path)| {
                let (_, entry) = parse_name(&path)?;
                Some((entry, path))
            }));
            if candidates.last().is_some_and(|(earliest, _)| *earliest < index) {
                break;
            }
        }
        // At the same distance, a complete moment comes before a partial one.
        candidates.sort_by_key(|(entry, path)| (entry.abs_diff(index), path.ends_with(PARTIAL)));
        let nearest = candidates.iter().take(NEAR_MAX);
        let read = nearest.map(|(_, path)| Self::read(target, catalog, path));
        read.filter(|moment| !moment.as_ref().is_err_and(BackupError::is_damage)).collect()
    }

    /// Whether the target has a moment of exactly this time.
    pub fn exists_at(target: &Target, time_ms: i64) -> Result<bool, BackupError> {
        let hour = format!("{}/{}", hours_directory(), hour_of(time_ms));
        Ok(!moments_of(target, &hour, &(time_ms..=time_ms))?.is_empty())
    }

    /// The first moment that is later than this time.
    pub(crate) fn first_after(
        target: &Target,
        catalog: &Catalog,
        after_ms: i64,
    ) -> Result<Option<Self>, BackupError> {
        let Some(since_ms) = catalog.summary.moments_since_ms else { return Ok(None) };
        let times = since_ms.max(after_ms.saturating_add(1))..=i64::MAX;
        for hour in hours(target, &times)? {
            if let Some((_, path)) = moments_of(target, &hour, &times)?.first() {
                return Self::read(target, catalog, path).map(Some);
            }
        }
        Ok(None)
    }

    /// Downloads and checks a moment.
    pub(super) fn read(
        target: &Target,
        catalog: &Catalog,
        path: &str,
    ) -> Result<Self, BackupError> {
        let json = target.read_all(path, JSON_BYTES_MAX)?;
        match old_formats::moment(target, path, &json)? {
            Some(stored) => Self::from_old_format(target, catalog, path, stored),
            // This is the present format, whose checksum `decode` verifies.
            None => Self::from_stored(target, json_file::decode(target, path, &json)?),
        }
    }

    /// A moment of an old format has no checksum. So its time is compared with its name, and its databases have to be in
    /// the catalog, unless they may have expired from there.
    fn from_old_format(
        target: &Target,
        catalog: &Catalog,
        path: &str,
        stored: StoredMoment,
    ) -> Result<Self, BackupError> {
        let moment = Self::from_stored(target, stored)?;
        if Some(moment.time_ms) != time_of(path) {
            return Err(target.damaged(path, "its time is not that of its name"));
        }
        if moment.time_ms > catalog.summary.horizon_ms {
            let names = || moment.positions.keys().filter(|name| !moment.missing.contains(*name));
            let check = |catalog: &Catalog| {
                old_formats::check_names(target, path, names(), |name| {
                    catalog.databases().contains_key(name)
                })
            };
            // The moment may be newer than the caller's catalog, so a failure is checked against a fresh one.
            check(catalog).or_else(|_| check(&Catalog::read(target)?))?;
        }
        Ok(moment)
    }

    /// Downloads the base, if there is one, and applies the differences.
    fn from_stored(target: &Target, stored: StoredMoment) -> Result<Self, BackupError> {
        let StoredMoment {
            time_ms,
            index,
            base,
            positions: changes,
            missing,
            exclude,
            previous,
            previous_until_ms,
        } = stored;
        let mut positions =
            base.map(|path| read_base(target, &path)).transpose()?.unwrap_or_default();
        for (name, position) in changes {
            match position {
                Some(position) => positions.insert(name, position),
                None => positions.remove(&name),
            };
        }
        Ok(Self { time_ms, index, positions, missing, exclude, previous, previous_until_ms })
    }
}

fn read_base(target: &Target, path: &str) -> Result<Positions, BackupError> {
    let json = target.read_all(path, JSON_BYTES_MAX)?;
    if !path.ends_with(&base_name(&json)) && !old_formats::is_base(path) {
        return Err(target.damaged(path, "its hash is wrong"));
    }
    json_file::parse(target, path, &json)
}

/// The time in the path of a moment. Returns `None` for a base, and for a file that is still being written.
pub fn time_of(path: &str) -> Option<i64> {
    parse_name(path).map(|(time_ms, _)| time_ms)
}

/// The time and the entry in the path of a moment.
fn parse_name(path: &str) -> Option<(i64, u64)> {
    let name = path.rsplit('/').next()?;
    let (time_ms, index) = name.trim_end_matches(PARTIAL).split_once('-')?;
    time_ms.parse().ok().zip(index.parse().ok())
}

/// Removes the moments that no restore to `horizon_ms` or later needs.
pub fn remove_moments(target: &Target, horizon_ms: i64) -> Result<(), BackupError> {
    let mut hours = target.storage.list(&hours_directory(), "")?;
    hours.retain(|hour| hour.parse().is_ok_and(|hour: i64| hour < horizon_ms / HOUR_MS));
    // The last of these hours stays. If nothing has changed since, it has the moment that was current at `horizon_ms`.
    hours.pop();
    hours.iter().try_for_each(|hour| {
        target.storage.remove_directory(&format!("{}/{hour}", hours_directory()))
    })
}
