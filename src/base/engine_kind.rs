//! The two replication engines.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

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
