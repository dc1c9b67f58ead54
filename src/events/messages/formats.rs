//! Builds the HTTP request with which each supported service (ntfy, Slack, Mattermost, Discord, Telegram, Gotify, or
//! plain JSON) receives a notification. `delivery` sends it. This module does no I/O.
//!
//! A message can quote text that users control, such as the name of a file. So each format escapes or switches off the
//! service's markup and mentions, and shortens the text for those services that have a low limit.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::Message;
use litefs_py_base::engine::SafetyLevel;
use litefs_py_config::Format;

/// ntfy makes an attachment of a text of 4,096 bytes, and Telegram refuses more than 4,096 characters.
const TEXT_BYTES_MAX: usize = 4000;

/// Discord refuses more than 2,000 characters, and a text has no more characters than bytes.
const DISCORD_BYTES_MAX: usize = 2000;

/// An encoded word of RFC 2047 has at most 75 characters, which leaves room for this many bytes.
const ENCODED_WORD_BYTES_MAX: usize = 45;

/// The parts of a POST request, apart from the receiver's URL.
#[derive(Debug, Default)]
pub struct Post {
    pub query: Vec<(&'static str, &'static str)>,
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

impl Post {
    /// Builds the request that carries a message in this format.
    pub fn new(format: Format, message: &Message) -> Self {
        let Message { title, text, level, .. } = message;
        let whole = format!("{title}\n\n{text}");
        // Gotify's app for Android makes a sound from priority 4 on, and also vibrates from 8 on (its README).
        let (ntfy_priority, ntfy_tag, gotify_priority) = match level {
            SafetyLevel::Safe => ("default", "white_check_mark", 4),
            SafetyLevel::Unknown | SafetyLevel::AtRisk => ("high", "warning", 8),
            SafetyLevel::Failing => ("urgent", "rotating_light", 10),
        };
        match format {
            // The headers are those of ntfy's page "Publishing".
            Format::Ntfy => Self {
                headers: vec![
                    ("title", header_text(title)),
                    ("priority", ntfy_priority.to_owned()),
                    ("tags", ntfy_tag.to_owned()),
                ],
                body: shortened(text, TEXT_BYTES_MAX),
                ..Self::default()
            },
            Format::Slack => Self::json(&json!({ "text": chat_text(&whole), "mrkdwn": false })),
            // Mattermost ignores `mrkdwn` (its page "Slack compatibility").
            Format::Mattermost => Self::json(&json!({ "text": markdown_text(&chat_text(&whole)) })),
            // Without `wait`, "a message that is not saved does not return an error" (Discord's "Execute Webhook").
            Format::Discord => Self {
                query: vec![("wait", "true")],
                ..Self::json(&json!({
                    "content": shortened(&markdown_text(&whole), DISCORD_BYTES_MAX),
                    "allowed_mentions": { "parse": [] },
                }))
            },
            // The URL has `chat_id` (`process_send_message_query` in Client.cpp of telegram-bot-api).
            Format::Telegram => Self::json(&json!({ "text": shortened(&whole, TEXT_BYTES_MAX) })),
            // The fields are those of `CreateMessage` in Gotify's model/message.go.
            Format::Gotify => {
                Self::json(&json!({ "title": title, "message": text, "priority": gotify_priority }))
            }
            Format::Json => Self::json(&json!(message)),
        }
    }

    fn json(body: &Value) -> Self {
        let headers = vec![("content-type", "application/json".to_owned())];
        Self { headers, body: body.to_string(), ..Self::default() }
    }
}

/// Escapes text for Slack and Mattermost.
///
/// Slack reads `&`, `<` and `>` as markup, such as `<!channel>` (its page "Formatting message
/// text").
///
/// Mattermost takes a word that begins with `@` for a mention, even after a backslash (`ProcessText` in its
/// `mention_parser_standard.go`). A zero-width space ends that word.
fn chat_text(text: &str) -> String {
    let mut escaped = String::new();
    let mut previous = ' ';
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '@' if !previous.is_alphanumeric() => escaped.push_str("@\u{200b}"),
            _ => escaped.push(character),
        }
        previous = character;
    }
    escaped
}

/// Escapes Markdown's emphasis, code, tables and links. Brackets alone are no link, and stay, because each title has
/// some.
fn markdown_text(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if "\\*_~`|".contains(character) || (character == '(' && escaped.ends_with(']')) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Cuts a text to at most `bytes_max` bytes, including the ellipsis that then ends it.
pub fn shortened(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let (kept, _) = text.split_at(text.floor_char_boundary(bytes_max - '…'.len_utf8()));
    format!("{kept}…")
}

/// Encodes a text for a mail or HTTP header, which may have only ASCII. Mail programs and ntfy both decode the encoded
/// words of RFC 2047. `text` must have no line break, which the history ensures for the texts of incidents.
pub fn header_text(mut text: &str) -> String {
    if text.is_ascii() && !text.contains("=?") {
        return text.to_owned();
    }
    let mut words = Vec::new();
    while !text.is_empty() {
        let (word, rest) = text.split_at(text.floor_char_boundary(ENCODED_WORD_BYTES_MAX));
        words.push(format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(word)));
        text = rest;
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(format: Format, name: &str, text: &str) -> String {
        let message = Message { text: text.to_owned(), ..Message::test("app", "n1") };
        let body: Value = serde_json::from_str(&Post::new(format, &message).body).unwrap();
        body[name].as_str().unwrap().replace("[app] Test from n1\n\n", "")
    }

    #[test]
    fn the_name_of_a_file_is_no_markup() {
        let name = "<!here> @channel *a* [b](c) d@e.service";
        assert_eq!(
            field(Format::Slack, "text", name),
            "&lt;!here&gt; @\u{200b}channel *a* [b](c) d@e.service"
        );
        assert_eq!(
            field(Format::Mattermost, "text", name),
            "&lt;!here&gt; @\u{200b}channel \\*a\\* [b]\\(c) d@e.service"
        );
        assert_eq!(
            field(Format::Discord, "content", name),
            r"<!here> @channel \*a\* [b]\(c) d@e.service"
        );
        assert_eq!(field(Format::Telegram, "text", name), name);
    }

    #[test]
    fn a_long_text_is_cut_to_what_the_receiver_takes() {
        let shown = field(Format::Discord, "content", &"é_".repeat(900));
        assert!(shown.len() <= 2000 && shown.ends_with('…'), "{shown}");
        assert!(field(Format::Telegram, "text", &"é".repeat(5000)).len() <= 4096);
    }
}
