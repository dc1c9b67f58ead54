//! Each check, on a machine that is broken in one place.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::*;
use litefs_py_config::{Immutable, example};

const NODE_IS_STOPPED: bool = false;
const NODE_RUNS: bool = true;

const HAS_INODES: bool = false;
const LACKS_INODES: bool = true;

const DOES_NOT_OVERWRITE: bool = false;
const OVERWRITES: bool = true;

fn find_check<'a>(checks: &'a [Check], name: &str) -> &'a Check {
    checks.iter().find(|check| check.name == name).unwrap()
}

/// A configuration whose files are in this directory, with a certificate for the node's name.
fn config(directory: &Path) -> Config {
    let tls = directory.join("tls");
    fs::create_dir_all(&tls).unwrap();
    let ca = litefs_py_mesh::Ca::create("app").unwrap();
    ca.issue("n1").unwrap().write(&tls).unwrap();
    fs::write(tls.join("ca.crt"), ca.certificate_pem()).unwrap();
    let mut config = example();
    config.data_dir = directory.join("data");
    config.mount.path = directory.join("mount");
    config.mount.immutable = Immutable::Off;
    config.mesh.tls.ca = tls.join("ca.crt");
    config.mesh.tls.cert = tls.join("node.crt");
    config.mesh.tls.key = tls.join("node.key");
    config.mesh.listen = "127.0.0.1:0".parse().unwrap();
    config.api.listen = "127.0.0.1:0".parse().unwrap();
    config.members.retain(|member| member.id == config.node.id);
    config
}

fn environment(config: &Config) -> Environment {
    Environment {
        config: config.clone(),
        missing_config_file: None,
        node: None,
        others: Vec::new(),
    }
}

#[test]
fn a_correct_setup_passes_the_checks() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path());
    let checks = inspect(&environment(&config));
    for name in ["data directory", "certificate", "private key", "port of the mesh"] {
        assert_ne!(find_check(&checks, name).state, State::Wrong, "{checks:?}");
    }
    assert!(!config.data_dir.exists(), "it changes nothing");
    let left = fs::read_dir(directory.path()).unwrap().count();
    assert_eq!(left, 1, "nothing but tls");
    assert!(checks.iter().all(|check| (check.state == State::Fine) == check.advice.is_none()));
    assert!(render(&checks).lines().count() > checks.len());
}

#[test]
fn what_is_missing_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = config(directory.path());
    fs::remove_file(&config.mesh.tls.cert).unwrap();
    fs::write(&config.mesh.tls.ca, "no certificate").unwrap();
    fs::set_permissions(&config.mesh.tls.key, fs::Permissions::from_mode(0o644)).unwrap();
    config.data_dir = "/proc/nothing/there".into();
    let checks = inspect(&environment(&config));
    assert_eq!(find_check(&checks, "certificate").state, State::Wrong);
    assert_eq!(find_check(&checks, "certificate of the CA").state, State::Wrong);
    assert_eq!(find_check(&checks, "private key").state, State::Warning);
    assert_eq!(find_check(&checks, "data directory").state, State::Wrong);
}

#[test]
fn a_database_in_the_bare_mount_point_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path());
    assert_eq!(
        mount_point::inspect(&config, NODE_IS_STOPPED).state,
        State::Fine,
        "it will be made"
    );
    fs::create_dir(&config.mount.path).unwrap();
    assert_eq!(
        mount_point::inspect(&config, NODE_IS_STOPPED).state,
        State::Warning,
        "anybody may write there"
    );
    fs::write(config.mount.path.join("app.db"), "").unwrap();
    let found = mount_point::inspect(&config, NODE_IS_STOPPED);
    assert_eq!(found.state, State::Warning, "the node takes it away");
    fs::write(config.mount.path.join("app.db"), "precious").unwrap();
    let found = mount_point::inspect(&config, NODE_IS_STOPPED);
    assert_eq!(found.state, State::Wrong);
    assert!(found.found.contains("app.db"), "{found:?}");
}

#[test]
fn ports_and_members() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = config(directory.path());
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    config.mesh.listen = taken.local_addr().unwrap();
    let others = [
        ("there".to_owned(), taken.local_addr().unwrap().to_string()),
        ("nowhere".to_owned(), "no-such-machine.invalid:4321".to_owned()),
    ];
    let mut checks = network::ports(&config, NODE_IS_STOPPED).to_vec();
    checks.extend(others.iter().map(|(name, address)| network::reach(name, address)));
    assert_eq!(find_check(&checks, "port of the mesh").state, State::Wrong);
    let members: Vec<_> = checks.iter().filter(|check| check.name == "member").collect();
    assert_eq!(
        members.iter().map(|check| check.state).collect::<Vec<_>>(),
        [State::Fine, State::Wrong]
    );
    assert_eq!(
        find_check(&network::ports(&config, NODE_RUNS), "port of the mesh").state,
        State::Fine
    );
}

