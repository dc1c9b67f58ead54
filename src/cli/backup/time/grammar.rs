//! Parses a time as people write it, such as `10 minutes ago`, `22:30` or the output of `date`.
//!
//! [`parse`] tries the fixed forms, and then sorts the words into [`DateParts`]. [`Zone`] has the rules of the local time
//! zone. All `ms` values are milliseconds, and those of an instant count from 1970.

use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use super::CLOCK_SKEW_MS;
use litefs_py_base::date::{civil_time_at, millis_of, parse_offset, parse_utc, unix_ms_of};
use litefs_py_config::parse_duration;

const DAY_MS: i64 = 86_400_000;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// The time that a text stands for.
#[derive(Debug, PartialEq, Eq)]
pub struct ParsedTime {
    pub ms: i64,
    /// For a date without a zone, `ms` reads it as UTC, and this field as local time. It is `None` if there is only one
    /// reading.
    pub local_ms: Option<i64>,
}

/// Parses `now`, `@SECONDS`, a duration before now, an ISO 8601 date, or the free forms of [`DateParts`], in that order.
pub fn parse(text: &str, zone: &Zone, now_ms: i64) -> Option<ParsedTime> {
    let text = text.trim().to_lowercase();
    let unambiguous = |ms| Some(ParsedTime { ms, local_ms: None });
    let duration_ms = |text: &str| i64::try_from(parse_duration(text).ok()?.as_millis()).ok();
    if text == "now" {
        return unambiguous(now_ms);
    }
    // `@1798237800` is a duration in seconds since 1970.
    if let Some(seconds) = text.strip_prefix('@') {
        return unambiguous(duration_ms(&format!("{seconds}s"))?);
    }
    // `10m`, `-10m` and `10 minutes ago` are the same, and `an hour` becomes `1hour`.
    let span = text.strip_suffix(" ago").or(text.strip_prefix('-')).unwrap_or(&text);
    let one_unit =
        span.strip_prefix("a ").or(span.strip_prefix("an ")).map(|unit| format!("1{unit}"));
    if let Some(ms) = duration_ms(one_unit.as_deref().unwrap_or(span)) {
        return unambiguous(now_ms.checked_sub(ms).filter(|ms| *ms >= 0)?);
    }
    if let Some(ms) = parse_utc(&text) {
        // A sign after the time's first colon begins an offset. One before it is a hyphen of the date.
        let after_colon = text.split_once(':').map_or("", |(_, rest)| rest);
        let has_zone = text.ends_with('z') || after_colon.contains(['+', '-']);
        return if has_zone { unambiguous(ms) } else { Some(without_zone(ms, zone)) };
    }
    DateParts::parse(&text, zone)?.to_time(zone, now_ms)
}

/// Returns both readings of a date without a zone. `ms` is that date taken as UTC.
fn without_zone(ms: i64, zone: &Zone) -> ParsedTime {
    ParsedTime { ms, local_ms: Some(zone.local_to_unix_ms(ms)).filter(|local_ms| *local_ms != ms) }
}

/// The parts of a text such as `Sat Dec 26 13:14:32 CET 2026` or `yesterday 10:30 pm`, in any order.
#[derive(Default)]
struct DateParts<'a> {
    /// A whole date, such as `2026-12-26`. It takes the place of `year`, `month` and `day`.
    date: Option<&'a str>,
    year: Option<&'a str>,
    month: Option<usize>,
    day: Option<&'a str>,
    /// A weekday is accepted only beside a date, which decides.
    has_weekday: bool,
    /// `Some(true)` for "yesterday", and `Some(false)` for "today".
    is_yesterday: Option<bool>,
    time: Option<&'a str>,
    /// `Some(true)` for "pm", and `Some(false)` for "am".
    is_afternoon: Option<bool>,
    offset: Option<Offset>,
}

impl<'a> DateParts<'a> {
    /// Sorts the words of a text into the fields. Returns `None` if a word is unknown, or a field is given twice.
    fn parse(text: &'a str, zone: &Zone) -> Option<Self> {
        let mut parts = Self::default();
        for word in text.split([' ', ',']).filter(|word| !word.is_empty()) {
            let abbreviates = |name: &&str| word.len() >= 3 && name.starts_with(word);
            let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
            // Each branch stores the word, and says whether its field was set already.
            let is_repeated = if WEEKDAYS.iter().any(abbreviates) {
                parts.has_weekday = true;
                false
            } else if let Some(month) = MONTHS.iter().position(abbreviates) {
                parts.month.replace(month + 1).is_some()
            } else if let Some(offset) = offset_of(word, zone) {
                parts.offset.replace(offset).is_some()
            } else {
                match word {
                    "am" | "pm" => parts.is_afternoon.replace(word == "pm").is_some(),
                    "today" | "yesterday" => {
                        parts.is_yesterday.replace(word == "yesterday").is_some()
                    }
                    _ if is_number && word.len() == 4 => parts.year.replace(word).is_some(),
                    _ if is_number => parts.day.replace(word).is_some(),
                    _ if word.contains('-') => parts.date.replace(word).is_some(),
                    _ if word.contains(':') => parts.time.replace(word).is_some(),
                    _ => return None,
                }
            };
            if is_repeated {
                return None;
            }
        }
        Some(parts)
    }

