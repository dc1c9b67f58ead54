//! The identity of a node: certificates of the cluster's CA, the names in them, and the tokens that new
//! nodes join with.

pub mod ca;
pub mod names;
pub mod token;
