//! The cluster's certificate authority (CA), which is part of the replicated state.
//!
//! Every node has it, so that any leader can admit nodes and renew certificates. Each step of a rotation is an entry of
//! the log, so a rotation continues after a failover. At every step, each node trusts the certificates of all others:
//!
//! 1. The new CA is trusted beside the old one, which still signs ([`Rotation::Spreading`]).
//! 2. Once every member trusts the new CA, it signs ([`Rotation::Renewing`]).
//! 3. Once every member has a certificate from the new CA, the old one is no longer trusted.

use serde::{Deserialize, Serialize};

/// A CA's certificate and its key, both PEM.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RootCertificate {
    pub certificate_pem: String,
    pub key_pem: String,
}

/// Omits the key, so that it is never logged.
impl std::fmt::Debug for RootCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Root")
            .field("certificate_pem", &self.certificate_pem)
            .finish_non_exhaustive()
    }
}

/// A rotation that is under way.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Rotation {
    /// `next` will sign as soon as every member trusts it.
    Spreading { next: RootCertificate },
    /// The new CA signs, and the certificate of the previous CA is still trusted.
    Renewing { old_pem: String },
}

/// The CA that signs, and any other CA that is trusted during a rotation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Authority {
    pub signs: RootCertificate,
    pub rotation: Option<Rotation>,
}

impl Authority {
    /// The certificates to trust, as concatenated PEM. The signing CA comes first.
    #[must_use]
    pub fn trusted_pem(&self) -> String {
        let also = match &self.rotation {
            None => "",
            Some(Rotation::Spreading { next }) => &next.certificate_pem,
            Some(Rotation::Renewing { old_pem }) => old_pem,
        };
        format!("{}{also}", self.signs.certificate_pem)
    }
}
