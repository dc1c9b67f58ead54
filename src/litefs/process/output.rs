//! Passes on to the operator what the LiteFS child process reports: its output, and the meaning of its exit code.
//!
//! The supervisor runs [`log_output`] for stdout and stderr, which copies each line into the daemon's log. LiteFS reports
//! events only as text, so their severity, and the name of a database that it cannot open, are recognised by their words.

use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};

use super::watchdog::EXIT_DAEMON_SILENT;
use crate::node::Litefs;

/// Longer lines are split.
const LINE_BYTES_MAX: usize = 8 << 10;

/// Copies the output of LiteFS into the daemon's log, line by line. Remembers a database that
/// LiteFS cannot open.
pub async fn log_output(output: impl AsyncRead + Unpin, litefs: Option<Arc<Litefs>>) {
    let log = |line: &[u8]| {
        let line = String::from_utf8_lossy(line);
        if let Some(litefs) = &litefs
            && let Some(database) = unopenable_database(&line)
        {
            *litefs.process.unopenable.lock() = Some(database);
        }
        log_line(line.trim_end());
    };
    let mut output = BufReader::with_capacity(LINE_BYTES_MAX, output);
    let mut line = Vec::new();
    loop {
        let Ok(buffer) = output.fill_buf().await else { return };
        if buffer.is_empty() {
            log(&line);
            return;
        }
        let end = buffer.iter().position(|byte| *byte == b'\n');
        let taken = end.map_or(buffer.len(), |end| end + 1);
        line.extend_from_slice(buffer.get(..end.unwrap_or(taken)).unwrap_or_default());
        output.consume(taken);
        if end.is_some() || line.len() >= LINE_BYTES_MAX {
            log(&line);
            line.clear();
        }
    }
}

/// Extracts the name of a database that LiteFS could not open. Returns `None` for any other line.
fn unopenable_database(line: &str) -> Option<String> {
    let (_, rest) = line.split_once("cannot open store: open databases: open database(\"")?;
    rest.split_once("\")").map(|(name, _)| name.to_owned())
}

/// How much a line of LiteFS matters to an operator.
#[derive(Debug, PartialEq, Eq)]
enum Severity {
    /// LiteFS repeats such lines while there is no primary.
    Noise,
    Ordinary,
    /// LiteFS overwrites data, or cannot continue.
    Serious,
}

impl Severity {
    fn from_line(line: &str) -> Self {
        let noise =
            ["cannot release consul key", "cannot acquire lease or find primary", "no primary"];
        let serious =
            ["removing other ltx files", "exceeds primary", "checksum is mismatched", "ERROR"];
        if noise.iter().any(|sign| line.contains(sign)) {
            Self::Noise
        } else if serious.iter().any(|sign| line.contains(sign)) {
            Self::Serious
        } else {
            Self::Ordinary
        }
    }
}

fn log_line(line: &str) {
    if line.is_empty() {
        return;
    }
    match Severity::from_line(line) {
        Severity::Noise => tracing::debug!(target: "litefs", "{line}"),
        Severity::Ordinary => tracing::info!(target: "litefs", "{line}"),
        Severity::Serious => tracing::warn!(target: "litefs", "{line}"),
    }
}

/// Explains an exit code of LiteFS to users.
pub fn explain_exit_code(code: i32) -> String {
    match code {
        0 => "it stopped normally".to_owned(),
        1 => "it failed; see its last log lines for the error".to_owned(),
        2 => "it rejects its configuration; its last log lines say why".to_owned(),
        99 => {
            "a transaction that SQLite had committed could not be applied, so LiteFS gave up; its \
               databases are compared with the primary's before it continues"
                .to_owned()
        }
        EXIT_DAEMON_SILENT => {
            "its guard ended it, because this daemon was paused or hung".to_owned()
        }
        code if code > 128 => format!("signal {} ended it", code - 128),
        code => format!("exit code {code}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_an_unopenable_database_is_parsed() {
        let said = "ERROR: cannot open store: open databases: open database(\"a b.db\"): recover ltx: \
                    database checksum 8 on TXID 6 does not match LTX post-apply checksum 9";
        assert_eq!(unopenable_database(said).as_deref(), Some("a b.db"));
        assert_eq!(unopenable_database("ERROR: cannot open store: else"), None);
    }

    #[test]
    fn a_missing_primary_is_noise_even_as_an_error() {
        assert_eq!(Severity::from_line("ERROR: no primary"), Severity::Noise);
        assert_eq!(Severity::from_line("ERROR: cannot open store"), Severity::Serious);
        assert_eq!(Severity::from_line("primary lease acquired"), Severity::Ordinary);
    }

    #[test]
    fn exit_codes_are_explained() {
        assert!(explain_exit_code(99).contains("could not be applied"));
        assert!(explain_exit_code(137).contains("signal 9"));
        assert!(explain_exit_code(2).contains("configuration"));
        assert!(explain_exit_code(EXIT_DAEMON_SILENT).contains("paused"));
    }
}
