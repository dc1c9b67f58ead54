//! The node's configuration file, `/etc/litefs-py/config.yml`: its types, how it is parsed and checked, and its manual.
//!
//! [`Config`] declares each setting once. Its doc comments become the reference page ([`manual()`]) and the JSON
//! [`schema`], and its attributes say which settings can change while the node runs. [`parse()`] reads the text of a
//! file, and always checks it. An unknown key is an error, which names the key, the line and the nearest known key.
//!
//! [`Overlay`] has the changes of `litefs-py config set`, which take precedence over the file. [`Receiver`] and
//! [`SecretUrl`] say who gets alerts, and [`shared_digests`] lets the nodes compare the settings that have to be equal.
//!
//! Every wait that can be configured has an upper limit, so that no request hangs forever (the promise
//! `bounded-answer`). The exception is a commit's wait for a quorum.
#![forbid(unsafe_code)]

mod check;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod manual;
mod notify;
mod overlay;
mod parse;
mod secret_url;
mod settings;
mod shared;
mod types;
mod units;

pub use check::{LITEFS_TTL_MAX, LITEFS_TTL_MIN};
pub use litefs_py_base::EngineKind;
pub use manual::{example, manual, schema};
pub use notify::{Channel, Format, Receiver};
pub use overlay::{ChangeError, ConfigView, Overlay, flatten_settings};
pub use parse::{
    ConfigError, Problem, parse, parse_documents, parse_unchecked, parse_value, parse_yaml, show,
    show_changed,
};
pub use secret_url::{SecretUrl, UrlError};
pub use settings::{is_shared, live_keys};
pub use shared::{hide_tokens, patch_of, shared_digests, without_tokens};
pub use types::{
    ApiSettings, BackupSettings, BackupTarget, Config, Immutable, JournalPolicy, LogFormat,
    LogLevel, LogSettings, Member, Passthrough, StartCommand, TlsSettings, WebhookSettings,
};
pub use units::{DURATION_PATTERN, DurationText, UnitError, parse_duration, show_duration};

#[cfg(test)]
mod tests;
