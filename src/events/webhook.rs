//! Posts the cluster's events, such as commits and changes of the leader, to a webhook, in signed batches of JSON.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use ureq::Agent;
use ureq::http::StatusCode;

use litefs_py_base::clock::unix_seconds;
use litefs_py_base::console::Event;
use litefs_py_base::{hex, text};
use litefs_py_config::WebhookSettings;
use litefs_py_mesh::{agent_for, certificate_advice};

/// The timeout of a whole request, up to the head of its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const SIGNATURE_HEADER: &str = "litefs-signature";

/// The events of one request have at most this many bytes, unless it is a single one. Express takes 100 KiB by default.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// Why a webhook has not acknowledged its events.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("cannot use the secret in {}: {why}; see secret_file", .path.display())]
    Secret { path: PathBuf, why: SecretError },
    #[error("the request failed: {0}{advice}", advice = certificate_advice(.0))]
    Request(#[from] ureq::Error),
    #[error("it answered {0}; only a code from 200 to 299 acknowledges the events")]
    Refused(StatusCode),
}

/// Why a request cannot be signed with the secret file.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Content(#[from] text::TokenTextError),
    #[error(transparent)]
    Key(#[from] hmac::digest::InvalidLength),
}

/// A blocking HTTP client for one configured webhook.
#[derive(Clone)]
pub struct Webhook {
    agent: Agent,
    cluster: String,
    settings: WebhookSettings,
}

impl Webhook {
    pub fn new(cluster: &str, settings: &WebhookSettings) -> Self {
        let agent = agent_for(&settings.url)
            .timeout_global(Some(REQUEST_TIMEOUT))
            .user_agent(concat!("litefs-py/", env!("CARGO_PKG_VERSION")));
        let agent = agent.build().new_agent();
        Self { agent, cluster: cluster.to_owned(), settings: settings.clone() }
    }

    /// Posts as many of the first events as fit into one request, and returns how many the webhook has acknowledged. A
    /// batch that is refused as too large is halved.
    pub fn post(&self, events: &[Event]) -> Result<usize, WebhookError> {
        let mut bytes = 0;
        let fits = |event: &&Event| {
            bytes += serde_json::to_vec(event).map_or(0, |json| json.len() + 1);
            bytes <= BATCH_BYTES_MAX
        };
        let mut count = events.iter().take_while(fits).count().max(1);
        loop {
            match self.send(events.get(..count).unwrap_or(events))? {
                code if code.is_success() => return Ok(count),
                StatusCode::PAYLOAD_TOO_LARGE if count > 1 => count /= 2,
                code => return Err(WebhookError::Refused(code)),
            }
        }
    }

    fn send(&self, events: &[Event]) -> Result<StatusCode, WebhookError> {
        let body = serde_json::json!({"cluster": self.cluster, "events": events}).to_string();
        let mut request = self.agent.post(&self.settings.url).content_type("application/json");
        if let Some(path) = &self.settings.secret_file {
            let unusable = |why| WebhookError::Secret { path: path.clone(), why };
            for (name, value) in signatures(path, &body).map_err(unusable)? {
                request = request.header(name, value);
            }
        }
        Ok(request.send(&body)?.status())
    }
}

/// Returns the headers that sign a body: our own, and those of Standard Webhooks 1.0. The file is read each time, so that
/// the secret can change without a restart.
fn signatures(secret_file: &Path, body: &str) -> Result<[(&'static str, String); 4], SecretError> {
    let bytes = std::fs::read(secret_file)?;
    let secret = text::token(&bytes)?;
    let sign = |key: &[u8], text: &str| {
        let mac = Hmac::<Sha256>::new_from_slice(key)?;
        Ok::<_, SecretError>(mac.chain_update(text).finalize().into_bytes())
    };
    // The same request keeps its id when it is repeated.
    let id = format!("msg_{}", hex(&Sha256::digest(body)[..16]));
    let seconds = unix_seconds();
    let decoded = secret.strip_prefix("whsec_").and_then(|key| BASE64_STANDARD.decode(key).ok());
    let standard =
        sign(decoded.as_deref().unwrap_or(secret.as_bytes()), &format!("{id}.{seconds}.{body}"))?;
    Ok([
        (SIGNATURE_HEADER, format!("sha256={}", hex(&sign(secret.as_bytes(), body)?))),
        ("webhook-id", id),
        ("webhook-timestamp", seconds.to_string()),
        ("webhook-signature", format!("v1,{}", BASE64_STANDARD.encode(standard))),
    ])
}
