//! The limits of an answer with an application's log, whether it comes from the journal or from a file.

/// The longest line of a log. A longer one is cut.
pub const LINE_BYTES_MAX: usize = 8 << 10;

/// An answer ends when its lines have this size together.
pub const ANSWER_BYTES_MAX: usize = 128 << 10;

/// The line that stands in for those that a reader has missed.
pub const DROPPED: &str =
    "[lines may be missing here, because the log has only room for its newest ones]";
