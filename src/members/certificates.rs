//! This node's TLS certificate, and the CAs that it trusts.
//!
//! They are read at the start from the files that the configuration names. They change while the node runs, when the
//! leader renews the certificate or rotates the cluster's CA. The *mesh*, the set of TLS connections between the nodes,
//! then uses the new ones at once, and their files are rewritten. The CA's key is normally part of the replicated
//! state, so each node has it.
//!
//! # Interim certificates
//! A node needs a valid certificate to connect to the leader, which renews certificates. So a node that was off until
//! its certificate expired could never ask for a new one, and a cluster that was off could not even elect a leader.
//! Such a node therefore signs an *interim* certificate for itself, with the CA's key from its replicated state
//! ([`Certificates::update_interim_certificate`]).
//!
//! The interim certificate stays in memory, and only what the leader signs is written to the files. Otherwise a clock
//! that was once far ahead would decide how long the node's certificate lasts.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use litefs_py_base::clock::unix_ms;
use litefs_py_config::{Config, TlsSettings};
use litefs_py_logic::cluster::RootCertificate;
use litefs_py_mesh::{
    Ca, Identity, Mesh, MeshError, ca_sha256, certificate_dates, is_signed_by, new_key_and_request,
    write_private, write_public,
};
use litefs_py_store::off_worker;

/// What a node reports to the leader about its certificates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport {
    /// The SHA-256 of each CA certificate that it trusts.
    pub trusted: Vec<[u8; 32]>,
    /// The SHA-256 of the CA that signed its own certificate, if that is a trusted one.
    pub signed_by: Option<[u8; 32]>,
    /// The node's clock, in milliseconds since 1970.
    pub unix_ms: u64,
}

/// The certificate, key and trusted CAs of this node.
pub struct Certificates {
    settings: TlsSettings,
    /// The names of this node and of its cluster, which its certificate has to contain.
    name: String,
    cluster: String,
    current: Mutex<Credentials>,
    /// The last certificate whose signature was verified, and the CA that has signed it, both as PEM.
    verified: Mutex<Option<[String; 2]>>,
}

/// The credentials in use.
#[derive(Clone)]
struct Credentials {
    /// The certificate and key from the files. They stay here even while the mesh presents an interim certificate.
    identity: Identity,
    /// The certificates of all trusted CAs. There are two during a rotation.
    ca_pem: String,
    interim: Interim,
}

/// Whether the node presents an interim certificate, which it has signed itself in place of its expired one.
#[derive(Clone)]
enum Interim {
    Unused,
    /// The node presents one, which is valid in this time.
    Presented(Range<SystemTime>),
    /// The node cannot sign one, and has logged why.
    Impossible,
}

