//! The settings of the node's configuration file, and their defaults. [`Config`] is the whole file, and each
//! `…Settings` type is one of its sections.
//!
//! The doc comments of the types and fields are written for users, because docs/reference/configuration.md and the JSON
//! schema are generated from them. Three keywords in `#[schemars(extend(…))]` describe a setting, or all settings of a
//! section:
//!
//! - `x-live`: it can be changed while the node runs.
//! - `x-shared`: such a change goes to all nodes.
//! - `x-engine`: only that *engine* uses it. The engine is the part that replicates, either the built-in one or LiteFS.
//!
//! The *mount* is the FUSE file system in which applications find the databases, and the *mesh* is the TLS connections
//! between the nodes. A *drill* is an automatic test restore of the backup. Checks that span several settings are in
//! [`Config::check`].

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use super::notify::Receiver;
use super::secret_url::{SecretUrl, UrlError};
use super::units::{self, DurationText, Mode, SizeText, TimeoutText};
use litefs_py_base::DatabaseName;
use litefs_py_base::EngineKind;
use litefs_py_base::console::EventType;
use litefs_py_base::patterns::glob_matches;

/// The whole of `/etc/litefs-py/config.yml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The name of the cluster: at most 63 lower-case letters, digits and hyphens. It is part of every node's
    /// certificate, so nodes of different clusters never talk to each other.
    pub cluster: String,
    /// The identity of this node.
    pub node: NodeSettings,
    /// All members of the cluster, including this node. The nodes that create a cluster need the same list. Later, a
    /// node reads only its own address from it, and uses the rest to find the others.
    pub members: Vec<Member>,
    /// Whether this node creates the cluster. Set it on exactly one node of a new cluster. It has no effect once the
    /// node has data.
    #[serde(default)]
    pub bootstrap: bool,
    /// The replication engine of the cluster, which `init --engine` chooses and `join` writes here. A node with another
    /// one does not start. A setting that the engine does not use is an error.
    #[serde(default)]
    pub engine: EngineKind,
    /// The journal mode of new databases.
    #[serde(default)]
    pub journal: JournalPolicy,
    /// The directory in which the node stores its data. It must be an absolute path outside the mount.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
    /// The node logs a warning when a reader keeps a database's WAL above this size.
    #[serde(default = "default_wal_warn_bytes", with = "units::size")]
    #[schemars(with = "SizeText", extend("x-live" = true, "x-engine" = EngineKind::Embedded))]
    pub wal_warn_bytes: u64,
    /// How often the node reads all its databases and large files to find damage, which it repairs from the other
    /// nodes. Large files are read at 4 MB a second, so a pass over many of them can take up to 30 days. `0s` turns the
    /// scrub off.
    #[serde(default = "default_scrub_interval", with = "units::duration")]
    #[schemars(with = "DurationText", extend("x-engine" = EngineKind::Embedded))]
    pub scrub_interval: Duration,
    /// The mount, where applications find the databases. By default only root can open them, so set `group` to a group
    /// that your application belongs to, such as `www-data`.
    #[serde(default, deserialize_with = "section")]
    pub mount: MountSettings,
    /// The connections between the nodes.
    #[serde(default, deserialize_with = "section")]
    pub mesh: MeshSettings,
    /// Health checks, metrics and administration over HTTP.
    #[serde(default, deserialize_with = "section")]
    pub api: ApiSettings,
    /// Heartbeats, elections and the replicated log.
    #[serde(default, deserialize_with = "section")]
    pub raft: RaftSettings,
    /// The timeouts of write locks and commits.
    #[serde(default, deserialize_with = "section")]
    #[schemars(extend("x-live" = true, "x-engine" = EngineKind::Embedded))]
    pub write: WriteSettings,
    /// The settings for `engine: litefs`.
    #[serde(default, deserialize_with = "section")]
    #[schemars(extend("x-engine" = EngineKind::Litefs))]
    pub litefs: LitefsSettings,
    /// Continuous backup of all databases.
    #[serde(default, deserialize_with = "section")]
    #[schemars(extend("x-live" = true, "x-shared" = true, "x-engine" = EngineKind::Embedded))]
    pub backup: BackupSettings,
    /// The URLs to which the leader posts [events](events.md#webhooks). Use the same list on every node.
    #[serde(default, deserialize_with = "section")]
    #[schemars(extend("x-live" = true, "x-shared" = true, "x-engine" = EngineKind::Embedded))]
    pub webhooks: Vec<WebhookSettings>,
    /// Who is [told of problems](../operate/messages.md). Use the same list on every node.
    #[serde(default, deserialize_with = "section")]
    #[schemars(extend("x-live" = true, "x-shared" = true))]
    pub notify: Vec<Receiver>,
    /// A URL that is called twice a minute while all is safe, or the path of a file that holds it.
    #[serde(default)]
    #[schemars(extend("x-live" = true, "x-shared" = true))]
    pub heartbeat: Option<SecretUrl>,
    /// The node's log messages.
    #[serde(default, deserialize_with = "section")]
    pub log: LogSettings,
}

