//! Copies the output of LiteFS into the daemon's log.

use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};

use crate::node::Litefs;

/// Longer lines are split.
const LINE_BYTES_MAX: usize = 8 << 10;

/// Copies the output of LiteFS into the daemon's log, line by line. Remembers a database that
/// LiteFS cannot open.
pub async fn log_output(output: impl AsyncRead + Unpin, litefs: Option<Arc<Litefs>>) {
    let log = |line: &[u8]| {
        let line = hide_token(&String::from_utf8_lossy(line));
        if let (Some(database), Some(litefs)) = (cannot_open(&line), &litefs) {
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

fn log_line(line: &str) {
    if line.is_empty() {
        return;
    }
    // These lines mean that LiteFS overwrites data, or cannot continue.
    let serious =
        ["removing other ltx files", "exceeds primary", "checksum is mismatched", "ERROR"];
    // LiteFS repeats these lines while there is no primary.
    let usual = ["cannot release consul key", "cannot acquire lease or find primary", "no primary"];
    if usual.iter().any(|sign| line.contains(sign)) {
        tracing::debug!(target: "litefs", "{line}");
    } else if serious.iter().any(|sign| line.contains(sign)) {
        tracing::warn!(target: "litefs", "{line}");
    } else {
        tracing::info!(target: "litefs", "{line}");
    }
}

/// Hides the token in the URL of the Consul server, which LiteFS prints (authenticated-access).
fn hide_token(line: &str) -> String {
    let hidden = line.split_once("http://litefs:").and_then(|(before, rest)| {
        let (_, after) = rest.split_once('@')?;
        Some(format!("{before}http://…@{after}"))
    });
    hidden.unwrap_or_else(|| line.to_owned())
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
    fn the_token_is_not_logged() {
        let line = "initializing consul: url=http://litefs:secret@127.0.0.1:1 hostname=n1";
        assert_eq!(hide_token(line), "initializing consul: url=http://…@127.0.0.1:1 hostname=n1");
        assert_eq!(hide_token("else"), "else");
    }
}
