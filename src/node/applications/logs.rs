//! Reads an application's log for `litefs-py app logs` and the web page.
//!
//! Each machine has its own log, so [`read_log`] asks the node on the machine in question. That node runs journalctl(1)
//! for the systemd units of the application and of its guard, the process that supervises it. A node of `litefs-py dev`
//! has no journal, and reads a [`LogFile`] instead. Clients page through a log with cursors, in either direction.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::log_file::{DEV_APPLICATIONS_VARIABLE, LogFile};
use super::messages::unavailable;
use litefs_py_base::NodeId;
use litefs_py_base::applications::{
    ApplicationError, ApplicationLog, GUARDS_DIRECTORY, LOG_UNITS_FILE, LogLine, LogRequest,
    is_valid_name,
};
use litefs_py_members::Peers;
use litefs_py_mesh::{Call, calls};

/// How long journalctl may take.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest line of a log. A longer one is cut.
pub const LINE_BYTES_MAX: usize = 8 << 10;

/// An answer ends when its lines have this size together.
pub const ANSWER_BYTES_MAX: usize = 128 << 10;

/// The line that is shown in place of lines that the log has deleted before the client could read them.
pub const DROPPED: &str =
    "[lines may be missing here, because the log has only room for its newest ones]";

/// How much longer than its journalctl another node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

type Result<T> = std::result::Result<T, ApplicationError>;

calls! {
    /// Asks a node for lines of an application's log on its machine.
    pub LogCall = 91: Json<NamedLogRequest> => Json<Result<ApplicationLog>>;
}

/// A request for lines of the log of the application `name`.
#[derive(Serialize, Deserialize)]
pub struct NamedLogRequest {
    pub name: String,
    pub request: LogRequest,
}

impl NamedLogRequest {
    pub async fn answer(&self) -> Result<ApplicationLog> {
        read_local(&self.name, &self.request).await
    }
}

/// Reads the log of an application on a member's machine.
pub async fn read_log(
    peers: &Peers,
    node: NodeId,
    request: NamedLogRequest,
) -> Result<ApplicationLog> {
    if node == peers.own_id() {
        return request.answer().await;
    }
    let timeout = READ_TIMEOUT + ANSWER_TIMEOUT;
    LogCall::call(peers, node, &request, timeout).await.map_err(|error| unavailable(&error))?
}

/// One entry in the JSON format of journalctl(1).
#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "__CURSOR")]
    cursor: String,
    #[serde(rename = "__REALTIME_TIMESTAMP")]
    time_us: String,
    #[serde(rename = "MESSAGE")]
    message: Option<FieldValue>,
    /// If a unit exceeds journald's rate limit, journald writes an entry with the number of dropped lines in this
    /// field. It does so before the unit's next line, and `--unit` includes that entry.
    #[serde(rename = "N_DROPPED")]
    dropped_count: Option<FieldValue>,
}

/// The value of a field of the journal. One with control characters, or that is not UTF-8, is an array of bytes.
#[derive(Deserialize)]
#[serde(untagged)]
enum FieldValue {
    Text(String),
    Bytes(Vec<u8>),
    /// An entry that has a field twice has a list of its values.
    Several(Vec<Self>),
}

impl FieldValue {
    fn text(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Self::Several(all) => all.iter().map(Self::text).collect::<Vec<_>>().join(" "),
        }
    }
}

impl Entry {
    fn line(&self) -> LogLine {
        let mut text = match &self.dropped_count {
            Some(count) => format!(
                "[{} lines are missing here, because they exceeded the journal's rate limit]",
                count.text()
            ),
            None => self.message.as_ref().map_or_default(FieldValue::text),
        };
        if text.len() > LINE_BYTES_MAX {
            text.truncate(text.floor_char_boundary(LINE_BYTES_MAX));
            text.push_str(" [cut]");
        }
        LogLine { time_ms: self.time_us.parse().unwrap_or(0_i64) / 1000, text }
    }
}

/// Reads the application's log on this machine.
async fn read_local(name: &str, request: &LogRequest) -> Result<ApplicationLog> {
    if !is_valid_name(name) {
        return Err(ApplicationError::Unknown(name.to_owned()));
    }
    if let Some(log) = read_dev_file(name, request).await? {
        return Ok(log);
    }
    read_journal(name, request).await
}

