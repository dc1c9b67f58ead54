//! Parses and formats the values with units in the configuration: durations (`50ms`), sizes (`64MiB`) and file modes
//! (`0660`). It also parses the addresses to listen on.
//!
//! A duration needs a unit, so that nobody has to guess. Numbers are read as exact fractions, so a formatted value
//! parses to the same value again. The modules [`duration`], [`timeout`] and [`size`] connect these functions to serde,
//! and the types [`DurationText`], [`TimeoutText`] and [`SizeText`] stand for such fields in the JSON schema.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de};

/// The units in which a duration is formatted, largest first, with their microseconds.
const DURATION_UNITS: [(&str, u64); 5] =
    [("h", 3_600_000_000), ("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000), ("us", 1)];

/// The units in which a size is formatted, largest first, with their bytes.
const SIZE_UNITS: [(&str, u64); 5] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// How people write the units of a duration, with their microseconds.
const DURATION_WORDS: [(&[&str], u64); 7] = [
    (&["us"], 1),
    (&["ms"], 1_000),
    (&["s", "sec", "secs", "second", "seconds"], 1_000_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000_000),
    (&["d", "day", "days"], 86_400_000_000),
    (&["w", "week", "weeks"], 604_800_000_000),
];

/// The patterns of these values in the JSON schema. Its own format `duration` would require `PT10S` (JSON Schema
/// Validation 7.3.1).
pub const DURATION_PATTERN: &str = "^([0-9]+([.][0-9]+)? ?(us|ms|s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?|w|weeks?) ?)+$";
pub(super) const TIMEOUT_PATTERN: &str = "^(never|([0-9]+([.][0-9]+)? ?(us|ms|s|secs?|seconds?|m|mins?|minutes?|h|hrs?|hours?|d|days?|w|weeks?) ?)+)$";
pub(super) const SIZE_PATTERN: &str = "^[0-9]+([.][0-9]+)? ?([KMGTkmgt]i?)?[Bb]?$";
pub(super) const MODE_PATTERN: &str = "^(0o)?0?[0-7]{3}$";

/// Why a duration, size or mode is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    #[error(
        "{0:?} is not a duration: write a number and one of us, ms, s, m, h, d, w, such as 50ms or 1h30m"
    )]
    Duration(String),
    #[error("{0:?} is not a size: write a number and one of B, KiB, MiB, GiB, TiB, such as 64MiB")]
    Size(String),
    #[error("{0:?} is not a file mode: write three or four octal digits, such as 0660")]
    Mode(String),
    #[error("{0:?} is too large")]
    TooLarge(String),
}

/// A decimal number, as the fraction `digits / divisor`.
struct Number {
    digits: u128,
    divisor: u128,
}

impl Number {
    /// Splits a text into the number and the unit at its beginning, and the rest.
    fn split(text: &str) -> Option<(Self, &str, &str)> {
        let end_of = |text: &str, is_part: fn(char) -> bool| {
            text.find(|c| !is_part(c)).unwrap_or(text.len())
        };
        let (number, rest) = text.split_at(end_of(text, |c| c.is_ascii_digit() || c == '.'));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        if whole.is_empty() || fraction.is_empty() {
            return None;
        }
        let digits = format!("{whole}{fraction}").parse().ok()?;
        let divisor = 10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        let rest = rest.trim_start();
        let (unit, rest) = rest.split_at(end_of(rest, |c| c.is_ascii_alphabetic()));
        Some((Self { digits, divisor }, unit, rest.trim_start()))
    }

    /// Multiplies by a unit's factor, and rounds down. Returns `None` on overflow.
    fn times(&self, factor: u64) -> Option<u64> {
        u64::try_from(self.digits.checked_mul(factor.into())? / self.divisor).ok()
    }
}

/// Reads a duration such as `50ms`, `1.5h`, `1h30m` or `10 minutes`.
///
/// # Errors
/// When the text is not made of numbers with units.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let wrong = || UnitError::Duration(text.to_owned());
    let mut rest = text.trim();
    let mut micros = 0_u64;
    loop {
        let (number, unit, more) = Number::split(rest).ok_or_else(wrong)?;
        let (_, factor) =
            DURATION_WORDS.iter().find(|(words, _)| words.contains(&unit)).ok_or_else(wrong)?;
        let sum = number.times(*factor).and_then(|part| micros.checked_add(part));
        micros = sum.ok_or_else(|| UnitError::TooLarge(text.to_owned()))?;
        rest = more;
        if rest.is_empty() {
            return Ok(Duration::from_micros(micros));
        }
    }
}

