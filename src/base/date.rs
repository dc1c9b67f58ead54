//! Formats and parses dates, times and durations, as users and other programs read and write them.
//!
//! The project stores a point in time as milliseconds since 1970. This module converts that for logs, reports and the
//! backup, and reads the times that users type, for example to say which state to restore.

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::Offset;

/// Times are counted from here without `jiff::Timestamp`, which lacks the last day of the year 9999.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

const NANOS_PER_MS: i32 = 1_000_000;

/// Converts milliseconds since 1970 to the local date and time at this offset from UTC. The result is clamped to the
/// years -9999 to 9999, like all times that this module formats.
#[must_use]
pub fn civil_time_at(ms: i64, offset: Offset) -> DateTime {
    EPOCH.saturating_add(SignedDuration::from_millis(ms.saturating_add(millis_of(offset))))
}

/// Converts a date and time in UTC to milliseconds since 1970.
#[must_use]
pub fn unix_ms_of(civil: DateTime) -> i64 {
    civil.duration_since(EPOCH).as_millis() as i64
}

/// Converts an offset from UTC to milliseconds.
#[must_use]
pub fn millis_of(offset: Offset) -> i64 {
    i64::from(offset.seconds()) * 1000
}

/// Formats milliseconds since 1970 as `2026-11-28 22:43:37.123Z`.
#[must_use]
pub fn utc(ms: i64) -> String {
    utc_separated_by(' ', ms)
}

/// Formats milliseconds since 1970 as `2026-11-28T22:43:37.123Z`.
#[must_use]
pub fn rfc3339(ms: i64) -> String {
    utc_separated_by('T', ms)
}

/// Formats milliseconds since 1970 as `20261128T224337Z`, the basic format of ISO 8601.
#[must_use]
pub fn iso8601_basic(ms: i64) -> String {
    let at = civil_time_at(ms, Offset::UTC);
    let date = format!("{:04}{:02}{:02}", at.year(), at.month(), at.day());
    format!("{date}T{:02}{:02}{:02}Z", at.hour(), at.minute(), at.second())
}

/// Formats seconds since 1970 as `2026-11-28 22:43:37 UTC`.
#[must_use]
pub fn format_utc_seconds(seconds: u64) -> String {
    let ms = i64::try_from(seconds.saturating_mul(1000)).unwrap_or(i64::MAX);
    format!("{} UTC", whole_seconds(civil_time_at(ms, Offset::UTC), ' '))
}

/// Formats a duration in its two largest units, such as `1m 30s`.
#[must_use]
pub fn format_duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        3600..86400 => format!("{}h {}m", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{}d {}h", seconds / 86400, seconds % 86400 / 3600),
    }
}

/// Formats milliseconds since 1970 as `2026-11-28 23:43:37.123 +01:00`. A whole second has no fraction.
#[must_use]
pub fn format_with_offset(ms: i64, offset: Offset) -> String {
    let at = civil_time_at(ms, offset);
    let fraction = match at.millisecond() {
        0 => String::new(),
        ms => format!(".{ms:03}"),
    };
    let sign = if offset.is_negative() { '-' } else { '+' };
    let minutes = offset.seconds().abs() / 60;
    format!("{}{fraction} {sign}{:02}:{:02}", whole_seconds(at, ' '), minutes / 60, minutes % 60)
}

fn utc_separated_by(separator: char, ms: i64) -> String {
    let at = civil_time_at(ms, Offset::UTC);
    format!("{}.{:03}Z", whole_seconds(at, separator), at.millisecond())
}

fn whole_seconds(at: DateTime, separator: char) -> String {
    let date = format!("{:04}-{:02}-{:02}", at.year(), at.month(), at.day());
    format!("{date}{separator}{:02}:{:02}:{:02}", at.hour(), at.minute(), at.second())
}

/// Parses a date, or a date and a time, into milliseconds since 1970. It is in UTC unless it ends in an offset, such as
/// `+02:00`. Returns `None` for any other text.
///
/// jiff's own parser would refuse some of these texts, such as `2026-1-5 9:30`.
#[must_use]
pub fn parse_utc(text: &str) -> Option<i64> {
    let text = without_z(text);
    // A sign begins an offset only after the time's first colon. Before that, it is a hyphen of the date.
    let first_colon = text.find(':').unwrap_or(text.len());
    let Some(sign) = text.rfind(['+', '-']).filter(|at| *at > first_colon) else {
        return parse_civil_time(text).map(unix_ms_of);
    };
    let (civil, offset) = text.split_at(sign);
    Some(unix_ms_of(parse_civil_time(civil.trim_end())?) - millis_of(parse_signed_offset(offset)?))
}

/// Reads an offset such as `+02:00`, `-0530` or `+02`.
#[must_use]
pub fn parse_offset(text: &str) -> Option<Offset> {
    parse_signed_offset(without_z(text))
}

fn without_z(text: &str) -> &str {
    text.trim().trim_end_matches(['Z', 'z'])
}

