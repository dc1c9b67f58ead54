//! Decides which daily, weekly and monthly restore points (*kept states*) the backup still needs.
//!
//! The settings ask for a number of midnights, and each midnight needs the last state up to it. The *catalog*, the
//! backup's index, lists the states.
//!
//! # Rules
//!
//! - **Expiry advances slowly.** States do not expire by the wall clock, but by the *retention clock* in the catalog.
//!   That is normally the last midnight. After a jump of the wall clock, it catches up by taking one extra day at each
//!   midnight. If the wall clock jumps from 1 March to 1 June, the retention clock goes to 3 March, a day later to
//!   5 March, and so on. Without this, one start with clocks that are years ahead would remove a year of backups.

use std::collections::BTreeSet;

use jiff::ToSpan;
use jiff::tz::Offset;

use crate::layout::{Catalog, HOUR_MS, Stage};
use litefs_py_base::date::{civil_time_at, unix_ms_of};
use litefs_py_config::BackupSettings;

const DAY_MS: i64 = 24 * HOUR_MS;

/// At each midnight, the retention clock advances by at most this much more than the regular step.
const CATCH_UP_MAX_MS: i64 = DAY_MS;

/// The midnights in UTC whose states the settings keep at this time: those that began the last `keep_daily` days, the
/// last `keep_weekly` weeks and the last `keep_monthly` months. A week begins on Monday.
pub fn retained_midnights(settings: &BackupSettings, now_ms: i64) -> BTreeSet<i64> {
    let today = civil_time_at(now_ms, Offset::UTC).start_of_day();
    let monday = today.saturating_sub(i64::from(today.weekday().to_monday_zero_offset()).days());
    let periods = [
        (today, 1.day(), settings.keep_daily),
        (monday, 1.week(), settings.keep_weekly),
        (today.first_of_month(), 1.month(), settings.keep_monthly),
    ];
    let all = periods
        .into_iter()
        .flat_map(|(last, period, count)| last.series(-period).take(count.into()));
    all.map(unix_ms_of).collect()
}

/// The times of the catalog's states that the settings still ask for.
pub fn times_to_keep(settings: &BackupSettings, catalog: &Catalog) -> BTreeSet<i64> {
    let summary = &catalog.summary;
    // Before the first midnight, neither time is set, and both count as 1970.
    let clock_ms = summary.retention_clock_ms.unwrap_or_default();
    let last_midnight_ms = summary.last_handled_midnight_ms.unwrap_or_default();
    // A state is lost if it could not be read for copying. It then serves no midnight.
    let usable_times = || {
        summary.kept.iter().filter(|state| state.stage != Stage::Lost).map(|state| state.time_ms)
    };
    let midnights = retained_midnights(settings, clock_ms.max(0));
    let mut times_to_keep: BTreeSet<_> = midnights
        .iter()
        .filter_map(|midnight_ms| usable_times().rfind(|time_ms| time_ms <= midnight_ms))
        .collect();
    // While the retention clock catches up, the states that it has not reached stay, unless the settings keep none.
    let after_retention_clock = clock_ms..=last_midnight_ms;
    if !midnights.is_empty() {
        times_to_keep.extend(usable_times().filter(|ms| after_retention_clock.contains(ms)));
    }
    times_to_keep
}

/// Records that a midnight has passed, and advances the retention clock towards it.
pub fn advance_clock(settings: Option<&BackupSettings>, catalog: &mut Catalog, midnight_ms: i64) {
    let summary = &mut catalog.summary;
    summary.retention_clock_ms = Some(match summary.retention_clock_ms {
        Some(clock_ms) => {
            let step_ms =
                settings.map_or(DAY_MS, |settings| regular_step_ms(settings, midnight_ms));
            midnight_ms.min(clock_ms + step_ms + CATCH_UP_MAX_MS)
        }
        None => midnight_ms,
    });
    summary.last_handled_midnight_ms = Some(midnight_ms);
}

/// The time since the retained midnight before this one. With only weekly or monthly states, it is longer than a day.
fn regular_step_ms(settings: &BackupSettings, midnight_ms: i64) -> i64 {
    let previous_midnight_ms = retained_midnights(settings, midnight_ms - 1).pop_last();
    midnight_ms - previous_midnight_ms.unwrap_or(midnight_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::date::{parse_utc, utc};

    #[test]
    fn days_weeks_and_months_begin_at_midnight_in_utc() {
        let settings = BackupSettings {
            keep_daily: 2,
            keep_weekly: 2,
            keep_monthly: 3,
            ..BackupSettings::default()
        };
        let all = retained_midnights(&settings, parse_utc("2028-03-01 23:59").unwrap());
        let all: Vec<_> = all.into_iter().map(|ms| utc(ms).replace(" 00:00:00.000Z", "")).collect();
        assert_eq!(
            all,
            ["2028-01-01", "2028-02-01", "2028-02-21", "2028-02-28", "2028-02-29", "2028-03-01"]
        );
    }
}
