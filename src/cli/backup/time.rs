//! Reads the value of `--at`, which says to which state a restore, a rollback or a listing goes back.
//!
//! The value is the name of a restore point, `entry:NUMBER` for an entry of the Raft log, or a time in one of the forms
//! that people write ([`HELP`]). Each is resolved to milliseconds since 1970, the unit of all `ms` values here. Names
//! and entries are looked up in the backup, and so also decide which of its targets (buckets or directories) is read.
//!
//! The entry points differ in who opens the backup:
//!
//! - [`open_and_read_at`] opens the target that has the state.
//! - [`read_at`] uses a target that the caller has opened, and takes no `entry:NUMBER`.
//! - [`read_at_for_node`] opens a target only if the text needs one.
//!
//! A wrong guess would restore the wrong data. So the commands print how they have understood a time. A date without a
//! zone could be UTC or local time, so the user is asked which, and without a terminal it is refused. [`parse`] has the
//! grammar, and [`Zone`] the rules of the local time zone.

use std::io::IsTerminal;

use jiff::tz::{Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

use super::source::SourceArgs;
use crate::output::{eprint_line, print, utc};
use crate::target::Target;
use crate::{Exit, Failure};
use litefs_py_backup::Moment;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::date::{
    civil_time_at, millis_of, parse_offset, parse_utc, unix_ms_of, with_offset,
};
use litefs_py_base::engine::PointName;
use litefs_py_config::parse_duration;
use litefs_py_restore::Source;

const DAY_MS: i64 = 86_400_000;

/// A time may come from the clock of another machine, which may be ahead by this much.
const CLOCK_SKEW_MS: i64 = 10_000;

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

/// The help text of `--at`.
pub const HELP: &str = "Use the state at this time: '10 minutes ago', 1h, 22:30, '2026-11-29 22:30 +01:00', @SECONDS, or \
    the output of date, the name of a restore point, or entry:NUMBER as a restore prints it. A time alone is local time. A date needs a zone, unless local \
    time is UTC";

/// The time that a text stands for.
#[derive(Debug, PartialEq, Eq)]
struct ParsedTime {
    ms: i64,
    /// For a date without a zone, `ms` reads it as UTC, and this field as local time. It is `None` if there is only one
    /// reading.
    local_ms: Option<i64>,
}

/// The format in which a command prints. With JSON, nothing else may go to standard output, and nobody is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputFormat {
    Text,
    Json,
}

impl OutputFormat {
    pub fn from_json_flag(is_json: bool) -> Self {
        if is_json { Self::Json } else { Self::Text }
    }
}

/// Reads a time or the name of a restore point. Returns milliseconds since 1970, and prints how the text was read unless
/// the output is JSON.
pub fn read_at(text: &str, source: &Source, output: OutputFormat) -> Result<i64, Failure> {
    let Some(state) = source.catalog.named(text.trim()) else { return read_time(text, output) };
    if output == OutputFormat::Text {
        print(&format!(
            "--at {text:?} is the restore point of {}\n",
            format_both_zones(state.time_ms, &Zone::local())
        ))?;
    }
    // The cluster had the named state from `time_ms` to `until_ms`, and each time in that range restores it.
    Ok(state.until_ms)
}

/// Opens the backup for the value of `--at`. Returns the target that has the named state, and the state's time there.
/// Without a value, it returns the first readable target and `None`, which means the newest state.
pub fn open_and_read_at(
    text: Option<&str>,
    args: &SourceArgs,
    output: OutputFormat,
) -> Result<(Source, Option<i64>), Failure> {
    let Some(text) = text else { return Ok((args.open()?, None)) };
    open_and_resolve(text, args, output).map(|(source, at_ms)| (source, Some(at_ms)))
}

/// Resolves an entry, a name or a time to the target that has that state, and to its time there.
fn open_and_resolve(
    text: &str,
    args: &SourceArgs,
    output: OutputFormat,
) -> Result<(Source, i64), Failure> {
    // An entry: find a target that has a restore point (a `Moment`) at exactly that entry. The closure leaves the time of
    // that restore point in `time_ms`.
    if let Some(entry) = entry_in(text) {
        let mut time_ms = None;
        let source = args.open_matching(|source| {
            let moments = Moment::near_entry(&source.target, &source.catalog, entry)?;
            time_ms =
                moments.iter().find(|moment| moment.index == entry).map(|moment| moment.time_ms);
            Ok(time_ms.is_some())
        })?;
        let why = format!(
            "no target of the backup has the state of entry {entry} of the log; name a time"
        );
        return source.zip(time_ms).ok_or_else(|| Failure::new(Exit::NoInput, why));
    }
    // A name: use the target that has it.
    let source = match open_with_named_point(text, args) {
        Some(source) => source,
        None => args.open()?,
    };
    let at_ms = read_at(text, &source, output)?;
    if source.catalog.named(text.trim()).is_some() {
        return Ok((source, at_ms));
    }
    // A time: prefer a target that has a restore point at exactly that time, because the user has probably copied it
    // from there.
    Ok((args.open_for_time(source, at_ms), at_ms))
}

/// Returns the number in `entry:NUMBER`.
fn entry_in(text: &str) -> Option<u64> {
    text.trim().strip_prefix("entry:")?.parse().ok()
}