impl Certificates {
    /// Reads the files that the configuration names.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn read(config: &Config) -> Result<Self, TlsFileError> {
        let settings = config.mesh.tls.clone();
        let identity = Identity { chain_pem: read(&settings.cert)?, key_pem: read(&settings.key)? };
        let ca_pem = read(&settings.ca)?;
        let current = Mutex::new(Credentials { identity, ca_pem, interim: Interim::Unused });
        let name = config.node.name.clone();
        let cluster = config.cluster.clone();
        Ok(Self { settings, name, cluster, current, verified: Mutex::default() })
    }

    fn current(&self) -> Credentials {
        self.current.lock().clone()
    }

    pub fn identity(&self) -> Identity {
        self.current().identity
    }

    pub fn ca_pem(&self) -> String {
        self.current().ca_pem
    }

    /// How long a newly signed certificate is valid.
    pub fn validity(&self) -> Duration {
        self.settings.validity
    }

    /// The CA's certificate and key as PEM, or `None` if the configuration names no key.
    pub fn configured_ca(&self) -> Option<Result<(String, String), TlsFileError>> {
        let key = self.settings.ca_key.as_deref()?;
        Some(read(key).map(|key| (self.ca_pem(), key)))
    }

    /// Describes this node's certificates for the leader.
    pub fn report(&self) -> CertificateReport {
        let credentials = self.current();
        let cas = split(&credentials.ca_pem);
        let signer = cas.iter().find(|ca| self.is_signed_by(&credentials, ca));
        CertificateReport {
            trusted: cas.iter().filter_map(|ca| ca_sha256(ca).ok()).collect(),
            signed_by: signer.and_then(|ca| ca_sha256(ca).ok()),
            unix_ms: unix_ms(),
        }
    }

    /// Whether the certificate has to be renewed: it is not valid now, less than a third of its time is left, or
    /// another CA than `signing_ca` signed it.
    pub fn is_due(&self, signing_ca: &str) -> bool {
        let credentials = self.current();
        let Ok(dates) = certificate_dates(&credentials.identity.chain_pem) else { return true };
        let now = SystemTime::now();
        !dates.contains(&now)
            || dates.end < now + self.settings.validity / 3
            || !self.is_known_to_be_signed_by(&credentials, signing_ca)
    }

    /// Like [`Self::is_signed_by`], but remembers a success. Verifying each time would be a tenth of the work of an
    /// idle node.
    fn is_known_to_be_signed_by(&self, loaded: &Credentials, ca_pem: &str) -> bool {
        let pair = Some([loaded.identity.chain_pem.clone(), ca_pem.to_owned()]);
        let mut verified = self.verified.lock();
        if *verified != pair && self.is_signed_by(loaded, ca_pem) {
            verified.clone_from(&pair);
        }
        *verified == pair
    }

    fn is_signed_by(&self, loaded: &Credentials, ca_pem: &str) -> bool {
        is_signed_by(&loaded.identity.chain_pem, ca_pem, &self.name, &self.cluster)
    }

    /// Trusts only these CAs from now on.
    ///
    /// # Errors
    /// The text holds no CA, or none that signed this node's certificate. Nothing changed.
    pub fn trust(&self, mesh: &Mesh, ca_pem: &str) -> Result<(), MeshError> {
        let identity = self.identity();
        self.replace_credentials(
            mesh,
            &Credentials { identity, ca_pem: ca_pem.to_owned(), interim: Interim::Unused },
        )
    }

    /// Uses this certificate from now on.
    ///
    /// # Errors
    /// No trusted CA signed it, or it is not for this node. Nothing changed.
    pub fn install_identity(&self, mesh: &Mesh, identity: Identity) -> Result<(), MeshError> {
        let ca_pem = self.ca_pem();
        self.replace_credentials(mesh, &Credentials { identity, ca_pem, interim: Interim::Unused })
    }

    /// Presents an interim certificate for as long as the stored one is not valid by its dates. `own_cas` returns the
    /// CAs whose keys this node has. The caller repeats this periodically.
    pub fn update_interim_certificate(
        &self,
        mesh: &Mesh,
        own_cas: impl FnOnce() -> Vec<RootCertificate>,
    ) {
        let loaded = self.current();
        let now = SystemTime::now();
        let dates = certificate_dates(&loaded.identity.chain_pem);
        let is_out_of_date = dates.is_ok_and(|dates| !dates.contains(&now));
        let next = match &loaded.interim {
            // The usual case: the stored certificate is valid, and is presented.
            Interim::Unused if !is_out_of_date => return,
            // The stored certificate is valid again, so the clock was wrong. Go back to presenting it.
            _ if !is_out_of_date => {
                mesh.set_identity(&loaded.identity, &loaded.ca_pem).map(|()| Interim::Unused)
            }
            // From here on the stored certificate is out of date. An interim one that is still valid stays.
            Interim::Presented(dates) if dates.contains(&now) => return,
            _ => self.present_interim(mesh, &loaded, &own_cas()),
        };
        self.current.lock().interim = next.unwrap_or_else(|error| {
            tracing::error!(%error, "cannot replace this node's expired certificate");
            Interim::Impossible
        });
    }

    /// Signs an interim certificate with one of these CAs, and gives it to the mesh.
    fn present_interim(
        &self,
        mesh: &Mesh,
        loaded: &Credentials,
        cas: &[RootCertificate],
    ) -> Result<Interim, MeshError> {
        // Prefer the CA that has signed the stored certificate. If that is the new CA of a rotation, the other nodes
        // may have finished the rotation meanwhile, and no longer trust the old CA.
        let last_signer = cas.iter().find(|ca| self.is_signed_by(loaded, &ca.certificate_pem));
        let Some(root) = last_signer.or(cas.first()) else {
            if !matches!(loaded.interim, Interim::Impossible) {
                tracing::error!(
                    "this node's certificate has expired, and it has no key of the CA; check its clock. With a CA of \
                     your own, replace {}, and restart the node. Otherwise run litefs-py member remove {} on a \
                     member, and litefs-py join --replace here",
                    self.settings.cert.display(),
                    self.name
                );
            }
            return Ok(Interim::Impossible);
        };
        // `place` only says in error messages where the certificate and the key come from.
        let place = "the cluster's CA";
        let ca = Ca::from_pem(root.certificate_pem.clone(), &root.key_pem, place, place)?;
        let (key_pem, request) = new_key_and_request()?;
        let (chain_pem, _) = ca.sign(&self.name, &request, self.settings.validity)?;
        let dates = certificate_dates(&chain_pem)?;
        mesh.set_identity(&Identity { chain_pem, key_pem }, &loaded.ca_pem)?;
        tracing::warn!(
            "this node's certificate has expired; it shows an interim one until the leader has renewed it"
        );
        Ok(Interim::Presented(dates))
    }

    /// Gives the mesh new credentials, and rewrites those files whose content has changed.
    fn replace_credentials(&self, mesh: &Mesh, next: &Credentials) -> Result<(), MeshError> {
        mesh.set_identity(&next.identity, &next.ca_pem)?;
        let before = std::mem::replace(&mut *self.current.lock(), next.clone());
        let rewrite = |path: &Path,
                       old: &str,
                       new: &str,
                       write: fn(&Path, &str) -> std::io::Result<()>| {
            if old == new {
                return;
            }
            if let Err(error) = write(path, new) {
                // The node uses the new content, but its next start would read the old file.
                tracing::error!(path = %path.display(), %error, "cannot write the renewed file; see mesh.tls");
            }
        };
        let tls = &self.settings;
        rewrite(&tls.ca, &before.ca_pem, &next.ca_pem, write_public);
        // If only one of the next two is written, the next start reports that they do not match.
        rewrite(&tls.key, &before.identity.key_pem, &next.identity.key_pem, write_private);
        rewrite(&tls.cert, &before.identity.chain_pem, &next.identity.chain_pem, write_public);
        Ok(())
    }
}

