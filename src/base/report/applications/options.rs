//! The name and the options of an application that the cluster fails over, and the checks of both.
//!
//! Each machine has a *guard*, a process that supervises the application. One guard at a time holds a lease from the Raft
//! leader, and runs an *instance*: the application's processes. Clients can reach that at a *floating address*, an IP
//! address that moves with it. Each guard reports its options, which are checked before they go into the Raft log.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::DatabaseName;

/// The largest number of applications in a cluster.
pub const APPLICATIONS_MAX: usize = 256;

const NAME_BYTES_MAX: usize = 64;
const LEASE_MS_MIN: u64 = 2000;
const LEASE_MS_MAX: u64 = 600_000;

/// The longest text that a guard may report, such as a version or the description of a failure.
pub const TEXT_BYTES_MAX: usize = 256;

/// The options on which all guards of an application have to agree.
// The log stores this type, so a new field needs a new format.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct ApplicationOptions {
    /// The application's directory, relative to the mount.
    pub directory: String,
    /// The floating address, without its prefix length.
    pub address: Option<String>,
    /// The name of the node on which it should run whenever it can.
    pub preferred: Option<String>,
    /// How long an instance may run after the last renewal of its lease.
    pub lease_ms: u64,
    // Whether forwarded connections begin with a header of HAProxy's PROXY protocol, which names the client.
    pub proxy_protocol: bool,
    /// Whether an instance keeps running when its lease cannot be renewed.
    pub keep_running: bool,
}

impl ApplicationOptions {
    /// Returns the first flag of `litefs-py run` on which two guards disagree, if any.
    pub fn first_difference(&self, other: &Self) -> Option<&'static str> {
        let differences = [
            ("--data", self.directory != other.directory),
            ("--address", self.address != other.address),
            ("--prefer", self.preferred != other.preferred),
            ("--lease", self.lease_ms != other.lease_ms),
            ("--proxy-protocol", self.proxy_protocol != other.proxy_protocol),
            ("--keep-running", self.keep_running != other.keep_running),
        ];
        differences.into_iter().find_map(|(flag, differs)| differs.then_some(flag))
    }
}

/// Whether an application may have this name, which appears in URLs, metrics and the names of systemd units.
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Like [`is_valid_name`]. The error says what is allowed.
pub fn check_name(name: &str) -> Result<(), &'static str> {
    if is_valid_name(name) {
        Ok(())
    } else {
        Err(
            "a name has up to 64 letters, digits, dots, dashes and underscores, and begins with a letter or a digit",
        )
    }
}

/// What is wrong with an application's options, and which of them are at fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OptionFault {
    /// The long names of the command-line options, without the dashes in front.
    pub options: &'static [&'static str],
    /// The message for the user, which says what is allowed.
    pub why: &'static str,
}

impl OptionFault {
    pub const fn new(options: &'static [&'static str], why: &'static str) -> Self {
        Self { options, why }
    }
}

/// Checks the name, the options and the version that a guard wants to put into the Raft log. The error says what is
/// allowed.
pub fn check_registration(
    name: &str,
    options: &ApplicationOptions,
    version: Option<&str>,
) -> Result<(), OptionFault> {
    let directory = &options.directory;
    let texts = [version, options.address.as_deref(), options.preferred.as_deref()];
    check_name(name).map_err(|why| OptionFault::new(&[], why))?;
    // The directory is valid if a database could lie in it, which is tested with the made-up file name `db`.
    if DatabaseName::from_path(format!("{directory}/db")).is_err()
        || is_within(directory.as_bytes(), b"lost+found")
    {
        Err(OptionFault::new(
            &["data"],
            "--data cannot be this directory; choose another below the mount",
        ))
    } else if !(LEASE_MS_MIN..=LEASE_MS_MAX).contains(&options.lease_ms) {
        Err(OptionFault::new(&["lease"], "--lease has to be between 2s and 10m"))
    } else if texts
        .iter()
        .flatten()
        .any(|text| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control))
    {
        let why = "--app-version and --prefer have at most 256 bytes, on one line";
        Err(OptionFault::new(&["app-version", "prefer"], why))
    } else {
        Ok(())
    }
}

/// Whether `path` is `directory`, or lies below it. Both are relative to the mount.
pub fn is_within(path: &[u8], directory: &[u8]) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_within_a_directory_only_at_a_slash() {
        assert!(is_within(b"web", b"web") && is_within(b"web/a/b.db", b"web"));
        assert!(!is_within(b"web2", b"web") && !is_within(b"we", b"web"));
    }

    #[test]
    fn a_name_fits_into_a_url() {
        assert!(is_valid_name("uptime-kuma_2.0"));
        for name in ["", "..", "-f", "a/b", "a b", "é", &"a".repeat(65)] {
            assert!(!is_valid_name(name), "{name}");
        }
    }
}
