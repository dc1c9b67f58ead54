//! The part of a WAL that an LTX file names.

/// The part of a WAL from which the pages of an LTX file came. All 0 if they came from elsewhere.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalSpan {
    /// Offset from the beginning of the WAL, in bytes; at most `i64::MAX`.
    pub offset: u64,
    /// Size in bytes; at most `i64::MAX`.
    pub size: u64,
    /// The first salt in the WAL's header.
    pub salt1: u32,
    /// The second salt in the WAL's header.
    pub salt2: u32,
}

impl WalSpan {
    /// Both salts, as the WAL's header has them.
    #[must_use]
    pub fn salts(&self) -> [u8; 8] {
        (u64::from(self.salt1) << 32 | u64::from(self.salt2)).to_be_bytes()
    }
}
