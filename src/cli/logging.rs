//! Sets up the log of the long-running commands: its level, and whether it goes to the journal or to standard error.

use std::os::unix::fs::MetadataExt;
use std::sync::OnceLock;

use tracing_subscriber::Registry;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

use super::{Exit, Failure};
use litefs_py_config::{LogFormat, LogLevel, LogSettings};

/// The handle through which [`set_level`] replaces the filter of the running log.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Starts the log.
pub fn init(settings: &LogSettings) -> Result<(), Failure> {
    init_as("litefs-py", settings)
}

/// Starts a log whose lines have this identifier in the journal. The unit's `SyslogIdentifier` does not apply to them.
pub fn init_as(identifier: &str, settings: &LogSettings) -> Result<(), Failure> {
    let (filter, handle) = reload::Layer::new(targets(settings.level));
    let registry = tracing_subscriber::registry().with(filter);
    let _ = FILTER.set(handle);
    // Write errors are not reported, because reporting them to a closed terminal would panic.
    let text = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .log_internal_errors(false);
    let journal = match settings.format {
        LogFormat::Auto if stderr_is_the_journal() => tracing_journald::layer().ok(),
        _ => None,
    };
    let begun = match (journal, settings.format) {
        (Some(journal), _) => {
            registry.with(journal.with_syslog_identifier(identifier.to_owned())).try_init()
        }
        (None, LogFormat::Json) => registry.with(text.json()).try_init(),
        (None, _) => registry.with(text).try_init(),
    };
    begun.map_err(|error| Failure::new(Exit::Software, format!("cannot start the log: {error}")))
}

/// Starts a log of bare messages, for a reader that adds the times, as the journal does.
pub fn init_plain(level: LogLevel) -> Result<(), Failure> {
    let text = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false);
    let text = text.log_internal_errors(false).without_time().with_level(false).with_target(false);
    let begun = tracing_subscriber::registry().with(targets(level)).with(text).try_init();
    begun.map_err(|error| Failure::new(Exit::Software, format!("cannot start the log: {error}")))
}

/// Changes the level of a running log.
pub fn set_level(level: LogLevel) {
    // This fails only if there is no log.
    let _ = FILTER.get().map(|filter| filter.reload(targets(level)));
}

/// Returns the filter for a level.
///
/// Up to `info`, most messages of openraft are left out, because the node itself logs what matters to an operator.
/// openraft logs each of its steps, and warns ten times a second of a node that is away. It also warns of each proposal
/// whose answer nobody waits for. That is normal here: a writer learns the outcome only from the applied log, so that
/// it is never told of a failure and then committed.
fn targets(level: LogLevel) -> Targets {
    let level = match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    let quiet = level <= LevelFilter::INFO;
    let others = if quiet { LevelFilter::ERROR.min(level) } else { level };
    // openraft logs an error for each message that another node sends while this one stops, and for an entry that its
    // worker still applies then. The worker also hands each failure to the core, and the node reports why that has
    // ended.
    let stopping = if quiet { LevelFilter::OFF } else { level };
    Targets::new()
        .with_default(level)
        .with_target("openraft", others)
        .with_target("openraft::raft::raft_inner", stopping)
        .with_target("openraft::core::sm::worker", stopping)
}

/// Returns whether standard error is connected to the journal. `$JOURNAL_STREAM` holds the device and the inode of that
/// connection (systemd.exec(5)). They are compared, because processes with another standard error inherit the variable
/// too.
pub fn stderr_is_the_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    let Ok(file) = std::fs::metadata("/proc/self/fd/2") else { return false };
    stream == format!("{}:{}", file.dev(), file.ino())
}
