//! What the configuration file can say. The doc comments are the manual: docs/configuration.md is
//! made from them.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::units::{self, DurationText, Mode, SizeText};
use crate::core::DatabaseName;
use crate::core::patterns::fits;
use crate::core::report::events::EventType;

/// The whole of `/etc/litefs-py/config.yml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Lower-case letters, digits and hyphens, at most 63. Part of every node's certificate, so
    /// that nodes of different clusters never talk to each other.
    pub cluster: String,
    /// Which member this node is.
    pub node: NodeSettings,
    /// All members of the cluster, this node included; the same list on every node.
    pub members: Vec<Member>,
    /// Whether this node begins the cluster: true on one node of a new cluster. Without effect once
    /// the node has data.
    #[serde(default)]
    pub bootstrap: bool,
    /// Which engine replicates.
    #[serde(default)]
    pub engine: EngineKind,
    /// The journal mode in which new databases begin.
    #[serde(default)]
    pub journal: JournalPolicy,
    /// Folder of everything the node keeps. Absolute, outside the mount.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
    /// A warning is logged when a reader holds a database's WAL above this size.
    #[serde(default = "default_wal_warn_bytes", with = "units::size")]
    #[schemars(with = "SizeText")]
    pub wal_warn_bytes: u64,
    /// How often the node reads all its databases and large files, to find what the disk has changed and repair it from
    /// the other nodes. More large files than it can read in this time at 4 MB a second take up to 30 days. `0s`: never.
    #[serde(default = "default_scrub_interval", with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub scrub_interval: Duration,
    /// Where applications find the databases. At first only root may open them: set `group` to a
    /// group that your application belongs to, such as `www-data`.
    #[serde(default, deserialize_with = "section")]
    pub mount: MountSettings,
    /// How the nodes talk to each other.
    #[serde(default, deserialize_with = "section")]
    pub mesh: MeshSettings,
    /// Health checks, metrics and administration over HTTP.
    #[serde(default, deserialize_with = "section")]
    pub api: ApiSettings,
    /// Heartbeats, elections and the replicated log.
    #[serde(default, deserialize_with = "section")]
    pub raft: RaftSettings,
    /// How long a write may wait, and for what.
    #[serde(default, deserialize_with = "section")]
    pub write: WriteSettings,
    /// LiteFS, where it is the engine.
    #[serde(default, deserialize_with = "section")]
    pub litefs: LitefsSettings,
    /// Continuous backup of all databases.
    #[serde(default, deserialize_with = "section")]
    pub backup: BackupSettings,
    /// Where the leader posts [events](events.md#webhooks). The same on every node.
    #[serde(default, deserialize_with = "section")]
    pub webhooks: Vec<WebhookSettings>,
    /// What the node says about itself.
    #[serde(default, deserialize_with = "section")]
    pub log: LogSettings,
}

/// Which member this node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeSettings {
    /// From 1. Never used again for another node.
    pub id: u64,
    /// Lower-case letters, digits and hyphens, at most 63.
    pub name: String,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The member's number, from 1.
    pub id: u64,
    /// The member's name, as in its certificate.
    pub name: String,
    /// Where the other nodes reach it: `host:port`, or `[IPv6]:port`.
    pub address: String,
}

/// Which engine replicates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    /// The daemon's own: Raft and FUSE in one process.
    #[default]
    Embedded,
    /// An unmodified LiteFS under the daemon, which replicates asynchronously. All members must
    /// have the same engine.
    Litefs,
}

/// The journal mode in which new databases begin. Applications may change it at any time, each node for itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JournalPolicy {
    /// WAL mode, as soon as nobody uses a new one.
    #[default]
    Wal,
    /// The mode in which the application made it. With a rollback journal, readers wait while a commit waits.
    Any,
}

