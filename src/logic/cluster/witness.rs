//! The witness that an operator has added to the cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Registration {
    /// A random number, by which the cluster recognises its record. Clusters may have the same name.
    pub id: u64,
    /// `host:port`.
    pub address: String,
    pub token: String,
}

/// Leaves the token out.
impl fmt::Debug for Registration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Registration({})", self.address)
    }
}
