//! The settings that say who is told of problems.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::units::{self, DurationText};
use crate::hex;

/// A receiver of messages. It has exactly one of `ntfy`, `slack`, `json` and `command`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Receiver {
    /// The URL of a topic of ntfy, or the path of a file that holds it.
    #[serde(default)]
    pub ntfy: Option<SecretUrl>,
    /// The URL of an incoming webhook in Slack's format, or the path of a file that holds it.
    #[serde(default)]
    pub slack: Option<SecretUrl>,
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

/// The way on which a message goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel<'a> {
    Ntfy(&'a SecretUrl),
    Slack(&'a SecretUrl),
    Json(&'a SecretUrl),
    Command(&'a [String]),
}

impl Receiver {
    /// Returns `None` unless it has exactly one.
    pub fn channel(&self) -> Option<Channel<'_>> {
        let all = [
            self.ntfy.as_ref().map(Channel::Ntfy),
            self.slack.as_ref().map(Channel::Slack),
            self.json.as_ref().map(Channel::Json),
            self.command.as_deref().map(Channel::Command),
        ];
        let mut given = all.into_iter().flatten();
        given.next().filter(|_| given.next().is_none())
    }

    pub fn urls(&self) -> impl Iterator<Item = &SecretUrl> {
        [&self.ntfy, &self.slack, &self.json].into_iter().flatten()
    }

    pub fn urls_mut(&mut self) -> impl Iterator<Item = &mut SecretUrl> {
        [&mut self.ntfy, &mut self.slack, &mut self.json].into_iter().flatten()
    }
}

impl Channel<'_> {
    /// Tells it from other channels, also on other nodes and after a restart.
    pub fn id(self) -> String {
        let text = match self {
            Self::Ntfy(url) | Self::Slack(url) | Self::Json(url) => url.0.clone(),
            Self::Command(words) => words.join("\0"),
        };
        hex(&Sha256::digest(text)[..8])
    }
}

/// Shows no secret.
impl fmt::Display for Channel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ntfy(url) | Self::Slack(url) | Self::Json(url) => url.fmt(f),
            Self::Command(words) => {
                let program = words.first().map_or("", String::as_str);
                write!(f, "{program}#{}", self.id().get(..4).unwrap_or_default())
            }
        }
    }
}

/// A URL that lets anyone who knows it post or read messages, or the absolute path of a file that holds such a URL.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(inline)]
pub struct SecretUrl(pub String);

impl SecretUrl {
    pub fn file(&self) -> Option<&Path> {
        self.0.starts_with('/').then(|| Path::new(&self.0))
    }

    /// The scheme and the host, if it is an HTTP URL.
    pub fn origin(&self) -> Option<(String, String)> {
        let uri: hyper::Uri = self.0.parse().ok()?;
        let scheme = uri.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https"))?;
        Some((scheme.to_owned(), uri.host().filter(|host| !host.is_empty())?.to_owned()))
    }
}

/// Shows only the host, because the whole path may be the secret. Four digits of a hash tell URLs apart.
impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.file().is_some() {
            return f.write_str(&self.0);
        }
        if let Some((scheme, host)) = self.origin() {
            write!(f, "{scheme}://{host}/")?;
        }
        write!(f, "***#{}", hex(&Sha256::digest(&self.0)[..2]))
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_of_a_url_is_shown() {
        for (url, shown) in [
            ("https://ntfy.sh/short", "https://ntfy.sh/***"),
            ("https://me:word@ntfy.example:8080/a?auth=b", "https://ntfy.example/***"),
            ("ntfy.sh/short", "***"),
            ("/run/secrets/ntfy", "/run/secrets/ntfy"),
        ] {
            assert_eq!(format!("{:?}", SecretUrl(url.into())).split('#').next(), Some(shown));
        }
    }
}
