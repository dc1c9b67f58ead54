//! Converts a `litefs.yml` into a configuration of litefs-py with `engine: litefs` (`litefs-py
//! config import-litefs`).
//!
//! A setting without a counterpart is reported with the reason. A setting that the file leaves out
//! gets the default of litefs-py, not that of LiteFS.

mod file;
mod text;

use std::time::Duration;

use self::file::{Exec, File, GoDuration};
use litefs_py_base::config::{
    Config, ConfigError, EngineKind, LITEFS_TTL_MAX, LITEFS_TTL_MIN, LogFormat, LogLevel, Member,
    Problem, parse_yaml,
};

/// The port for node-to-node traffic. The host comes from `lease.advertise-url`.
const MESH_PORT: u16 = 4321;

/// What a configuration needs and `litefs.yml` does not have.
#[derive(Debug, Clone)]
pub struct ImportOptions {
    pub cluster: String,
    pub id: u64,
    /// The machine's name, for a file without `lease.hostname`.
    pub hostname: String,
    /// Whether to replace environment variables. LiteFS does, unless it is started with
    /// `-no-expand-env`.
    pub expand_env: bool,
}

/// The result of the conversion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedConfig {
    pub config: Config,
    /// Settings that have no counterpart, or that the user should check, with the reason.
    pub notes: Vec<(String, String)>,
}

