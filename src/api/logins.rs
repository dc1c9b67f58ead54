//! The tokens that `litefs-py login` creates for the web page. They need no `api.token_file`, and end with this
//! process.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::Extension;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use litefs_py_base::console::Login;
use litefs_py_base::hex;

const VALIDITY: Duration = Duration::from_hours(12);

/// Beyond this number, a new login invalidates the oldest one.
const LOGINS_MAX: usize = 64;

/// The hash of each token, and when it was made.
#[derive(Debug, Default)]
pub(super) struct Logins(Mutex<VecDeque<([u8; 32], Instant)>>);

impl Logins {
    pub fn is_valid(&self, token: &str) -> bool {
        let hash: [u8; 32] = Sha256::digest(token).into();
        self.0.lock().iter().any(|(known, made)| *known == hash && made.elapsed() < VALIDITY)
    }
}

/// `POST /logins`.
pub(super) async fn create(Extension(logins): Extension<Arc<Logins>>) -> Json<Login> {
    // The generator of `rand::random` is cryptographically secure (`rand::rngs::ThreadRng`).
    let token = hex(&rand::random::<[u8; 24]>());
    let mut all = logins.0.lock();
    all.push_front((Sha256::digest(&token).into(), Instant::now()));
    all.truncate(LOGINS_MAX);
    Json(Login { token, valid_seconds: VALIDITY.as_secs() })
}
