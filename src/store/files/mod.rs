//! The files of one database, and the helpers that read and write them. Nothing here knows
//! [`Database`].
//!
//! [`Database`]: crate::Database

pub mod bytes;
pub mod left_wal;
pub mod open_files;
pub mod overlay;
pub mod page_file;
pub mod periodic_sync;
pub mod restart_file;
pub mod shm;
pub mod shown_frames;
pub mod wal_writer;
