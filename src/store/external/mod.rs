//! SQLite databases that no node serves: files to import, directories of stopped nodes, leftovers in the mount point.

pub mod bare;
pub mod committed_frames;
pub mod error;
pub mod page_writer;
pub mod replace;
pub mod sqlite_check;
pub mod sqlite_file;
pub mod stamp;