/// Writes a duration in the largest unit that divides it; parts below a microsecond are dropped.
#[must_use]
pub fn show_duration(duration: Duration) -> String {
    let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    if micros == 0 {
        return "0s".to_owned();
    }
    show(micros, &DURATION_UNITS)
}

/// Reads a size such as `64MiB`; a number alone is bytes. As in `dd`, `M` is 1024 × 1024 and `MB` is 1000 × 1000.
///
/// # Errors
/// When the text is not a number with such a unit.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    let wrong = || UnitError::Size(text.to_owned());
    let Some((number, unit, "")) = Number::split(text.trim()) else { return Err(wrong()) };
    let unit = unit.to_ascii_lowercase();
    let power =
        |prefix: &u8| b"kmgt".iter().position(|known| known == prefix).map(|at| at as u32 + 1);
    let factor = match unit.as_bytes() {
        b"" | b"b" => Some(1),
        [prefix] | [prefix, b'i'] | [prefix, b'i', b'b'] => power(prefix).map(|n| 1024_u64.pow(n)),
        [prefix, b'b'] => power(prefix).map(|n| 1000_u64.pow(n)),
        _ => None,
    };
    number.times(factor.ok_or_else(wrong)?).ok_or_else(|| UnitError::TooLarge(text.to_owned()))
}

/// Writes a size in the largest unit that divides it.
#[must_use]
pub fn show_size(bytes: u64) -> String {
    if bytes == 0 { "0B".to_owned() } else { show(bytes, &SIZE_UNITS) }
}

/// Formats a number in the first of the units that divides it.
fn show(number: u64, units: &[(&str, u64)]) -> String {
    let mut text = String::new();
    if let Some((name, factor)) = units.iter().find(|(_, factor)| number.is_multiple_of(*factor)) {
        let _ = write!(text, "{}{name}", number / factor);
    }
    text
}

/// The permission bits of a file, written in octal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Mode(pub u16);

impl TryFrom<String> for Mode {
    type Error = UnitError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let wrong = || UnitError::Mode(text.clone());
        let digits = text.strip_prefix("0o").unwrap_or(&text);
        if !(3..=4).contains(&digits.len()) || !digits.bytes().all(|b| (b'0'..=b'7').contains(&b)) {
            return Err(wrong());
        }
        match u16::from_str_radix(digits, 8) {
            Ok(mode) if mode <= 0o777 => Ok(Self(mode)),
            _ => Err(wrong()),
        }
    }
}

impl From<Mode> for String {
    fn from(mode: Mode) -> Self {
        format!("{:04o}", mode.0)
    }
}

impl JsonSchema for Mode {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Mode".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"type": "string", "pattern": MODE_PATTERN})
    }
}

/// For `#[serde(deserialize_with)]`: parses an IP address and a port to listen on.
pub(super) fn listen<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.trim().parse().map_err(|_| de::Error::custom(explain_listen_error(text.trim())))
}

/// Returns the error for an invalid address to listen on, which says what it lacks.
fn explain_listen_error(text: &str) -> String {
    let why = match text.rsplit_once(':') {
        _ if text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() => {
            "the port is missing".to_owned()
        }
        Some(("", port)) => format!("the address is missing; write 0.0.0.0:{port} for all of them"),
        Some((host, _))
            if host.contains(|c: char| c.is_ascii_alphabetic()) && !host.contains(':') =>
        {
            format!("{host} is a name; write the address of this machine that it stands for")
        }
        _ => "write IP:port".to_owned(),
    };
    format!("{text:?} is not an address to listen on: {why}, such as 127.0.0.1:8008 or [::]:4321")
}

/// For `#[serde(with)]`: a [`Duration`] as text.
pub(super) mod duration {
    use super::{Duration, parse_duration, show_duration};
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&show_duration(*value))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        parse_duration(&String::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

/// For `#[serde(with)]`: a [`Duration`] as text, or `never`.
pub(super) mod timeout {
    use super::{Duration, parse_duration, show_duration};
    use serde::{Deserialize, Deserializer, Serializer, de};

    const NEVER: &str = "never";

    // The signature is serde's.
    #[allow(clippy::ref_option)]
    pub fn serialize<S: Serializer>(
        value: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&value.map_or_else(|| NEVER.to_owned(), show_duration))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        let text = String::deserialize(deserializer)?;
        let timeout = (text != NEVER).then(|| parse_duration(&text)).transpose();
        timeout.map_err(|error| de::Error::custom(format_args!("{error}, or write {NEVER}")))
    }
}

