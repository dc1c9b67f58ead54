//! Copies the output of LiteFS into the daemon's log.
//!
//! LiteFS reports these events only as text, so this module recognises them by their words.

use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};

use crate::node::Litefs;

/// Longer lines are split.
const LINE_BYTES_MAX: usize = 8 << 10;

/// Copies the output of LiteFS into the daemon's log, line by line. Remembers a database that
/// LiteFS cannot open.
pub async fn log_output(output: impl AsyncRead + Unpin, litefs: Option<Arc<Litefs>>) {
    let log = |line: &[u8]| {
        let line = String::from_utf8_lossy(line);
        if let Some(litefs) = &litefs
            && let Some(database) = cannot_open(&line)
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

/// The database that LiteFS could not open, from its error message.
fn cannot_open(line: &str) -> Option<String> {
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
    fn of(line: &str) -> Self {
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
    match Severity::of(line) {
        Severity::Noise => tracing::debug!(target: "litefs", "{line}"),
        Severity::Ordinary => tracing::info!(target: "litefs", "{line}"),
        Severity::Serious => tracing::warn!(target: "litefs", "{line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_an_unopenable_database_is_parsed() {
        let said = "ERROR: cannot open store: open databases: open database(\"a b.db\"): recover ltx: \
                    database checksum 8 on TXID 6 does not match LTX post-apply checksum 9";
        assert_eq!(cannot_open(said).as_deref(), Some("a b.db"));
        assert_eq!(cannot_open("ERROR: cannot open store: else"), None);
    }

    #[test]
    fn a_missing_primary_is_noise_even_as_an_error() {
        assert_eq!(Severity::of("ERROR: no primary"), Severity::Noise);
        assert_eq!(Severity::of("ERROR: cannot open store"), Severity::Serious);
        assert_eq!(Severity::of("primary lease acquired"), Severity::Ordinary);
    }
}
