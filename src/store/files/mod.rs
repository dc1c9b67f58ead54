//! The files in the directory of one database, and the helpers that read and write them. Nothing here knows about
//! replication or [`Database`](crate::Database).
//!
//! - [`open_files::OpenFiles`] holds the open database file, its WAL, its wal-index ([`shm::Shm`]) and the file that
//!   carries state over a restart of the daemon ([`restart_file::RestartFile`]).
//! - [`wal_writer::WalWriter`] appends frames, and [`shown_frames::ShownFrames`] makes them appear in the database
//!   file.
//! - [`overlay::Overlay`] keeps uncommitted writes beside a file.
//! - [`page_file::PageFile`] is a snapshot that another node has sent.

pub mod bytes;
pub mod open_files;
pub mod overlay;
pub mod page_file;
pub mod restart_file;
pub mod shm;
pub mod shown_frames;
pub mod wal_writer;
