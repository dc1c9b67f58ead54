//! What crates that parse no database have to know of SQLite's file format.

/// The first bytes of every database (SQLite file format, 1.3.1).
pub const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";
