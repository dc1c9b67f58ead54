//! The schema of LiteFS's configuration file, `litefs.yml`, as LiteFS 0.5 defines it (`cmd/litefs/config.go`).
//!
//! `litefs-py config import-litefs` parses the file into [`File`], which the parent module converts. Each struct is one
//! section, and each field is LiteFS's key of that name. An unknown key is an error, as in LiteFS. Fields of the type
//! `serde_json::Value` are not converted, so any value is accepted there.

use serde::Deserialize;

/// A duration in Go's syntax, or nanoseconds.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum GoDuration {
    Nanoseconds(u64),
    Text(String),
}

/// The whole file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct File {
    pub exit_on_error: Option<bool>,
    pub skip_sync: Option<bool>,
    pub strict_verify: Option<bool>,
    pub exec: Option<Exec>,
    pub data: Option<Data>,
    pub fuse: Option<Fuse>,
    pub http: Option<Http>,
    pub proxy: Option<Proxy>,
    pub lease: Option<Lease>,
    pub backup: Option<Backup>,
    pub log: Option<Log>,
    pub tracing: Option<Tracing>,
}

/// One command, or several that run one after the other.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum Exec {
    One(String),
    Many(Vec<Command>),
}

/// An entry of the `exec` list. With `if_candidate`, it runs only on nodes that may become the primary.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Command {
    pub cmd: String,
    #[serde(default)]
    pub if_candidate: bool,
}

/// The `data` section: where LiteFS stores the databases, and how long it keeps their transaction files.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Data {
    pub dir: Option<String>,
    pub compress: Option<bool>,
    pub retention: Option<GoDuration>,
    pub retention_monitor_interval: Option<GoDuration>,
}

/// The `fuse` section: the mount.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Fuse {
    pub dir: Option<String>,
    pub allow_other: Option<bool>,
    pub debug: Option<bool>,
}

/// The `http` section: LiteFS's API and replication server.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Http {
    pub addr: Option<String>,
    pub snapshot_timeout: Option<GoDuration>,
}

/// The `proxy` section. litefs-py has no counterpart of LiteFS's HTTP proxy, so a file that uses it is refused.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Proxy {
    pub addr: Option<serde_json::Value>,
    pub target: Option<serde_json::Value>,
    pub db: Option<serde_json::Value>,
    pub max_lag: Option<serde_json::Value>,
    pub debug: Option<serde_json::Value>,
    pub passthrough: Option<serde_json::Value>,
    pub always_forward: Option<serde_json::Value>,
    pub primary_redirect_timeout: Option<serde_json::Value>,
    pub read_timeout: Option<serde_json::Value>,
    pub read_header_timeout: Option<serde_json::Value>,
    pub write_timeout: Option<serde_json::Value>,
    pub idle_timeout: Option<serde_json::Value>,
}

/// The `lease` section: how the primary is chosen, which is either `static` or by `consul`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Lease {
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub hostname: Option<String>,
    #[serde(rename = "advertise-url")]
    pub advertise_url: Option<String>,
    pub candidate: Option<bool>,
    pub promote: Option<bool>,
    pub reconnect_delay: Option<GoDuration>,
    pub demote_delay: Option<GoDuration>,
    pub databases: Option<Vec<String>>,
    pub consul: Option<Consul>,
}

impl Lease {
    /// Whether the primary is fixed in the configuration.
    pub fn is_static(&self) -> bool {
        self.kind.as_deref() == Some("static")
    }

    /// Whether this node may become the primary, which is LiteFS's default.
    pub fn is_candidate(&self) -> bool {
        self.candidate.unwrap_or(true)
    }
}

/// The `lease.consul` section.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Consul {
    pub url: Option<String>,
    pub key: Option<String>,
    pub ttl: Option<GoDuration>,
    pub lock_delay: Option<GoDuration>,
}

/// The `backup` section: LiteFS's own backup client. A file that uses it is refused.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Backup {
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub path: Option<serde_json::Value>,
    pub url: Option<serde_json::Value>,
    pub cluster: Option<serde_json::Value>,
    pub auth_token: Option<serde_json::Value>,
}

/// The `log` section.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Log {
    pub format: Option<String>,
    pub timestamp: Option<bool>,
    pub debug: Option<bool>,
}

/// The `tracing` section: LiteFS's rotating trace file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Tracing {
    pub enabled: Option<bool>,
    pub path: Option<String>,
    pub max_size: Option<serde_json::Value>,
    pub max_count: Option<serde_json::Value>,
    pub compress: Option<serde_json::Value>,
}