/// For `#[serde(with)]`: a number of bytes as text.
pub(super) mod size {
    use super::{parse_size, show_size};
    use serde::{Deserialize, Deserializer, Serializer, de};

    // The signature is serde's.
    #[allow(clippy::trivially_copy_pass_by_ref)]
    pub fn serialize<S: Serializer>(value: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&show_size(*value))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        parse_size(&String::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

/// The JSON schema of a duration.
pub struct DurationText;

impl JsonSchema for DurationText {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Duration".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"type": "string", "pattern": DURATION_PATTERN})
    }
}

/// The JSON schema of a duration that may be `never`.
pub(super) struct TimeoutText;

impl JsonSchema for TimeoutText {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Timeout".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"type": "string", "pattern": TIMEOUT_PATTERN})
    }
}

/// The JSON schema of a size.
pub(super) struct SizeText;

impl JsonSchema for SizeText {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Size".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"type": "string", "pattern": SIZE_PATTERN})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations() {
        assert_eq!(parse_duration("50ms"), Ok(Duration::from_millis(50)));
        assert_eq!(parse_duration("15 s"), Ok(Duration::from_secs(15)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_mins(2)));
        assert_eq!(show_duration(Duration::from_millis(1500)), "1500ms");
        assert_eq!(show_duration(Duration::ZERO), "0s");
        for (text, seconds) in [
            ("30d", 2_592_000),
            ("1.5h", 5400),
            ("1h30m", 5400),
            ("1 hour 30 min", 5400),
            ("2w", 1_209_600),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for bad in
            ["", "50", "ms", "1,5s", "1.s", ".5s", "1.2.3s", "-1s", "5M", "１s", "1s 2", "1 month"]
        {
            assert_eq!(parse_duration(bad), Err(UnitError::Duration(bad.to_owned())), "{bad}");
        }
        let large = format!("{}h", u64::MAX);
        assert_eq!(parse_duration(&large), Err(UnitError::TooLarge(large)));
    }

    #[test]
    fn sizes() {
        assert_eq!(parse_size("64MiB"), Ok(64 << 20));
        assert_eq!(parse_size("4096"), Ok(4096));
        assert_eq!(show_size(1 << 20), "1MiB");
        assert_eq!(show_size(1500), "1500B");
        for (text, bytes) in
            [("64M", 64 << 20), ("64 mib", 64 << 20), ("64MB", 64_000_000), ("1.5GiB", 3 << 29)]
        {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for bad in ["", "MiB", "1,5GiB", "-1B", "64XB", "1GiB 1MiB"] {
            assert_eq!(parse_size(bad), Err(UnitError::Size(bad.to_owned())), "{bad}");
        }
        assert!(matches!(parse_size("99999999999TiB"), Err(UnitError::TooLarge(_))));
    }

    #[test]
    fn the_error_says_what_a_listen_address_is_missing() {
        for (text, why) in [
            ("127.0.0.1", "the port is missing"),
            ("::", "the port is missing"),
            ("[::1]", "the port is missing"),
            (":8008", "write 0.0.0.0:8008"),
            ("localhost:8008", "localhost is a name"),
            ("8008", "write IP:port"),
        ] {
            assert!(explain_listen_error(text).contains(why), "{}", explain_listen_error(text));
        }
    }

    #[test]
    fn modes() {
        assert_eq!(Mode::try_from("0660".to_owned()), Ok(Mode(0o660)));
        assert_eq!(Mode::try_from("640".to_owned()), Ok(Mode(0o640)));
        assert_eq!(String::from(Mode(0o60)), "0060");
        for bad in ["", "66", "0680", "1777", "06600", "rw-"] {
            assert!(Mode::try_from(bad.to_owned()).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn formatted_values_parse_to_the_same_value(micros in any::<u64>(), bytes in any::<u64>()) {
            let duration = Duration::from_micros(micros);
            prop_assert_eq!(parse_duration(&show_duration(duration)), Ok(duration));
            prop_assert_eq!(parse_size(&show_size(bytes)), Ok(bytes));
        }

        #[test]
        fn nothing_panics(text in ".{0,20}") {
            let _ = parse_duration(&text);
            let _ = parse_size(&text);
            let _ = Mode::try_from(text);
        }
    }
}
