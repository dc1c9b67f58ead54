//! A *moment* says where all databases were at one entry of the log. A restore of several databases takes their
//! positions from one moment, and so brings back a state that the cluster had (Rule 51).
//!
//! Moments are JSON files in `.catalog/moments/<hour>/`, named by their time. In a cluster with many databases a moment
//! lists only what differs from a *base*, which is in the same directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::catalog::{Catalog, DIRECTORY};
use crate::error::{BackupError, io_at};
use crate::storage::Target;
use litefs_py_base::{DatabaseName, Position};

pub const HOUR_MS: i64 = 3_600_000;

/// Ends the name of a moment that lacks the state of some database.
const PARTIAL: &str = "-partial";

/// A search reads at most this many partial moments, and after that only complete ones.
const PARTIAL_READ_MAX: usize = 30;

/// A moment with up to this many positions needs no base.
const WITHOUT_BASE_MAX: usize = 64;

pub type Positions = BTreeMap<DatabaseName, Position>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moment {
    pub time_ms: i64,
    /// The entry of the log.
    pub index: u64,
    pub positions: Positions,
    /// The databases that the target does not have at their position.
    pub missing: BTreeSet<DatabaseName>,
    /// `backup.exclude` at that time.
    pub exclude: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    time_ms: i64,
    index: u64,
    base: Option<String>,
    /// What differs from the base. Null: the database is gone.
    positions: BTreeMap<DatabaseName, Option<Position>>,
    missing: BTreeSet<DatabaseName>,
    exclude: Vec<String>,
}

fn hours_directory() -> String {
    format!("{DIRECTORY}/moments")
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
    pub fn write(&mut self, target: &Target, moment: &Moment) -> Result<(), BackupError> {
        let Moment { time_ms, index, positions: all, missing, exclude } = moment.clone();
        let directory = format!("{}/{}", hours_directory(), hour_of(time_ms));
        self.base.take_if(|(path, _)| !path.starts_with(&directory));
        let mut positions = difference(self.base.as_ref().map(|(_, base)| base), &all);
        // A new base costs its size once, and a long difference costs its size with each moment.
        if positions.len() > WITHOUT_BASE_MAX.max(4 * all.len().isqrt()) {
            let path = format!("{directory}/base-{:016x}", rand::random::<u64>());
            put(target, &path, &all, time_ms)?;
            positions.clear();
            self.base = Some((path, all));
        }
        let suffix = if missing.is_empty() { "" } else { PARTIAL };
        let base = self.base.as_ref().map(|(path, _)| path.clone());
        let record = Record { time_ms, index, base, positions, missing, exclude };
        put(target, &format!("{directory}/{time_ms:015}-{index}{suffix}"), &record, time_ms)
    }
}

fn difference(
    base: Option<&Positions>,
    all: &Positions,
) -> BTreeMap<DatabaseName, Option<Position>> {
    let names = all.keys().chain(base.into_iter().flat_map(Positions::keys));
    let differing = names.filter(|name| base.and_then(|base| base.get(*name)) != all.get(*name));
    differing.map(|name| (name.clone(), all.get(name).copied())).collect()
}

fn put(
    target: &Target,
    path: &str,
    value: &impl Serialize,
    time_ms: i64,
) -> Result<(), BackupError> {
    let json = serde_json::to_vec(value)
        .map_err(|error| io_at("encoding", path.as_ref())(error.into()))?;
    target.storage.put(path, &mut Cursor::new(target.seal(path, &json)?), time_ms)
}

fn read<T: DeserializeOwned>(target: &Target, path: &str) -> Result<T, BackupError> {
    serde_json::from_slice(&target.read_all(path)?)
        .map_err(|error| BackupError::Damaged { place: target.place(path), why: error.to_string() })
}

impl Moment {
    /// The last moment up to `until_ms` that lacks none of the needed databases.
    pub fn last(
        target: &Target,
        catalog: &Catalog,
        until_ms: i64,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<Option<Self>, BackupError> {
        let Some(since_ms) = catalog.summary.moments_since_ms else { return Ok(None) };
        let is_within = |hour: &&String| {
            hour.parse().is_ok_and(|hour| (since_ms / HOUR_MS..=until_ms / HOUR_MS).contains(&hour))
        };
        let mut partial_read = 0;
        for hour in target.storage.list(&hours_directory(), "")?.iter().filter(is_within).rev() {
            let directory = format!("{}/{hour}", hours_directory());
            let names = target.storage.list(&directory, "")?;
            let is_wanted = |name: &&String| {
                time_of(name).is_some_and(|ms| (since_ms..=until_ms).contains(&ms))
            };
            for name in names.iter().filter(is_wanted).rev() {
                let is_partial = name.ends_with(PARTIAL);
                partial_read += usize::from(is_partial);
                if is_partial && partial_read > PARTIAL_READ_MAX {
                    continue;
                }
                let record: Record = read(target, &format!("{directory}/{name}"))?;
                if !record.missing.iter().any(is_needed) {
                    return Self::of(target, record).map(Some);
                }
            }
        }
        Ok(None)
    }

    fn of(target: &Target, record: Record) -> Result<Self, BackupError> {
        let Record { time_ms, index, base, positions: changes, missing, exclude } = record;
        let base = base.map(|path| read::<Positions>(target, &path)).transpose()?;
        let mut positions = base.unwrap_or_default();
        for (name, position) in changes {
            match position {
                Some(position) => positions.insert(name, position),
                None => positions.remove(&name),
            };
        }
        Ok(Self { time_ms, index, positions, missing, exclude })
    }
}

/// `None`: this is a base, or a file that is still being written.
fn time_of(name: &str) -> Option<i64> {
    let (time_ms, index) = name.trim_end_matches(PARTIAL).split_once('-')?;
    index.parse::<u64>().ok().and(time_ms.parse().ok())
}

/// Removes the moments that no restore to `horizon_ms` or later needs. The last hour before that stays.
pub fn remove_moments(target: &Target, horizon_ms: i64) -> Result<(), BackupError> {
    let mut hours = target.storage.list(&hours_directory(), "")?;
    hours.retain(|hour| hour.parse().is_ok_and(|hour: i64| hour < horizon_ms / HOUR_MS));
    hours.pop();
    hours.iter().try_for_each(|hour| {
        target.storage.remove_directory(&format!("{}/{hour}", hours_directory()))
    })
}
