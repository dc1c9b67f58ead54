//! What the API reports with either engine: events, incidents, restores and the findings of `doctor`.

pub use super::report::doctor::*;
pub use super::report::events::*;
pub use super::report::incident::*;
pub use super::report::nodes::*;
pub use super::report::restore::*;