/// The identity of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeSettings {
    /// The node's id, 1 or higher. Never reuse it for another node.
    pub id: u64,
    /// The node's name: at most 63 lower-case letters, digits and hyphens.
    pub name: String,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The member's id, 1 or higher.
    pub id: u64,
    /// The member's name, as in its certificate.
    pub name: String,
    /// The address at which the other nodes reach the member: `host:port` or `[IPv6]:port`.
    pub address: String,
}

/// The journal mode of new databases. Applications can change it at any time, on each node separately.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JournalPolicy {
    /// A new database is switched to WAL mode as soon as nobody uses it.
    #[default]
    Wal,
    /// A database keeps the mode in which the application created it. With a rollback journal, a waiting commit blocks
    /// readers.
    Any,
}

/// Where applications find the databases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MountSettings {
    /// The mount point, as an absolute path. The node creates it if it is missing.
    pub path: PathBuf,
    /// The owner of the files, as a user name or id.
    pub owner: String,
    /// The group of the files, as a group name or id.
    pub group: String,
    /// The mode of the database files, in octal. The directory has the same mode, plus search permission for everyone
    /// who may read.
    pub mode: Mode,
    /// Whether users other than the one that runs the node may use the mount.
    pub allow_other: bool,
    /// Whether the kernel may read shared memory files by itself (FUSE passthrough, Linux 6.9 and
    /// later).
    #[schemars(extend("x-engine" = EngineKind::Embedded))]
    pub passthrough: Passthrough,
    /// Whether the directory under the mount is made immutable (`chattr +i`), so that no program creates a database in
    /// it while nothing is mounted. Run `chattr -i` before you remove the directory.
    pub immutable: Immutable,
    /// It has no effect, and `false` causes a warning. The mount of the embedded engine always holds directories and
    /// ordinary files.
    pub files: Option<bool>,
    /// Whether programs and libraries on the mount can be executed. Set-user-ID bits never take effect.
    #[schemars(extend("x-engine" = EngineKind::Embedded))]
    pub exec: bool,
}

/// Whether the directory under the mount is made immutable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Immutable {
    /// It is made immutable. Where that fails, it is covered by a read-only tmpfs, or else made read-only.
    #[default]
    Auto,
    /// It is not protected.
    Off,
}

/// Whether FUSE passthrough is used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Passthrough {
    /// It is used if the kernel supports it and the node has the permission.
    #[default]
    Auto,
    /// It is never used.
    Off,
}

/// The connections between the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MeshSettings {
    /// The address and port to listen on. Only nodes with a certificate of this cluster can connect.
    #[serde(deserialize_with = "units::listen")]
    pub listen: SocketAddr,
    /// The certificates.
    #[serde(deserialize_with = "section")]
    pub tls: TlsSettings,
}

