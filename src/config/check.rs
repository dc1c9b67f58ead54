//! Checks what the types of the configuration cannot: the ranges of values, and whether settings fit together.
//!
//! [`Config::check`] runs whenever a configuration file is loaded, and on each change of a running node's settings. It
//! collects all problems, so that the user can correct them at once. Each message names the key, and most say what to
//! write instead.
//!
//! The *mount* is the FUSE file system with the databases, and the *mesh* is the connections between the nodes. The
//! *engine* is the part that replicates: the built-in one, or LiteFS.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use super::parse::{ConfigError, Problem};
use super::settings::engine_of;
use super::{BackupTarget, Config, EngineKind, Format, UrlError, flatten_settings};
use litefs_py_base::member_address::{check_address, is_label};

/// The limit of `raft.staged_above`, the size up to which a transaction is sent in the Raft log itself. Such a
/// transaction must fit into one message between nodes.
const STAGED_ABOVE_MAX: u64 = 8 << 20;

/// The smallest `raft.log_purge_bytes`. With less, the log would be purged all the time.
const LOG_PURGE_MIN: u64 = 1 << 20;

/// The limit of `write.lock_wait`. While one thread of an application waits for a database's write lock, the other
/// threads of its process cannot use that database.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);

/// The longest timeout of a commit. To wait longer, the user sets `never`.
const COMMIT_TIMEOUT_MAX: Duration = Duration::from_mins(5);

const BACKUP_INTERVAL_MIN: Duration = Duration::from_millis(100);

const BACKUP_KEEP_MIN: Duration = Duration::from_hours(1);

/// The limit of `backup.keep_daily`, `keep_weekly` and `keep_monthly`. The backup's index lists each state that they
/// keep, and all of them are written again with each change of that index.
const KEPT_STATES_MAX: u16 = 1000;

/// The shortest lease of LiteFS's primary. A shorter one would be lost in every pause of the machine, and LiteFS itself
/// works in steps of a second.
pub const LITEFS_TTL_MIN: Duration = Duration::from_secs(1);

/// The longest lease of LiteFS's primary. After a primary fails, nobody can write until its lease has run out.
pub const LITEFS_TTL_MAX: Duration = Duration::from_mins(1);

impl Config {
    /// Checks that the settings fit together.
    ///
    /// # Errors
    /// All problems, one per line, each with the key's name.
    pub fn check(&self) -> Result<(), ConfigError> {
        let mut problems = Problems(Vec::new());
        check_names(self, &mut problems);
        check_members(self, &mut problems);
        check_paths(self, &mut problems);
        check_raft_and_write(self, &mut problems);
        check_engine(self, &mut problems);
        check_litefs(self, &mut problems);
        check_backup(self, &mut problems);
        check_webhooks(self, &mut problems);
        check_notify(self, &mut problems);
        problems.require(
            self.mesh.listen.port() != 0 && self.api.listen.port() != 0,
            "mesh.listen and api.listen need a port other than 0",
        );
        problems.require(
            self.mesh.listen.port() != self.api.listen.port()
                || (self.mesh.listen.ip() != self.api.listen.ip()
                    && !self.mesh.listen.ip().is_unspecified()
                    && !self.api.listen.ip().is_unspecified()),
            "mesh.listen and api.listen are on the same port",
        );
        let problems = problems.0;
        if problems.is_empty() { Ok(()) } else { Err(ConfigError(problems)) }
    }
}

/// The problems that the checks have found so far.
struct Problems(Vec<Problem>);

impl Problems {
    /// Adds the message as a problem, unless the condition is fulfilled.
    fn require(&mut self, fulfilled: bool, message: impl Into<String>) {
        if !fulfilled {
            self.add(message);
        }
    }

    fn add(&mut self, message: impl Into<String>) {
        self.0.push(Problem { at: None, message: message.into() });
    }
}

