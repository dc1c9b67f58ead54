//! Reads a whole database at one position while it is in use, and finds pages that the disk has
//! corrupted.

mod changes;
mod image;
mod page_check;
mod read_marks;
pub mod reader;
mod scrub;
mod snapshot;

pub use changes::Reading;
pub use image::Image;
pub use scrub::Scrubbed;
pub use snapshot::Snapshot;