/// Where applications find the databases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MountSettings {
    /// The mount point. Absolute; made when it is missing.
    pub path: PathBuf,
    /// Owner of the files: a user's name or number.
    pub owner: String,
    /// Group of the files: a group's name or number.
    pub group: String,
    /// Mode of the database files, in octal. The folder has the same, with search where there is
    /// read permission.
    pub mode: Mode,
    /// Whether users other than the one that runs the node may use the mount.
    pub allow_other: bool,
    /// Whether the kernel may read shared memory files by itself (FUSE passthrough, Linux 6.9 and
    /// later).
    pub passthrough: Passthrough,
    /// Whether the bare mount point is made immutable (`chattr +i`), so that no program makes a
    /// database in it while nothing is mounted. Before you remove the folder: `chattr -i`.
    pub immutable: Immutable,
    /// Whether the mount also takes folders and ordinary files. Without it, a new cluster takes them, and an
    /// existing one keeps its mode. LiteFS ignores it.
    pub files: Option<bool>,
    /// Whether programs and libraries on the mount can be executed. Set-user-ID bits never count. LiteFS ignores it.
    pub exec: bool,
}

/// Whether the bare mount point is made immutable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Immutable {
    /// As root, on file systems that can.
    #[default]
    Auto,
    /// Never.
    Off,
}

/// Whether FUSE passthrough is used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Passthrough {
    /// Where the kernel has it and the node may use it.
    #[default]
    Auto,
    /// Never.
    Off,
}

/// How the nodes talk to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MeshSettings {
    /// Address and port. Only nodes with a certificate of this cluster get in.
    #[serde(deserialize_with = "units::listen")]
    pub listen: SocketAddr,
    /// The certificates.
    #[serde(deserialize_with = "section")]
    pub tls: TlsSettings,
}

/// Files of the mutual TLS between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TlsSettings {
    /// Certificate of the cluster's CA, PEM.
    pub ca: PathBuf,
    /// This node's certificate, PEM.
    pub cert: PathBuf,
    /// This node's private key, PEM. Readable by the node alone.
    pub key: PathBuf,
    /// The CA's private key, PEM. A leader that finds it here gives it to the cluster, once: then
    /// nodes can join by token, and certificates renew by themselves. Afterwards move the file to a
    /// safe place.
    pub ca_key: Option<PathBuf>,
    /// How long the cluster's certificates are valid. A node renews its own when less than a third
    /// of it is left.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub validity: Duration,
}

/// Health checks, metrics and administration over HTTP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ApiSettings {
    /// Address and port. Off loopback, only the health checks answer without a token.
    #[serde(deserialize_with = "units::listen")]
    pub listen: SocketAddr,
    /// Unix socket for the command line, without a token; mode 0660.
    pub socket: PathBuf,
    /// A group's name or number. Without it, the node's own.
    pub socket_group: Option<String>,
    /// File that holds the bearer token. Without it, administration is by the Unix socket only.
    pub token_file: Option<PathBuf>,
    /// Whether `/metrics` answers without a token off loopback.
    pub expose_metrics: bool,
}

/// Heartbeats, elections and the replicated log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RaftSettings {
    /// How often the leader says that it lives.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub heartbeat: Duration,
    /// Shortest time without a leader before a node campaigns; at least twice `heartbeat`.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub election_timeout_min: Duration,
    /// Longest time without a leader before a node campaigns.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub election_timeout_max: Duration,
    /// The log is purged above this size. A node that was away for longer than it reaches back gets
    /// whole databases.
    #[serde(with = "units::size")]
    #[schemars(with = "SizeText")]
    pub log_purge_bytes: u64,
    /// Larger transactions travel beside the log, as files. At most 8MiB.
    #[serde(with = "units::size")]
    #[schemars(with = "SizeText")]
    pub staged_above: u64,
}

/// How long a write may wait, and for what.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct WriteSettings {
    /// How long a request for a write lock is held before the application's busy timeout takes
    /// over. At most 1s: meanwhile the process's other threads wait for that database too.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub lock_wait: Duration,
    /// How long a commit waits for a majority, since the last progress, before it fails with an I/O
    /// error and an open outcome.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub commit_timeout: Duration,
    /// The same for a commit with a rollback journal, which blocks every open in the mount.
    /// At most `commit_timeout`.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub unlink_timeout: Duration,
}

