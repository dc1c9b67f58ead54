//! Works on SQLite files by their paths, without a [`Database`](crate::Database): files to import, the directories of
//! stopped nodes, and databases as a program sees them on the mount.
//!
//! - [`sqlite_file::SqliteFile`] reads a database with its WAL, without SQLite.
//! - [`sqlite_check`] lets SQLite check a file, or roll back its hot journal.
//! - [`replace`] and [`page_writer::PageWriter`] overwrite a database in an ordinary transaction, whole or by pages.
//! - [`bare`] removes empty databases from the mount point before it is mounted.

pub mod bare;
pub mod error;
pub mod page_writer;
pub mod replace;
pub mod sqlite_check;
pub mod sqlite_file;
