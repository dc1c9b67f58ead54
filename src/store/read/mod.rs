//! Reads a whole database at one position while it is in use, and finds pages that the disk has
//! corrupted.

mod changes;
pub mod committed_pages;
mod image;
pub mod point;
pub mod reader;
pub mod scrub;
mod snapshot;

pub use changes::Reading;
pub use image::Image;
pub use scrub::Scrubbed;
pub use snapshot::Snapshot;
