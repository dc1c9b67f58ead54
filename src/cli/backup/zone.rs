//! The local time zone. Moments are in milliseconds since 1970.

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

use litefs_py_base::date::millis_of;

/// A zone's abbreviations are those of the years 1800 to 2100, because a rule has transitions without end.
const HISTORY_START: Timestamp = Timestamp::constant(-5_364_662_400, 0);
const HISTORY_END: Timestamp = Timestamp::constant(4_102_444_800, 0);

pub struct Zone(TimeZone);

impl Zone {
    /// The zone of `TZ` or of the system. As for the C library, it is UTC if that cannot be read (tzset(3)).
    pub fn local() -> Self {
        Self(TimeZone::try_system().unwrap_or(TimeZone::UTC))
    }

    /// The zone of a POSIX rule.
    #[cfg(test)]
    pub fn named(rule: &str) -> Self {
        Self(TimeZone::posix(rule).unwrap())
    }

    /// A moment outside the years -9999 to 9999 has the offset of the nearest one within them.
    pub fn offset_at(&self, ms: i64) -> Offset {
        let limit = if ms < 0 { Timestamp::MIN } else { Timestamp::MAX };
        self.0.to_offset(Timestamp::from_second(ms.div_euclid(1000)).unwrap_or(limit))
    }

    /// The moment at which local clocks show what clocks in UTC show at `digits_ms`.
    ///
    /// A time that the clocks skip or repeat is read as the later moment in Europe and east of it, and as the earlier one
    /// in America. Each of jiff's own strategies would change the meaning of `--at` in one of them.
    pub fn moment_of(&self, digits_ms: i64) -> i64 {
        let estimate_ms = digits_ms - millis_of(self.offset_at(digits_ms));
        digits_ms - millis_of(self.offset_at(estimate_ms))
    }

    /// The offset that an abbreviation such as `CEST` last had in this zone.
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
    use litefs_py_base::date::{parse_utc, utc};

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
    const NEW_YORK: &str = "EST5EDT,M3.2.0,M11.1.0";

    #[test]
    fn skipped_and_repeated_times_have_one_meaning() {
        for (zone, digits, moment) in [
            (BERLIN, "2026-03-29 02:30", "2026-03-29 01:30:00.000Z"),
            (BERLIN, "2026-10-25 02:30", "2026-10-25 01:30:00.000Z"),
            (NEW_YORK, "2026-03-08 02:30", "2026-03-08 06:30:00.000Z"),
            (NEW_YORK, "2026-11-01 01:30", "2026-11-01 05:30:00.000Z"),
        ] {
            assert_eq!(utc(Zone::named(zone).moment_of(parse_utc(digits).unwrap())), moment);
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
