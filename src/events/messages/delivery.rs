//! Sends a notification to a *receiver* (a chat or push service, or a command), and calls the heartbeat's URL.
//!
//! The *heartbeat* is a periodic request to an outside monitor, which raises an alarm when the requests stop. The node's
//! notifier calls [`deliver`] and [`call_heartbeat`], which block.
//!
//! A wrong URL often gets status 200 as well, so the body of the response has to confirm the request wherever a service
//! says how ([`Answer`]). The URLs contain secret tokens, so no error shows one.

use std::fs::File;
use std::io;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use ureq::http::{Response, StatusCode, Uri};
use ureq::{Agent, Body};

use super::command::CommandError;
use super::formats::{Post, shortened};
use super::{Message, command};
use litefs_py_base::text;
use litefs_py_base::text::printable;
use litefs_py_config::{Channel, Format, SecretUrl, UrlError};
use litefs_py_mesh::{agent_for, certificate_advice};

/// The timeout of a request or a command.
const TIMEOUT: Duration = Duration::from_secs(10);

const URL_BYTES_MAX: u64 = 4096;

/// How much of a response is read. Some receivers answer with the whole message.
const ANSWER_BYTES_MAX: u64 = 64 << 10;

/// Why a message or a heartbeat has not arrived.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("cannot read {}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error("the request failed: {0}{advice}", advice = certificate_advice(.0))]
    Request(ureq::Error),
    /// The HTTP status is an error. The text has the status and the receiver's reason.
    #[error("it answered {0}")]
    Refused(String),
    /// The HTTP status means success, but the body does not confirm the request.
    #[error("it did not confirm the request, but answered {0}")]
    Unconfirmed(String),
    #[error(transparent)]
    Command(#[from] CommandError),
}

/// Sends a message through one channel, and returns when the receiver has confirmed it.
pub fn deliver(channel: Channel<'_>, message: &Message) -> Result<(), DeliveryError> {
    match channel {
        Channel::Url(format, url) => post(format, url, message),
        Channel::Command(words) => Ok(command::run(words, message, TIMEOUT)?),
    }
}

fn post(format: Format, url: &SecretUrl, message: &Message) -> Result<(), DeliveryError> {
    let Post { query, headers, body } = Post::new(format, message);
    let send = |agent: Agent, url: &Uri| {
        let request = agent.post(url).query_pairs(query);
        let request =
            headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        request.send(body)
    };
    request(url, send, |answer| answer.confirms_message(format))
}

/// Sends one heartbeat, and returns when the monitor has confirmed it.
pub fn call_heartbeat(url: &SecretUrl) -> Result<(), DeliveryError> {
    request(url, |agent, url| agent.get(url).call(), Answer::confirms_heartbeat)
}

/// Parses a configured URL, or reads it from the file that the setting names. That file is read each time, so that the
/// URL can change without a restart.
pub fn read_url(given: &SecretUrl) -> Result<Uri, DeliveryError> {
    let url = match given.file() {
        Some(path) => read_file(path)
            .map_err(|source| DeliveryError::File { path: path.to_owned(), source })?,
        None => given.clone(),
    };
    Ok(url.parse()?)
}

fn read_file(path: &Path) -> io::Result<SecretUrl> {
    // Opening a pipe would wait for its other end.
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is no ordinary file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(URL_BYTES_MAX).read_to_end(&mut bytes)?;
    text::token(&bytes).map(SecretUrl).map_err(io::Error::other)
}

/// Resolves the URL, makes the request with `send`, and judges the response with `is_confirmed`.
fn request(
    url: &SecretUrl,
    send: impl FnOnce(Agent, &Uri) -> Result<Response<Body>, ureq::Error>,
    is_confirmed: impl FnOnce(&Answer) -> bool,
) -> Result<(), DeliveryError> {
    let url = read_url(url)?;
    let agent = agent_for(&url.to_string()).timeout_global(Some(TIMEOUT));
    let agent = agent.user_agent(concat!("litefs-py/", env!("CARGO_PKG_VERSION")));
    let mut response = send(agent.build().new_agent(), &url).map_err(|error| match error {
        // The text of this error would show the URL.
        ureq::Error::BadUri(_) => DeliveryError::Url(UrlError::NotHttp),
        error => DeliveryError::Request(error),
    })?;
    let mut body = Vec::new();
    // A body that breaks off is judged as far as it has come.
    let _ = response.body_mut().as_reader().take(ANSWER_BYTES_MAX).read_to_end(&mut body);
    let answer = Answer::new(response.status(), &body);
    if is_confirmed(&answer) {
        Ok(())
    } else if response.status().is_success() {
        Err(DeliveryError::Unconfirmed(answer.describe(&url)))
    } else {
        Err(DeliveryError::Refused(answer.describe(&url)))
    }
}

const REASON_BYTES_MAX: usize = 200;

/// The fields in which Gotify, Telegram, Discord and Mattermost, Uptime Kuma, and ntfy give their reasons.
const REASON_FIELDS: [&str; 5] = ["errorDescription", "description", "message", "msg", "error"];

/// Parts of the services' URLs that are no secrets. They also occur in the services' error texts, so they are not masked.
const PUBLIC_PARTS: [&str; 7] =
    ["api", "hooks", "webhooks", "message", "sendMessage", "chat_id", "token"];

/// The shortest part of a URL that is masked. A shorter one protects nothing, and occurs in any text.
const SECRET_BYTES_MIN: usize = 3;