/// Checks that the names of the cluster and the nodes are valid DNS labels.
fn check_names(config: &Config, problems: &mut Problems) {
    const RULE: &str = "use lower-case letters, digits and hyphens, at most 63";
    problems.require(
        is_label(&config.cluster),
        format!("cluster: {:?} is not a valid name: {RULE}", config.cluster),
    );
    problems.require(
        is_label(&config.node.name),
        format!("node.name: {:?} is not a valid name: {RULE}", config.node.name),
    );
    for member in &config.members {
        problems.require(
            is_label(&member.name),
            format!("members: {:?} is not a valid name: {RULE}", member.name),
        );
    }
}

/// Checks that this node is among the members, and that their ids, names and addresses are valid and unique.
fn check_members(config: &Config, problems: &mut Problems) {
    let node = &config.node;
    problems.require(
        config.members.iter().any(|member| member.id == node.id && member.name == node.name),
        format!(
            "members: no member has this node's id {} and name {:?}; add it",
            node.id, node.name
        ),
    );
    let mut ids = BTreeSet::new();
    let mut names = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for member in &config.members {
        problems.require(member.id > 0, "members: an id is 0; they begin at 1");
        problems
            .require(ids.insert(member.id), format!("members: the id {} appears twice", member.id));
        problems.require(
            names.insert(&member.name),
            format!("members: the name {:?} appears twice", member.name),
        );
        problems.require(
            addresses.insert(&member.address),
            format!("members: the address {:?} appears twice", member.address),
        );
        if let Err(why) = check_address(&member.address) {
            problems.add(format!("members: {why}"));
        }
    }
}

/// Checks that the node's own files have absolute paths outside the mount, which the node itself has to serve.
fn check_paths(config: &Config, problems: &mut Problems) {
    let tls = &config.mesh.tls;
    let mut paths: Vec<(&str, &Path)> = vec![
        ("data_dir", &config.data_dir),
        ("mesh.tls.ca", &tls.ca),
        ("mesh.tls.cert", &tls.cert),
        ("mesh.tls.key", &tls.key),
        ("api.socket", &config.api.socket),
    ];
    if let Some(token) = &config.api.token_file {
        paths.push(("api.token_file", token));
    }
    if let Some(key) = &tls.ca_key {
        paths.push(("mesh.tls.ca_key", key));
    }
    let secrets = config.webhooks.iter().filter_map(|webhook| webhook.secret_file.as_deref());
    paths.extend(secrets.map(|path| ("webhooks.secret_file", path)));
    paths.extend(config.secret_urls().filter_map(|(key, url)| Some((key, url.file()?))));
    let mount = config.mount.path.as_path();
    problems
        .require(mount.is_absolute(), format!("mount.path: {} is not absolute", mount.display()));
    problems
        .require(mount.parent().is_some(), "mount.path: the root directory cannot be the mount");
    problems.require(
        !mount.starts_with(&config.data_dir),
        "mount.path: the mount cannot be inside data_dir",
    );
    for (key, path) in paths {
        let shown = path.display();
        problems.require(path.is_absolute(), format!("{key}: {shown} is not absolute"));
        problems.require(!path.starts_with(mount), format!("{key}: {shown} is inside the mount"));
        problems.require(
            !path.components().any(|part| part == std::path::Component::ParentDir),
            format!("{key}: {shown} has a \"..\" in it; write it out"),
        );
    }
}