/// Converts the text of a `litefs.yml`. `env` reads an environment variable.
///
/// # Errors
/// The file is not for LiteFS 0.5, or has a value that litefs-py does not allow.
pub fn import_config(
    text: &str,
    options: &ImportOptions,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<ImportedConfig, ConfigError> {
    let mut unset = Vec::new();
    let text =
        if options.expand_env { text::expand(text, env, &mut unset) } else { text.to_owned() };
    let file: File = parse_yaml(&text)?;
    let mut conversion = Conversion { notes: Vec::new(), problems: Vec::new() };
    for name in unset {
        conversion.note(
            &format!("${name}"),
            "this environment variable is not set, and counts as empty: set it, and try again",
        );
    }
    let mut config = conversion.node(&file, options);
    conversion.data(&file, &mut config);
    conversion.mount_and_port(&file, &mut config);
    conversion.lease(&file, &mut config);
    conversion.exec(&file, &mut config);
    conversion.not_supported(&file);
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
    fn note(&mut self, key: &str, why: &str) {
        self.notes.push((key.to_owned(), why.to_owned()));
    }

    fn note_if(&mut self, is: bool, key: &str, why: &str) {
        if is {
            self.note(key, why);
        }
    }

    fn wrong(&mut self, key: &str, why: &str) {
        self.problems.push(Problem { at: None, message: format!("{key}: {why}") });
    }

    fn duration(&mut self, key: &str, said: Option<&GoDuration>) -> Option<Duration> {
        let read = match said? {
            GoDuration::Nanoseconds(number) => Some(Duration::from_nanos(*number)),
            GoDuration::Text(text) => text::duration(text),
        };
        if read.is_none() {
            self.wrong(key, "this is not a duration, such as 10s");
        }
        read
    }

    /// The node's name and address. The list of members has only this node.
    fn node(&mut self, file: &File, options: &ImportOptions) -> Config {
        let lease = file.lease.as_ref();
        let said = lease.and_then(|lease| lease.hostname.clone()).filter(|name| !name.is_empty());
        let hostname = said.unwrap_or_else(|| options.hostname.clone());
        let name = label(&hostname);
        self.note_if(
            name != hostname,
            "lease.hostname",
            &format!(
                "{hostname:?} becomes {name:?}, because node names have only lower-case letters, digits and hyphens"
            ),
        );
        let url = lease.and_then(|lease| lease.advertise_url.as_deref()).unwrap_or_default();
        let host = host_of(url);
        let address = format!("{}:{MESH_PORT}", host.clone().unwrap_or_else(|| name.clone()));
        self.note(
            "members",
            "the list has only this node; add the others, use the same list on every node, and create the \
             certificates with litefs-py init and join",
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
        for (key, said, ours) in times {
            if let Some(time) = self.duration(key, said.as_ref()) {
                *ours = time;
            }
        }
    }

    /// The mount point, and the port of LiteFS's HTTP API.
    fn mount_and_port(&mut self, file: &File, config: &mut Config) {
        let fuse = file.fuse.as_ref();
        let dir = fuse.and_then(|fuse| fuse.dir.clone()).filter(|dir| !dir.is_empty());
        config.mount.path = dir.unwrap_or_else(|| "/litefs".to_owned()).into();
        config.mount.allow_other = fuse.and_then(|fuse| fuse.allow_other).unwrap_or_default();
        let debug = fuse.and_then(|fuse| fuse.debug).unwrap_or_default();
        self.note_if(debug, "fuse.debug", "LiteFS's log of FUSE calls is not available");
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
            Err(_) => self.wrong("http.addr", &format!("{address:?} has no port")),
        }
        self.note_if(
            !matches!(host, "localhost" | "127.0.0.1" | "[::1]"),
            "http.addr",
            "LiteFS listens only on 127.0.0.1, because it has no authentication; remote clients must use the \
             node's API (api.listen)",
        );
    }

    fn lease(&mut self, file: &File, config: &mut Config) {
        let Some(lease) = &file.lease else { return };
        match lease.kind.as_deref().unwrap_or_default() {
            "consul" => {
                self.note("lease.type", "no Consul is needed: the daemons elect the primary");
            }
            "static" => self.note(
                "lease.type",
                "the daemons elect the primary; it is not fixed, and is replaced when it fails",
            ),
            other => self.wrong("lease.type", &format!("{other:?} is neither consul nor static")),
        }
        let is_static = lease.kind.as_deref() == Some("static");
        self.note_if(
            lease.candidate == Some(false) && !is_static,
            "lease.candidate",
            "every voter may become primary; to make this node a learner that only replicates, run litefs-py \
             member demote after it has joined",
        );
        self.note_if(
            lease.promote == Some(true),
            "lease.promote",
            "no node promotes itself; litefs-py switchover --to moves the primary without losing writes",
        );
        self.note_if(
            lease.databases.as_ref().is_some_and(|databases| !databases.is_empty()),
            "lease.databases",
            "every node replicates all databases of its cluster",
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

    /// The application's command. litefs-py starts a single one, so a shell runs a list of
    /// commands.
    fn exec(&mut self, file: &File, config: &mut Config) {
        let commands: Vec<&str> = match &file.exec {
            None => return,
            Some(Exec::One(command)) => vec![command],
            Some(Exec::Many(commands)) => {
                self.note_if(
                    commands.iter().any(|command| command.if_candidate),
                    "exec.if-candidate",
                    "every node runs the command; one that is only for the primary must check GET /primary first",
                );
                commands.iter().map(|command| command.cmd.as_str()).collect()
            }
        };
        config.litefs.exec = match commands[..] {
            [] => Vec::new(),
            [command] => match text::words(command) {
                Some(words) => words,
                None => by_shell(&[command]),
            },
            _ => {
                self.note(
                    "exec",
                    "the commands run in one /bin/sh script, which stops at the first failure",
                );
                by_shell(&commands)
            }
        };
    }

    /// Settings that litefs-py deliberately has no counterpart for.
    fn not_supported(&mut self, file: &File) {
        self.note_if(
            file.skip_sync == Some(true),
            "skip-sync",
            "litefs.exec is started when the node is ready, never before",
        );
        self.note_if(
            file.exit_on_error == Some(false),
            "exit-on-error",
            "LiteFS is restarted whenever it exits; a database that it cannot open is set aside if the primary has it",
        );
        let proxied = file.proxy.as_ref().is_some_and(|proxy| proxy.addr.is_some());
        self.note_if(
            proxied || file.proxy.as_ref().is_some_and(|proxy| proxy.target.is_some()),
            "proxy",
            "LiteFS's proxy needs Fly.io's edge to repeat a write at the primary; GET /primary of each node \
             tells a load balancer where to send it",
        );
        self.note_if(
            file.backup.as_ref().is_some_and(|backup| backup.kind.is_some()),
            "backup",
            "LiteFS's backup client can make a primary overwrite itself; litefs-py export writes a backup",
        );
    }

    fn logging(&mut self, file: &File, config: &mut Config) {
        if let Some(log) = &file.log {
            match log.format.as_deref() {
                Some("text") => config.log.format = LogFormat::Text,
                Some("json") => config.log.format = LogFormat::Json,
                None | Some("") => {}
                Some(other) => {
                    self.wrong("log.format", &format!("{other:?} is neither text nor json"));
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

/// Runs all commands one after the other in a shell. The last one replaces the shell, so the node
/// stops when it ends.
fn by_shell(commands: &[&str]) -> Vec<String> {
    let Some((last, first)) = commands.split_last() else { return Vec::new() };
    let mut script = first.join(" && ");
    if !script.is_empty() {
        script.push_str(" && ");
    }
    // `exec` works only with a plain command.
    let simple = text::words(last).is_some();
    script.push_str(if simple { "exec " } else { "" });
    script.push_str(last);
    vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
}

/// A valid node name: the first part of the host name, with a hyphen for every character that is
/// not allowed.
fn label(hostname: &str) -> String {
    let first = hostname.split('.').next().unwrap_or_default().to_ascii_lowercase();
    let name: String = first
        .chars()
        .map(|c| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' })
        .take(63)
        .collect();
    let name = name.trim_matches('-');
    if name.is_empty() { "node".to_owned() } else { name.to_owned() }
}

/// `http://host:port` without its port.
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
