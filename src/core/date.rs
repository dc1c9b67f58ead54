//! Dates and times in UTC, as users read and write them.

const DAY_MS: i64 = 86_400_000;

/// From 0000-03-01, with which the years here begin, to 1970-01-01.
const DAYS_TO_1970: i64 = 719_468;

/// The date and time of a moment in milliseconds since 1970: `2026-11-28 22:43:37.123Z`.
#[must_use]
pub fn utc(ms: i64) -> String {
    let (days, rest) = (ms.div_euclid(DAY_MS), ms.rem_euclid(DAY_MS));
    // Years that begin in March, so that the day of a leap year comes last; 400 of them at a time
    // (Gregorian calendar: 146,097 days).
    let since = days + DAYS_TO_1970;
    let (era, day) = (since.div_euclid(146_097), since.rem_euclid(146_097));
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = era * 400 + year + i64::from(month <= 2);
    let (seconds, ms) = (rest / 1000, rest % 1000);
    let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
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
    let date = [year, month, day].map(|part| part.parse::<i64>().ok());
    let [Some(year @ 1970..=9999), Some(month @ 1..=12), Some(day @ 1..=31)] = date else {
        return None;
    };
    // An hour alone could be a zone.
    if time.len() == 1 || time.len() > 4 {
        return None;
    }
    let number = |at: usize, max: i64| match time.get(at) {
        None => Some(0),
        Some(part) => part.parse().ok().filter(|number| *number <= max),
    };
    let (hour, minute, second) = (number(0, 23)?, number(1, 59)?, number(2, 59)?);
    let ms = time.get(3).map_or(Some(0), |part| format!("{part:0<3}").get(..3)?.parse().ok())?;
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let (era, year) = (year.div_euclid(400), year.rem_euclid(400));
    let days = 365 * year + year / 4 - year / 100 + (153 * month + 2) / 5 + day - 1;
    let days = era * 146_097 + days - DAYS_TO_1970;
    // The 30th of February would be a day in March.
    let is_in_month = utc(days * DAY_MS).get(8..10)?.parse() == Ok(day);
    is_in_month.then_some(days * DAY_MS + ((hour * 60 + minute) * 60 + second) * 1000 + ms)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn what_is_written_is_read(ms in 0_i64..4_000_000_000_000) {
            prop_assert_eq!(parse_utc(&utc(ms)), Some(ms));
        }
    }

    #[test]
    fn people_write_it_in_several_ways() {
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
        assert_eq!(parse_utc("2026-11-29"), noon.map(|noon| noon - DAY_MS / 2));
        assert_eq!(parse_utc("2026-11-29T12:00:00.5Z"), noon.map(|noon| noon + 500));
        for text in
            ["", "now", "2026-11", "2026-13-01", "2026-02-30", "2026-11-29T12:00+2", "12:00"]
        {
            assert_eq!(parse_utc(text), None, "{text}");
        }
    }
}
