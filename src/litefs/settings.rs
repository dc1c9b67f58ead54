//! The settings of a node that replicates with LiteFS, and the `litefs.yml` that the daemon generates from them.
//!
//! The supervisor writes that file before each start of LiteFS ([`Settings::render`]). It points LiteFS at Unix sockets
//! in the daemon's private directory, and at the daemon as its "Consul" server, from which it gets the lease that makes
//! it the primary.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use super::access::Access;
use super::sockets::{self, Socket};
use super::timing::LITEFS_TTL;
use litefs_py_config::{Config, LogLevel, StartCommand, show_duration};

/// The part of the node's configuration that this crate uses. A field without a comment is the setting of the same name
/// in the `litefs` section.
#[derive(Debug, Clone)]
#[allow(clippy::struct_excessive_bools)] // as LiteFS's own configuration has them
pub struct Settings {
    pub binary: Option<PathBuf>,
    /// LiteFS's data directory.
    pub directory: PathBuf,
    /// The directory for copies of diverged or damaged databases, which are saved before LiteFS overwrites them.
    pub aside: PathBuf,
    /// The daemon's private directory for LiteFS's configuration file, its pid file, the sockets and temporary files.
    pub private_dir: PathBuf,
    /// The mount point.
    pub mount: PathBuf,
    /// The owner and the permissions of the mount.
    pub access: Access,
    /// The node's name, which LiteFS shows in `.primary`.
    pub name: String,
    pub port: u16,
    pub ttl: Duration,
    pub reconnect_delay: Duration,
    pub retention: Duration,
    pub retention_monitor_interval: Duration,
    pub compress: bool,
    pub strict_verify: bool,
    pub snapshot_timeout: Duration,
    pub trace: Option<PathBuf>,
    /// Whether LiteFS logs at debug level, which follows `log.level`.
    pub debug: bool,
    pub candidate: bool,
    pub promote: bool,
    pub before_exec: Vec<StartCommand>,
    pub exec: Vec<String>,
    pub exit_on_error: bool,
}

impl Settings {
    /// Extracts the settings. `private_dir` and `aside` are directories in the node's data directory, as the fields
    /// describe.
    #[must_use]
    pub fn new(config: &Config, access: Access, private_dir: PathBuf, aside: PathBuf) -> Self {
        let litefs = config.litefs.clone();
        Self {
            binary: litefs.binary,
            directory: config.litefs_dir(),
            aside,
            private_dir,
            mount: config.mount.path.clone(),
            access,
            name: config.node.name.clone(),
            port: litefs.port,
            ttl: litefs.ttl,
            reconnect_delay: litefs.reconnect_delay,
            retention: litefs.retention,
            retention_monitor_interval: litefs.retention_monitor_interval,
            compress: litefs.compress,
            strict_verify: litefs.strict_verify,
            snapshot_timeout: litefs.snapshot_timeout,
            // LiteFS has another working directory.
            trace: litefs.trace.map(|path| std::path::absolute(&path).unwrap_or(path)),
            debug: matches!(config.log.level, LogLevel::Debug | LogLevel::Trace),
            candidate: litefs.candidate,
            promote: litefs.promote,
            before_exec: litefs.before_exec,
            exec: litefs.exec,
            exit_on_error: litefs.exit_on_error,
        }
    }

    /// Returns the Unix socket of this name in the daemon's private directory.
    pub(super) fn socket(&self, name: &str) -> Socket {
        Socket::new(&self.private_dir, name)
    }

    /// Returns the text of LiteFS's configuration file. It is JSON, which is also YAML and needs no manual quoting.
    ///
    /// Three features of LiteFS stay off: its proxy needs Fly.io's edge, its backup client can
    /// overwrite the primary, and the daemon starts the application itself.
    pub(super) fn render(&self) -> String {
        let Access { uid, gid, mode, allow_other } = self.access;
        let duration = |time: Duration| show_duration(time);
        let mut config = json!({
            "strict-verify": self.strict_verify,
            "data": {
                "dir": self.directory,
                "compress": self.compress,
                "retention": duration(self.retention),
                "retention-monitor-interval": duration(self.retention_monitor_interval),
            },
            "fuse": {
                "dir": self.mount,
                "allow-other": allow_other,
                "permissions": {"uid": uid, "gid": gid, "mode": mode},
            },
            // With our patch, LiteFS takes a host name that ends in `.sock` for a Unix socket in its working directory, which is
            // the private directory. The port is only there for the syntax.
            "http": {"addr": format!("{}:0", sockets::LITEFS)},
            "lease": {
                "type": "consul",
                "hostname": self.name,
                // Replicas never use this URL. Each daemon gives its own LiteFS a tunnel to the primary instead.
                "advertise-url": format!("http://{}", sockets::LITEFS),
                // The daemon decides who is a candidate, because a learner can become a voter while LiteFS runs.
                "candidate": true,
                "reconnect-delay": duration(self.reconnect_delay),
                "demote-delay": duration(self.reconnect_delay),
                "consul": {
                    "url": format!("http://{}", sockets::DAEMON),
                    "key": KEY,
                    // This only sets how often LiteFS renews at the daemon. Between the nodes, the lease lives for
                    // `self.ttl`.
                    "ttl": duration(LITEFS_TTL),
                    "lock-delay": "1ms",
                },
            },
            "log": {"format": "text", "debug": self.debug},
            "tracing": {"enabled": self.trace.is_some()},
        });
        if !self.snapshot_timeout.is_zero() {
            config["http"]["snapshot-timeout"] = duration(self.snapshot_timeout).into();
        }
        if let Some(trace) = &self.trace {
            config["tracing"]["path"] = json!(trace);
        }
        format!("{config:#}\n")
    }
}

/// The key of the lease in the Consul server.
const KEY: &str = "litefs/primary";

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_config::example;

    #[test]
    fn the_configuration_for_litefs_has_the_settings_of_the_node() {
        let mut config = example();
        config.mount.path = "/a b/\"$HOME\"".into();
        config.litefs.snapshot_timeout = Duration::from_secs(90);
        config.litefs.trace = Some("/var/log/t".into());
        let access = Access { uid: 5, gid: 7, mode: 0o640, allow_other: true };
        let text = Settings::new(&config, access, "/own".into(), "/aside".into()).render();
        let read: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(read["fuse"]["dir"], "/a b/\"$HOME\"");
        assert_eq!(read["fuse"]["permissions"], json!({"uid": 5, "gid": 7, "mode": 0o640}));
        assert_eq!(read["data"]["dir"], "/var/lib/litefs-py/litefs");
        assert_eq!(read["data"]["retention"], "10m");
        assert_eq!(read["http"], json!({"addr": "litefs.sock:0", "snapshot-timeout": "90s"}));
        assert_eq!(read["lease"]["hostname"], "n1");
        assert_eq!(read["lease"]["consul"]["ttl"], "1s");
        assert_eq!(read["tracing"], json!({"enabled": true, "path": "/var/log/t"}));
        // LiteFS has no authentication, so it must listen on no TCP address.
        assert!(!text.contains(".0.0.") && read.get("proxy").is_none());
    }
}