/// The files for mutual TLS between the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TlsSettings {
    /// The certificate of the cluster's CA, as a PEM file.
    pub ca: PathBuf,
    /// This node's certificate, as a PEM file.
    pub cert: PathBuf,
    /// This node's private key, as a PEM file. Only the node should be able to read it.
    pub key: PathBuf,
    /// The CA's private key, as a PEM file. A leader that finds it here stores it in the cluster, once. From then on,
    /// nodes can join with a token and certificates are renewed automatically. Afterwards, move the file to a safe
    /// place.
    pub ca_key: Option<PathBuf>,
    /// How long the cluster's certificates are valid. A node renews its certificate when less than a third of this time
    /// is left.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub validity: Duration,
}

/// Health checks, metrics and administration over HTTP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ApiSettings {
    /// The address and port to listen on. Unless it is a loopback address, only the health checks answer without a
    /// token.
    #[serde(deserialize_with = "units::listen")]
    pub listen: SocketAddr,
    /// The Unix socket that the command line uses. It needs no token, and has mode 0660.
    pub socket: PathBuf,
    /// The group of the socket, as a name or id. The default is the node's own group.
    pub socket_group: Option<String>,
    /// The file that holds the bearer token. If it is not set, changes need the Unix socket or a token from `litefs-py
    /// login`.
    pub token_file: Option<PathBuf>,
    /// Whether `/metrics` answers without a token on addresses other than loopback.
    #[schemars(extend("x-live" = true))]
    pub expose_metrics: bool,
}

/// Heartbeats, elections and the replicated log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RaftSettings {
    /// How often the leader sends a heartbeat.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub heartbeat: Duration,
    /// The shortest time without a leader before a node starts an election. It must be at least twice `heartbeat`.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub election_timeout_min: Duration,
    /// The longest time without a leader before a node starts an election. It is also how long a node trusts its leader
    /// after a heartbeat. The node adds up to 1s to that if recent heartbeats have been late.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub election_timeout_max: Duration,
    /// The Raft log is purged when it exceeds this size. A node that needs purged entries gets a snapshot of the
    /// databases instead.
    #[serde(with = "units::size")]
    #[schemars(with = "SizeText", extend("x-live" = true))]
    pub log_purge_bytes: u64,
    /// Transactions above this size are sent as separate files instead of in the Raft log. The maximum is 8MiB.
    #[serde(with = "units::size")]
    #[schemars(with = "SizeText", extend("x-engine" = EngineKind::Embedded))]
    pub staged_above: u64,
}

/// The timeouts of write locks and commits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct WriteSettings {
    /// How long a request for a write lock waits before the application's busy timeout takes over. The maximum is 1s,
    /// because the process's other threads cannot use that database meanwhile.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub lock_wait: Duration,
    /// How long a COMMIT, a `close` or an `fsync` waits for a quorum. With a duration, such a call can fail with an I/O
    /// error although its change is committed later.
    #[serde(with = "units::timeout")]
    #[schemars(with = "TimeoutText")]
    pub commit_timeout: Option<Duration>,
    /// If `commit_timeout` is a duration, this shorter one applies to a commit with a rollback journal and to the removal
    /// of a database, which keep their directory locked.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub unlink_timeout: Duration,
}