/// Checks the backup's targets (the buckets or directories that it is written to), its interval and its retention.
fn check_backup(config: &Config, problems: &mut Problems) {
    let backup = &config.backup;
    for (index, BackupTarget { url, .. }) in backup.targets.iter().enumerate() {
        // The other messages show the URL, so they must not be given for one with credentials.
        if !url.starts_with('/') && !url.starts_with("file://") && url.contains('@') {
            problems.add(
                "backup.targets: a URL is shown in logs and metrics; put credentials into the file that `credentials` names",
            );
            continue;
        }
        let is_same =
            |other: &BackupTarget| other.url.trim_end_matches('/') == url.trim_end_matches('/');
        problems.require(
            !backup.targets.iter().take(index).any(is_same),
            format!("backup.targets: {url} is named twice"),
        );
        let path = url.strip_prefix("file://").map(Path::new);
        let is_bucket = url.strip_prefix("s3://").is_some_and(|rest| !rest.is_empty());
        problems.require(
            is_bucket || path.is_some_and(Path::is_absolute),
            format!(
                "backup.targets: {url:?} is not a valid target: write file:// and the path of a directory, such as \
                 file:///mnt/backup, or s3://BUCKET/PREFIX"
            ),
        );
        problems.require(
            path.is_none_or(|path| {
                !path.starts_with(&config.mount.path) && !path.starts_with(&config.data_dir)
            }),
            format!("backup.targets: {url} is inside the mount or the data directory"),
        );
    }
    problems
        .require(backup.interval >= BACKUP_INTERVAL_MIN, "backup.interval must be at least 100ms");
    problems.require(backup.keep >= BACKUP_KEEP_MIN, "backup.keep must be at least 1h");
    problems.require(
        backup.keep_daily.max(backup.keep_weekly).max(backup.keep_monthly) <= KEPT_STATES_MAX,
        format!(
            "backup.keep_daily, keep_weekly and keep_monthly must each be at most {KEPT_STATES_MAX}"
        ),
    );
}

/// Checks that the URLs to which events are posted are valid and unique, and contain no password.
fn check_webhooks(config: &Config, problems: &mut Problems) {
    let mut urls = BTreeSet::new();
    for url in config.webhooks.iter().map(|webhook| &webhook.url) {
        let uri = url.parse::<hyper::Uri>().unwrap_or_default();
        if uri.authority().is_some_and(|authority| authority.as_str().contains('@')) {
            let why = "a URL is shown in logs and metrics; use secret_file in place of a password";
            problems.add(format!("webhooks: {why}"));
            continue;
        }
        let shown = super::without_tokens(url);
        problems.require(
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.host().is_some_and(|host| !host.is_empty()),
            format!(
                "webhooks: {shown:?} is not a URL: write http://HOST/PATH or https://HOST/PATH"
            ),
        );
        problems.require(urls.insert(url), format!("webhooks: {shown} is named twice"));
    }
}

/// Checks the receivers of alerts, and the heartbeat's URL. These URLs are secrets, so no message shows one.
fn check_notify(config: &Config, problems: &mut Problems) {
    let mut ids = BTreeSet::new();
    for receiver in &config.notify {
        let Some(channel) = receiver.channel() else {
            let keys = Format::ALL.map(Format::key).join(", ");
            problems.add(format!("notify: each receiver needs exactly one of {keys} and command"));
            continue;
        };
        problems.require(ids.insert(channel.id()), format!("notify: {channel} is named twice"));
        problems.require(
            receiver
                .command
                .as_ref()
                .is_none_or(|words| words.first().is_some_and(|program| program.starts_with('/'))),
            "notify: a command begins with the absolute path of its program",
        );
    }
    // The other error, `UrlError::Ambiguous`, is for a URL that a parser may misread, such as one with a `/` in its
    // password. A problem here would keep the node from starting, so such a URL is refused only by `config set`, and
    // when a request is sent to it.
    for (key, why) in config.url_errors().filter(|(_, why)| *why == UrlError::NotHttp) {
        problems.add(format!("{key}: {why}; the absolute path of a file with the URL works too"));
    }
}

/// Checks that the settings which only the other engine uses have their defaults.
fn check_engine(config: &Config, problems: &mut Problems) {
    // `flat` lists all settings by their dotted keys, such as `write.lock_wait`.
    let values =
        |config: &Config| flatten_settings(&serde_json::to_value(config).unwrap_or_default());
    let defaults = values(&Config::new("", 0, Vec::new()));
    for (key, value) in values(config) {
        if let Some(other) = engine_of(&key).filter(|engine| *engine != config.engine)
            && defaults.get(&key) != Some(&value)
        {
            let engine = config.engine;
            problems.add(format!(
                "{key} needs engine: {other}, and has no effect with engine: {engine}; remove it"
            ));
        }
    }
}