#[test]
fn the_kernel_version_is_parsed() {
    assert_eq!(system::version("6.1.0-28-amd64"), Some((6, 1)));
    assert_eq!(system::version("6.18-rc1"), Some((6, 18)));
    assert_eq!(system::version("unknown"), None);
}

#[test]
fn a_machine_can_be_checked_before_it_is_set_up() {
    let directory = tempfile::tempdir().unwrap();
    let target = |config: std::path::PathBuf| NodeArgs {
        config,
        api: None,
        token_file: None,
        dir: None,
        node: None,
    };
    let mut environment =
        Environment::gather(&target(directory.path().join("config.yml"))).unwrap();
    environment.config.data_dir = directory.path().join("data");
    let checks = inspect(&environment);
    assert!(find_check(&checks, "configuration").found.ends_with("config.yml is not there yet"));
    assert!(!checks.iter().any(|check| check.name.contains("certificate")), "{checks:?}");
    assert_eq!(find_check(&checks, "data directory").state, State::Fine, "{checks:?}");
}

/// The configuration file has only the members from the time when it was written.
#[test]
fn the_members_come_from_the_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = config(directory.path());
    config.mesh.listen.set_port(1);
    config.api.listen.set_port(2);
    let path = directory.path().join("config.yml");
    fs::write(&path, litefs_py_config::show(&config).unwrap()).unwrap();
    fs::create_dir(&config.data_dir).unwrap();
    let members = r#"{"members": {"1": {"name": "n1", "address": "127.0.0.1:1"},
                                  "4": {"name": "n4", "address": "127.0.0.1:9"}},
                      "voters": [1, 4], "index": 12}"#;
    fs::write(config.data_dir.join("members"), members).unwrap();
    let target = NodeArgs { config: path, api: None, token_file: None, dir: None, node: None };
    let environment = Environment::gather(&target).unwrap();
    assert_eq!(environment.others, [("n4".to_owned(), "127.0.0.1:9".to_owned())]);
}

#[test]
fn the_kernels_timeout_for_fuse() {
    for (default, most, limit) in [
        (None, None, None),
        (Some(0), Some(0), None),
        (Some(60), Some(0), Some(60)),
        (Some(0), Some(30), Some(30)),
        (Some(60), Some(30), Some(30)),
    ] {
        assert_eq!(system::request_limit(default, most), limit, "{default:?} {most:?}");
    }
    assert_eq!(system::check_request_timeout(None).state, State::Fine);
    assert!(system::check_request_timeout(Some(30)).found.contains("30 s"));
}

#[test]
fn file_systems_without_reliable_reservation_get_a_warning() {
    let about = |number, overwritten, reserves| {
        disk::judge_file_system(number, overwritten, "/data".to_owned(), reserves)
    };
    assert_eq!(
        about(0xef53, DOES_NOT_OVERWRITE, disk::Fallocate::Works).state,
        State::Fine,
        "ext4"
    );
    for (number, name) in [(0x9123_683e, "btrfs"), (0x2fc1_2fc1, "ZFS"), (0xca45_1a4e, "bcachefs")]
    {
        let check = about(number, DOES_NOT_OVERWRITE, disk::Fallocate::Works);
        assert!(check.state == State::Warning && check.found.contains(name), "{check:?}");
        assert!(check.advice.unwrap().contains("SIGBUS"));
        assert_eq!(
            about(number, OVERWRITES, disk::Fallocate::Works).state,
            State::Fine,
            "chattr +C"
        );
    }
    assert!(
        about(0x6969, DOES_NOT_OVERWRITE, disk::Fallocate::Unsupported).found.contains("fallocate"),
        "an old NFS"
    );
}

#[test]
fn a_full_disk_fails_the_check() {
    let state = |free, no_files| disk::judge_space(free, 100 << 30, no_files).state;
    assert_eq!(state(50 << 30, HAS_INODES), State::Fine);
    assert_eq!(state(2 << 30, HAS_INODES), State::Warning);
    assert_eq!(state(1 << 20, HAS_INODES), State::Wrong);
    assert_eq!(state(50 << 30, LACKS_INODES), State::Wrong, "no inodes");
}

#[test]
fn files_that_the_node_has_open() {
    assert_eq!(system::open_files(Some((100, 1 << 19))).state, State::Fine);
    assert_eq!(system::open_files(Some((7000, 8192))).state, State::Warning);
    assert_eq!(system::open_files(Some((100, 1024))).state, State::Warning);
    assert!(system::open_files(None).found.contains("a node takes"));
}
