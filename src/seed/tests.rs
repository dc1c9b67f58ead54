use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use tempfile::TempDir;

use crate::exchange::{self, Host, State, Step};
use crate::seed::SEED_BYTES_MAX;
use crate::{Machine, Seed, SeedError, description, machine, warnings};
use litefs_py_config::EngineKind;
use litefs_py_mesh::SharedIdentity;

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f a \"test\"";

const MACHINES: &str = "\
cluster: home
machines:
  - {name: n1, address: 10.0.0.1}
  - {name: n2, address: 10.0.0.2/24, mac: 52-54-00-AB-00-02}
  - {name: n3, address: \"fd00::3\"}
";

fn read_in(directory: &Path, text: &str) -> Result<Seed, String> {
    let path = directory.join("cluster.yml");
    fs::write(&path, text).unwrap();
    let check = |_: &str, application: &crate::Application, _: &_| match application.options.lease {
        Some(_) => Err(litefs_py_guard::OptionsError {
            options: &["lease"],
            message: "--lease is wrong".to_owned(),
        }),
        None => Ok(()),
    };
    description::read(text, &path, &check).map_err(|error| error.to_string())
}

fn with(more: &str) -> Result<Seed, String> {
    read_in(TempDir::new().unwrap().path(), &format!("{MACHINES}{more}"))
}

#[test]
fn each_mistake_has_its_line_and_its_cause() {
    for (more, line, cause) in [
        ("  - {name: n1, address: 10.0.0.4}", 6, "\"n1\" belongs to an earlier machine"),
        ("  - {name: n4, address: 10.0.0.2}", 6, "belongs to an earlier machine"),
        (
            "  - {name: n4, address: 10.0.0.4/24, mac: \"52:54:00:ab:00:02\"}",
            6,
            "belongs to an earlier machine",
        ),
        ("  - {name: N4, address: 10.0.0.4}", 6, "lower-case letters"),
        ("  - name: n4\n    address: 10.0.0.256", 7, "is not an address"),
        ("  - {name: n4, address: \"10.0.0.4:4321\"}", 6, "without a port"),
        ("  - {name: n4, address: 10.0.0.4/33}", 6, "is not an address"),
        ("  - {name: n4, address: 127.0.0.1}", 6, "cannot reach"),
        (
            "  - {name: n4, address: 10.0.0.4, mac: \"52:54:00:ab:00:04\"}",
            6,
            "length of its prefix",
        ),
        ("  - {name: n4, address: 10.0.0.4/24, mac: 5254}", 6, "not a MAC address"),
        ("  - {name: n4, adress: 10.0.0.4}", 6, "did you mean \"address\""),
        ("  - {name: n4, address: 10.0.0.4/24}", 6, "add mac"),
        ("  - {name: n4, address: 10.0.0.1l}", 6, "is not an address"),
        ("settings:\n  mesh: {listen: \"10.0.0.1:4321\"}", 7, "0.0.0.0"),
        (&format!("ssh_keys:\n  - my key {KEY}"), 7, "not a whole public key"),
        (
            "gateway: 10.0.0.9\napplications:\n  a: {command: [x], address: 10.0.0.9}",
            8,
            "the gateway has",
        ),
        ("gateway: 10.0.1.1", 6, "not in the network of n2"),
        ("\nexpires: 2 moons", 7, "2 moons"),
        ("expires: 400d", 6, "at most 366d"),
        ("ssh_keys:\n  - ~/.ssh/id.pub", 7, "not a whole public key"),
        (&format!("ssh_keys:\n  - {}", &KEY[..60]), 7, "not a whole public key"),
        ("ssh_keys: [\"-----BEGIN OPENSSH PRIVATE KEY-----\"]", 6, "a private key"),
        ("notify: [{ntfy: ntfy.sh/topic}]", 6, "notify: write http://"),
        ("heartbeat: 'https://me:a/b@host/c'", 6, "heartbeat: the URL would be misread"),
        ("backup: {url: /mnt/backup}", 6, "not a valid target"),
        ("backup: {url: \"s3://b/p\"}", 6, "needs credentials"),
        ("backup: {url: \"s3://b/p\", credentials: cluster.yml}", 6, "aws_access_key_id"),
        ("backup: {url: \"file:///b\", key_file: lost}", 6, "lost"),
        ("settings:\n  log:\n    levl: info", 8, "did you mean \"level\""),
        ("settings:\n  log: {}\n  mont: {}", 8, "did you mean \"mount\""),
        ("settings:\n  log: {}\n  bootstrap: true", 8, "set for each machine"),
        ("settings:\n  data_dir: data", 7, "data_dir"),
        ("applications:\n  a:\n    command: [x]\n    helth: y", 9, "did you mean \"health\""),
        ("applications:\n  a:\n    command: [x]\n    lease: 1s", 9, "--lease is wrong"),
        ("applications:\n  a:\n    command: [x]\n    prefer: n9", 9, "no machine \"n9\""),
        (
            "applications:\n  a:\n    command: [x]\n    address: 10.0.0.1/24",
            9,
            "n1 has this address",
        ),
        ("applications:\n  a:\n    prefer: n1\n    compose: lost", 9, "no Compose file"),
        ("applications:\n  a: {compose: cluster.yml}", 7, "has no services"),
        ("applications:\n  a:\n    command: [x]\n    with: b", 9, "no application \"b\""),
        (
            "applications:\n  a: {command: [x], with: b}\n  b: {command: [x], with: a}",
            7,
            "name each other",
        ),
        (
            "applications:\n  a: {command: [x], to: 80}\n  b: {command: [x], to: 80}",
            8,
            "a has the port 80",
        ),
        ("applications: {a: {command: [x]}}\nsettings: {engine: litefs}", 6, "the embedded engine"),
        ("applications: {a: {command: [x]}}\nengine: litefs", 6, "the embedded engine"),
        ("engine: lightfs", 6, "litefs"),
        ("engine: litefs\nsettings: {engine: embedded}", 7, "another engine"),
    ] {
        let Err(why) = with(more) else { panic!("accepted: {more}") };
        let is_right = why.starts_with(&format!("line {line},")) && why.contains(cause);
        assert!(is_right && why.lines().count() == 1, "{more}\n{why}");
    }
    let alone = read_in(
        TempDir::new().unwrap().path(),
        "cluster: a\nmachines: [{name: a, address: a.lan}]",
    );
    assert!(alone.is_err_and(|why| why.contains("at least two machines")));
}

#[test]
fn a_project_arrives_without_the_secrets_and_the_seed_beside_it() {
    let given = TempDir::new().unwrap();
    let unpacked = TempDir::new().unwrap();
    let path = |name: &str| given.path().join(name);
    for directory in ["seed", ".git", "empty", "bin"] {
        fs::create_dir(path(directory)).unwrap();
    }
    for (name, content) in [
        (
            "compose.yaml",
            "services: {a: {image: a, volumes: [cache:/c], ports: !reset []}}\n---\nvolumes: {cache: }",
        ),
        (".env", "A=1"),
        ("bin/run", "#!/bin/sh"),
        ("seed/litefs-py.seed", ""),
        ("seed/user-data", ""),
        ("aws", "[other]\nsecret=1\n[default]\nsecret=2\n"),
        ("key", &"k".repeat(32)),
    ] {
        fs::write(path(name), content).unwrap();
    }
    fs::set_permissions(path("bin/run"), fs::Permissions::from_mode(0o751)).unwrap();
    let text = format!(
        "{MACHINES}backup: {{url: \"file:///b\", key_file: key, credentials: aws}}\napplications:\n  \
         a: {{compose: ., local: [./empty, cache], listen: 80, keep_running: true, proxy-protocol: false}}\n  \
         b: {{command: [echo, 1.10, yes, 010]}}\n"
    );
    let seed = Seed::decode(&read_in(given.path(), &text).unwrap().encode().unwrap()).unwrap();
    assert_eq!(seed.applications["b"].command, ["echo", "1.10", "yes", "010"]);
    let target = &seed.settings().unwrap().backup.targets[0];
    assert_eq!(target.key_file.as_deref(), Some(Path::new("/etc/litefs-py/backup-key")));
    assert_eq!(seed.secrets["backup-key"].0, b"k".repeat(32));
    assert_eq!(seed.secrets["backup-credentials"].0, b"[default]\nsecret=2\n");
    assert_eq!(seed.applications["a"].project_names(), [".env", "bin", "compose.yaml"]);

    let root = unpacked.path().join("a");
    let options = seed.applications["a"].unpack(&root, &seed).unwrap();
    fs::write(root.join(".env"), "corrected").unwrap();
    seed.applications["a"].unpack(&root, &seed).unwrap();
    assert_eq!(fs::read(root.join(".env")).unwrap(), b"corrected");
    assert_eq!(
        options.texts().unwrap().keys().collect::<Vec<_>>(),
        ["compose", "keep-running", "listen", "local"]
    );
    assert_eq!(options.compose, [root.join("compose.yaml")]);
    assert_eq!(options.local, [root.join("empty"), "cache".into()]);
    let mut names: Vec<_> =
        fs::read_dir(&root).unwrap().map(|it| it.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, [".env", "bin", "compose.yaml", "empty", "seed"]);
    assert_eq!(fs::read_dir(root.join("seed")).unwrap().count(), 0);
    assert_eq!(root.join("bin/run").metadata().unwrap().permissions().mode() & 0o777, 0o751);

    fs::File::create(path("data")).unwrap().set_len(1 << 40).unwrap();
    assert!(
        read_in(given.path(), &text)
            .is_err_and(|why| why.contains("data, the projects have more than 8"))
    );
}

#[test]
fn a_project_that_no_machine_could_add_is_refused() {
    let aliases = format!("image: &i a, x-many: [{}]", "*i, ".repeat(200));
    for (service, options, cause) in [
        ("imag: a", "", "neither image nor build"),
        ("image: a, volumes: ['/srv/a:/data']", "", "can write to /srv/a"),
        (
            "image: a, volumes: [{type: bind, source: /srv/a, target: /data}]",
            "",
            "can write to /srv/a",
        ),
        ("image: a, volumes: ['far:/data']", "", "can write to far"),
        ("image: a, volumes: ['../conf:/conf:ro']", "", "outside the project"),
        ("image: a, env_file: lost.env", "", "env_file lost.env"),
        ("image: a", "replicate: nosuch", "no service has the volume nosuch"),
        ("image: a, volumes: ['/srv/a/b:/data', 'far:/far']", "replicate: /srv/a, local: far", ""),
        (
            "build: ., volumes: ['/srv:/a:z,ro', '/var/run/d.sock:/s', './new:/n', /anonymous]",
            "",
            "",
        ),
        ("image: a, env_file: [{path: lost.env, required: false}]", "", ""),
        (&aliases, "", ""),
        ("image: a, volumes: ['${D:-/srv/d}:/d', 'far:/far']", "", "can write to /srv/d, far;"),
        ("image: a, volumes: ['near:/data']", "", "near, which is not declared"),
        ("image: a, volumes: ['${NEAR}:/data']", "", "has no source; NEAR is not set"),
        ("image: a, environment: {KEY: '${KEY:?}'}", "", "the variable KEY is required"),
        ("build: ../sources", "", "sources is outside the project"),
        ("image: a, pre_start: [{command: migrate}]", "", "pre_start"),
        ("image: a}, tool: {image: a, profiles: [tools], env_file: lost.env", "", ""),
    ] {
        let directory = TempDir::new().unwrap();
        let file =
            format!("services: {{web: {{{service}}}}}\nvolumes: {{far: {{external: true}}}}");
        fs::write(directory.path().join("compose.yaml"), file).unwrap();
        let text = format!("{MACHINES}applications:\n  a: {{compose: ., {options}}}");
        let why = read_in(directory.path(), &text).err().unwrap_or_default();
        assert!(why.contains(cause) && why.is_empty() == cause.is_empty(), "{service}: {why}");
    }
}

#[test]
fn other_files_of_a_project_count_and_what_no_seed_brings_is_named() {
    let directory = TempDir::new().unwrap();
    let project = directory.path().join("web");
    fs::create_dir(&project).unwrap();
    let read = |file: &str, override_file: &str| {
        fs::write(project.join("compose.yaml"), file).unwrap();
        fs::write(project.join("compose.override.yaml"), override_file).unwrap();
        read_in(directory.path(), &format!("{MACHINES}applications:\n  web: {{compose: web}}"))
    };
    fs::write(directory.path().join("shared.yaml"), "services: {base: {image: a}}").unwrap();
    for file in [
        "include: [../shared.yaml]",
        "services: {web: {extends: {file: ../shared.yaml, service: base}}}",
        "services: {web: {image: a}}\nsecrets: {key: {file: ../shared.yaml}}",
    ] {
        assert!(
            read(file, "{}").is_err_and(|why| why.contains("shared.yaml is outside")),
            "{file}"
        );
    }
    let file = "services: {web: {image: a, volumes: ['/srv/a:/a'], devices: [/dev/ttyUSB7]}}\nnetworks: {front: {external: true}}";
    let seed = read(file, "services:\n  web:\n    volumes: !override ['/srv/$B:/b:ro']").unwrap();
    let warnings = crate::warnings(&seed).join("\n");
    assert!(
        warnings.contains("machine: /srv; /dev/ttyUSB7; the network front, which"),
        "{warnings}"
    );
    assert!(warnings.contains("the variable B"), "{warnings}");
}

#[test]
fn a_seed_above_the_limit_is_refused_as_too_large() {
    let endless = std::io::repeat(b' ');
    assert!(matches!(Seed::read(endless, Path::new("seed")), Err(SeedError::TooLarge)));
    let mut seed = with("").unwrap();
    let text = seed.encode().unwrap();
    assert_eq!(Seed::read(text.as_bytes(), Path::new("seed")).unwrap().cluster, "home");
    seed.settings = " ".repeat(SEED_BYTES_MAX as usize);
    assert!(matches!(seed.encode(), Err(SeedError::TooLarge)));
}

#[test]
fn only_real_doubts_are_warned_of() {
    let warned = |machines: usize, more: &str| {
        let mut seed = with(&format!("ssh_keys: ['{KEY}']\n{more}")).unwrap();
        seed.machines.truncate(machines);
        warnings(&seed).join("; ")
    };
    let token = format!("lfsw1.{}.{}", "a".repeat(64), "b".repeat(32));
    assert_eq!(warned(2, &format!("witness: {{address: pi.lan, token: {token}}}")), "");
    assert!(warned(2, "").starts_with("with two machines and no witness"));
    let floating =
        |address| format!("applications:\n  web: {{command: [web], address: {address}}}");
    let lacking = "a seed does not bring what web needs on each machine: the program web";
    assert_eq!(warned(3, &floating("10.0.0.50")), lacking);
    assert_eq!(
        warned(3, &floating("10.0.1.50")),
        format!("{lacking}; the address of web is not in the network of n2")
    );
    assert!(warned(3, "backup: {url: 'file:///mnt/nas'}").starts_with("a seed mounts nothing"));
}

#[test]
fn a_seed_keeps_its_witness() {
    let token = format!("lfsw1.{}.{}", "a".repeat(64), "b".repeat(32));
    let witness = |address: &str, token: &str| {
        with(&format!("witness:\n  address: {address}\n  token: {token}"))
    };
    let seed = Seed::decode(&witness("pi.lan:4322", &token).unwrap().encode().unwrap()).unwrap();
    assert_eq!(seed.witness.map(|it| it.token), Some(token.clone()));
    assert!(witness("http://pi.lan", &token).err().unwrap().starts_with("line 7,"));
    assert!(witness("pi.lan", &token[..80]).err().unwrap().starts_with("line 8,"));
}

/// Every release must read the seeds of all earlier ones. The fixture's key belongs to no cluster, and has expired.
#[test]
fn a_seed_of_format_1_loses_nothing() {
    let stored = include_str!("../../tests/fixtures/seed-v1/litefs-py.seed");
    let seed = Seed::decode(stored).unwrap();
    assert_eq!(seed.encode().unwrap(), stored.replace(r#""format": 1"#, r#""format": 2"#));
    assert!(seed.has_expired() && seed.tls().is_ok() && seed.settings().is_ok());
    assert!(matches!(Seed::decode(&stored[..stored.len() / 2]), Err(SeedError::Damaged(_))));
    assert!(matches!(Seed::decode(r#"{"format": 3}"#), Err(SeedError::LaterVersion)));
}

#[test]
fn the_format_of_version_2_is_unchanged() {
    let stored = include_str!("../../tests/fixtures/released/0.3.0/litefs-py.seed");
    let seed = Seed::decode(stored).unwrap();
    assert_eq!(seed.encode().unwrap(), stored);
    assert!(seed.tls().is_ok() && seed.settings().is_ok());
    assert_eq!(seed.applications.len(), 2);
    assert_eq!(seed.witness.unwrap().address, "10.0.0.3:4322");
}

#[test]
fn a_machine_is_known_by_its_card_before_its_address() {
    let Seed { machines, .. } = with("").unwrap();
    let choose = |mac: &str, own: &[&str]| {
        let chosen = machine::choose(&machines, &[mac.to_owned()], |host| own.contains(&host));
        chosen.map_or_else(|error| error.to_string(), |one| one.name.clone())
    };
    assert_eq!(choose("52:54:00:ab:00:02", &["10.0.0.1"]), "n2");
    assert_eq!(choose("52:54:00:ab:00:09", &["fd00::3"]), "n3");
    assert!(choose("52:54:00:ab:00:09", &["10.0.0.2"]).contains("(52:54:00:ab:00:09)"));
    assert!(choose("", &["10.0.0.1", "fd00::3"]).contains("could be n1 or n3"));
}

#[test]
fn a_blank_machine_gets_its_keys_its_name_and_its_network() {
    let seed =
        with(&format!("gateway: 10.0.0.254\nssh_keys: ['{}']", KEY.replacen(' ', "\u{a0}", 1)))
            .unwrap();
    let root = TempDir::new().unwrap();
    let read = |path: &str| fs::read_to_string(root.path().join(path)).unwrap();
    fs::create_dir_all(root.path().join("root/.ssh")).unwrap();
    fs::write(root.path().join("root/.ssh/authorized_keys"), "an earlier key").unwrap();
    for _ in 0..2 {
        machine::authorize_keys(&seed, root.path()).unwrap();
    }
    assert_eq!(read("root/.ssh/authorized_keys"), format!("an earlier key\n{KEY}\n"));
    assert!(!machine::configure(&seed, &seed.machines[0], root.path()).unwrap());
    assert!(machine::configure(&seed, &seed.machines[1], root.path()).unwrap());
    assert_eq!(read("etc/hostname"), "n2\n");
    let network = read("etc/systemd/network/05-litefs-py-seed.network");
    for line in [
        "MACAddress=52:54:00:ab:00:02",
        "Address=10.0.0.2/24",
        "Gateway=10.0.0.254",
        "DNS=10.0.0.254",
    ] {
        assert!(network.lines().any(|it| it == line), "{line} in {network}");
    }
}

/// Otherwise a reinstalled machine would found a second cluster while the members are down.
#[test]
fn only_the_first_machine_founds_and_only_if_all_others_are_blank() {
    cov_mark::check!(silent_machine_is_not_blank);
    let Seed { machines, .. } = with("").unwrap();
    let answers =
        [Ok(State::Blank), Ok(State::Entering), Ok(State::Member), Err("silent".to_owned())];
    for own in &machines {
        for (a, b) in answers.iter().flat_map(|a| answers.iter().map(move |b| (a, b))) {
            let others =
                machines.iter().filter(|other| *other != own).zip([a.clone(), b.clone()]).collect();
            let step = exchange::next_step(own, &machines[0], &others);
            assert_eq!(
                step == Step::CreateCluster,
                own.name == "n1" && [a, b] == [&Ok(State::Blank); 2]
            );
            assert_eq!(matches!(step, Step::Join(_)), [a, b].contains(&&Ok(State::Member)));
        }
    }
}

struct Member;

impl Host for Member {
    fn name(&self) -> &'static str {
        "n1"
    }

    fn state(&self) -> Result<State, String> {
        Ok(State::Member)
    }

    async fn invite(&self, name: &str) -> Result<String, String> {
        Ok(format!("the token of {name}"))
    }

    async fn hand_over(&self, _: &str) -> Result<(), String> {
        Ok(())
    }
}

/// A machine with another seed, a forged identity or an expired seed gets neither a state nor a token.
#[tokio::test]
async fn only_a_machine_with_the_same_valid_seed_gets_an_answer() {
    let create = |validity| SharedIdentity::create(validity).unwrap();
    let own = create(Duration::from_hours(1));
    let other = create(Duration::from_hours(1));
    let expired = create(Duration::ZERO);
    // It trusts the right CA, but shows the certificate of another seed.
    let mut forged = serde_json::to_value(&other).unwrap();
    let both = [&own, &other]
        .map(|it| serde_json::to_value(it).unwrap()["ca"].as_str().unwrap().to_owned());
    forged["ca"] = both.concat().into();
    let forged: SharedIdentity = serde_json::from_value(forged).unwrap();
    let ask = async |server: &SharedIdentity, client: &SharedIdentity, name: &str| {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = "127.0.0.1".to_owned();
        let port = listener.local_addr().unwrap().port() + 1;
        let machine = Machine { name: name.to_owned(), host, port, prefix: None, mac: None };
        let server = server.tls().unwrap();
        let client = client.tls().unwrap();
        let questions = async {
            let state = exchange::ask_for_states(&client, [&machine].into_iter()).await.remove(0).1;
            (state, exchange::ask_for_invitation(&client, &machine, "n2").await)
        };
        tokio::select! {
            () = exchange::serve(listener, &server, &Member) => unreachable!(),
            answers = questions => answers,
        }
    };
    assert_eq!(ask(&own, &own, "n1").await, (Ok(State::Member), Ok("the token of n2".to_owned())));
    assert_eq!(ask(&own, &own, "n3").await.0, Err("n1 has its address".to_owned()));
    assert_eq!(ask(&own, &other, "n1").await.1, Err("it has another seed".to_owned()));
    assert!(ask(&own, &forged, "n1").await.1.is_err());
    // A certificate is still valid during its last second.
    let expiry = async { while ask(&expired, &expired, "n1").await.1.is_ok() {} };
    tokio::time::timeout(Duration::from_secs(30), expiry).await.unwrap();
}

#[test]
fn a_seed_names_the_engine() {
    for (more, engine) in [
        ("", EngineKind::Embedded),
        ("engine: litefs", EngineKind::Litefs),
        ("engine: litefs\nsettings: {litefs: {ttl: 5s}}", EngineKind::Litefs),
        ("settings: {engine: litefs}", EngineKind::Litefs),
    ] {
        let seed = Seed::decode(&with(more).unwrap().encode().unwrap()).unwrap();
        assert_eq!(seed.settings().unwrap().engine, engine, "{more}");
    }
}

#[test]
fn the_urls_of_receivers_go_into_files_and_not_into_the_configuration() {
    let seed =
        with("notify: [{ntfy: 'https://h/a'}, {slack: /run/url}]\nheartbeat: https://h/b").unwrap();
    let settings = seed.settings().unwrap();
    let urls: Vec<_> = settings.secret_urls().map(|(_, url)| url.0.as_str()).collect();
    assert_eq!(urls, ["/etc/litefs-py/notify-1", "/run/url", "/etc/litefs-py/heartbeat"]);
    assert_eq!(seed.secrets["notify-1"].0, b"https://h/a");
    assert_eq!(seed.secrets["heartbeat"].0, b"https://h/b");
}

#[test]
fn a_seed_takes_the_settings_of_kept_states() {
    let seed =
        with("backup: {url: \"file:///b\"}\nsettings: {backup: {keep_monthly: 24}}\n").unwrap();
    let backup = seed.settings().unwrap().backup;
    assert_eq!((backup.keep_monthly, backup.keep_weekly, backup.targets.len()), (24, 4, 1));
}

#[test]
fn more_applications_than_a_cluster_can_have_are_refused() {
    let chained = |count: usize| {
        let one = |number| format!("  a{number}: {{command: [x], with: [a{}]}}\n", number + 1);
        let all: Vec<_> = (1..count).map(one).collect();
        with(&format!("applications:\n{}  a{count}: {{command: [x]}}\n", all.concat()))
    };
    assert_eq!(chained(256).unwrap().applications.len(), 256);
    assert!(chained(257).err().unwrap().contains("at most 256 applications"));
}