/// Returns `None` unless this is a node of `litefs-py dev` that has a log of the application.
async fn read_dev_file(name: &str, request: &LogRequest) -> Result<Option<ApplicationLog>> {
    let Some(directory) = std::env::var_os(DEV_APPLICATIONS_VARIABLE) else { return Ok(None) };
    let file = LogFile::in_directory(&Path::new(&directory).join(name));
    let request = request.clone();
    let joined = tokio::task::spawn_blocking(move || file.read(&request)).await;
    let read = joined.unwrap_or_else(|error| Err(error.into()));
    let log = read.map_err(|error| unavailable(&format!("cannot read the log: {error}")))?;
    let exists = log.is_kept;
    Ok(exists.then_some(log))
}

/// The names of the application's units come from a file that only root can write, so a client of the API cannot choose
/// whose journal it reads.
async fn read_journal(name: &str, request: &LogRequest) -> Result<ApplicationLog> {
    let units_file = Path::new(GUARDS_DIRECTORY).join(name).join(LOG_UNITS_FILE);
    let units = tokio::fs::read_to_string(units_file).await.unwrap_or_default();
    if units.is_empty() {
        return Ok(ApplicationLog::default());
    }
    let mut command = Command::new("journalctl");
    command.args(["--output=json", "--output-fields=MESSAGE,N_DROPPED", "--all"]);
    command.args(units.lines().map(|unit| format!("--unit={unit}")));
    // The output begins with the cursor's own entry, unless the journal has deleted that.
    command.args(start_of(request).map(|cursor| format!("--cursor={cursor}")));
    let is_backwards = is_backwards(request);
    command.args(is_backwards.then_some("--reverse"));
    let failed =
        |why: &dyn std::fmt::Display| unavailable(&format!("cannot run journalctl: {why}"));
    let log = timeout(READ_TIMEOUT, collect(command, request)).await;
    let mut log = log.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
    if is_backwards {
        // The answer has its oldest line first, with `first_cursor` at that line and `cursor` at the newest.
        log.lines.reverse();
        std::mem::swap(&mut log.first_cursor, &mut log.cursor);
    }
    Ok(log)
}

/// The cursor at which reading begins, if the request has one.
fn start_of(request: &LogRequest) -> Option<&String> {
    request.before.as_ref().or(request.after.as_ref())
}

/// Whether the journal is read from newer to older entries. It is for the lines `before` a cursor. It is also for a
/// request without a cursor, which wants the last lines, so that an answer which is too large lacks the oldest ones.
fn is_backwards(request: &LogRequest) -> bool {
    request.before.is_some() || request.after.is_none()
}

/// Runs journalctl, and collects its entries in the order of its output, until the answer is full.
async fn collect(mut command: Command, request: &LogRequest) -> std::io::Result<ApplicationLog> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    // The child must not send messages to systemd in the daemon's name.
    let mut child = command.env_remove("NOTIFY_SOCKET").kill_on_drop(true).spawn()?;
    let output = child.stdout.take().ok_or(std::io::ErrorKind::BrokenPipe)?;
    // Without new lines, the client keeps the cursor that it has.
    let mut log = ApplicationLog {
        cursor: request.after.clone(),
        is_kept: true,
        ..ApplicationLog::default()
    };
    let mut entries = BufReader::new(output).lines();
    let mut bytes = 0;
    let mut start_cursor = start_of(request);
    while let Some(entry) = entries.next_line().await? {
        let Ok(entry) = serde_json::from_str::<Entry>(&entry) else { continue };
        let line = entry.line();
        // Only the first entry is compared with the cursor at which reading began.
        match start_cursor.take() {
            // The client has this line already.
            Some(cursor) if *cursor == entry.cursor => continue,
            // The journal has deleted the cursor's entry, and perhaps later ones that the client has not seen.
            Some(_) if !is_backwards(request) => {
                log.lines.push(LogLine { time_ms: line.time_ms, text: DROPPED.to_owned() });
            }
            _ => {}
        }
        bytes += line.text.len();
        log.lines.push(line);
        log.first_cursor.get_or_insert_with(|| entry.cursor.clone());
        log.cursor = Some(entry.cursor);
        if log.lines.len() >= request.lines || bytes >= ANSWER_BYTES_MAX {
            return Ok(log);
        }
    }
    let status = child.wait().await?;
    if status.success() { Ok(log) } else { Err(std::io::Error::other(status.to_string())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_text_or_bytes_or_missing() {
        for (message, text) in [
            (r#""up""#, "up"),
            ("[27,255,104]", "\x1b\u{fffd}h"),
            (r#"["a",[98]]"#, "a b"),
            ("null", ""),
        ] {
            let entry =
                format!(r#"{{"__CURSOR":"c","__REALTIME_TIMESTAMP":"2500","MESSAGE":{message}}}"#);
            let line = serde_json::from_str::<Entry>(&entry).unwrap().line();
            assert_eq!(line, LogLine { time_ms: 2, text: text.to_owned() });
        }
    }
}
