//! The two replication engines, the embedded one and LiteFS, and what both report to the API and the command line.

use std::pin::Pin;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use super::JournalMode;
pub use super::report::actions::*;
pub use super::report::backup::*;
pub use super::report::database::*;
pub use super::report::metrics::*;
pub use super::report::problem::*;
pub use super::report::safety::*;
pub use super::report::status::*;

/// The replication engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    /// The built-in engine, which runs Raft and FUSE in one process.
    #[default]
    Embedded,
    /// The daemon runs LiteFS, which replicates asynchronously.
    Litefs,
}

impl std::fmt::Display for EngineKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Embedded => "embedded",
            Self::Litefs => "litefs",
        })
    }
}

/// A boxed future, because a trait object cannot have `async` methods.
pub type BoxedFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
