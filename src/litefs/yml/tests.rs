use super::*;
use litefs_py_config::{parse, show_changed};

fn options() -> ImportOptions {
    let cluster = "app".to_owned();
    let hostname = "Host_1.example".to_owned();
    ImportOptions { cluster, id: 1, hostname, is_root: false, expand_env: true }
}

fn read(text: &str) -> ImportedConfig {
    let env = |name: &str| (name == "REGION").then(|| "fra".to_owned());
    import_config(text, &options(), &env).unwrap()
}

fn refused(text: &str) -> String {
    import_config(text, &options(), &|_| None).unwrap_err().to_string()
}

fn keys(made: &ImportedConfig) -> Vec<&str> {
    made.notes.iter().map(|(key, _)| key.as_str()).collect()
}

const FULL: &str = r#"
fuse: {dir: /data, allow-other: true, debug: true}
data: {dir: /var/lib/l, compress: false, retention: 1h30m, retention-monitor-interval: 30s}
exec: "myapp -addr ':80 81'"
exit-on-error: false
strict-verify: true
http: {addr: ":20303", snapshot-timeout: 90s}
lease:
  type: "consul"
  advertise-url: "http://${REGION}.example:20303"
  hostname: ${REGION}
  candidate: ${REGION == 'ams'}
  promote: true
  reconnect-delay: 250ms
  demote-delay: 5s
  consul: {url: "http://c:8500", key: k/primary, ttl: 10s, lock-delay: 1s}
log: {format: json, debug: true}
tracing: {path: /var/log/trace.log, max-size: 1}
"#;

#[test]
fn every_setting_is_converted_or_reported() {
    let made = read(FULL);
    let config = &made.config;
    assert_eq!(config.engine, EngineKind::Litefs);
    assert_eq!(config.mount.path.to_str(), Some("/data"));
    assert_eq!((config.mount.allow_other, config.mount.mode.0), (true, 0o666));
    let litefs = &config.litefs;
    assert_eq!(litefs.data_dir.as_deref().and_then(|dir| dir.to_str()), Some("/var/lib/l"));
    assert_eq!((litefs.compress, litefs.strict_verify, litefs.port), (false, true, 20303));
    assert_eq!((litefs.candidate, litefs.promote, litefs.exit_on_error), (false, true, false));
    assert_eq!(litefs.retention, Duration::from_mins(90));
    assert_eq!(litefs.retention_monitor_interval, Duration::from_secs(30));
    assert_eq!(litefs.snapshot_timeout, Duration::from_secs(90));
    assert_eq!(litefs.reconnect_delay, Duration::from_millis(250));
    assert_eq!(litefs.ttl, Duration::from_secs(10));
    assert_eq!(litefs.exec, ["myapp", "-addr", ":80 81"]);
    assert_eq!(litefs.trace.as_deref().and_then(|path| path.to_str()), Some("/var/log/trace.log"));
    assert_eq!((config.log.format, config.log.level), (LogFormat::Json, LogLevel::Debug));
    assert_eq!(
        config.members,
        [Member { id: 1, name: "fra".to_owned(), address: "fra.example:4321".to_owned() }]
    );
    for key in [
        "fuse.debug",
        "fuse.allow-other",
        "http.addr",
        "lease.type",
        "lease.advertise-url",
        "lease.demote-delay",
        "lease.consul",
        "lease.consul.ttl",
        "lease.consul.lock-delay",
        "tracing",
        "members",
    ] {
        assert!(keys(&made).contains(&key), "{key} is not reported: {:?}", keys(&made));
    }
    // The printed text parses to the same configuration.
    assert_eq!(parse(&show_changed(config).unwrap()).unwrap(), *config);
}

#[test]
fn an_empty_file_is_refused_and_a_short_one_gets_the_paths_of_litefs_and_our_timeouts() {
    for empty in ["", "# fuse:\r\n---\r\n"] {
        assert!(refused(empty).contains("the file has no settings"));
    }
    let made = read("exit-on-error: true");
    let config = made.config;
    assert_eq!(config.mount.path.to_str(), Some("/litefs"));
    assert!(!config.mount.allow_other, "LiteFS lets nobody else in unless it is told to");
    assert_eq!(config.litefs.data_dir.as_deref().and_then(|d| d.to_str()), Some("/var/lib/litefs"));
    assert_eq!(config.litefs.ttl, Duration::from_secs(3));
    assert_eq!(config.node.name, "host-1");
    assert!(config.litefs.exec.is_empty());
}

#[test]
fn the_last_command_is_the_application() {
    let many = "exec:\n- {cmd: migrate, if-candidate: true}\n- cmd: serve -p 80";
    let litefs = read(many).config.litefs;
    let migrate = StartCommand { command: vec!["migrate".to_owned()], if_candidate: true };
    assert_eq!(litefs.before_exec, [migrate]);
    assert_eq!(litefs.exec, ["serve", "-p", "80"]);
    let skipped =
        "exec: [{cmd: serve, if-candidate: true}]\nlease: {type: consul, candidate: false}";
    assert!(read(skipped).config.litefs.exec.is_empty());
}

#[test]
fn unknown_keys_and_invalid_values_are_refused() {
    let unknown = refused("fuse: {dirr: /x}");
    assert!(unknown.contains("did you mean \"dir\"?") && unknown.contains("line 1"), "{unknown}");
    for (text, word) in [
        ("data: {retention: 10}\nlease: {type: etcd}", "neither consul nor static"),
        ("data: {retention: soon}", "data.retention"),
        ("http: {addr: localhost}", "http.addr"),
        ("fuse: {dir: relative}", "mount.path"),
        ("log: {format: xml}", "log.format"),
        ("exec: a && b", "runs no shell"),
        ("skip-sync: true", "skip-sync"),
        ("proxy: {addr: ':8080', target: 'localhost:8081'}", "proxy"),
        ("backup: {type: file, path: /backup}", "backup"),
        ("lease: {type: consul, candidate: false, databases: [a.db]}", "lease.databases"),
        ("- a list", ""),
    ] {
        assert!(refused(text).contains(word), "{text}: {}", refused(text));
    }
}

#[test]
fn unset_environment_variables_are_refused() {
    assert!(refused("data: {dir: /data/$NOWHERE}").contains("$NOWHERE"));
    let made = read("# $NOWHERE\nlease: {type: consul, hostname: a$HOSTNAME} # $NOWHERE");
    assert_eq!(made.config.node.name, "ahost-1");
    let plain = ImportOptions { expand_env: false, ..options() };
    let text = "fuse: {dir: /mnt/$X}\nlease: {type: consul}";
    let made = import_config(text, &plain, &|_| None).unwrap();
    assert_eq!(made.config.mount.path.to_str(), Some("/mnt/$X"));
}

#[test]
fn hosts_are_found_in_urls() {
    for (url, host) in [
        ("http://a.b:20202", Some("a.b")),
        ("http://[::1]:20202/x", Some("[::1]")),
        ("a", Some("a")),
        ("http://u:p@h:1", Some("h")),
        ("http://", None),
        ("", None),
    ] {
        assert_eq!(host_of(url).as_deref(), host, "{url}");
    }
}
