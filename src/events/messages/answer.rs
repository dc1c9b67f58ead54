//! Judges the answer of a receiver or of the heartbeat's URL. This module does no I/O.
//!
//! A wrong URL often gets status 200 as well, so the body has to confirm the request wherever a service says how.

use serde_json::Value;
use ureq::http::{StatusCode, Uri};

use super::formats::shortened;
use litefs_py_base::text::printable;
use litefs_py_config::Format;

const REASON_BYTES_MAX: usize = 200;

/// The fields in which Gotify, Telegram, Discord and Mattermost, Uptime Kuma, and ntfy give their reasons.
const REASON_FIELDS: [&str; 5] = ["errorDescription", "description", "message", "msg", "error"];

/// These parts of the services' URLs are the same for everybody, and are words of their reasons too.
const PUBLIC_PARTS: [&str; 7] =
    ["api", "hooks", "webhooks", "message", "sendMessage", "chat_id", "token"];

/// A shorter part of a URL protects nothing, and occurs in any text.
const SECRET_BYTES_MIN: usize = 3;

pub struct Answer {
    status: StatusCode,
    text: String,
    /// It is null if the text is no JSON.
    json: Value,
}

impl Answer {
    pub fn new(status: StatusCode, body: &[u8]) -> Self {
        let text = String::from_utf8_lossy(body).trim().to_owned();
        Self { status, json: serde_json::from_str(&text).unwrap_or_default(), text }
    }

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

    /// The hosted Healthchecks ignores a call with status 200, and with "OK (not found)" or "OK (rate limited)".
    pub fn confirms_heartbeat(&self) -> bool {
        self.status.is_success() && !self.is_denial() && !self.text.starts_with("OK (")
    }

    fn is_denial(&self) -> bool {
        self.is_web_page() || self.json.get("ok") == Some(&Value::Bool(false))
    }

    /// The content type does not tell, because some services call their "ok" HTML.
    fn is_web_page(&self) -> bool {
        let beginning = self.text.chars().take(16).collect::<String>().to_ascii_lowercase();
        beginning.starts_with("<!doctype html") || beginning.starts_with("<html")
    }

    /// The status and the reason in one line. Some servers quote the `url` that they were asked for, which is left out.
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

fn without_secrets(text: String, url: &Uri) -> String {
    let login = url.authority().and_then(|authority| authority.as_str().rsplit_once('@'));
    let secret = [login.map_or("", |(login, _)| login), url.path(), url.query().unwrap_or("")];
    let parts = secret.iter().flat_map(|some| some.split(['/', ':', '&', '=']));
    let mut parts: Vec<_> = parts
        .filter(|part| part.len() >= SECRET_BYTES_MIN && !PUBLIC_PARTS.contains(part))
        .collect();
    // A short part may occur within a long one.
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
