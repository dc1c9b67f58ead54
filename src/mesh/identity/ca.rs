//! The cluster's certificate authority (CA), the certificates of its nodes, and their PEM files.
//!
//! Nodes authenticate each other with mutual TLS. Each has an [`Identity`]: a key, and a certificate of the cluster's
//! [`Ca`] whose only DNS name is `<node>.<cluster>.litefs.internal`. [`Ca::issue`] creates both at once. A node that
//! joins creates its own key with [`new_key_and_request`], and a member answers with [`Ca::sign`], so that the key
//! never travels.
//!
//! # Rules
//!
//! - **Certificates are valid from 1970,** whatever the clock of their issuer says. Otherwise a leader whose clock was
//!   ahead would sign certificates that begin in the future, and lock their nodes out until that date. If a node still
//!   has such a certificate, it treats it like an expired one.

use std::fmt;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use sha2::{Digest, Sha256};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::names;
use super::names::IdentityNameError;
use litefs_py_base::durable;

/// The CA is valid for ten years. Replacing it is costly, so its certificate should not expire soon.
const CA_VALIDITY: Duration = Duration::from_hours(3650 * 24);
/// A node's certificate is valid for two years.
const NODE_VALIDITY: Duration = Duration::from_hours(730 * 24);
/// The year 4000, counted from 1970. A clock that shows a later time is wrong, and is taken to show this one, so that
/// the expiry date can still be written in X.509.
const CLOCK_MAX: Duration = Duration::from_hours(17_794_608);

/// The bytes that precede the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410, 7 and 10.3).
const ED25519_PKCS8_PREFIX: &[u8] =
    b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

const CA_CERTIFICATE: &str = "ca.crt";
const CA_KEY: &str = "ca.key";
const NODE_CERTIFICATE: &str = "node.crt";
const NODE_KEY: &str = "node.key";

