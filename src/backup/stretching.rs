//! Derives a key from a secret, slowly, so that each guess of the secret is slow too.

use std::num::NonZeroU32;

use ring::pbkdf2;

const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

pub fn stretched_key(secret: &str, salt: &str) -> [u8; 32] {
    let mut key = [0; 32];
    let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
    pbkdf2::derive(algorithm, ITERATIONS, salt.as_bytes(), secret.as_bytes(), &mut key);
    key
}
