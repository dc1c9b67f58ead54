//! The local time zone. Moments are in milliseconds since 1970.

use std::fs;
use std::path::Path;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};

use litefs_py_base::date::millis_of;

const SYSTEM_ZONE: &str = "/etc/localtime";

/// Where systems keep their database of zones.
const ZONE_DIRECTORIES: [&str; 3] = ["/usr/share/zoneinfo", "/share/zoneinfo", "/etc/zoneinfo"];

/// A zone's abbreviations are those of the years 1800 to 2100, because a rule has transitions without end.
const HISTORY_START: Timestamp = Timestamp::constant(-5_364_662_400, 0);
const HISTORY_END: Timestamp = Timestamp::constant(4_102_444_800, 0);

pub struct Zone(TimeZone);

impl Zone {
    /// As the C library finds it (tzset(3)).
    pub fn local() -> Self {
        Self::named(std::env::var("TZ").as_deref().unwrap_or(SYSTEM_ZONE))
    }

    /// The zone for a value of `TZ`: a name, a file or a POSIX rule. Any other value means UTC.
    pub fn named(name: &str) -> Self {
        let file = match name {
            "localtime" => SYSTEM_ZONE,
            _ => name.strip_prefix(':').unwrap_or(name),
        };
        // An absolute path replaces the directory.
        let read = |directory| fs::read(Path::new(directory).join(file)).ok();
        let zone = match ZONE_DIRECTORIES.into_iter().find_map(read) {
            Some(bytes) => TimeZone::tzif(file, &bytes),
            None => TimeZone::posix(&with_usual_widths(name.trim_ascii())),
        };
        Self(zone.unwrap_or(TimeZone::UTC))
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

/// The C library takes the numbers of a rule in any width, as in `IST-005:3`, but jiff only as in `IST-5:03`.
fn with_usual_widths(rule: &str) -> String {
    let mut usual = String::new();
    for run in rule.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        let run = String::from_utf8_lossy(run);
        let is_in_name = usual.rfind('<') > usual.rfind('>');
        let run = match run.parse::<u16>() {
            Ok(number) if usual.ends_with(':') => format!("{number:02}"),
            Ok(number) if !is_in_name => number.to_string(),
            _ => run.into_owned(),
        };
        usual.push_str(&run);
    }
    usual
}

#[cfg(test)]
mod tests {
    use jiff::tz::offset;

    use super::*;
    use litefs_py_base::date::{parse_utc, utc};

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
    const NEW_YORK: &str = "EST5EDT,M3.2.0,M11.1.0";

    /// A file in version 1 of the format (RFC 8536) without transitions, for the zone `ABC` at +01:00.
    fn zone_file() -> Vec<u8> {
        let counts = [0_u32, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
        [b"TZif".as_slice(), &[0; 16], &counts, &3600_i32.to_be_bytes(), &[0, 0], b"ABC\0"].concat()
    }

    #[test]
    fn a_zone_is_a_rule_or_a_file_and_otherwise_utc() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("zone").display().to_string();
        fs::write(&file, zone_file()).unwrap();
        for name in [&file, &format!(":{file}"), "CET-1", "CET-001:0", " <+01>-1 ", BERLIN] {
            assert_eq!(Zone::named(name).offset_at(0), offset(1), "{name}");
        }
        fs::write(&file, "no zone").unwrap();
        for name in [&file, "", ":", ":CET-1", "No/Where"] {
            assert_eq!(Zone::named(name).offset_at(0), Offset::UTC, "{name}");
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