/// Errors with certificates and their files.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error(transparent)]
    Name(#[from] IdentityNameError),
    #[error("cannot create a certificate for {name:?}: {source}")]
    Make { name: String, source: rcgen::Error },
    #[error("cannot {what} {}: {source}", path.display())]
    File { what: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{what} is not a usable PEM file: {reason}; restore it, or issue it again")]
    Unreadable { what: String, reason: String },
    #[error("the CA's key does not belong to its certificate; restore both from the same backup")]
    KeyMismatch,
}

/// The certificate authority of one cluster, with its private key.
pub struct Ca {
    cluster: String,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl fmt::Debug for Ca {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ca").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl Ca {
    /// Creates a CA with a new key, valid for ten years.
    ///
    /// # Errors
    /// The name of the cluster is not a DNS label, or no key can be created.
    pub fn create(cluster: &str) -> Result<Ca, CaError> {
        Self::with_key(cluster, new_key())
    }

    /// Creates a CA with this Ed25519 key. Machines that use the same bytes accept the certificates that each other's
    /// CA signs.
    pub(crate) fn from_private_key(cluster: &str, ed25519: &[u8; 32]) -> Result<Ca, CaError> {
        let pkcs8 = [ED25519_PKCS8_PREFIX, ed25519].concat().into();
        Self::with_key(cluster, KeyPair::from_pkcs8_der_and_sign_algo(&pkcs8, &PKCS_ED25519))
    }

    /// Creates a CA with a self-signed certificate. `key` is the result of creating the key, whose error gets the CA's
    /// name.
    fn with_key(cluster: &str, key: Result<KeyPair, rcgen::Error>) -> Result<Ca, CaError> {
        let name = names::cluster(cluster)?;
        let make = |source| CaError::Make { name: name.clone(), source };
        let mut params = params(&name, CA_VALIDITY).map_err(make)?;
        // The CA may sign the certificates of nodes, but no intermediate CAs.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = key.map_err(make)?;
        let certificate = params.self_signed(&key).map_err(make)?;
        Ok(Ca {
            cluster: cluster.to_ascii_lowercase(),
            certificate_pem: certificate.pem(),
            issuer: Issuer::new(params, key),
        })
    }

    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Creates a key and a certificate for a node, valid for two years.
    ///
    /// # Errors
    /// The name of the node is not a DNS label, or no key can be created.
    pub fn issue(&self, node_name: &str) -> Result<Identity, CaError> {
        let name = names::node(node_name, &self.cluster)?;
        let make = |source| CaError::Make { name: name.clone(), source };
        let params = node_params(&name, NODE_VALIDITY).map_err(make)?;
        let key = new_key().map_err(make)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(make)?;
        Ok(Identity { chain_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    /// Signs the certificate of a node that created its key itself. Returns it as PEM, with the SHA-256 of the public
    /// key.
    ///
    /// # Errors
    /// The request cannot be read or is not signed by its own key, or the name is not a DNS label.
    pub fn sign(
        &self,
        node_name: &str,
        request_pem: &str,
        validity: Duration,
    ) -> Result<(String, [u8; 32]), CaError> {
        let name = names::node(node_name, &self.cluster)?;
        let make = |source| CaError::Make { name: name.clone(), source };
        let request = CertificateSigningRequestParams::from_pem(request_pem).map_err(make)?;
        let params = node_params(&name, validity).map_err(make)?;
        let certificate = params.signed_by(&request.public_key, &self.issuer).map_err(make)?;
        let key = Sha256::digest(request.public_key.subject_public_key_info());
        Ok((certificate.pem(), key.into()))
    }

    /// Returns the private key as PEM. Whoever has it can create members.
    #[must_use]
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Writes `ca.crt` and `ca.key` (mode 0600) into a directory, durably.
    pub fn write(&self, directory: &Path) -> Result<(), CaError> {
        write(directory, CA_KEY, 0o600, &self.issuer.key().serialize_pem())?;
        write(directory, CA_CERTIFICATE, 0o644, &self.certificate_pem)
    }

    /// Reads the files of [`Ca::write`].
    ///
    /// # Errors
    /// A file is missing or is not PEM, or the two do not belong together.
    pub fn read(directory: &Path) -> Result<Ca, CaError> {
        let place = |what| directory.join(what).display().to_string();
        let certificate = read(directory, CA_CERTIFICATE)?;
        let key = read(directory, CA_KEY)?;
        Self::from_pem(certificate, &key, &place(CA_CERTIFICATE), &place(CA_KEY))
    }

    /// Creates a CA from its certificate and its key. `place` and `key_place` say in errors where
    /// they come from.
    ///
    /// # Errors
    /// One of them is not PEM, or they do not belong together.
    pub fn from_pem(
        certificate_pem: String,
        key_pem: &str,
        place: &str,
        key_place: &str,
    ) -> Result<Ca, CaError> {
        let unreadable =
            |what: &str, reason: String| CaError::Unreadable { what: what.to_owned(), reason };
        let key = KeyPair::from_pem(key_pem).map_err(|e| unreadable(key_place, e.to_string()))?;
        let der =
            first_certificate(&certificate_pem).map_err(|e| unreadable(place, e.to_string()))?;
        let (_, parsed) =
            X509Certificate::from_der(&der).map_err(|e| unreadable(place, e.to_string()))?;
        if parsed.public_key().raw != key.subject_public_key_info() {
            return Err(CaError::KeyMismatch);
        }
        let Some(cluster) = names::dns_name_in(&parsed).and_then(names::cluster_of) else {
            return Err(unreadable(place, "it does not contain a cluster name".to_owned()));
        };
        let cluster = cluster.to_owned();
        let issuer =
            Issuer::from_ca_cert_der(&der, key).map_err(|e| unreadable(place, e.to_string()))?;
        Ok(Ca { cluster, certificate_pem, issuer })
    }
}

/// The certificate of a node, followed by any intermediate ones, and its private key, both PEM.
#[derive(Clone)]
pub struct Identity {
    pub chain_pem: String,
    pub key_pem: String,
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("chain_pem", &self.chain_pem).finish_non_exhaustive()
    }
}

impl Identity {
    /// Writes `node.crt` and `node.key` (mode 0600) into a directory, durably.
    pub fn write(&self, directory: &Path) -> Result<(), CaError> {
        write(directory, NODE_KEY, 0o600, &self.key_pem)?;
        write(directory, NODE_CERTIFICATE, 0o644, &self.chain_pem)
    }

    /// Reads the files of [`Identity::write`]. [`crate::Mesh::new`] checks their content.
    pub fn read(directory: &Path) -> Result<Identity, CaError> {
        Ok(Identity {
            chain_pem: read(directory, NODE_CERTIFICATE)?,
            key_pem: read(directory, NODE_KEY)?,
        })
    }

    /// When the certificate expires. From then on the node cannot connect to others.
    pub fn expires(&self) -> Result<SystemTime, CaError> {
        certificate_expires(&self.chain_pem)
    }
}

/// Creates a key on the curve P-256, which is as strong as the key exchange of a connection (X25519). rcgen's default is
/// P-384, for which ring has no fast code, and each handshake signs once and verifies twice on both sides.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// Creates a key and a certificate signing request for it. Returns the two as PEM, in that order.
///
/// # Errors
/// No key can be created.
pub fn new_key_and_request() -> Result<(String, String), CaError> {
    let make = |source| CaError::Make { name: "a request".into(), source };
    let key = new_key().map_err(make)?;
    let request = CertificateParams::default().serialize_request(&key).map_err(make)?;
    Ok((key.serialize_pem(), request.pem().map_err(make)?))
}

/// When the first certificate in a PEM text expires.
pub fn certificate_expires(pem: &str) -> Result<SystemTime, CaError> {
    certificate_dates(pem).map(|dates| dates.end)
}

/// From when to when the first certificate in a PEM text is valid.
pub fn certificate_dates(pem: &str) -> Result<Range<SystemTime>, CaError> {
    let unreadable = |reason| CaError::Unreadable { what: "the certificate".into(), reason };
    let der = first_certificate(pem).map_err(|error| unreadable(error.to_string()))?;
    let parsed = X509Certificate::from_der(&der);
    let (_, parsed) = parsed.map_err(|error| unreadable(error.to_string()))?;
    let at = |seconds: i64| UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    let validity = parsed.validity();
    Ok(at(validity.not_before.timestamp())..at(validity.not_after.timestamp()))
}

/// Durably writes a PEM file that only its owner may read.
///
/// # Errors
/// The file cannot be written.
pub fn write_private(path: &Path, pem: &str) -> std::io::Result<()> {
    write_at(path, 0o600, pem)
}

/// Durably writes a PEM file that everybody may read.
///
/// # Errors
/// The file cannot be written.
pub fn write_public(path: &Path, pem: &str) -> std::io::Result<()> {
    write_at(path, 0o644, pem)
}

fn write_at(path: &Path, mode: u32, pem: &str) -> std::io::Result<()> {
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    let name = path.file_name().and_then(|name| name.to_str());
    let name = name.ok_or_else(|| std::io::Error::other("the path has no file name"))?;
    durable::write_with_mode(directory.unwrap_or(Path::new(".")), name, mode, pem.as_bytes())
}

/// The parameters of a node's certificate, which serves for both ends of a connection.
fn node_params(name: &str, validity: Duration) -> Result<CertificateParams, rcgen::Error> {
    let mut params = params(name, validity)?;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

/// The parameters that the certificates of the CA and of the nodes share.
fn params(name: &str, validity: Duration) -> Result<CertificateParams, rcgen::Error> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = now.min(CLOCK_MAX);
    let epoch = date_time_ymd(1970, 1, 1);
    let mut params = CertificateParams::default();
    // This clock may be ahead, and a start in the future would lock the node out until then.
    params.not_before = epoch;
    params.not_after = epoch + now + validity;
    params.distinguished_name = DistinguishedName::new();
    // The common name is only for people, because nodes check the SAN. It has at most 64 characters (RFC 5280, appendix
    // A.1).
    params.distinguished_name.push(DnType::CommonName, name.chars().take(64).collect::<String>());
    params.subject_alt_names = CertificateParams::new(vec![name.to_owned()])?.subject_alt_names;
    Ok(params)
}

fn first_certificate(pem: &str) -> Result<CertificateDer<'static>, pem::Error> {
    CertificateDer::from_pem_slice(pem.as_bytes())
}

fn write(directory: &Path, name: &str, mode: u32, pem: &str) -> Result<(), CaError> {
    let failed = |source| CaError::File { what: "write", path: directory.join(name), source };
    durable::write_with_mode(directory, name, mode, pem.as_bytes()).map_err(failed)
}

fn read(directory: &Path, name: &str) -> Result<String, CaError> {
    let path = directory.join(name);
    fs::read_to_string(&path).map_err(|source| CaError::File { what: "read", path, source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn validity(pem: &str) -> (i64, i64) {
        let der = first_certificate(pem).expect("PEM");
        let (_, parsed) = X509Certificate::from_der(&der).expect("a certificate");
        (parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp())
    }

    #[test]
    fn certificates_are_valid_from_1970_to_the_end_of_their_lifetime() {
        let ca = Ca::create("test").expect("a CA");
        let identity = ca.issue("node1").expect("an identity");
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs();
        let now = i64::try_from(now).expect("fits");
        let day = 24 * 60 * 60;
        for (pem, days) in [(ca.certificate_pem(), 3650), (&identity.chain_pem, 730)] {
            let (from, to) = validity(pem);
            assert_eq!(from, 0);
            assert!((to - (now + days * day)).abs() < 100, "{to}");
        }
        let expires = identity.expires().expect("a date");
        let left = expires.duration_since(SystemTime::now()).expect("in the future");
        assert!(left + Duration::from_hours(24) > NODE_VALIDITY && left <= NODE_VALIDITY);
    }

    #[test]
    fn written_files_are_read_back_and_keys_are_private() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path();
        let ca = Ca::create("Test-1").expect("a CA");
        ca.write(path).expect("written");
        let identity = ca.issue("node1").expect("an identity");
        identity.write(path).expect("written");
        // Write again, over the existing files and over a temporary file with loose permissions that a crash left.
        fs::write(path.join(".ca.key.tmp"), "half").expect("written");
        ca.write(path).expect("written");

        let again = Ca::read(path).expect("read");
        assert_eq!(again.cluster(), "test-1");
        assert_eq!(again.certificate_pem(), ca.certificate_pem());
        assert_eq!(read(path, CA_CERTIFICATE).expect("read"), ca.certificate_pem());
        let read = Identity::read(path).expect("read");
        assert_eq!((read.chain_pem, read.key_pem), (identity.chain_pem, identity.key_pem));
        for key in [CA_KEY, NODE_KEY] {
            let mode = fs::metadata(path.join(key)).expect("there").permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{key}");
        }
        assert_eq!(
            fs::read_dir(path).expect("a directory").count(),
            4,
            "no temporary file is left"
        );
    }

    /// The CA of a cluster that was founded by release 0.5.0 has such a key.
    #[test]
    fn a_ca_on_the_curve_p384_signs_new_keys() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384);
        let ca = Ca::with_key("test", key).expect("a CA");
        let (_, request) = new_key_and_request().expect("a request");
        let (signed, _) = ca.sign("n1", &request, NODE_VALIDITY).expect("a certificate");
        for chain in [signed, ca.issue("n1").expect("an identity").chain_pem] {
            assert!(crate::tls::is_signed_by(&chain, ca.certificate_pem(), "n1", "test"));
        }
    }

    #[test]
    fn bad_files_are_errors() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path();
        assert!(matches!(Ca::read(path), Err(CaError::File { what: "read", .. })));
        Ca::create("test").expect("a CA").write(path).expect("written");
        let other = Ca::create("test").expect("a CA");
        fs::write(path.join(CA_KEY), other.issuer.key().serialize_pem()).expect("written");
        assert!(matches!(Ca::read(path), Err(CaError::KeyMismatch)));
        fs::write(path.join(CA_KEY), "rubbish").expect("written");
        assert!(matches!(Ca::read(path), Err(CaError::Unreadable { .. })));
        fs::write(path.join(CA_CERTIFICATE), [0xff; 9]).expect("written");
        assert!(Ca::read(path).is_err());
    }

    #[test]
    fn names_are_checked_and_the_longest_ones_work() {
        assert!(matches!(Ca::create("two words"), Err(CaError::Name(_))));
        let long = "x".repeat(63);
        let ca = Ca::create(&long).expect("a CA");
        assert!(matches!(ca.issue("a.b"), Err(CaError::Name(_))));
        ca.issue(&long).expect("an identity");
        let directory = tempfile::tempdir().expect("a directory");
        ca.write(directory.path()).expect("written");
        assert_eq!(Ca::read(directory.path()).expect("read").cluster(), long);
    }

    #[test]
    fn keys_are_not_logged() {
        let ca = Ca::create("test").expect("a CA");
        let identity = ca.issue("node1").expect("an identity");
        assert!(!format!("{ca:?} {identity:?}").contains("PRIVATE"));
    }
}
