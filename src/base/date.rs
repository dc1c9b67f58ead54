//! Dates and times in UTC, as users read and write them.

use time::{Date, Month, UtcDateTime};

const NANOS_PER_MS: i128 = 1_000_000;

/// Formats milliseconds since 1970 as `2026-11-28 22:43:37.123Z`. The result is clamped to the years -9999 to 9999.
#[must_use]
pub fn utc(ms: i64) -> String {
    let limit = if ms < 0 { UtcDateTime::MIN } else { UtcDateTime::MAX };
    let at = UtcDateTime::from_unix_timestamp_nanos(i128::from(ms) * NANOS_PER_MS).unwrap_or(limit);
    let year = at.year();
    let month = u8::from(at.month());
    let day = at.day();
    let (hour, minute, second, ms) = at.as_hms_milli();
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}.{ms:03}Z")
}

/// The moment that a text names, in milliseconds since 1970: a date, or a date and a time. It is in UTC unless it ends
/// in an offset, such as `+02:00`.
#[must_use]
pub fn parse_utc(text: &str) -> Option<i64> {
    let text = text.trim().trim_end_matches(['Z', 'z']);
    let time = text.find(':').unwrap_or(text.len());
    let Some(sign) = text.rfind(['+', '-']).filter(|at| *at > time) else {
        return parse_without_zone(text);
    };
    let (text, zone) = text.split_at(sign);
    let digits = format!("{:0<4}", zone.get(1..).filter(|rest| rest.len() >= 2)?.replace(':', ""));
    let hours: i64 =
        digits.get(..2)?.parse().ok().filter(|hours| *hours < 24 && digits.len() == 4)?;
    let minutes: i64 = digits.get(2..)?.parse().ok().filter(|minutes| *minutes < 60)?;
    let offset_ms = (hours * 60 + minutes) * if zone.starts_with('-') { -60_000 } else { 60_000 };
    Some(parse_without_zone(text.trim_end())? - offset_ms)
}

fn parse_without_zone(text: &str) -> Option<i64> {
    let is_part = |c: char| c.is_ascii_digit() || matches!(c, '-' | ':' | '.' | ' ' | 'T' | 't');
    if !text.chars().all(is_part) {
        return None;
    }
    let parts: Vec<&str> = text.split(|c: char| !c.is_ascii_digit()).collect();
    let [year, month, day, time @ ..] = &parts[..] else { return None };
    let year = year.parse::<i32>().ok().filter(|year| (1970..=9999).contains(year))?;
    let month = Month::try_from(month.parse::<u8>().ok()?).ok()?;
    let date = Date::from_calendar_date(year, month, day.parse().ok()?).ok()?;
    // An hour alone could be a zone.
    if time.len() == 1 || time.len() > 4 {
        return None;
    }
    let number = |at: usize| time.get(at).map_or(Some(0), |part| part.parse::<u8>().ok());
    let ms = time.get(3).map_or(Some(0), |part| format!("{part:0<3}").get(..3)?.parse().ok())?;
    let at = date.with_hms_milli(number(0)?, number(1)?, number(2)?, ms).ok()?.as_utc();
    i64::try_from(at.unix_timestamp_nanos() / NANOS_PER_MS).ok()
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
    }
}
