//! Why a node with another engine than its cluster's stops.

use litefs_py_config::EngineKind;

/// The error with which a node stops if its engine is not that of its cluster.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "this node belongs to a cluster with the engine {cluster}, and its configuration says engine: {own}; its data are \
     kept. Set engine: {cluster}, and start it again. litefs-py convert changes the engine of a whole cluster"
)]
pub struct OtherEngine {
    pub(super) cluster: EngineKind,
    pub(super) own: EngineKind,
}
