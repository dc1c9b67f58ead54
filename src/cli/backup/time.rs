//! Reads the value of `--at`, in the forms in which people write a time.

use std::io::IsTerminal;

use tz::TimeZone;

use crate::output::{print, tell, utc};
use crate::{Exit, Failure};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::config::parse_duration;
use litefs_py_base::date::parse_utc;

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
    the output of date. A time alone is local time, and a date without a zone is UTC";

/// What a text can mean, in milliseconds since 1970.
#[derive(Debug, PartialEq, Eq)]
struct Reading {
    ms: i64,
    /// For a date without a zone, which is UTC: the same digits as local time, if that is another moment.
    local_ms: Option<i64>,
}

/// Returns milliseconds since 1970, and prints how the text was read unless the output is JSON.
pub fn read_time(text: &str, is_json: bool) -> Result<i64, Failure> {
    let zone = local_zone();
    let now_ms = signed_unix_ms();
    let Reading { mut ms, mut local_ms } = parse(text, &zone, now_ms).ok_or_else(|| {
        let forms = "write '10 minutes ago', 22:30, '2026-11-29 22:30 +01:00' or @SECONDS";
        Failure::new(Exit::Usage, format!("--at {text:?} is not a time: {forms}"))
    })?;
    let is_attended = !is_json && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    if let Some(local_ms) = local_ms.take_if(|_| is_attended) {
        ms = ask(text, [ms, local_ms], &zone)?;
    }
    let other = local_ms.map_or_else(String::new, |local_ms| {
        format!("; it has no zone, so it is UTC; for local time write '{}'", local(local_ms, &zone))
    });
    let read = format!("--at {text:?} is {}", both(ms, &zone));
    if ms > now_ms + CLOCK_SKEW_MS {
        return Err(Failure::new(Exit::Usage, format!("{read}, which is in the future{other}")));
    }
    if !is_json {
        print(&format!("{read}{other}\n"))?;
    } else if local_ms.is_some() {
        tell(&format!("{read}{other}"));
    }
    Ok(ms)
}

