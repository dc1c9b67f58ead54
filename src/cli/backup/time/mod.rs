//! Reads the value of `--at`, which says to which state a restore, a rollback or a listing goes back.
//!
//! The value is the name of a restore point, `entry:NUMBER` for an entry of the Raft log, or a time in one of the forms
//! that people write ([`HELP`]). Each is resolved to milliseconds since 1970, the unit of all `ms` values here. Names
//! and entries are looked up in the backup, and so also decide which of its targets (buckets or directories) is read.
//!
//! The entry points differ in who opens the backup:
//!
//! - [`open_and_resolve_at`] opens the target that has the state.
//! - [`resolve_at`] uses a target that the caller has opened, and takes no `entry:NUMBER`.
//! - [`resolve_at_for_node`] opens a target only if the text needs one.
//!
//! A wrong guess would restore the wrong data. So the commands print how they have understood a time. A date without a
//! zone could be UTC or local time, so the user is asked which, and without a terminal it is refused.

mod grammar;

use std::io::IsTerminal;

use jiff::tz::Offset;

use super::source::SourceArgs;
use crate::output::{eprint_line, print, utc};
use crate::target::NodeArgs;
use crate::{Exit, Failure};
use litefs_py_backup::Moment;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::date::format_with_offset;
use litefs_py_base::engine::PointName;
use litefs_py_restore::Source;

use grammar::{ParsedTime, Zone, parse};

/// A time may come from the clock of another machine, which may be ahead by this much.
const CLOCK_SKEW_MS: i64 = 10_000;

/// The help text of `--at`.
pub const HELP: &str = "Use the state at this time: '10 minutes ago', 1h, 22:30, '2026-11-29 22:30 +01:00', @SECONDS, or \
    the output of date, the name of a restore point, or entry:NUMBER as a restore prints it. A time alone is local time. A date needs a zone, unless local \
    time is UTC";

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
pub fn resolve_at(text: &str, source: &Source, output: OutputFormat) -> Result<i64, Failure> {
    let Some(state) = source.catalog.named(text.trim()) else { return read_time(text, output) };
    if output == OutputFormat::Text {
        print(&format!(
            "--at {text:?} is the restore point of {}\n",
            format_both_zones(state.time_ms, &Zone::local())
        ))?;
    }
    // The cluster had the named state from `time_ms` to `until_ms`, and each time in that range restores it. The end is
    // the time by which `SourceArgs::open_for_time` recognizes such a state.
    Ok(state.until_ms)
}

/// Opens the backup for the value of `--at`. Returns the target that has the named state, and the state's time there.
/// Without a value, it returns the first readable target and `None`, which means the newest state.
pub fn open_and_resolve_at(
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
    // An entry: find a target that has a `Moment`, one of the states that it records continually, at exactly that entry.
    // The closure leaves its time in `time_ms`.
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
    let at_ms = resolve_at(text, &source, output)?;
    if source.catalog.named(text.trim()).is_some() {
        return Ok((source, at_ms));
    }
    // A time: prefer a target that has recorded a state at exactly that time, because the user has probably copied it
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

/// Like [`open_and_resolve_at`], for a command that also works without a backup. It opens one only for a name or an entry.
pub fn resolve_at_for_node(text: &str, node: &NodeArgs) -> Result<i64, Failure> {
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
    // For a date without a zone, `ms` is its reading as UTC, and `local_ms` its reading as local time.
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
    format_with_offset(ms, zone.offset_at(ms))
}

/// Formats a time in UTC, followed by the local time if that differs.
fn format_both_zones(ms: i64, zone: &Zone) -> String {
    if zone.offset_at(ms) == Offset::UTC {
        utc(ms)
    } else {
        format!("{} ({})", utc(ms), format_local(ms, zone))
    }
}
