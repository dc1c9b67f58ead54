//! The token that a witness prints, and that the operator gives to the cluster when adding that witness.
//!
//! Its text is `lfsw1.<SHA-256 of the witness's certificate>.<secret>`, in hexadecimal.

use std::fmt;
use std::str::FromStr;

use litefs_py_base::{hex, unhex};
use litefs_py_mesh::clean_pasted_token;

const PREFIX: &str = "lfsw1.";

/// The credentials for one witness. Whoever has them can change its record, so this does not implement `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    pub(crate) certificate_sha256: [u8; 32],
    pub(crate) secret: [u8; 16],
}

/// Why a text is not a valid [`Token`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error(
        "this is not a witness's token, which begins with \"{PREFIX}\"; litefs-py witness prints it"
    )]
    Prefix,
    #[error("the witness's token is cut short or damaged; copy it again")]
    Damaged,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}.{}", hex(&self.certificate_sha256), hex(&self.secret))
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = clean_pasted_token(text);
        let parts = text.strip_prefix(PREFIX).ok_or(TokenError::Prefix)?.split_once('.');
        let read = |(hash, secret)| {
            Some(Self { certificate_sha256: unhex(hash)?, secret: unhex(secret)? })
        };
        parts.and_then(read).ok_or(TokenError::Damaged)
    }
}
