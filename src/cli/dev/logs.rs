//! The processes of a `dev` cluster, which write their output into files.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Failure, file_failure};
use litefs_py_supervision::{Child, Program};

/// How much of the end of a log is shown, in bytes and lines.
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 20;

/// Sends the output of a command to the end of a file. Returns the offset at which it begins.
pub fn log_to(path: &Path, command: &mut Command) -> io::Result<u64> {
    let log = File::options().create(true).append(true).open(path)?;
    let start_bytes = log.metadata()?.len();
    command.stdout(log.try_clone()?).stderr(log);
    Ok(start_bytes)
}

/// A node or a witness, with its part of a log.
pub struct LoggedChild {
    pub child: Child,
    log: PathBuf,
    start_bytes: u64,
}

impl LoggedChild {
    pub fn start(mut program: Program, log: PathBuf) -> Result<Self, Failure> {
        let start_bytes = log_to(&log, &mut program.command)
            .map_err(|error| file_failure("open", &log, &error))?;
        Ok(Self { child: program.start()?, log, start_bytes })
    }

    /// The end of what it has printed.
    pub fn tail(&self) -> String {
        let read = || {
            let mut file = File::open(&self.log)?;
            let end = file.metadata()?.len();
            file.seek(SeekFrom::Start(self.start_bytes.max(end.saturating_sub(TAIL_BYTES))))?;
            let mut bytes = Vec::new();
            file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let text = read().unwrap_or_else(|error: io::Error| format!("({error})"));
        let skipped = text.lines().count().saturating_sub(TAIL_LINES);
        text.lines().skip(skipped).flat_map(|line| ["  | ", line, "\n"]).collect()
    }
}