/// The settings for `engine: litefs`. LiteFS gets the mount, the node's name and the log level from the other sections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools)] // as LiteFS's own configuration has them
pub struct LitefsSettings {
    /// The path of [our build of LiteFS](../internals/litefs.md#the-patch). By default, the node uses the one that was
    /// installed with it.
    pub binary: Option<PathBuf>,
    /// LiteFS's data directory, which may be that of an earlier installation. The default is `litefs` in `data_dir`.
    pub data_dir: Option<PathBuf>,
    /// The port of LiteFS's HTTP API, on loopback. It answers only root, the node's user, and users who may write to the
    /// mount.
    pub port: u16,
    /// Whether this node may become the primary. A learner never does.
    pub candidate: bool,
    /// Whether a candidate makes itself the primary when it starts, so that the commands of `before_exec` can write.
    pub promote: bool,
    /// How long a primary may be silent before its lease can go to another node. The range is 1s to 1m.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub ttl: Duration,
    /// How often LiteFS looks for a primary while it has none.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub reconnect_delay: Duration,
    /// How long LiteFS keeps its transaction files. A node that was down for longer gets whole databases.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub retention: Duration,
    /// How often LiteFS removes old transaction files.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub retention_monitor_interval: Duration,
    /// Whether LiteFS compresses its transaction files.
    pub compress: bool,
    /// Whether LiteFS verifies the whole database after each transaction. This is very slow, and meant for tests.
    pub strict_verify: bool,
    /// The timeout for sending one whole database. With `0s`, it equals `retention`.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub snapshot_timeout: Duration,
    /// A file to which LiteFS writes a trace of every operation.
    pub trace: Option<PathBuf>,
    /// A program and its arguments. The node starts it once it is ready, passes signals on to it, and stops it before
    /// LiteFS. When the program exits, the node exits with the same code.
    pub exec: Vec<String>,
    /// Commands that run one after the other before `exec`, such as a migration.
    #[serde(deserialize_with = "section")]
    pub before_exec: Vec<StartCommand>,
    /// Whether the node exits when a command of `before_exec` fails. Otherwise it goes on without `exec`, and is not
    /// ready.
    pub exit_on_error: bool,
    /// Whether you back the databases up yourself. The node cannot check that, so its safety is `unknown` until you set this.
    pub external_backup: bool,
}

/// A command that runs before the application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StartCommand {
    /// A program and its arguments.
    pub command: Vec<String>,
    /// Whether it is skipped on a node that cannot become the primary.
    #[serde(default)]
    pub if_candidate: bool,
}

/// Continuous backup of all databases. The leader makes the backup, so use the same settings on every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BackupSettings {
    /// Where the databases are backed up to. Without a target there is no backup.
    pub targets: Vec<BackupTarget>,
    /// The shortest time between two uploads of new changes.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub interval: Duration,
    /// How often a follower does a test restore of every database from each target. `0s` turns these test restores off.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub drill_interval: Duration,
    /// How often the databases that have changed are tested between two full test restores. `0s` turns that off.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub drill_changed_interval: Duration,
    /// How long every state stays restorable, including the states of deleted databases.
    #[serde(with = "units::duration")]
    #[schemars(with = "DurationText")]
    pub keep: Duration,
    /// For how many days the state at midnight (UTC) stays restorable, however short `keep` is.
    pub keep_daily: u16,
    /// For how many weeks the state at the beginning of Monday stays restorable.
    pub keep_weekly: u16,
    /// For how many months the state at the beginning of the month stays restorable.
    pub keep_monthly: u16,
    /// The databases that are not backed up. `*` matches any characters.
    pub exclude: Vec<String>,
}

/// Where the databases are backed up to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupTarget {
    /// The target, which no other cluster may use. Write `file:///mnt/backup` for a directory on another disk or a
    /// network share, `s3://BUCKET/PREFIX?region=eu-central-1` for Amazon S3, and
    /// `s3://BUCKET/PREFIX?endpoint=https://HOST:9000` for a compatible service.
    pub url: String,
    /// A file with S3 credentials in the format of `~/.aws/credentials`, whose section `default` is used. If it is not
    /// set, the node reads `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` from its environment.
    #[serde(default)]
    pub credentials: Option<PathBuf>,
    /// A file with the encryption key: one line of at least 32 random characters. Everything is encrypted before it
    /// leaves the machine. Only litefs-py can restore an encrypted backup.
    #[serde(default)]
    pub key_file: Option<PathBuf>,
}

impl BackupSettings {
    /// Returns the greatest age that a restorable state can have, other than a named restore point.
    pub fn oldest_restorable_age(&self) -> Duration {
        let kept = [(self.keep_daily, 1), (self.keep_weekly, 7), (self.keep_monthly, 31)];
        let ages = kept.map(|(count, days)| Duration::from_hours(u64::from(count) * days * 24));
        ages.into_iter().fold(self.keep, Duration::max)
    }

