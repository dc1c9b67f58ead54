//! Converts LiteFS's `litefs.yml` into a configuration of litefs-py with `engine: litefs`, in which the daemon runs
//! LiteFS and replaces Consul. `litefs-py config import-litefs` calls [`import_config`].
//!
//! A setting keeps its meaning, or the file is refused with the reason. Settings that the daemon replaces, such as
//! timing, LiteFS's own log and the address of Consul, are dropped with a note for the user. A timeout that the file
//! leaves out gets the default of litefs-py, not that of LiteFS.
//!
//! `text` expands environment variables as LiteFS does, and `file` has the schema. [`Conversion`] has one method for each
//! section, and collects all notes and errors, so that the user sees them at once.

mod file;
mod text;

use std::time::Duration;

use self::file::{Command, Exec, File, GoDuration};
use litefs_py_config::{
    Config, ConfigError, EngineKind, LITEFS_TTL_MAX, LITEFS_TTL_MIN, LogFormat, LogLevel, Member,
    Problem, StartCommand, parse_yaml,
};

/// The port for node-to-node traffic. The host comes from `lease.advertise-url`.
const MESH_PORT: u16 = 4321;

/// The facts that a configuration needs, and that `litefs.yml` does not have.
#[derive(Debug, Clone)]
pub struct ImportOptions {
    /// The name of the cluster.
    pub cluster: String,
    /// The number of this node.
    pub id: u64,
    /// The machine's name, for a file that does not name this node.
    pub hostname: String,
    /// Whether root converts the file, and so probably runs the node.
    pub is_root: bool,
    /// Whether to replace environment variables. LiteFS does, unless it is started with
    /// `-no-expand-env`.
    pub expand_env: bool,
}

/// The result of the conversion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedConfig {
    pub config: Config,
    /// The settings that the user should check: the key in `litefs.yml`, and the reason.
    pub notes: Vec<(String, String)>,
}