fn parse_signed_offset(text: &str) -> Option<Offset> {
    let unsigned = text.strip_prefix(['+', '-']).filter(|rest| rest.len() >= 2)?;
    // Without its colon and padded with zeros on the right, each form is `HHMM`: `02` and `02:00` both give `0200`.
    let digits = format!("{:0<4}", unsigned.replace(':', ""));
    if digits.len() != 4 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let (hours, minutes) = digits.split_at(2);
    let hours = hours.parse::<i32>().ok().filter(|hours| *hours < 24)?;
    let minutes = minutes.parse::<i32>().ok().filter(|minutes| *minutes < 60)?;
    let offset = Offset::from_seconds((hours * 60 + minutes) * 60).ok()?;
    Some(if text.starts_with('-') { -offset } else { offset })
}

/// Parses `year-month-day`, optionally with `hour:minute[:second[.fraction]]`, without an offset.
fn parse_civil_time(text: &str) -> Option<DateTime> {
    let is_part = |c: char| c.is_ascii_digit() || matches!(c, '-' | ':' | '.' | ' ' | 'T' | 't');
    if !text.chars().all(is_part) {
        return None;
    }
    let parts: Vec<&str> = text.split(|c: char| !c.is_ascii_digit()).collect();
    let [year, month, day, time @ ..] = &parts[..] else { return None };
    let year = year.parse().ok().filter(|year| *year >= EPOCH.year())?;
    let date = Date::new(year, month.parse().ok()?, day.parse().ok()?).ok()?;
    // A time has two to four parts. A single number after the date is refused, because it could be an hour or an offset.
    if time.len() == 1 || time.len() > 4 {
        return None;
    }
    // `2026-11-28-05:00` is a date with an offset, and `12:30.5` has a fraction of a minute. Neither is supported.
    let separators: Vec<char> = text.chars().filter(|c| !c.is_ascii_digit()).collect();
    match separators[2..] {
        [] | [' ' | 'T' | 't', ':'] => {}
        [' ' | 'T' | 't', after_hour, after_minute, ..] if after_hour == after_minute => {}
        _ => return None,
    }
    // A missing hour, minute or second is 0. A fraction is padded or cut to three digits, which are milliseconds.
    let number = |index: usize| time.get(index).map_or(Some(0), |part| part.parse().ok());
    let ms: i32 = match time.get(3) {
        Some(fraction) => format!("{fraction:0<3}").get(..3)?.parse().ok()?,
        None => 0,
    };
    let time = Time::new(number(0)?, number(1)?, number(2)?, ms * NANOS_PER_MS).ok()?;
    Some(date.to_datetime(time))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_formatted_time_parses_to_the_same_value(ms in 0_i64..4_000_000_000_000) {
            prop_assert_eq!(parse_utc(&utc(ms)), Some(ms));
        }
    }

    #[test]
    fn times_before_1970_and_out_of_range_are_formatted() {
        assert_eq!(utc(-1), "1969-12-31 23:59:59.999Z");
        assert_eq!(utc(i64::MAX), "9999-12-31 23:59:59.999Z");
    }

    #[test]
    fn the_limits_of_the_calendar_are_formatted_and_parsed() {
        assert_eq!(utc(i64::MIN), "-9999-01-01 00:00:00.000Z");
        assert_eq!(
            format_with_offset(i64::MAX, Offset::constant(1)),
            "9999-12-31 23:59:59.999 +01:00"
        );
        assert_eq!(format_utc_seconds(u64::MAX), "9999-12-31 23:59:59 UTC");
        assert_eq!(parse_utc("9999-12-31 23:59:59.999"), Some(253_402_300_799_999));
        assert_eq!(parse_utc("1970-01-01 00:00 +01"), Some(-3_600_000));
        assert_eq!(parse_utc("1969-12-31"), None);
        assert_eq!(parse_utc("10000-01-01"), None);
    }

    #[test]
    fn each_format_shows_the_same_moment() {
        let ms = parse_utc("2026-1-5 9:03:07.04").unwrap();
        let offset = parse_offset("-03:30").unwrap();
        assert_eq!(rfc3339(ms), "2026-01-05T09:03:07.040Z");
        assert_eq!(iso8601_basic(ms), "20260105T090307Z");
        assert_eq!(format_utc_seconds(ms.cast_unsigned() / 1000), "2026-01-05 09:03:07 UTC");
        assert_eq!(format_with_offset(ms, offset), "2026-01-05 05:33:07.040 -03:30");
        assert_eq!(format_with_offset(ms - 40, offset), "2026-01-05 05:33:07 -03:30");
    }

    #[test]
    fn common_formats_are_parsed() {
        let noon = Some(1_795_953_600_000);
        for text in [
            "2026-11-29T12:00:00Z",
            "2026-11-29 12:00",
            " 2026-11-29 12:00:00.000 ",
            "2026-11-29T14:00:00+02:00",
            "2026-11-29 06:30 -0530",
            "2026-11-29T07:00-05",
        ] {
            assert_eq!(parse_utc(text), noon, "{text}");
        }
        assert_eq!(parse_utc("2026-11-29"), noon.map(|noon| noon - 12 * 3_600_000));
        assert_eq!(parse_utc("2026-11-29T12:00:00.5Z"), noon.map(|noon| noon + 500));
        for text in
            ["", "now", "2026-11", "2026-13-01", "2026-02-30", "2026-11-29T12:00+2", "12:00"]
        {
            assert_eq!(parse_utc(text), None, "{text}");
        }
        for ambiguous in ["2026-11-28-05:00", "2026-11-28 12:30.5", "2026-11-28T12-05"] {
            assert_eq!(parse_utc(ambiguous), None, "{ambiguous}");
        }
    }
}
