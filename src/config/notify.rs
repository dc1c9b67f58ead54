//! The setting `notify`: the receivers to which the nodes send a message when the cluster has a problem.
//!
//! A [`Receiver`] is one entry of that list as the user writes it, with one key that names a service or a command.
//! [`Receiver::channel`] reduces it to a [`Channel`], which is what the sending code uses. The doc comments of
//! `Receiver` are part of the users' reference. Whoever knows such a URL can post messages, so it is a [`SecretUrl`],
//! which is never printed in full.

use std::fmt;
use std::time::Duration;

use hyper::Uri;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::secret_url::SecretUrl;
use super::units::{self, DurationText};
use litefs_py_base::hex;

/// A receiver of messages. It has exactly one URL, or a `command`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Receiver {
    /// The URL of a topic of ntfy, or the path of a file that holds it.
    #[serde(default)]
    pub ntfy: Option<SecretUrl>,
    /// The URL of an incoming webhook in Slack's format, or the path of a file that holds it.
    #[serde(default)]
    pub slack: Option<SecretUrl>,
    /// The URL of an incoming webhook of Mattermost, or the path of a file that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mattermost: Option<SecretUrl>,
    /// The URL of a webhook of Discord, or the path of a file that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discord: Option<SecretUrl>,
    /// The URL of `sendMessage` of a Telegram bot, with `chat_id`, or the path of a file that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub telegram: Option<SecretUrl>,
    /// The URL of Gotify's `/message`, with `token`, or the path of a file that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gotify: Option<SecretUrl>,
    /// A URL to which messages are posted as JSON, or the path of a file that holds it.
    #[serde(default)]
    pub json: Option<SecretUrl>,
    /// A program and its arguments, such as `[/usr/sbin/sendmail, me@example.org]`. It gets each message as a mail on its
    /// standard input. Only the configuration file can name a command.
    #[serde(default)]
    pub command: Option<Vec<String>>,
    /// How long a problem has to last before this receiver is told.
    #[serde(default = "default_after", with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub after: Duration,
}

const fn default_after() -> Duration {
    Duration::from_secs(30)
}

/// The service behind a receiver's URL, which decides the format of the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Ntfy,
    Slack,
    Mattermost,
    Discord,
    Telegram,
    Gotify,
    Json,
}

/// The length of the id in the URL of a webhook of Mattermost.
const MATTERMOST_ID_BYTES: usize = 26;

impl Format {
    /// Guesses the format from the shape of a URL, so that `litefs-py config set notify URL` needs no key. Returns
    /// `None` if the URL is not typical of any service.
    pub fn from_url(url: &Uri) -> Option<Self> {
        let host = url.host()?;
        let path: Vec<_> = url.path().split('/').filter(|part| !part.is_empty()).collect();
        let is_number = |text: &str| text.parse::<u64>().is_ok();
        let has_token = url.query().unwrap_or("").split('&').any(|it| it.starts_with("token="));
        Some(match path[..] {
            _ if host.starts_with("ntfy.") => Self::Ntfy,
            _ if host == "hooks.slack.com" => Self::Slack,
            ["api", .., "webhooks", id, _] if is_number(id) => Self::Discord,
            ["api", .., "webhooks", id, _, "slack"] if is_number(id) => Self::Slack,
            [bot, "sendMessage"] if bot.starts_with("bot") => Self::Telegram,
            [.., "message"] if has_token => Self::Gotify,
            [.., "hooks", id] if id.len() == MATTERMOST_ID_BYTES => Self::Mattermost,
            _ => return None,
        })
    }

    /// Returns the key of this format in a [`Receiver`].
    pub fn key(self) -> &'static str {
        match self {
            Self::Ntfy => "ntfy",
            Self::Slack => "slack",
            Self::Mattermost => "mattermost",
            Self::Discord => "discord",
            Self::Telegram => "telegram",
            Self::Gotify => "gotify",
            Self::Json => "json",
        }
    }

    pub const ALL: [Self; 7] = [
        Self::Ntfy,
        Self::Slack,
        Self::Mattermost,
        Self::Discord,
        Self::Telegram,
        Self::Gotify,
        Self::Json,
    ];
}

