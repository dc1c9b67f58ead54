//! Converts the values of an application's options, such as `--lease 4s`, to and from text.
//!
//! An option has the same text on the command line and in a stored *definition*, the description of an application that
//! all machines share. There, each option that was given is a list of texts, such as `"lease": ["4s"]`. [`Value`]
//! converts one text, and the modules at the end tell serde how to store each kind of option.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use crate::address::AddressSpec;
use crate::systemd::Unit;
use litefs_py_config::{parse_duration, show_duration};

const ENDPOINT_ADVICE: &str = "write it as :3000 or 127.0.0.1:3000";

/// The type of an option's value.
pub trait Value: Sized {
    /// Parses a text. The error tells the user how to write it.
    fn parse(text: &str) -> Result<Self, String>;

    /// The text that parses to this value. Returns `None` if it is not UTF-8.
    fn text(&self) -> Option<String>;
}

/// The value of `--listen` or `--to`: `PORT`, `:PORT` or `HOST:PORT`. Each machine resolves the host for itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// It is empty if the default applies.
    host: String,
    pub port: u16,
}

impl Endpoint {
    /// An endpoint with the default host.
    pub fn from_port(port: u16) -> Self {
        Self { host: String::new(), port }
    }

    /// Parses an endpoint, for callers that do not see [`Value`].
    pub fn from_text(text: &str) -> Result<Self, String> {
        Self::parse(text)
    }

    /// The host as an IP address. Returns `None` for a name, for the default, and for all addresses.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.trim_matches(['[', ']']).parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified())
    }

    /// Sets the host to an IP address, or with `None` to the default.
    pub fn set_ip(&mut self, ip: Option<IpAddr>) {
        self.host = match ip {
            Some(IpAddr::V4(ip)) => ip.to_string(),
            Some(IpAddr::V6(ip)) => format!("[{ip}]"),
            None => String::new(),
        };
    }

    /// Looks up the host. The error tells the user how to write an endpoint.
    pub(super) fn resolve(&self, default_host: IpAddr) -> Result<SocketAddr, &'static str> {
        if self.host.is_empty() {
            return Ok(SocketAddr::new(default_host, self.port));
        }
        let found = format!("{}:{}", self.host, self.port).to_socket_addrs();
        // IPv4 is preferred, because an application that listens on "localhost" nearly always has 127.0.0.1.
        found.ok().and_then(|found| found.min_by_key(SocketAddr::is_ipv6)).ok_or(ENDPOINT_ADVICE)
    }
}

impl Value for Endpoint {
    fn parse(text: &str) -> Result<Self, String> {
        let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
        let port = port.parse().ok().filter(|port| *port != 0).ok_or(ENDPOINT_ADVICE)?;
        Ok(Self { host: host.to_owned(), port })
    }

    fn text(&self) -> Option<String> {
        Some(format!("{}:{}", self.host, self.port))
    }
}

impl Value for String {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.to_owned())
    }

    fn text(&self) -> Option<String> {
        Some(self.clone())
    }
}

impl Value for OsString {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.into())
    }

    fn text(&self) -> Option<String> {
        self.to_str().map(str::to_owned)
    }
}

impl Value for PathBuf {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.into())
    }

    fn text(&self) -> Option<String> {
        self.to_str().map(str::to_owned)
    }
}

impl Value for Duration {
    fn parse(text: &str) -> Result<Self, String> {
        parse_duration(text).map_err(|error| error.to_string())
    }

    fn text(&self) -> Option<String> {
        Some(show_duration(*self))
    }
}

/// A count, which has to be above 0.
impl Value for u32 {
    fn parse(text: &str) -> Result<Self, String> {
        let count = text.parse().ok().filter(|count| *count > 0);
        count.ok_or_else(|| "write a whole number above 0".to_owned())
    }

    fn text(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl Value for Unit {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(Self::named(text)?)
    }

    fn text(&self) -> Option<String> {
        Some(self.0.clone())
    }
}

impl Value for AddressSpec {
    fn parse(text: &str) -> Result<Self, String> {
        text.parse::<Self>().map_err(|error| error.to_string())
    }

    fn text(&self) -> Option<String> {
        Some(self.to_string())
    }
}

/// For `#[serde(with)]`: an option that can be repeated is a list of texts.
pub(super) mod many {
    use super::{Deserialize, Deserializer, Serialize, Serializer, Value, de, ser};

    pub fn serialize<T: Value, S: Serializer>(values: &[T], to: S) -> Result<S::Ok, S::Error> {
        let texts: Option<Vec<_>> = values.iter().map(Value::text).collect();
        texts.ok_or_else(|| ser::Error::custom("a value is not UTF-8"))?.serialize(to)
    }

    pub fn deserialize<'de, T: Value, D: Deserializer<'de>>(from: D) -> Result<Vec<T>, D::Error> {
        let texts = Vec::<String>::deserialize(from)?;
        texts.iter().map(|text| T::parse(text).map_err(de::Error::custom)).collect()
    }
}

/// For `#[serde(with)]`: an option with one value is a list of one text.
pub(super) mod one {
    use super::{Deserializer, Serializer, Value, many};

    #[expect(clippy::ref_option, reason = "the signature is serde's")]
    pub fn serialize<T: Value, S: Serializer>(value: &Option<T>, to: S) -> Result<S::Ok, S::Error> {
        many::serialize(value.as_slice(), to)
    }

    pub fn deserialize<'de, T: Value, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        Ok(many::deserialize(from)?.pop())
    }
}

/// For `#[serde(with)]`: the bare `--write-behind`, which means `files`, is an empty list, and `=all` is a list of that
/// word.
pub(super) mod write_behind {
    use clap::ValueEnum;
    use serde::de::Error;

    use super::{Deserialize, Deserializer, Serialize, Serializer};
    use crate::settings::WriteBehind;

    #[expect(
        clippy::trivially_copy_pass_by_ref,
        clippy::ref_option,
        reason = "the signature is serde's"
    )]
    pub fn serialize<S: Serializer>(mode: &Option<WriteBehind>, to: S) -> Result<S::Ok, S::Error> {
        Vec::from_iter((*mode == Some(WriteBehind::All)).then_some("all")).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<WriteBehind>, D::Error> {
        let Some(text) = Vec::<String>::deserialize(from)?.pop() else {
            return Ok(Some(WriteBehind::Files));
        };
        let ignores_case = false;
        let mode = WriteBehind::from_str(&text, ignores_case);
        mode.map(Some).map_err(|_| D::Error::custom("write it as files or all"))
    }
}

/// For `#[serde(with)]`: a switch that is on is an empty list, and one that is off is left out. The field
/// needs `skip_serializing_if` for that, because `serialize` writes every switch as on.
pub(super) mod switch {
    use super::{Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature is serde's")]
    pub fn serialize<S: Serializer>(_: &bool, to: S) -> Result<S::Ok, S::Error> {
        Vec::<String>::new().serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
        Vec::<String>::deserialize(from).map(|_| true)
    }
}
