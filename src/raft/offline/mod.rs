//! Work on the Raft directory of a node that does not run, for commands of the operator.

pub mod founding;
pub mod survivor;
