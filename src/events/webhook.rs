//! Posts events to a webhook.

use std::path::{Path, PathBuf};
use std::time::Duration;

use hmac::{Hmac, Mac};
use sha2::Sha256;
use ureq::Agent;
use ureq::http::StatusCode;
use ureq::tls::{RootCerts, TlsConfig};

use crate::core::config::WebhookSettings;
use crate::core::console::Event;
use crate::core::{hex, text};
use crate::mesh::crypto_provider;

/// For a whole request, up to the head of its answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const SIGNATURE_HEADER: &str = "litefs-signature";

/// Why a webhook has not acknowledged its events.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("cannot use the secret in {}: {why}; see secret_file", .path.display())]
    Secret { path: PathBuf, why: String },
    #[error("the request failed: {0}")]
    Request(#[from] ureq::Error),
    #[error("it answered {0}; only a code from 200 to 299 acknowledges the events")]
    Refused(StatusCode),
}

#[derive(Clone)]
pub struct Webhook {
    agent: Agent,
    cluster: String,
    settings: WebhookSettings,
}

impl Webhook {
    pub fn new(cluster: &str, settings: &WebhookSettings) -> Self {
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::PlatformVerifier)
            .unversioned_rustls_crypto_provider(crypto_provider());
        let agent = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_global(Some(REQUEST_TIMEOUT))
            .user_agent(concat!("litefs-py/", env!("CARGO_PKG_VERSION")))
            .tls_config(tls.build());
        let agent = agent.build().new_agent();
        Self { agent, cluster: cluster.to_owned(), settings: settings.clone() }
    }

    /// Blocks until the webhook has answered.
    pub fn post(&self, events: &[Event]) -> Result<(), WebhookError> {
        let body = serde_json::json!({"cluster": self.cluster, "events": events}).to_string();
        let mut request = self.agent.post(&self.settings.url).content_type("application/json");
        if let Some(path) = &self.settings.secret_file {
            let unusable = |why| WebhookError::Secret { path: path.clone(), why };
            request = request.header(SIGNATURE_HEADER, sign(path, &body).map_err(unusable)?);
        }
        let code = request.send(&body)?.status();
        if code.is_success() { Ok(()) } else { Err(WebhookError::Refused(code)) }
    }
}

/// The file is read each time, so that the secret can change without a restart.
fn sign(secret_file: &Path, body: &str) -> Result<String, String> {
    let bytes = std::fs::read(secret_file).map_err(|error| error.to_string())?;
    let secret = text::token(&bytes).map_err(|error| error.to_string())?;
    let mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes());
    let mac = mac.map_err(|error| error.to_string())?.chain_update(body);
    Ok(format!("sha256={}", hex(&mac.finalize().into_bytes())))
}