/// Opens the first target that has a restore point of this name.
fn open_with_named_point(text: &str, args: &SourceArgs) -> Option<Source> {
    let name = PointName::try_from(text.trim().to_owned()).ok()?;
    args.open_matching(|source| Ok(source.catalog.named(name.as_str()).is_some())).ok()?
}

/// Returns whether `--at` could read this text.
pub fn is_valid_at(text: &str, args: &SourceArgs) -> bool {
    entry_in(text).is_some()
        || parse(text, &Zone::local(), signed_unix_ms()).is_some()
        || open_with_named_point(text, args).is_some()
}

/// Like [`open_and_read_at`], for a command that also works without a backup. It opens one only for a name or an entry.
pub fn read_at_for_node(text: &str, node: &Target) -> Result<i64, Failure> {
    if PointName::try_from(text.to_owned()).is_err() && entry_in(text).is_none() {
        return read_time(text, OutputFormat::Text);
    }
    let source_args = SourceArgs::for_node(node.clone());
    let (_source, at_ms) = open_and_resolve(text, &source_args, OutputFormat::Text)?;
    Ok(at_ms)
}

/// Reads a time, and prints how it was understood. Fails if it is invalid, in the future, or ambiguous with nobody to
/// ask.
fn read_time(text: &str, output: OutputFormat) -> Result<i64, Failure> {
    let zone = Zone::local();
    let now_ms = signed_unix_ms();
    let ParsedTime { mut ms, local_ms } = parse(text, &zone, now_ms).ok_or_else(|| {
        let forms = "write '10 minutes ago', 22:30, '2026-11-29 22:30 +01:00' or @SECONDS";
        Failure::new(
            Exit::Usage,
            format!("{text:?} is not a time, nor the name of a restore point: {forms}"),
        )
    })?;
    let can_ask = output == OutputFormat::Text
        && std::io::stdin().is_terminal()
        && std::io::stderr().is_terminal();
    match local_ms {
        Some(local_ms) if can_ask => ms = ask_for_zone(text, [ms, local_ms], &zone)?,
        Some(local_ms) => {
            let forms = format!(
                "'{}' for local time, or '{}' for UTC",
                format_local(local_ms, &zone),
                utc(ms)
            );
            return Err(Failure::new(Exit::Usage, format!("{text:?} has no zone: write {forms}")));
        }
        None => {}
    }
    let understood = format!("{text:?} is {}", format_both_zones(ms, &zone));
    if ms > now_ms + CLOCK_SKEW_MS {
        return Err(Failure::new(Exit::Usage, format!("{understood}, which is in the future")));
    }
    if output == OutputFormat::Text {
        print(&format!("--at {understood}\n"))?;
    }
    Ok(ms)
}

/// Asks the user whether a date is meant as UTC (the first reading) or as local time (the second).
fn ask_for_zone(text: &str, readings: [i64; 2], zone: &Zone) -> Result<i64, Failure> {
    let [as_utc, as_local] = readings.map(|ms| format_both_zones(ms, zone));
    eprint_line(&format!(
        "{text:?} has no zone. Is it\n  1: UTC, {as_utc}\n  2: local time, {as_local}\nType 1 or 2:"
    ));
    match std::io::stdin().lines().next().and_then(Result::ok).as_deref().map(str::trim) {
        Some("1") => Ok(readings[0]),
        Some("2") => Ok(readings[1]),
        _ => Err(Failure::new(Exit::Usage, "nothing was changed; write the time with its zone")),
    }
}

/// Formats a time in the local zone, with its offset.
fn format_local(ms: i64, zone: &Zone) -> String {
    with_offset(ms, zone.offset_at(ms))
}

/// Formats a time in UTC, followed by the local time if that differs.
fn format_both_zones(ms: i64, zone: &Zone) -> String {
    if zone.offset_at(ms) == Offset::UTC {
        utc(ms)
    } else {
        format!("{} ({})", utc(ms), format_local(ms, zone))
    }
}

/// Parses `now`, `@SECONDS`, a duration before now, an ISO 8601 date, or the free forms of [`DateParts`], in that order.
fn parse(text: &str, zone: &Zone, now_ms: i64) -> Option<ParsedTime> {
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
            // Each branch stores the word, and says whether its field was set already. A weekday is ignored.
            let is_repeated = if WEEKDAYS.iter().any(abbreviates) {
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
            (None, None, None, None, _) => return self.to_time_without_date(zone, now_ms),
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
    pub fn named(rule: &str) -> Self {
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

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
    const NEW_YORK: &str = "EST5EDT,M3.2.0,M11.1.0";

    fn read(text: &str) -> Option<(String, Option<String>)> {
        let zone = Zone::named(BERLIN);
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
            assert_eq!(utc(Zone::named(zone).local_to_unix_ms(parse_utc(digits).unwrap())), moment);
        }
    }

    #[test]
    fn only_its_own_abbreviations_are_known() {
        assert_eq!(Zone::named(BERLIN).offset_named("cest"), Some(offset(2)));
        assert_eq!(Zone::named(BERLIN).offset_named("cet"), Some(offset(1)));
        assert_eq!(Zone::named(BERLIN).offset_named("est"), None);
        assert_eq!(Zone::named("EAT-3").offset_named("eat"), Some(offset(3)));
    }

    #[test]
    fn extreme_moments_have_an_offset() {
        for ms in [i64::MIN, i64::MAX] {
            assert_eq!(Zone::named(BERLIN).offset_at(ms), offset(1));
        }
    }
}