/// Splits a PEM text into its certificates.
fn split(pem: &str) -> Vec<String> {
    const END: &str = "-----END CERTIFICATE-----";
    pem.split_inclusive(END)
        .filter(|part| part.ends_with(END))
        .map(|part| format!("{}\n", part.trim_start()))
        .collect()
}

/// A file of the TLS settings that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {path}: {source}; see mesh.tls in the configuration")]
pub struct TlsFileError {
    path: String,
    source: std::io::Error,
}

/// Reads a PEM file of the TLS settings.
pub fn read(path: &Path) -> Result<String, TlsFileError> {
    let text = off_worker(|| std::fs::read(path)).and_then(|bytes| decode_pem(&bytes));
    text.map_err(|source| TlsFileError { path: path.display().to_string(), source })
}

/// The text of a PEM file, in whichever encoding it was saved.
fn decode_pem(bytes: &[u8]) -> std::io::Result<String> {
    // A DER sequence (X.690): a certificate as browsers and Windows save it, or PKCS #12.
    if bytes.starts_with(&[0x30, 0x82]) {
        let why =
            "it is binary (DER), and PEM is wanted: openssl x509 -inform der -in FILE -out NEW";
        return Err(std::io::Error::other(why));
    }
    litefs_py_base::text::decode(bytes).map_err(std::io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_is_split_into_its_certificates() {
        let one = Ca::create("test").unwrap();
        let two = Ca::create("test").unwrap();
        let bundle = format!("{}{}", one.certificate_pem(), two.certificate_pem());
        let parts = split(&bundle);
        assert_eq!(parts.len(), 2);
        for (part, ca) in parts.iter().zip([&one, &two]) {
            assert_eq!(ca_sha256(part), ca_sha256(ca.certificate_pem()));
            let identity = ca.issue("n1").unwrap();
            assert!(is_signed_by(&identity.chain_pem, part, "n1", "test"));
        }
        let identity = one.issue("n1").unwrap();
        assert!(!is_signed_by(&identity.chain_pem, &parts[1], "n1", "test"));
    }
}