/// LiteFS, where it is the engine (`engine: litefs`). What else LiteFS needs to know is taken from the other
/// sections: the mount, the node's name, the log's level.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LitefsSettings {
    /// The program, version 0.5. Without it: `litefs` beside this program, else on PATH.
    pub binary: Option<PathBuf>,
    /// Folder of LiteFS's own data, also of one that ran here before. Without it: `litefs` in
    /// `data_dir`.
    pub data_dir: Option<PathBuf>,
    /// Port of LiteFS's HTTP, which has no authentication: on loopback only.
    pub port: u16,
    /// How long a primary may be silent before its lease can go to another node; from 1s to 1m.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub ttl: Duration,
    /// How often LiteFS looks for a primary while it has none.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub reconnect_delay: Duration,
    /// How long LiteFS keeps its transaction files. A node that was away for longer gets whole
    /// databases.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub retention: Duration,
    /// How often it removes old transaction files.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub retention_monitor_interval: Duration,
    /// Whether it compresses its transaction files.
    pub compress: bool,
    /// Whether it checks the whole database after each transaction: very slow, for tests.
    pub strict_verify: bool,
    /// How long one whole database may take to be sent. `0s`: as long as `retention`.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub snapshot_timeout: Duration,
    /// File for a trace of every operation.
    pub trace: Option<PathBuf>,
    /// A program with its arguments, started when the node is ready and stopped before LiteFS. It
    /// gets the node's signals; when it ends, the node ends with its exit code.
    pub exec: Vec<String>,
}

/// Continuous backup of all databases. The same on every node: the leader does it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupSettings {
    /// Where the databases are backed up to. Without a target there is no backup.
    pub targets: Vec<BackupTarget>,
    /// How often what is new is sent, at most.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub interval: Duration,
    /// How often a follower restores every database from each target, to prove that it can be done. `0s`: never.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub drill_interval: Duration,
    /// How often it restores, in between, those that have changed. `0s`: never.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub drill_changed_interval: Duration,
    /// For how long every state can be restored, also of databases that were deleted.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub keep: Duration,
    /// Databases that are left out. `*` stands for any characters.
    pub exclude: Vec<String>,
}

/// Where the databases are backed up to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupTarget {
    /// A folder on another disk, or one that is mounted over the network: `file:///mnt/backup`. Or a bucket of S3:
    /// `s3://BUCKET/FOLDER?region=eu-central-1`; of another service that speaks S3, with its address:
    /// `s3://BUCKET/FOLDER?endpoint=https://HOST:9000`. It belongs to this cluster alone.
    pub url: String,
    /// For S3: a file as `~/.aws/credentials`, of which the section `default` counts. Without it:
    /// `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` in the node's environment.
    #[serde(default)]
    pub credentials: Option<PathBuf>,
    /// A file with one line of at least 32 random characters. Everything is encrypted with it before it leaves the
    /// machine, and only litefs-py can restore it then.
    #[serde(default)]
    pub key_file: Option<PathBuf>,
}

impl BackupSettings {
    pub fn excludes(&self, database: &DatabaseName) -> bool {
        self.exclude.iter().any(|pattern| fits(pattern, database.as_str()))
    }
}

impl BackupTarget {
    pub fn at(url: &str) -> Self {
        Self { url: url.to_owned(), credentials: None, key_file: None }
    }
}

/// Where the leader posts events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookSettings {
    /// Begins with `http://` or `https://`. Logs, status and metrics show it without its query and long parts of its path.
    pub url: String,
    /// Only events of these databases. `*` stands for any characters. Without any: of all.
    #[serde(default, deserialize_with = "section")]
    pub databases: Vec<String>,
    /// Only events of these types: `position`, `deleted`, `leader`, `members`, `health`, `application`. Without any: of all.
    #[serde(default, deserialize_with = "section")]
    pub types: Vec<EventType>,
    /// A file with one line, the key by which each request is signed.
    #[serde(default)]
    pub secret_file: Option<PathBuf>,
}

/// What the node says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    /// The least important messages that are written.
    pub level: LogLevel,
    /// Where messages go, and how.
    pub format: LogFormat,
}

/// How important a message is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// What needs somebody's attention now.
    Error,
    /// What may need it later.
    Warn,
    /// What happened.
    #[default]
    Info,
    /// Why it happened.
    Debug,
    /// Every request.
    Trace,
}

/// Where messages go, and how.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// To the journal under systemd, else text.
    #[default]
    Auto,
    /// Lines of text on standard error.
    Text,
    /// Lines of JSON on standard error.
    Json,
}

