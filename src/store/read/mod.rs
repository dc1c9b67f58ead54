//! Reads a whole database in one consistent state while it is in use, and finds pages that the disk has corrupted.
//!
//! [`reader::ReadContext`] begins a read transaction ([`point::ReadPoint`]) and wraps it for its purpose: an [`Image`] is
//! an SQLite file, a [`Snapshot`] is an LTX file, and an `IncrementalRead` gives single pages. [`scrub::Scrubber`]
//! compares the pages with their checksums.

mod begin;
mod image;
mod incremental;
pub mod point;
pub mod reader;
pub mod scrub;
mod snapshot;

pub use image::Image;
pub use incremental::IncrementalRead;
pub use scrub::ScrubFindings;
pub use snapshot::Snapshot;