/// Converts the text of a `litefs.yml`. `env` reads an environment variable.
///
/// # Errors
/// The file is not for LiteFS 0.5, or has a setting whose meaning cannot be kept.
pub fn import_config(
    text: &str,
    options: &ImportOptions,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<ImportedConfig, ConfigError> {
    // LiteFS sets `HOSTNAME` itself if it is unset or empty (`runMount`, cmd/litefs/main.go).
    let variable = |name: &str| match env(name) {
        value if name == "HOSTNAME" => {
            value.filter(|value| !value.is_empty()).or(Some(options.hostname.clone()))
        }
        value => value,
    };
    let mut conversion = Conversion { notes: Vec::new(), problems: Vec::new() };
    // Expand the environment variables. An unset one would silently become empty, so it is refused.
    let mut text = text.to_owned();
    if options.expand_env {
        for name in text::missing_variables(&text, &variable) {
            let why = "this environment variable is not set; give it the value that LiteFS has, which may be empty";
            conversion.refuse(&format!("${name}"), why);
        }
        text = text::expand(&text, &variable, &mut Vec::new());
    }
    // The file is empty apart from comments and YAML's document markers.
    if litefs_py_base::text::content_lines(&text).all(|line| line == "---") {
        conversion
            .refuse("fuse.dir", "the file has no settings; name the litefs.yml that LiteFS reads");
    }
    if !conversion.problems.is_empty() {
        return Err(ConfigError(conversion.problems));
    }
    // Convert section by section.
    let file: File = parse_yaml(&text)?;
    let mut config = conversion.node(&file, options);
    conversion.data(&file, &mut config);
    conversion.mount(&file, options, &mut config);
    conversion.port(&file, &mut config);
    conversion.lease(&file, &mut config);
    conversion.exec(&file, &mut config);
    conversion.not_supported(&file, env);
    conversion.logging(&file, &mut config);
    if !conversion.problems.is_empty() {
        return Err(ConfigError(conversion.problems));
    }
    config.check()?;
    Ok(ImportedConfig { config, notes: conversion.notes })
}

/// The notes and the errors that the conversion has collected.
struct Conversion {
    notes: Vec<(String, String)>,
    problems: Vec<Problem>,
}

impl Conversion {
    /// Tells the user something about a setting, without failing the conversion.
    fn note(&mut self, key: &str, why: &str) {
        self.notes.push((key.to_owned(), why.to_owned()));
    }

    fn note_if(&mut self, condition: bool, key: &str, why: &str) {
        if condition {
            self.note(key, why);
        }
    }

    /// Records an error in a setting, which fails the conversion.
    fn refuse(&mut self, key: &str, why: &str) {
        self.problems.push(Problem { at: None, message: format!("{key}: {why}") });
    }

    fn refuse_if(&mut self, condition: bool, key: &str, why: &str) {
        if condition {
            self.refuse(key, why);
        }
    }

    /// Parses the duration of a setting. Returns `None` if it is absent, or invalid, which is recorded as an error.
    fn duration(&mut self, key: &str, configured: Option<&GoDuration>) -> Option<Duration> {
        let read = match configured? {
            GoDuration::Nanoseconds(number) => Some(Duration::from_nanos(*number)),
            GoDuration::Text(text) => text::duration(text),
        };
        if read.is_none() {
            self.refuse(key, "this is not a duration, such as 10s");
        }
        read
    }

    /// Starts the configuration with the node's name and address. The list of members has only this node.
    fn node(&mut self, file: &File, options: &ImportOptions) -> Config {
        // With a static lease, `hostname` and `advertise-url` name the primary (`NewStaticLeaser`, lease.go). So they
        // describe this node only if it is the candidate.
        let lease = file.lease.as_ref().filter(|lease| !lease.is_static() || lease.is_candidate());
        let configured =
            lease.and_then(|lease| lease.hostname.clone()).filter(|name| !name.is_empty());
        let hostname = configured.unwrap_or_else(|| options.hostname.clone());
        let name = node_name(&hostname);
        self.note_if(
            name != hostname,
            "lease.hostname",
            &format!(
                "{hostname:?} becomes {name:?}, because node names have only lower-case letters, digits and hyphens"
            ),
        );
        let url = lease.and_then(|lease| lease.advertise_url.as_deref()).unwrap_or_default();
        let host = host_of(url);
        let address = format!("{}:{MESH_PORT}", host.clone().unwrap_or(hostname));
        self.note(
            "members",
            "save this as the node's configuration; then run litefs-py init --replace on the machine that was the \
             primary, and litefs-py join --replace on the others",
        );
        self.note_if(
            host.is_some(),
            "lease.advertise-url",
            &format!("LiteFS's HTTP stays on loopback; the nodes talk at {address} (mesh.listen)"),
        );
        let member = Member { id: options.id, name, address };
        let mut config = Config::new(&options.cluster, options.id, vec![member]);
        config.engine = EngineKind::Litefs;
        config
    }

    /// Converts the `data` section.
    fn data(&mut self, file: &File, config: &mut Config) {
        // The default is that of LiteFS (`DefaultDataDir`).
        let data = file.data.as_ref();
        let dir = data.and_then(|data| data.dir.clone()).filter(|dir| !dir.is_empty());
        config.litefs.data_dir = Some(dir.unwrap_or_else(|| "/var/lib/litefs".to_owned()).into());
        config.litefs.strict_verify = file.strict_verify.unwrap_or_default();
        let Some(data) = data else { return };
        if let Some(compress) = data.compress {
            config.litefs.compress = compress;
        }
        let times = [
            ("data.retention", &data.retention, &mut config.litefs.retention),
            (
                "data.retention-monitor-interval",
                &data.retention_monitor_interval,
                &mut config.litefs.retention_monitor_interval,
            ),
        ];
        for (key, configured, ours) in times {
            if let Some(time) = self.duration(key, configured.as_ref()) {
                *ours = time;
            }
        }
    }

    /// Converts the `fuse` section.
    fn mount(&mut self, file: &File, options: &ImportOptions, config: &mut Config) {
        let fuse = file.fuse.as_ref();
        let dir = fuse.and_then(|fuse| fuse.dir.clone()).filter(|dir| !dir.is_empty());
        config.mount.path = dir.unwrap_or_else(|| "/litefs".to_owned()).into();
        if fuse.and_then(|fuse| fuse.allow_other).unwrap_or_default() {
            config.mount.mode.0 = 0o666;
            self.note(
                "fuse.allow-other",
                "every local user may read and change the databases, as before; to admit only your application, \
                 remove mount.mode, and set mount.owner or mount.group",
            );
        } else {
            // LiteFS admitted only its own user, and the mode keeps it so. For root, `allow_other` is on all the same.
            // Without it, the kernel also requires the mounting process's group, and that of the litefs-py service is not
            // root's, so root's own programs would be locked out.
            config.mount.allow_other = options.is_root;
            config.mount.mode.0 = 0o600;
        }
        let debug = fuse.and_then(|fuse| fuse.debug).unwrap_or_default();
        self.note_if(debug, "fuse.debug", "LiteFS's log of FUSE calls is not available");
    }

    /// Converts the `http` section.
    fn port(&mut self, file: &File, config: &mut Config) {
        let Some(http) = &file.http else { return };
        if let Some(time) = self.duration("http.snapshot-timeout", http.snapshot_timeout.as_ref()) {
            config.litefs.snapshot_timeout = time;
        }
        let Some(address) = http.addr.as_deref().filter(|address| !address.is_empty()) else {
            return;
        };
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        match port.parse() {
            Ok(port) => config.litefs.port = port,
            Err(_) => self.refuse("http.addr", &format!("{address:?} has no port")),
        }
        self.note_if(
            !matches!(host, "localhost" | "127.0.0.1" | "[::1]"),
            "http.addr",
            "LiteFS listens only on 127.0.0.1, because it has no authentication; remote clients must use the \
             node's API (api.listen)",
        );
    }

    /// Converts the `lease` section.
    fn lease(&mut self, file: &File, config: &mut Config) {
        let Some(lease) = &file.lease else { return };
        match lease.kind.as_deref().unwrap_or_default() {
            "consul" => {
                self.note("lease.type", "no Consul is needed: the daemons elect the primary");
            }
            "static" => self.note(
                "lease.type",
                "only the machine with candidate: true becomes primary; let the others join with litefs-py token \
                 create --learner, or it writes only while most machines run",
            ),
            other => self.refuse("lease.type", &format!("{other:?} is neither consul nor static")),
        }
        config.litefs.candidate = lease.is_candidate();
        config.litefs.promote = lease.promote.unwrap_or_default();
        self.refuse_if(
            lease.databases.as_ref().is_some_and(|databases| !databases.is_empty()),
            "lease.databases",
            "every node gets all databases of its cluster; remove the filter, or make several clusters",
        );
        if let Some(time) = self.duration("lease.reconnect-delay", lease.reconnect_delay.as_ref()) {
            config.litefs.reconnect_delay = time;
        }
        self.note_if(
            lease.demote_delay.is_some(),
            "lease.demote-delay",
            "a switchover chooses the next primary, so no delay is needed",
        );
        let Some(consul) = &lease.consul else { return };
        if let Some(ttl) = self.duration("lease.consul.ttl", consul.ttl.as_ref()) {
            config.litefs.ttl = ttl.clamp(LITEFS_TTL_MIN, LITEFS_TTL_MAX);
            self.note_if(
                ttl != config.litefs.ttl,
                "lease.consul.ttl",
                "litefs.ttl must be between 1s and 1m, so the nearest allowed value is used",
            );
            self.note_if(
                ttl > Duration::from_secs(3),
                "lease.consul.ttl",
                "Consul requires at least 10s, but litefs-py does not; with 3s, failover is faster",
            );
        }
        self.note_if(
            consul.lock_delay.is_some(),
            "lease.consul.lock-delay",
            "the lease moves only after its holder has certainly stopped writing, so no delay is needed",
        );
        self.note_if(
            consul.url.is_some() || consul.key.is_some(),
            "lease.consul",
            "url and key are ignored; give clusters that shared one Consul different `cluster` names",
        );
    }

    /// Converts `exec`. The last command is the application, and the others run before it (`execCmds`,
    /// `cmd/litefs/mount_linux.go`).
    fn exec(&mut self, file: &File, config: &mut Config) {
        let litefs = &mut config.litefs;
        litefs.exit_on_error = file.exit_on_error.unwrap_or(true);
        litefs.before_exec = match &file.exec {
            None => return,
            Some(Exec::One(cmd)) => {
                vec![self.command(&Command { cmd: cmd.clone(), if_candidate: false })]
            }
            Some(Exec::Many(commands)) => commands.iter().map(|it| self.command(it)).collect(),
        };
        // LiteFS skips a command with `if-candidate` on a node that cannot become primary, even if it is the application.
        let last = litefs.before_exec.pop().filter(|last| litefs.candidate || !last.if_candidate);
        litefs.exec = last.map_or_default(|last| last.command);
    }

    /// Splits one command of `exec` into words.
    fn command(&mut self, Command { cmd, if_candidate }: &Command) -> StartCommand {
        let words = text::words(cmd);
        self.refuse_if(
            words.is_none(),
            "exec",
            &format!(
                "LiteFS runs no shell, so it refuses {cmd:?} or ignores a part of it; write sh -c and the command in quotes"
            ),
        );
        StartCommand { command: words.unwrap_or_default(), if_candidate: *if_candidate }
    }

    /// Refuses the settings that litefs-py deliberately has no counterpart for.
    fn not_supported(&mut self, file: &File, env: &dyn Fn(&str) -> Option<String>) {
        self.refuse_if(
            file.skip_sync == Some(true),
            "skip-sync",
            "litefs.exec starts when the node has the primary's data, never before; remove the setting, or start \
             the application as a service of its own",
        );
        let target = file.proxy.as_ref().and_then(|proxy| proxy.target.as_ref());
        self.refuse_if(
            target.is_some_and(|target| *target != ""),
            "proxy",
            "there is no such proxy, because it needs Fly.io's edge; remove the section, and send writes to the node \
             whose GET /primary answers 200, or let the Python packages forward them",
        );
        let backup = "LiteFS's backup client is not used, because it can make a primary overwrite itself; remove \
                      this, and make backups with litefs-py export";
        let kind = file.backup.as_ref().and_then(|backup| backup.kind.as_deref());
        self.refuse_if(kind.is_some_and(|kind| !kind.is_empty()), "backup", backup);
        let token = env("LITEFS_CLOUD_TOKEN").filter(|token| !token.trim().is_empty());
        self.refuse_if(token.is_some(), "$LITEFS_CLOUD_TOKEN", backup);
    }

    /// Converts the `log` and `tracing` sections.
    fn logging(&mut self, file: &File, config: &mut Config) {
        if let Some(log) = &file.log {
            match log.format.as_deref() {
                Some("text") => config.log.format = LogFormat::Text,
                Some("json") => config.log.format = LogFormat::Json,
                None | Some("") => {}
                Some(other) => {
                    self.refuse("log.format", &format!("{other:?} is neither text nor json"));
                }
            }
            if log.debug == Some(true) {
                config.log.level = LogLevel::Debug;
            }
            self.note_if(
                log.timestamp.is_some(),
                "log.timestamp",
                "the daemon adds the timestamps to the log",
            );
        }
        let Some(tracing) = &file.tracing else { return };
        let path = tracing.path.clone().filter(|path| !path.is_empty());
        if tracing.enabled != Some(false) {
            config.litefs.trace = path.map(Into::into);
        }
        self.note_if(
            tracing.max_size.is_some() || tracing.max_count.is_some() || tracing.compress.is_some(),
            "tracing",
            "the size, number and compression of the trace files use LiteFS's defaults",
        );
    }
}

/// Makes a valid node name from the first label of a host name, with a hyphen for every character that is not allowed.
fn node_name(hostname: &str) -> String {
    let first = hostname.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let name: String = first
        .chars()
        .map(|c| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' })
        // The longest label of a DNS name.
        .take(63)
        .collect();
    let name = name.trim_matches('-');
    if name.is_empty() { "node".to_owned() } else { name.to_owned() }
}

/// Extracts the host from a URL such as `http://host:port`. Returns `None` if it is empty.
fn host_of(url: &str) -> Option<String> {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next()?;
    let authority = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let host = if authority.starts_with('[') {
        authority.split_inclusive(']').next()?
    } else {
        authority.split(':').next()?
    };
    (!host.is_empty()).then(|| host.to_owned())
}

#[cfg(test)]
mod tests;