    /// Returns the time of day in milliseconds since midnight. Without a time, it is 0.
    fn time_of_day_ms(&self) -> Option<i64> {
        let ms = parse_utc(&format!("1970-01-01 {}", self.time.unwrap_or("0:00")))?;
        // The remainder turns 12 o'clock into 0, so that 12 am is midnight and 12 pm is noon.
        let half_ms = DAY_MS / 2;
        Some(match self.is_afternoon {
            Some(true) => ms % half_ms + half_ms,
            Some(false) => ms % half_ms,
            None => ms,
        })
    }

    /// Combines the parts into a time. Returns `None` if they are incomplete or contradict each other.
    fn to_time(&self, zone: &Zone, now_ms: i64) -> Option<ParsedTime> {
        let date = match (self.date, self.year, self.month, self.day, self.is_yesterday) {
            (Some(date), None, None, None, None) => date.to_owned(),
            (None, Some(year), Some(month), Some(day), None) => format!("{year}-{month}-{day}"),
            (None, None, None, None, _) if !self.has_weekday => {
                return self.to_time_without_date(zone, now_ms);
            }
            _ => return None,
        };
        let ms = parse_utc(&date)? + self.time_of_day_ms()?;
        Some(match self.offset {
            Some(offset) => ParsedTime { ms: ms - millis_of(offset), local_ms: None },
            None => without_zone(ms, zone),
        })
    }

    /// Resolves parts without a date. A time of day alone means the last time that the clock showed it, and `yesterday`
    /// alone means 24 hours ago.
    fn to_time_without_date(&self, zone: &Zone, now_ms: i64) -> Option<ParsedTime> {
        if self.time.is_none() {
            return (self.is_yesterday == Some(true))
                .then_some(ParsedTime { ms: now_ms - DAY_MS, local_ms: None });
        }
        // These are readings of the wall clock, in the given zone or else the local one.
        let now = civil_time_at(now_ms, self.offset.unwrap_or_else(|| zone.offset_at(now_ms)));
        let time_of_day = SignedDuration::from_millis(self.time_of_day_ms()?);
        let today = now.start_of_day().saturating_add(time_of_day);
        let is_in_future = today.duration_since(now) > SignedDuration::from_millis(CLOCK_SKEW_MS);
        let wall_clock =
            if self.is_yesterday.unwrap_or(is_in_future) { today.yesterday().ok()? } else { today };
        let ms = match self.offset {
            Some(offset) => unix_ms_of(wall_clock) - millis_of(offset),
            None => zone.local_to_unix_ms(unix_ms_of(wall_clock)),
        };
        Some(ParsedTime { ms, local_ms: None })
    }
}

/// Reads a word as a zone: UTC, a numeric offset, or an abbreviation. The same abbreviation means different zones in
/// different countries, so only those of the local zone are accepted.
fn offset_of(word: &str, zone: &Zone) -> Option<Offset> {
    if matches!(word, "utc" | "gmt" | "z") {
        Some(Offset::UTC)
    } else if word.starts_with(['+', '-']) {
        parse_offset(word)
    } else {
        zone.offset_named(word)
    }
}

/// The years 1800 to 2100, in which a zone's abbreviations are searched. A recurring rule has transitions without end.
const HISTORY_START: Timestamp = Timestamp::constant(-5_364_662_400, 0);
const HISTORY_END: Timestamp = Timestamp::constant(4_102_444_800, 0);

/// A time zone, with which local times are read and printed.
pub struct Zone(TimeZone);

impl Zone {
    /// Returns the zone of `TZ` or of the system. As in the C library, it is UTC if that cannot be read (tzset(3)).
    pub fn local() -> Self {
        Self(TimeZone::try_system().unwrap_or(TimeZone::UTC))
    }

    /// Returns the zone of a POSIX rule.
    #[cfg(test)]
    pub fn from_posix_rule(rule: &str) -> Self {
        Self(TimeZone::posix(rule).unwrap())
    }

    /// Returns the offset from UTC at a time. Outside the years -9999 to 9999, it is that of the nearest time within
    /// them.
    pub fn offset_at(&self, ms: i64) -> Offset {
        let limit = if ms < 0 { Timestamp::MIN } else { Timestamp::MAX };
        self.0.to_offset(Timestamp::from_second(ms.div_euclid(1000)).unwrap_or(limit))
    }

