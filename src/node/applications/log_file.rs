//! An application's log on a node of `litefs-py dev`, the local test cluster, which has no systemd journal. The
//! supervisor of that cluster writes the log, and the node reads it for `litefs-py app logs`.
//!
//! Each line begins with its Unix time in microseconds and a space. The times grow, so they also serve as cursors. A
//! full file replaces the previous one, which bounds the size of the log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, Read, Write};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::logs::{ANSWER_BYTES_MAX, DROPPED, LINE_BYTES_MAX};
use litefs_py_base::applications::{ApplicationLog, LogLine, LogRequest};

/// `litefs-py dev` names the directory of a node's applications in this variable. Each has a subdirectory there.
pub const DEV_APPLICATIONS_VARIABLE: &str = "LITEFS_PY_DEV_APPLICATIONS";

const FILE_BYTES_MAX: u64 = 1 << 20;

/// The two files of one application's log.
pub struct LogFile {
    current: PathBuf,
    previous: PathBuf,
}

impl LogFile {
    pub fn in_directory(directory: &Path) -> Self {
        Self { current: directory.join("log"), previous: directory.join("log.old") }
    }

    /// Appends the lines of `output` until it ends. This call blocks.
    pub fn record(&self, mut output: impl BufRead) {
        let mut time_us = 0;
        loop {
            let mut line = Vec::new();
            let read = output.by_ref().take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line);
            if !matches!(read, Ok(1..)) {
                return;
            }
            time_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros().max(time_us + 1);
            let text = String::from_utf8_lossy(&line);
            // On a full disk the line is lost, and the application goes on.
            let _ = self.append(&format!("{time_us} {}\n", text.trim_end()));
        }
    }

    fn append(&self, line: &str) -> io::Result<()> {
        let mut file = File::options().create(true).append(true).open(&self.current)?;
        file.write_all(line.as_bytes())?;
        if file.metadata()?.len() >= FILE_BYTES_MAX {
            fs::rename(&self.current, &self.previous)?;
        }
        Ok(())
    }

    /// Returns the lines after the request's cursor `after`, or else the last ones before its cursor `before`. This
    /// call blocks.
    pub(super) fn read(&self, request: &LogRequest) -> io::Result<ApplicationLog> {
        let mut log = ApplicationLog { cursor: request.after.clone(), ..ApplicationLog::default() };
        let mut all: BTreeMap<i64, String> = BTreeMap::new();
        // In this order, a file that is renamed meanwhile is read twice instead of never.
        for path in [&self.current, &self.previous] {
            let bytes = match fs::read(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                bytes => bytes?,
            };
            log.is_kept = true;
            all.extend(String::from_utf8_lossy(&bytes).split_inclusive('\n').filter_map(|line| {
                let (time_us, text) = line.strip_suffix('\n')?.split_once(' ')?;
                Some((time_us.parse().ok()?, text.to_owned()))
            }));
        }
        let time_of = |cursor: &Option<String>| cursor.as_ref()?.parse::<i64>().ok();
        let lines = if let Some(after_us) = time_of(&request.after) {
            let mut later = all.split_off(&after_us.saturating_add(1));
            // If the line of the cursor is gone, some after it may be gone too, and a marker says so.
            if all.is_empty()
                && let Some(gap_us) = later.keys().next().map(|first_us| first_us - 1)
                && gap_us > after_us
            {
                later.insert(gap_us, DROPPED.to_owned());
            }
            take_limited(later.into_iter(), request.lines)
        } else {
            let end_us = time_of(&request.before).unwrap_or(i64::MAX);
            take_limited(
                all.into_iter().rev().skip_while(|(time_us, _)| *time_us >= end_us),
                request.lines,
            )
        };
        log.first_cursor = lines.keys().next().map(i64::to_string);
        log.cursor = lines.keys().next_back().map(i64::to_string).or(log.cursor);
        log.lines = lines
            .into_iter()
            .map(|(time_us, text)| LogLine { time_ms: time_us / 1000, text })
            .collect();
        Ok(log)
    }
}

/// Takes lines until there are `count` of them, or until they fill an answer. The keys are their times.
fn take_limited(lines: impl Iterator<Item = (i64, String)>, count: usize) -> BTreeMap<i64, String> {
    let mut bytes = 0;
    let is_within_limit = |(_, text): &(i64, String)| {
        let has_room = bytes < ANSWER_BYTES_MAX;
        bytes += text.len();
        has_room
    };
    lines.take(count).take_while(is_within_limit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(log: &ApplicationLog) -> Vec<&str> {
        log.lines.iter().map(|line| line.text.as_str()).collect()
    }

    #[test]
    fn a_reader_gets_the_last_lines_and_then_each_new_one_once() {
        let directory = tempfile::tempdir().unwrap();
        let file = LogFile::in_directory(directory.path());
        let read = |after| file.read(&LogRequest { after, before: None, lines: 2 }).unwrap();
        assert!(!read(None).is_kept);
        file.record(&b"a\nb c\n\xff"[..]);
        let first = read(None);
        assert_eq!(texts(&first), ["b c", "\u{fffd}"]);
        assert_eq!(read(first.cursor.clone()).cursor, first.cursor);
        file.record(&b"d\ne\nf\n"[..]);
        let second = read(first.cursor);
        assert_eq!(texts(&second), ["d", "e"]);
        assert_eq!(texts(&read(second.cursor)), ["f"]);
        let back = |before| file.read(&LogRequest { after: None, before, lines: 2 }).unwrap();
        let earlier = back(second.first_cursor);
        assert_eq!(texts(&earlier), ["b c", "\u{fffd}"]);
        assert_eq!(texts(&back(earlier.first_cursor)), ["a"]);
    }

    #[test]
    fn a_long_log_loses_its_oldest_lines() {
        let directory = tempfile::tempdir().unwrap();
        let file = LogFile::in_directory(directory.path());
        file.record(("x".repeat(5 << 20) + "\nlast\n").as_bytes());
        let sizes = [&file.current, &file.previous].map(|path| path.metadata().unwrap().len());
        assert!(sizes.iter().sum::<u64>() < 3 << 20, "{sizes:?}");
        let read = |after| file.read(&LogRequest { after, before: None, lines: 1 }).unwrap();
        assert_eq!(texts(&read(None)), ["last"]);
        let missed = read(Some("1".to_owned()));
        assert_eq!(texts(&missed), [DROPPED]);
        assert!(texts(&read(missed.cursor))[0].starts_with('x'));
    }
}