fn ask(text: &str, readings: [i64; 2], zone: &TimeZone) -> Result<i64, Failure> {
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

/// As the C library finds it (tzset(3)).
fn local_zone() -> TimeZone {
    let named = std::env::var("TZ").ok();
    let zone = named.map_or_else(TimeZone::local, |name| TimeZone::from_posix_tz(&name));
    zone.unwrap_or_else(|_| TimeZone::utc())
}

fn offset_ms(ms: i64, zone: &TimeZone) -> i64 {
    let kind = zone.find_local_time_type(ms.div_euclid(1000));
    kind.map_or(0, |kind| i64::from(kind.ut_offset()) * 1000)
}

/// The moment at which local clocks show what clocks in UTC show at `digits_ms`.
fn from_local(digits_ms: i64, zone: &TimeZone) -> i64 {
    digits_ms - offset_ms(digits_ms - offset_ms(digits_ms, zone), zone)
}

fn local(ms: i64, zone: &TimeZone) -> String {
    let offset = offset_ms(ms, zone);
    let sign = if offset < 0 { '-' } else { '+' };
    let minutes = offset.abs() / 60_000;
    let digits = utc(ms + offset);
    let digits = digits.trim_end_matches('Z').trim_end_matches(".000");
    format!("{digits} {sign}{:02}:{:02}", minutes / 60, minutes % 60)
}

fn both(ms: i64, zone: &TimeZone) -> String {
    if offset_ms(ms, zone) == 0 { utc(ms) } else { format!("{} ({})", utc(ms), local(ms, zone)) }
}

fn parse(text: &str, zone: &TimeZone, now_ms: i64) -> Option<Reading> {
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

fn without_zone(ms: i64, zone: &TimeZone) -> Reading {
    Reading { ms, local_ms: Some(from_local(ms, zone)).filter(|local_ms| *local_ms != ms) }
}

/// The parts of a text such as `Sat Dec 26 13:14:32 CET 2026` or `yesterday 10:30 pm`, in any order.
#[derive(Default)]
struct Words<'a> {
    date: Option<&'a str>,
    year: Option<&'a str>,
    month: Option<usize>,
    day: Option<&'a str>,
    days_ago: Option<i64>,
    time: Option<&'a str>,
    is_afternoon: Option<bool>,
    offset_ms: Option<i64>,
}

impl<'a> Words<'a> {
    fn of(text: &'a str, zone: &TimeZone) -> Option<Self> {
        let mut words = Self::default();
        for word in text.split([' ', ',']).filter(|word| !word.is_empty()) {
            let abbreviates = |name: &&str| word.len() >= 3 && name.starts_with(word);
            let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
            let is_repeated = if WEEKDAYS.iter().any(abbreviates) {
                false
            } else if let Some(month) = MONTHS.iter().position(abbreviates) {
                words.month.replace(month + 1).is_some()
            } else if let Some(offset_ms) = zone_offset_ms(word, zone) {
                words.offset_ms.replace(offset_ms).is_some()
            } else {
                match word {
                    "am" | "pm" => words.is_afternoon.replace(word == "pm").is_some(),
                    "today" | "yesterday" => {
                        words.days_ago.replace((word != "today").into()).is_some()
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
        Some(
            self.is_afternoon
                .map_or(ms, |is_afternoon| ms % half_ms + i64::from(is_afternoon) * half_ms),
        )
    }

    fn reading(&self, zone: &TimeZone, now_ms: i64) -> Option<Reading> {
        let date = match (self.date, self.year, self.month, self.day, self.days_ago) {
            (Some(date), None, None, None, None) => date.to_owned(),
            (None, Some(year), Some(month), Some(day), None) => format!("{year}-{month}-{day}"),
            (None, None, None, None, _) => return self.recent(zone, now_ms),
            _ => return None,
        };
        let ms = parse_utc(&date)? + self.time_of_day_ms()?;
        let in_zone = |offset_ms| Reading { ms: ms - offset_ms, local_ms: None };
        Some(self.offset_ms.map_or_else(|| without_zone(ms, zone), in_zone))
    }

    /// A time alone is the last one at which the clock showed it. `yesterday` alone is a day ago.
    fn recent(&self, zone: &TimeZone, now_ms: i64) -> Option<Reading> {
        if self.time.is_none() {
            return (self.days_ago == Some(1))
                .then_some(Reading { ms: now_ms - DAY_MS, local_ms: None });
        }
        let clock_ms = now_ms + self.offset_ms.unwrap_or_else(|| offset_ms(now_ms, zone));
        let today_ms = clock_ms - clock_ms.rem_euclid(DAY_MS) + self.time_of_day_ms()?;
        let days_ago = self.days_ago.unwrap_or((today_ms > clock_ms + CLOCK_SKEW_MS).into());
        let digits_ms = today_ms - days_ago * DAY_MS;
        let ms =
            self.offset_ms.map_or_else(|| from_local(digits_ms, zone), |offset| digits_ms - offset);
        Some(Reading { ms, local_ms: None })
    }
}

/// The same abbreviation means different zones in different countries, so only those of the local zone are known.
fn zone_offset_ms(word: &str, zone: &TimeZone) -> Option<i64> {
    if matches!(word, "utc" | "gmt" | "z") {
        return Some(0);
    }
    if word.starts_with(['+', '-']) {
        return parse_utc(&format!("1970-01-02 00:00 {word}")).map(|ms| DAY_MS - ms);
    }
    let kinds = zone.as_ref().local_time_types().iter();
    let kind = kinds.rev().find(|kind| kind.time_zone_designation().eq_ignore_ascii_case(word))?;
    Some(i64::from(kind.ut_offset()) * 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    fn read(text: &str) -> Option<(String, Option<String>)> {
        let zone = TimeZone::from_posix_tz(BERLIN).unwrap();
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
    fn a_date_without_a_zone_is_utc_and_has_a_second_reading() {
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