/// How a message reaches a receiver: as an HTTP request to a URL, or on the standard input of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel<'a> {
    Url(Format, &'a SecretUrl),
    Command(&'a [String]),
}

impl Receiver {
    /// Returns the receiver's channel, or `None` unless it has exactly one URL or command.
    pub fn channel(&self) -> Option<Channel<'_>> {
        let urls = Format::ALL.into_iter().filter_map(|it| Some(Channel::Url(it, self.url(it)?)));
        let mut given = urls.chain(self.command.as_deref().map(Channel::Command));
        let first = given.next()?;
        if given.next().is_none() { Some(first) } else { None }
    }

    fn url(&self, format: Format) -> Option<&SecretUrl> {
        match format {
            Format::Ntfy => self.ntfy.as_ref(),
            Format::Slack => self.slack.as_ref(),
            Format::Mattermost => self.mattermost.as_ref(),
            Format::Discord => self.discord.as_ref(),
            Format::Telegram => self.telegram.as_ref(),
            Format::Gotify => self.gotify.as_ref(),
            Format::Json => self.json.as_ref(),
        }
    }

    /// Returns all URLs that are set. A valid receiver has at most one.
    pub fn urls(&self) -> impl Iterator<Item = &SecretUrl> {
        Format::ALL.into_iter().filter_map(|format| self.url(format))
    }

    pub fn urls_mut(&mut self) -> impl Iterator<Item = &mut SecretUrl> {
        let Self { ntfy, slack, mattermost, discord, telegram, gotify, json, .. } = self;
        [ntfy, slack, mattermost, discord, telegram, gotify, json].into_iter().flatten()
    }

    /// Returns whether the receiver uses a key that was introduced with cluster version 6, and that older nodes would
    /// refuse. The cluster version is the level of the protocol that all members understand.
    pub fn needs_version_6(&self) -> bool {
        [&self.mattermost, &self.discord, &self.telegram, &self.gotify]
            .iter()
            .any(|it| it.is_some())
    }
}

impl Channel<'_> {
    /// Returns a hash that identifies the channel, and is the same on other nodes and after a restart.
    pub fn id(self) -> String {
        let text = match self {
            Self::Url(_, url) => url.0.clone(),
            Self::Command(words) => words.join("\0"),
        };
        hex(&Sha256::digest(text)[..8])
    }
}

/// Shows no secret: only the host of a URL or the program of a command, with a few digits of a hash.
impl fmt::Display for Channel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(_, url) => url.fmt(f),
            Self::Command(words) => {
                let program = words.first().map_or("", String::as_str);
                write!(f, "{program}#{}", self.id().get(..4).unwrap_or_default())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_that_a_service_shows_tells_its_format() {
        for (url, format) in [
            ("https://ntfy.sh/topic", Some(Format::Ntfy)),
            ("https://hooks.slack.com/services/T0/B0/a", Some(Format::Slack)),
            ("https://discord.com/api/webhooks/12/a-b", Some(Format::Discord)),
            ("https://discord.com/api/v10/webhooks/12/a?thread_id=3", Some(Format::Discord)),
            ("https://discord.com/api/webhooks/12/a/slack", Some(Format::Slack)),
            ("https://api.telegram.org/bot12:a/sendMessage?chat_id=-3", Some(Format::Telegram)),
            ("https://example.org/gotify/message?token=a", Some(Format::Gotify)),
            ("https://example.org/hooks/abcdefghijklmnopqrstuvwx12", Some(Format::Mattermost)),
            ("https://example.org/hooks/deploy", None),
            ("https://example.org/api/webhooks/deploy/a", None),
            ("https://example.org/message", None),
        ] {
            assert_eq!(Format::from_url(&Uri::from_static(url)), format, "{url}");
        }
    }

    /// Members of both versions compare the digests of their settings.
    #[test]
    fn a_receiver_of_cluster_version_5_is_written_as_it_was() {
        let text = r#"{"ntfy":"/a","slack":null,"json":null,"command":null,"after":"30s"}"#;
        let receiver: Receiver = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&receiver).unwrap(), text);
    }
}
