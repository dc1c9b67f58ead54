//! What both replication engines, the embedded one and LiteFS, report to the API and the command line.

pub use super::JournalMode;
pub use super::boxed_future::BoxedFuture;
pub use super::report::actions::*;
pub use super::report::backup::*;
pub use super::report::check::*;
pub use super::report::database::*;
pub use super::report::metrics::*;
pub use super::report::problem::*;
pub use super::report::safety::*;
pub use super::report::status::*;