/// Checks the settings of LiteFS, if it is the engine.
fn check_litefs(config: &Config, problems: &mut Problems) {
    if config.engine != EngineKind::Litefs {
        return;
    }
    let litefs = &config.litefs;
    problems.require(
        (LITEFS_TTL_MIN..=LITEFS_TTL_MAX).contains(&litefs.ttl),
        "litefs.ttl must be from 1s to 1m",
    );
    problems.require(
        !litefs.reconnect_delay.is_zero() && litefs.reconnect_delay <= litefs.ttl,
        "litefs.reconnect_delay must be more than 0 and at most litefs.ttl",
    );
    problems.require(
        !litefs.retention.is_zero() && !litefs.retention_monitor_interval.is_zero(),
        "litefs.retention and litefs.retention_monitor_interval must be more than 0",
    );
    problems.require(
        litefs.port != 0
            && litefs.port != config.mesh.listen.port()
            && litefs.port != config.api.listen.port(),
        "litefs.port must be a port other than 0 and those of mesh.listen and api.listen",
    );
    problems.require(
        litefs.exec.first().is_none_or(|program| !program.is_empty()),
        "litefs.exec: the first element must name the program",
    );
    problems.require(
        litefs.before_exec.iter().all(|it| it.command.first().is_some_and(|it| !it.is_empty())),
        "litefs.before_exec: the first element of each command must name the program",
    );
    let directory = config.litefs_dir();
    let parts = [("litefs.data_dir", Some(&directory)), ("litefs.binary", litefs.binary.as_ref())];
    for (key, path) in parts {
        let Some(path) = path else { continue };
        let shown = path.display();
        problems.require(path.is_absolute(), format!("{key}: {shown} is not absolute"));
        problems.require(
            !path.starts_with(&config.mount.path),
            format!("{key}: {shown} is inside the mount"),
        );
    }
}

/// Checks the timers and sizes of Raft, and the timeouts of writes.
fn check_raft_and_write(config: &Config, problems: &mut Problems) {
    let raft = &config.raft;
    let write = &config.write;
    problems
        .require(raft.heartbeat >= Duration::from_millis(1), "raft.heartbeat must be at least 1ms");
    problems.require(
        raft.election_timeout_min >= raft.heartbeat.saturating_mul(2),
        "raft.election_timeout_min must be at least twice raft.heartbeat, or nodes start elections while the leader is alive",
    );
    problems.require(
        raft.election_timeout_max > raft.election_timeout_min,
        "raft.election_timeout_max must be more than raft.election_timeout_min, or all nodes start elections at once",
    );
    problems.require(
        raft.election_timeout_max <= Duration::from_mins(1),
        "raft.election_timeout_max must be at most 60s",
    );
    problems.require(
        raft.log_purge_bytes >= LOG_PURGE_MIN && raft.log_purge_bytes >= raft.staged_above,
        "raft.log_purge_bytes must be at least 1MiB and at least raft.staged_above",
    );
    problems
        .require(raft.staged_above <= STAGED_ABOVE_MAX, "raft.staged_above must be at most 8MiB");
    problems.require(write.lock_wait <= LOCK_WAIT_MAX, "write.lock_wait must be at most 1s");
    problems.require(
        write.commit_timeout.is_none_or(|it| it >= raft.election_timeout_max.saturating_mul(2)),
        "write.commit_timeout must be at least twice raft.election_timeout_max, or commits time out during a failover",
    );
    problems.require(
        write.commit_timeout.is_none_or(|it| it <= COMMIT_TIMEOUT_MAX),
        "write.commit_timeout must be at most 5m, or never",
    );
    problems.require(
        write.unlink_timeout > Duration::ZERO
            && write.unlink_timeout <= write.commit_timeout.unwrap_or(COMMIT_TIMEOUT_MAX),
        "write.unlink_timeout must be more than 0 and at most write.commit_timeout or 5m",
    );
}
