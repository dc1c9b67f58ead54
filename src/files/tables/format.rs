//! The versions of the tree's format, and the largest file that each allows.

use crate::error::{FileError, Result};

/// A tree has the latest format that all members knew when it was made, until `litefs-py files upgrade`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    One = 1,
    /// It adds blocks, hard links and extended attributes.
    Two = 2,
    /// It adds patches, and says that all members know records.
    Three = 3,
}

impl Format {
    pub const fn file_bytes_max(self) -> u64 {
        match self {
            Self::One => 16 << 30,
            Self::Two | Self::Three => 256 << 30,
        }
    }

    pub fn check_size(self, size: u64) -> Result<()> {
        if size > self.file_bytes_max() {
            let why = format!(
                "an ordinary file has at most {} GiB; split it",
                self.file_bytes_max() >> 30
            );
            return Err(FileError::refused(libc::EFBIG, why));
        }
        Ok(())
    }
}