/// A section, of which nothing may be left but its name: `tls:` is what it is without the line.
fn section<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

fn default_data_dir() -> PathBuf {
    "/var/lib/litefs-py".into()
}

const fn default_wal_warn_bytes() -> u64 {
    256 << 20
}

const fn default_scrub_interval() -> Duration {
    Duration::from_hours(24)
}

impl Config {
    /// Whether the mount takes folders and ordinary files.
    pub fn has_files(&self) -> bool {
        self.mount.files == Some(true) && self.engine == EngineKind::Embedded
    }

    /// A configuration with every default, for the member `id` of `members`.
    #[must_use]
    pub fn new(cluster: &str, id: u64, members: Vec<Member>) -> Self {
        let name = members.iter().find(|member| member.id == id).map(|member| member.name.clone());
        Self {
            cluster: cluster.to_owned(),
            node: NodeSettings { id, name: name.unwrap_or_default() },
            members,
            bootstrap: false,
            engine: EngineKind::default(),
            journal: JournalPolicy::default(),
            data_dir: default_data_dir(),
            wal_warn_bytes: default_wal_warn_bytes(),
            scrub_interval: default_scrub_interval(),
            mount: MountSettings::default(),
            mesh: MeshSettings::default(),
            api: ApiSettings::default(),
            raft: RaftSettings::default(),
            write: WriteSettings::default(),
            litefs: LitefsSettings::default(),
            backup: BackupSettings::default(),
            webhooks: Vec::new(),
            log: LogSettings::default(),
        }
    }

    /// Where LiteFS keeps its data.
    #[must_use]
    pub fn litefs_dir(&self) -> PathBuf {
        self.litefs.data_dir.clone().unwrap_or_else(|| self.data_dir.join("litefs"))
    }
}

impl Default for LitefsSettings {
    fn default() -> Self {
        Self {
            binary: None,
            data_dir: None,
            port: 20202,
            ttl: Duration::from_secs(3),
            reconnect_delay: Duration::from_millis(100),
            retention: Duration::from_mins(10),
            retention_monitor_interval: Duration::from_mins(1),
            compress: true,
            strict_verify: false,
            snapshot_timeout: Duration::ZERO,
            trace: None,
            exec: Vec::new(),
        }
    }
}

impl Default for BackupSettings {
    fn default() -> Self {
        Self {
            targets: Vec::new(),
            interval: Duration::from_secs(1),
            drill_interval: Duration::from_hours(24),
            drill_changed_interval: Duration::from_mins(45),
            keep: Duration::from_hours(7 * 24),
            exclude: Vec::new(),
        }
    }
}

impl Default for MountSettings {
    fn default() -> Self {
        Self {
            path: "/litefs".into(),
            owner: "root".to_owned(),
            group: "root".to_owned(),
            mode: Mode(0o660),
            allow_other: true,
            passthrough: Passthrough::default(),
            immutable: Immutable::default(),
            files: None,
            exec: true,
        }
    }
}

impl Default for MeshSettings {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 4321)),
            tls: TlsSettings::default(),
        }
    }
}

impl Default for TlsSettings {
    fn default() -> Self {
        Self {
            ca: "/etc/litefs-py/tls/ca.crt".into(),
            cert: "/etc/litefs-py/tls/node.crt".into(),
            key: "/etc/litefs-py/tls/node.key".into(),
            ca_key: None,
            validity: Duration::from_hours(90 * 24),
        }
    }
}

impl Default for ApiSettings {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 8008)),
            socket: "/run/litefs-py/api.sock".into(),
            socket_group: None,
            token_file: None,
            expose_metrics: false,
        }
    }
}

impl Default for RaftSettings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(50),
            election_timeout_min: Duration::from_millis(150),
            election_timeout_max: Duration::from_millis(300),
            log_purge_bytes: 64 << 20,
            staged_above: 1 << 20,
        }
    }
}

impl Default for WriteSettings {
    fn default() -> Self {
        Self {
            lock_wait: Duration::from_millis(50),
            commit_timeout: Duration::from_secs(15),
            unlink_timeout: Duration::from_secs(2),
        }
    }
}
