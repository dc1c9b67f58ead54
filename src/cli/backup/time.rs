//! Reads the value of `--at`, in the forms in which people write a time.

use std::io::IsTerminal;

use jiff::SignedDuration;
use jiff::tz::Offset;

use super::source::SourceArgs;
use super::zone::Zone;
use crate::output::{print, tell, utc};
use crate::target::Target;
use crate::{Exit, Failure};
use litefs_py_backup::Moment;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::date::{clock_at, millis_of, parse_offset, parse_utc, unix_ms_of, with_offset};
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

pub const HELP: &str = "Use the state at this time: '10 minutes ago', 1h, 22:30, '2026-11-29 22:30 +01:00', @SECONDS, or \
    the output of date, the name of a restore point, or entry:NUMBER as a restore prints it. A time alone is local time. A date needs a zone, unless local \
    time is UTC";

/// What a text can mean, in milliseconds since 1970.
#[derive(Debug, PartialEq, Eq)]
struct Reading {
    ms: i64,
    /// For a date without a zone, `ms` takes it for UTC. This has the same digits as local time, if that is another moment.
    local_ms: Option<i64>,
}

/// What a command prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    Text,
    Json,
}

impl Output {
    pub fn of(is_json: bool) -> Self {
        if is_json { Self::Json } else { Self::Text }
    }
}

/// Reads a time or the name of a restore point. Returns milliseconds since 1970, and prints how the text was read unless
/// the output is JSON.
pub fn read_at(text: &str, source: &Source, output: Output) -> Result<i64, Failure> {
    let Some(state) = source.catalog.named(text.trim()) else { return read_time(text, output) };
    if output == Output::Text {
        print(&format!(
            "--at {text:?} is the restore point of {}\n",
            both(state.time_ms, &Zone::local())
        ))?;
    }
    Ok(state.until_ms)
}

/// Reads the value of `--at`, if there is one. Returns the target that has what the text names, and its time there.
pub fn open_at_text(
    text: Option<&str>,
    args: &SourceArgs,
    output: Output,
) -> Result<(Source, Option<i64>), Failure> {
    let Some(text) = text else { return Ok((args.open()?, None)) };
    find(text, args, output).map(|(source, at_ms)| (source, Some(at_ms)))
}

fn find(text: &str, args: &SourceArgs, output: Output) -> Result<(Source, i64), Failure> {
    if let Some(entry) = entry_in(text) {
        let mut time_ms = None;
        let source = args.open_that(|source| {
            let moments = Moment::near_entry(&source.target, &source.catalog, entry)?;
            time_ms = moments.iter().find(|it| it.index == entry).map(|it| it.time_ms);
            Ok(time_ms.is_some())
        })?;
        let why = format!(
            "no target of the backup has the state of entry {entry} of the log; name a time"
        );
        return source.zip(time_ms).ok_or_else(|| Failure::new(Exit::NoInput, why));
    }
    let source = match open_at_name(text, args) {
        Some(source) => source,
        None => args.open()?,
    };
    let at_ms = read_at(text, &source, output)?;
    if source.catalog.named(text.trim()).is_some() {
        return Ok((source, at_ms));
    }
    Ok((args.open_for_time(source, at_ms), at_ms))
}

fn entry_in(text: &str) -> Option<u64> {
    text.trim().strip_prefix("entry:")?.parse().ok()
}

/// The first target that has a restore point of this name.
fn open_at_name(text: &str, args: &SourceArgs) -> Option<Source> {
    let name = PointName::try_from(text.trim().to_owned()).ok()?;
    args.open_that(|source| Ok(source.catalog.named(name.as_str()).is_some())).ok()?
}

/// Whether `--at` could read this text.
pub fn names_time(text: &str, args: &SourceArgs) -> bool {
    entry_in(text).is_some()
        || parse(text, &Zone::local(), signed_unix_ms()).is_some()
        || open_at_name(text, args).is_some()
}

