//! The name of a file with a large transaction.

use std::fmt;

use litefs_py_base::hex;
use litefs_py_logic::cluster::{Command, Payload};

/// Identifies a staged file by the hash and the length of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StagedName {
    pub sha256: [u8; 32],
    /// The length in bytes.
    pub len: u64,
}

impl StagedName {
    /// The file that a command names, or `None` if the command has its whole payload inline.
    pub fn from_command(command: &Command) -> Option<Self> {
        match command.commit()?.payload {
            Payload::Staged { sha256, len } => Some(Self { sha256, len }),
            Payload::Inline(_) => None,
        }
    }
}

impl fmt::Display for StagedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.sha256))
    }
}
