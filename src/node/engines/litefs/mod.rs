//! LiteFS as the engine: the node starts and watches a LiteFS, and gives the cluster's lease to one of them.

mod engine;
mod import;
mod run;

pub use run::{build, run};