    /// Converts a local date and time to an instant. `wall_clock_ms` is that date and time as if it were in UTC.
    ///
    /// At a change to or from daylight saving time, the clocks skip or repeat an hour. A time in it is read as the later
    /// of its two instants in Europe and east of it, and as the earlier one in America. None of jiff's own strategies
    /// does both, so using one would change the meaning of `--at` somewhere.
    pub fn local_to_unix_ms(&self, wall_clock_ms: i64) -> i64 {
        // The offset depends on the instant, which is not known yet. So the instant is first estimated.
        let estimate_ms = wall_clock_ms - millis_of(self.offset_at(wall_clock_ms));
        wall_clock_ms - millis_of(self.offset_at(estimate_ms))
    }

    /// Returns the offset that an abbreviation such as `CEST` last had in this zone.
    pub fn offset_named(&self, abbreviation: &str) -> Option<Offset> {
        let transitions = self.0.following(HISTORY_START).map(|transition| transition.timestamp());
        let starts = std::iter::once(HISTORY_START).chain(transitions);
        starts
            .take_while(|start| *start < HISTORY_END)
            .map(|start| self.0.to_offset_info(start))
            .filter(|period| period.abbreviation().eq_ignore_ascii_case(abbreviation))
            .last()
            .map(|period| period.offset())
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz::offset;

    use super::*;
    use crate::output::utc;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
    const NEW_YORK: &str = "EST5EDT,M3.2.0,M11.1.0";

    fn read(text: &str) -> Option<(String, Option<String>)> {
        let zone = Zone::from_posix_rule(BERLIN);
        let reading = parse(text, &zone, parse_utc("2026-12-25 22:40").unwrap())?;
        Some((utc(reading.ms), reading.local_ms.map(utc)))
    }

    #[test]
    fn times_as_people_write_them() {
        for text in [
            "10 minutes ago",
            "10m",
            "-10min",
            "23:30",
            "11:30 PM",
            "today 23:30:00",
            "22:30 UTC",
            "@1798237800",
            "2026-12-25T22:30:00Z",
            "2026-12-25 23:30 +01:00",
            "2026-12-25 22:30:00 UTC",
            "2026-12-25 22:30:00.000Z",
            "Fri Dec 25 23:30:00 CET 2026",
            "Fri 25 Dec 2026 11:30:00 PM CET",
            "Fri, 25 Dec 2026 23:30:00 +0100",
        ] {
            assert_eq!(read(text), Some(("2026-12-25 22:30:00.000Z".into(), None)), "{text}");
        }
        assert_eq!(read("an hour ago").unwrap().0, "2026-12-25 21:40:00.000Z");
        assert_eq!(read("23:50").unwrap().0, "2026-12-24 22:50:00.000Z");
        assert_eq!(read("yesterday 12:05 am").unwrap().0, "2026-12-23 23:05:00.000Z");
    }

    #[test]
    fn a_date_without_a_zone_has_two_readings() {
        let (as_utc, as_local) = read("2026-07-01 12:00").unwrap();
        assert_eq!(as_utc, "2026-07-01 12:00:00.000Z");
        assert_eq!(as_local.unwrap(), "2026-07-01 10:00:00.000Z");
    }

    #[test]
    fn invalid_times_are_rejected() {
        for text in [
            "",
            "10",
            "ago",
            "25:00",
            "12/25/2026",
            "Dec 25",
            "22:30 22:31",
            "22:30 PST",
            "@",
            "9999w",
            "monday",
            "monday 10:00",
            "today",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn skipped_and_repeated_times_have_one_meaning() {
        for (zone, digits, moment) in [
            (BERLIN, "2026-03-29 02:30", "2026-03-29 01:30:00.000Z"),
            (BERLIN, "2026-10-25 02:30", "2026-10-25 01:30:00.000Z"),
            (NEW_YORK, "2026-03-08 02:30", "2026-03-08 06:30:00.000Z"),
            (NEW_YORK, "2026-11-01 01:30", "2026-11-01 05:30:00.000Z"),
        ] {
            assert_eq!(
                utc(Zone::from_posix_rule(zone).local_to_unix_ms(parse_utc(digits).unwrap())),
                moment
            );
        }
    }

    #[test]
    fn only_its_own_abbreviations_are_known() {
        assert_eq!(Zone::from_posix_rule(BERLIN).offset_named("cest"), Some(offset(2)));
        assert_eq!(Zone::from_posix_rule(BERLIN).offset_named("cet"), Some(offset(1)));
        assert_eq!(Zone::from_posix_rule(BERLIN).offset_named("est"), None);
        assert_eq!(Zone::from_posix_rule("EAT-3").offset_named("eat"), Some(offset(3)));
    }

    #[test]
    fn extreme_moments_have_an_offset() {
        for ms in [i64::MIN, i64::MAX] {
            assert_eq!(Zone::from_posix_rule(BERLIN).offset_at(ms), offset(1));
        }
    }
}