/// Like [`open_at_text`], for a command that may have no backup. That is opened only for a name or an entry.
pub fn read_at_of(text: &str, node: &Target) -> Result<i64, Failure> {
    if PointName::try_from(text.to_owned()).is_err() && entry_in(text).is_none() {
        return read_time(text, Output::Text);
    }
    Ok(find(text, &SourceArgs::of(node.clone()), Output::Text)?.1)
}

fn read_time(text: &str, output: Output) -> Result<i64, Failure> {
    let zone = Zone::local();
    let now_ms = signed_unix_ms();
    let Reading { mut ms, local_ms } = parse(text, &zone, now_ms).ok_or_else(|| {
        let forms = "write '10 minutes ago', 22:30, '2026-11-29 22:30 +01:00' or @SECONDS";
        Failure::new(
            Exit::Usage,
            format!("{text:?} is not a time, nor the name of a restore point: {forms}"),
        )
    })?;
    let is_attended =
        output == Output::Text && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    match local_ms {
        Some(local_ms) if is_attended => ms = ask(text, [ms, local_ms], &zone)?,
        Some(local_ms) => {
            let forms =
                format!("'{}' for local time, or '{}' for UTC", local(local_ms, &zone), utc(ms));
            return Err(Failure::new(Exit::Usage, format!("{text:?} has no zone: write {forms}")));
        }
        None => {}
    }
    let read = format!("{text:?} is {}", both(ms, &zone));
    if ms > now_ms + CLOCK_SKEW_MS {
        return Err(Failure::new(Exit::Usage, format!("{read}, which is in the future")));
    }
    if output == Output::Text {
        print(&format!("--at {read}\n"))?;
    }
    Ok(ms)
}

fn ask(text: &str, readings: [i64; 2], zone: &Zone) -> Result<i64, Failure> {
    let [as_utc, as_local] = readings.map(|ms| both(ms, zone));
    tell(&format!(
        "{text:?} has no zone. Is it\n  1: UTC, {as_utc}\n  2: local time, {as_local}\nType 1 or 2:"
    ));
    match std::io::stdin().lines().next().and_then(Result::ok).as_deref().map(str::trim) {
        Some("1") => Ok(readings[0]),
        Some("2") => Ok(readings[1]),
        _ => Err(Failure::new(Exit::Usage, "nothing was changed; write the time with its zone")),
    }
}

fn local(ms: i64, zone: &Zone) -> String {
    with_offset(ms, zone.offset_at(ms))
}

fn both(ms: i64, zone: &Zone) -> String {
    if zone.offset_at(ms) == Offset::UTC {
        utc(ms)
    } else {
        format!("{} ({})", utc(ms), local(ms, zone))
    }
}

fn parse(text: &str, zone: &Zone, now_ms: i64) -> Option<Reading> {
    let text = text.trim().to_lowercase();
    let exact = |ms| Some(Reading { ms, local_ms: None });
    let millis = |text: &str| i64::try_from(parse_duration(text).ok()?.as_millis()).ok();
    if text == "now" {
        return exact(now_ms);
    }
    if let Some(seconds) = text.strip_prefix('@') {
        return exact(millis(&format!("{seconds}s"))?);
    }
    let span = text.strip_suffix(" ago").or(text.strip_prefix('-')).unwrap_or(&text);
    let one = span.strip_prefix("a ").or(span.strip_prefix("an ")).map(|unit| format!("1{unit}"));
    if let Some(ms) = millis(one.as_deref().unwrap_or(span)) {
        return exact(now_ms.checked_sub(ms).filter(|ms| *ms >= 0)?);
    }
    if let Some(ms) = parse_utc(&text) {
        let time = text.split_once(':').map_or("", |(_, rest)| rest);
        let has_zone = text.ends_with('z') || time.contains(['+', '-']);
        return if has_zone { exact(ms) } else { Some(without_zone(ms, zone)) };
    }
    Words::of(&text, zone)?.reading(zone, now_ms)
}

fn without_zone(ms: i64, zone: &Zone) -> Reading {
    Reading { ms, local_ms: Some(zone.moment_of(ms)).filter(|local_ms| *local_ms != ms) }
}

