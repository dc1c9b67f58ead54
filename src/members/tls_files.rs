//! Reads the certificates and keys that the configuration names.

use std::path::Path;

use litefs_py_store::off_worker;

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
