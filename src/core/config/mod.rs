//! The configuration file: its types, how it is parsed and checked, and its manual.
//!
//! An unknown key is an error, which names the key, the line and the nearest known key. [`parse`]
//! takes the text of a file and always checks it.
//!
//! Every time that a node waits has an upper limit (bounded-answer).

mod accounts;
mod check;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod manual;
mod overlay;
mod parse;
mod shared;
mod types;
mod units;

pub use accounts::number_of;
pub use check::{LITEFS_TTL_MAX, LITEFS_TTL_MIN, MemberError, Reach, check_address, check_member};
pub use manual::{example, manual, schema};
pub use overlay::{ChangeError, ConfigView, LIVE, Overlay, SettingError, flat};
pub use parse::{ConfigError, Problem, ShowError, parse, parse_yaml, show, show_changed};
pub use shared::{hide_tokens, is_shared, patch_of, shared_digests, without_tokens};
pub use types::{
    ApiSettings, BackupSettings, BackupTarget, Config, EngineKind, Immutable, JournalPolicy,
    LitefsSettings, LogFormat, LogLevel, LogSettings, Member, MeshSettings, MountSettings,
    NodeSettings, Passthrough, RaftSettings, TlsSettings, WebhookSettings, WriteSettings,
};
pub use units::{
    DURATION_PATTERN, DurationText, Mode, UnitError, parse_duration, parse_size, show_duration,
    show_size,
};

#[cfg(test)]
mod tests;