/// The parts of a text such as `Sat Dec 26 13:14:32 CET 2026` or `yesterday 10:30 pm`, in any order.
#[derive(Default)]
struct Words<'a> {
    date: Option<&'a str>,
    year: Option<&'a str>,
    month: Option<usize>,
    day: Option<&'a str>,
    is_yesterday: Option<bool>,
    time: Option<&'a str>,
    is_afternoon: Option<bool>,
    offset: Option<Offset>,
}

impl<'a> Words<'a> {
    fn of(text: &'a str, zone: &Zone) -> Option<Self> {
        let mut words = Self::default();
        for word in text.split([' ', ',']).filter(|word| !word.is_empty()) {
            let abbreviates = |name: &&str| word.len() >= 3 && name.starts_with(word);
            let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
            let is_repeated = if WEEKDAYS.iter().any(abbreviates) {
                false
            } else if let Some(month) = MONTHS.iter().position(abbreviates) {
                words.month.replace(month + 1).is_some()
            } else if let Some(offset) = offset_of(word, zone) {
                words.offset.replace(offset).is_some()
            } else {
                match word {
                    "am" | "pm" => words.is_afternoon.replace(word == "pm").is_some(),
                    "today" | "yesterday" => {
                        words.is_yesterday.replace(word == "yesterday").is_some()
                    }
                    _ if is_number && word.len() == 4 => words.year.replace(word).is_some(),
                    _ if is_number => words.day.replace(word).is_some(),
                    _ if word.contains('-') => words.date.replace(word).is_some(),
                    _ if word.contains(':') => words.time.replace(word).is_some(),
                    _ => return None,
                }
            };
            if is_repeated {
                return None;
            }
        }
        Some(words)
    }

    fn time_of_day_ms(&self) -> Option<i64> {
        let ms = parse_utc(&format!("1970-01-01 {}", self.time.unwrap_or("0:00")))?;
        let half_ms = DAY_MS / 2;
        Some(match self.is_afternoon {
            Some(true) => ms % half_ms + half_ms,
            Some(false) => ms % half_ms,
            None => ms,
        })
    }

    fn reading(&self, zone: &Zone, now_ms: i64) -> Option<Reading> {
        let date = match (self.date, self.year, self.month, self.day, self.is_yesterday) {
            (Some(date), None, None, None, None) => date.to_owned(),
            (None, Some(year), Some(month), Some(day), None) => format!("{year}-{month}-{day}"),
            (None, None, None, None, _) => return self.recent(zone, now_ms),
            _ => return None,
        };
        let ms = parse_utc(&date)? + self.time_of_day_ms()?;
        Some(match self.offset {
            Some(offset) => Reading { ms: ms - millis_of(offset), local_ms: None },
            None => without_zone(ms, zone),
        })
    }

    /// A time alone is the last one at which the clock showed it. `yesterday` alone is a day ago.
    fn recent(&self, zone: &Zone, now_ms: i64) -> Option<Reading> {
        if self.time.is_none() {
            return (self.is_yesterday == Some(true))
                .then_some(Reading { ms: now_ms - DAY_MS, local_ms: None });
        }
        let clock = clock_at(now_ms, self.offset.unwrap_or_else(|| zone.offset_at(now_ms)));
        let time_of_day = SignedDuration::from_millis(self.time_of_day_ms()?);
        let today = clock.start_of_day().saturating_add(time_of_day);
        let is_ahead = today.duration_since(clock) > SignedDuration::from_millis(CLOCK_SKEW_MS);
        let digits =
            if self.is_yesterday.unwrap_or(is_ahead) { today.yesterday().ok()? } else { today };
        let ms = match self.offset {
            Some(offset) => unix_ms_of(digits) - millis_of(offset),
            None => zone.moment_of(unix_ms_of(digits)),
        };
        Some(Reading { ms, local_ms: None })
    }
}

/// The same abbreviation means different zones in different countries, so only those of the local zone are known.
fn offset_of(word: &str, zone: &Zone) -> Option<Offset> {
    if matches!(word, "utc" | "gmt" | "z") {
        Some(Offset::UTC)
    } else if word.starts_with(['+', '-']) {
        parse_offset(word)
    } else {
        zone.offset_named(word)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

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
}
