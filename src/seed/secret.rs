//! The secret that containers share, and the key that they derive from it.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use ring::pbkdf2;

use crate::error::SeedError;
use litefs_py_base::text;

const CHARACTERS_MIN: usize = 32;
/// Of 32 random hexadecimal digits, fewer differ in about one case of thirty million.
const DIFFERENT_CHARACTERS_MIN: usize = 8;
/// Whoever reaches a machine's port sees a signature by the key, and can test guesses against it offline. This makes each
/// guess slow.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

/// It does not implement `Debug`, so that no message shows it.
pub struct Secret(String);

impl Secret {
    /// Refuses what is plainly not random. No check can tell whether the rest is.
    pub fn new(bytes: &[u8]) -> Result<Self, SeedError> {
        let refuse = |why: &str| {
            SeedError::Input(format!("the secret {why}; make one with: openssl rand -hex 32"))
        };
        let text = text::key(bytes).map_err(|_| refuse("is not one line of ASCII"))?;
        if text.len() < CHARACTERS_MIN {
            return Err(refuse(&format!("has fewer than {CHARACTERS_MIN} characters")));
        }
        let all = text.as_bytes();
        let is_periodic = (1..=all.len() / 2).any(|period| all.starts_with(&all[period..]));
        if is_periodic || all.iter().collect::<BTreeSet<_>>().len() < DIFFERENT_CHARACTERS_MIN {
            return Err(refuse("repeats itself"));
        }
        Ok(Self(text))
    }

    pub(crate) fn key(&self, salt: &str) -> [u8; 32] {
        let mut key = [0; 32];
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        pbkdf2::derive(algorithm, ITERATIONS, salt.as_bytes(), self.0.as_bytes(), &mut key);
        key
    }
}