/// The HTTP response of a receiver, or of the heartbeat's URL.
pub struct Answer {
    status: StatusCode,
    text: String,
    /// The parsed text, or null if it is not JSON.
    json: Value,
}

impl Answer {
    pub fn new(status: StatusCode, body: &[u8]) -> Self {
        let text = String::from_utf8_lossy(body).trim().to_owned();
        Self { status, json: serde_json::from_str(&text).unwrap_or_default(), text }
    }

    /// Whether the response shows that the service of this format has accepted a message.
    pub fn confirms_message(&self, format: Format) -> bool {
        self.status.is_success()
            && match format {
                // These answer with the message that they have stored.
                Format::Ntfy | Format::Discord | Format::Gotify => self.json.get("id").is_some(),
                Format::Telegram => self.json.pointer("/result/message_id").is_some(),
                // See `incomingWebhook` in Mattermost's web/webhook.go.
                Format::Mattermost => self.text == "ok",
                // Other chats take this format too, and each has its own answer.
                Format::Slack => !self.is_denial(),
                Format::Json => true,
            }
    }

    /// Whether the response shows that a heartbeat was counted. The hosted Healthchecks service also answers 200 to a
    /// call that it ignores, with "OK (not found)" or "OK (rate limited)".
    pub fn confirms_heartbeat(&self) -> bool {
        self.status.is_success() && !self.is_denial() && !self.text.starts_with("OK (")
    }

    /// Whether the body shows a failure despite the status: it is a web page, such as a login form, or has `"ok": false`.
    fn is_denial(&self) -> bool {
        self.is_web_page() || self.json.get("ok") == Some(&Value::Bool(false))
    }

    /// Whether the body is HTML. The content type does not tell, because some services label their "ok" as HTML.
    fn is_web_page(&self) -> bool {
        let beginning = self.text.chars().take(16).collect::<String>().to_ascii_lowercase();
        beginning.starts_with("<!doctype html") || beginning.starts_with("<html")
    }

    /// Returns the status and the reason in one line. Some servers quote the requested `url`, whose secrets are masked.
    pub fn describe(&self, url: &Uri) -> String {
        let status = self.status;
        if self.is_web_page() {
            return format!("{status} with a web page");
        }
        let field = REASON_FIELDS.iter().find_map(|name| self.json.get(name)?.as_str());
        let words: Vec<_> = field.unwrap_or(&self.text).split_whitespace().collect();
        if words.is_empty() {
            return status.to_string();
        }
        let reason = printable(&without_secrets(words.join(" "), url));
        format!("{status}: {}", shortened(&reason, REASON_BYTES_MAX))
    }
}

/// Replaces each part of the URL's login, path and query that occurs in the text with `***`.
fn without_secrets(text: String, url: &Uri) -> String {
    let login = url.authority().and_then(|authority| authority.as_str().rsplit_once('@'));
    let secret = [login.map_or("", |(login, _)| login), url.path(), url.query().unwrap_or("")];
    let parts = secret.iter().flat_map(|some| some.split(['/', ':', '&', '=']));
    let mut parts: Vec<_> = parts
        .filter(|part| part.len() >= SECRET_BYTES_MIN && !PUBLIC_PARTS.contains(part))
        .collect();
    // Replace long parts first, because a short one may occur within a long one.
    parts.sort_by_key(|part| std::cmp::Reverse(part.len()));
    parts.into_iter().fold(text, |text, part| text.replace(part, "***"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ok(body: &str) -> Answer {
        Answer::new(StatusCode::OK, body.as_bytes())
    }

    #[test]
    fn status_200_alone_confirms_only_what_has_no_other_answer() {
        for (format, confirmation, other) in [
            (Format::Ntfy, r#"{"id":"a"}"#, ""),
            (Format::Gotify, r#"{"id":1}"#, "{}"),
            (Format::Discord, r#"{"id":"1"}"#, "ok"),
            (Format::Telegram, r#"{"result":{"message_id":1}}"#, r#"{"ok":true,"result":[]}"#),
            (Format::Mattermost, "ok", ""),
            (Format::Slack, r#"{"success":true}"#, "\n<!DOCTYPE html><title>Log in</title>"),
        ] {
            assert!(ok(confirmation).confirms_message(format), "{format:?}");
            assert!(!ok(other).confirms_message(format), "{format:?}");
        }
        assert!(ok("<html>Thanks").confirms_message(Format::Json));
        for body in ["", "OK", r#"{"ok":true}"#, "Got it, thanks!"] {
            assert!(ok(body).confirms_heartbeat(), "{body}");
        }
        for body in ["OK (not found)", "OK (rate limited)", r#"{"ok":false}"#, "<html>"] {
            assert!(!ok(body).confirms_heartbeat(), "{body}");
        }
    }

    #[test]
    fn a_reason_is_one_short_line_without_the_url() {
        let url = Uri::from_static("https://me:word@host/hooks/abc?token=abcdef");
        let described = |body: &str| ok(body).describe(&url);
        assert_eq!(described(""), "200 OK");
        assert_eq!(
            described(r#"{"error":"Bad","errorDescription":"no token"}"#),
            "200 OK: no token"
        );
        assert_eq!(
            described("Cannot POST\n/hooks/abc?token=abcdef as me:word\x1b"),
            "200 OK: Cannot POST /hooks/***?token=*** as me:***?"
        );
        assert!(described(&"x".repeat(9000)).len() < 220);
    }
}
