//! Join tokens, by which a new node and the cluster authenticate each other before the node has a certificate.
//!
//! An operator creates a token on a member (`litefs-py token create`), and gives it to `litefs-py join` on the new
//! machine. It is `lfs1.<SHA-256 of the CA's certificate>.<id>.<secret>`, all in hexadecimal. With the hash, the new
//! node checks that it has reached the right cluster before it sends anything (as k3s does). The secret can be used
//! once. The cluster stores only its SHA-256.

use std::fmt;
use std::str::FromStr;

use rand::TryRng;
use rand::rngs::SysRng;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use sha2::{Digest, Sha256};

use litefs_py_base::hex;

const PREFIX: &str = "lfs1";

/// A parsed join token. Whoever has one can become a member, so treat it like a password.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The SHA-256 of the CA's certificate in DER.
    pub ca_sha256: [u8; 32],
    /// Names the token in lists. It is not secret.
    pub id: String,
    secret: [u8; 16],
}

/// Why a token cannot be created or read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error(
        "this is not a token: tokens begin with \"{PREFIX}.\" (litefs-py token create makes one)"
    )]
    Prefix,
    #[error("the token is cut short or damaged: its {part} has {found} characters, not {expected}")]
    Length { part: &'static str, found: usize, expected: usize },
    #[error("the token is damaged: it has {0} parts, not 4")]
    Parts(usize),
    #[error("the token is damaged: its {0} is not hexadecimal")]
    Digits(&'static str),
    #[error("the system has no random bytes: {0}")]
    Random(String),
    #[error("the CA's certificate cannot be read: {0}")]
    Certificate(String),
}

impl JoinToken {
    /// Creates a token for the cluster of this CA.
    ///
    /// # Errors
    /// The certificate is not PEM, or the system has no random bytes.
    pub fn create(ca_pem: &str) -> Result<Self, TokenError> {
        let mut id = [0; 8];
        let mut secret = [0; 16];
        for bytes in [&mut id[..], &mut secret[..]] {
            let filled = SysRng.try_fill_bytes(bytes);
            filled.map_err(|error| TokenError::Random(error.to_string()))?;
        }
        Ok(Self { ca_sha256: ca_sha256(ca_pem)?, id: hex(&id), secret })
    }

    /// The secret, which the new node sends to prove that it has the token.
    #[must_use]
    pub fn secret(&self) -> [u8; 16] {
        self.secret
    }
}

/// The hash of a secret, which the cluster stores.
#[must_use]
pub fn secret_sha256(secret: &[u8; 16]) -> [u8; 32] {
    Sha256::digest(secret).into()
}

/// The hash of the first certificate in a PEM text.
///
/// # Errors
/// The text has no certificate.
pub fn ca_sha256(ca_pem: &str) -> Result<[u8; 32], TokenError> {
    let der = CertificateDer::from_pem_slice(ca_pem.as_bytes());
    der.map(|der| der_sha256(&der)).map_err(|error| TokenError::Certificate(error.to_string()))
}

/// The hash of a certificate in DER.
pub fn der_sha256(der: &[u8]) -> [u8; 32] {
    Sha256::digest(der).into()
}

/// Removes what mail programs, chats and shells add to a pasted token, even in its middle: spaces, quotes and invisible
/// characters.
#[must_use]
pub fn clean_pasted_token(text: &str) -> String {
    let is_added = |one: &char| one.is_whitespace() || !one.is_ascii() || "\"'`<>".contains(*one);
    text.chars().filter(|one| !is_added(one)).collect()
}

/// Decodes exactly `N` bytes. `part` names this part of the token in errors.
fn unhex<const N: usize>(part: &'static str, text: &str) -> Result<[u8; N], TokenError> {
    if text.len() != 2 * N {
        return Err(TokenError::Length { part, found: text.len(), expected: 2 * N });
    }
    litefs_py_base::unhex(text).ok_or(TokenError::Digits(part))
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}.{}.{}.{}", hex(&self.ca_sha256), self.id, hex(&self.secret))
    }
}

/// Leaves the secret out.
impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({})", self.id)
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = clean_pasted_token(text);
        let rest = text.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix('.'));
        let rest = rest.ok_or(TokenError::Prefix)?;
        let parts: Vec<&str> = rest.split('.').collect();
        let [ca, id, secret] = parts[..] else { return Err(TokenError::Parts(parts.len() + 1)) };
        let ca_sha256 = unhex("hash of the CA", ca)?;
        let id = hex(&unhex::<8>("id", id)?);
        Ok(Self { ca_sha256, id, secret: unhex("secret", secret)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Ca;

    #[test]
    fn a_token_is_read_back_and_a_truncated_one_is_refused() {
        let ca = Ca::create("test").unwrap();
        let token = JoinToken::create(ca.certificate_pem()).unwrap();
        let text = token.to_string();
        assert_eq!(format!(" {text}\n").parse::<JoinToken>().unwrap(), token);
        for pasted in [
            format!("\"{text}\""),
            format!("\u{feff}{text}\r\n"),
            format!("> {}\n> {}", &text[..60], &text[60..]),
            format!("{}\u{200b}{}", &text[..9], &text[9..]),
        ] {
            assert_eq!(pasted.parse::<JoinToken>().unwrap(), token, "{pasted:?}");
        }
        assert_eq!(token.ca_sha256, ca_sha256(ca.certificate_pem()).unwrap());
        assert_ne!(JoinToken::create(ca.certificate_pem()).unwrap(), token);
        for len in 0..text.len() {
            assert!(text[..len].parse::<JoinToken>().is_err(), "cut at {len}");
        }
        for wrong in ["", "hello", "lfs2.a.b.c", "lfs1.a.b.c.d", &text.replace("lfs1.", "lfs1.g")] {
            assert!(wrong.parse::<JoinToken>().is_err(), "{wrong}");
        }
        let plus = text.replacen(&text[5..7], "+1", 1);
        assert_eq!(plus.parse::<JoinToken>(), Err(TokenError::Digits("hash of the CA")));
        assert!(!format!("{token:?}").contains(&hex(&token.secret())), "secrets are not logged");
    }
}