    /// Returns whether a pattern of `exclude` keeps this database out of the backup.
    pub fn excludes(&self, database: &DatabaseName) -> bool {
        self.exclude.iter().any(|pattern| glob_matches(pattern, database.as_str()))
    }
}

impl BackupTarget {
    /// Returns the target at this URL, without credentials or a key.
    pub fn at(url: &str) -> Self {
        Self { url: url.to_owned(), credentials: None, key_file: None }
    }
}

/// Where the leader posts events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookSettings {
    /// An `http://` or `https://` URL. Logs, status and metrics hide its query and the long parts of its path.
    pub url: String,
    /// Send only the events of these databases. `*` matches any characters. An empty list means all databases.
    #[serde(default, deserialize_with = "section")]
    pub databases: Vec<String>,
    /// Send only events of these types: `position`, `deleted`, `leader`, `members`, `health`, `application`,
    /// `incident`. An empty list means all but the last.
    #[serde(default, deserialize_with = "section")]
    pub types: Vec<EventType>,
    /// A file whose only line is the key with which each request is signed.
    #[serde(default)]
    pub secret_file: Option<PathBuf>,
}

/// The node's log messages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    /// The lowest level of messages that are logged.
    #[schemars(extend("x-live" = true))]
    pub level: LogLevel,
    /// The destination and format of the messages.
    pub format: LogFormat,
}

/// How important a message is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// Problems that need attention now.
    Error,
    /// Problems that may need attention later.
    Warn,
    /// Normal events.
    #[default]
    Info,
    /// Details for diagnosis.
    Debug,
    /// Every request.
    Trace,
}

/// The destination and format of log messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// The journal under systemd, and text otherwise.
    #[default]
    Auto,
    /// Lines of text on standard error.
    Text,
    /// Lines of JSON on standard error.
    Json,
}

/// Deserializes a section that may be empty. `tls:` without any keys means the same as no such line.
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
    /// Returns whether the mount holds directories and ordinary files, besides databases.
    pub fn has_files(&self) -> bool {
        self.engine == EngineKind::Embedded
    }

    /// Returns the address at which the other members reach this node. It is empty if `members` does not list the node.
    pub fn own_address(&self) -> &str {
        let own = self.members.iter().find(|member| member.id == self.node.id);
        own.map_or("", |own| &own.address)
    }

    /// Returns the URLs of `notify` and `heartbeat`, each with the name of its setting.
    pub fn secret_urls(&self) -> impl Iterator<Item = (&'static str, &SecretUrl)> {
        let receivers = self.notify.iter().flat_map(Receiver::urls).map(|url| ("notify", url));
        receivers.chain(self.heartbeat.iter().map(|url| ("heartbeat", url)))
    }

    /// Returns the error of each of the [`Self::secret_urls`] that cannot be used, with the name of its setting.
    pub fn url_errors(&self) -> impl Iterator<Item = (&'static str, UrlError)> {
        self.secret_urls().filter_map(|(key, url)| Some((key, url.error()?)))
    }

    /// Returns a configuration with every default, for the member `id` of `members`.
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
            notify: Vec::new(),
            heartbeat: None,
            log: LogSettings::default(),
        }
    }

    /// Returns the directory in which LiteFS keeps its data.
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
            candidate: true,
            promote: false,
            ttl: Duration::from_secs(3),
            reconnect_delay: Duration::from_millis(100),
            retention: Duration::from_mins(10),
            retention_monitor_interval: Duration::from_mins(1),
            compress: true,
            strict_verify: false,
            snapshot_timeout: Duration::ZERO,
            trace: None,
            exec: Vec::new(),
            before_exec: Vec::new(),
            exit_on_error: true,
            external_backup: false,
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
            keep_daily: 7,
            keep_weekly: 4,
            keep_monthly: 12,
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
            commit_timeout: None,
            unlink_timeout: Duration::from_secs(2),
        }
    }
}
