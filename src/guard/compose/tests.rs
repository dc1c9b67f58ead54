//! Tests of how a project's files become its layout, its override and its needs, and of the order of images.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use super::config::Config;
use super::images::Image;
use super::{Invocation, Layout, Model, needs_of, override_link};
use crate::error::GuardError;
use crate::needs::Need;
use crate::places::Choices;

/// A project in `/project` with the service `web`, as `docker compose config` prints it.
fn model(service: Value, volumes: Value) -> Model {
    let mut json = json!({"name": "project"});
    (json["services"]["web"], json["volumes"]) = (service, volumes);
    json["volumes"] = json["volumes"].as_object().cloned().unwrap_or_default().into();
    let invocation = Invocation::from_files(vec!["/project/compose.yaml".into()], Vec::new());
    Model { invocation, config: serde_json::from_value(json).unwrap(), unset_variables: [].into() }
}

fn bind(source: &str, target: &str) -> Value {
    json!({"type": "bind", "source": source, "target": target, "bind": {"create_host_path": true}})
}

fn volume(source: &str, target: &str) -> Value {
    json!({"type": "volume", "source": source, "target": target, "volume": {"nocopy": true}})
}

fn plan(model: &Model, replicate: &[&str], local: &[&str]) -> Result<Layout, GuardError> {
    let paths = |all: &[&str]| all.iter().map(PathBuf::from).collect();
    let choices =
        Choices { replicate: paths(replicate), local: paths(local), ..Choices::default() };
    let declared = BTreeMap::from([("web".to_owned(), paths(&["/data", "/declared"]))]);
    Layout::plan(model, &declared, &choices, "/litefs".as_ref())
}

fn directories(layout: &Layout) -> Vec<String> {
    layout.places().iter().map(|place| place.path_on_mount.display().to_string()).collect()
}

/// These names are what users have stored.
#[test]
fn each_kind_of_volume_has_its_directory() {
    let volumes = json!([
        bind("/project/data/", "/data"),
        volume("cache", "/cache"),
        bind("/srv/config", "/config"),
        {"type": "volume", "target": "/var/50%"},
        {"type": "tmpfs", "target": "/tmp"},
    ]);
    let model = model(json!({"volumes": volumes}), json!({"cache": {"name": "project_cache"}}));
    let expected = [
        "anonymous/web/%2Fdeclared",
        "anonymous/web/%2Fvar%2F50%25",
        "host/srv/config",
        "project/data",
        "volumes/cache",
    ];
    assert_eq!(directories(&plan(&model, &["/srv/config"], &[]).unwrap()), expected);
}

#[test]
fn the_override_keeps_options_and_dollar_signs() {
    let mut inner = bind("/project/a$$b/app.ini", "/app.ini");
    inner["read_only"] = true.into();
    let volumes = json!([bind("/project/a$$b", "/data"), inner, volume("cache", "/declared")]);
    let layout = plan(&model(json!({"volumes": volumes}), json!({"cache": {}})), &[], &[]).unwrap();
    let file = layout.override_file(|place| Path::new("/litefs/x").join(&place.path_on_mount));
    let file = serde_json::to_value(file).unwrap();
    let entries = &file["services"]["web"]["volumes"];
    assert_eq!(entries[0]["source"], "/litefs/x/project/a$$b");
    assert_eq!(entries[0]["bind"], json!({"create_host_path": false}));
    assert_eq!(entries[1]["source"], "/litefs/x/project/a$$b/app.ini");
    assert_eq!(
        (&entries[1]["read_only"], &entries[2]["volume"]["nocopy"]),
        (&json!(true), &json!(true))
    );
    let options = &file["volumes"][entries[2]["source"].as_str().unwrap()]["driver_opts"];
    assert_eq!(options["device"], "/litefs/x/volumes/cache");
}

#[test]
fn what_the_project_does_not_own_needs_a_choice() {
    let volumes = json!([
        bind("/srv/no-such-media", "/media"),
        bind("/run/dbus", "/run/dbus"),
        volume("shared", "/data"),
        volume("nas", "/declared"),
    ]);
    let declared = json!({"shared": {"external": true}, "nas": {"driver_opts": {"type": "nfs"}}});
    let model = model(json!({"volumes": volumes}), declared);
    let refusal = |replicate: &[&str], local: &[&str]| {
        plan(&model, replicate, local).unwrap_err().to_string()
    };
    assert!(refusal(&[], &[]).contains("/srv/no-such-media, nas, shared;"));
    assert!(refusal(&["nas"], &[]).contains("--local nas"));
    assert!(refusal(&["shard"], &[]).contains("no service has the volume shard"));
    let layout = plan(&model, &["shared"], &["/srv", "nas"]).unwrap();
    assert_eq!(directories(&layout), ["volumes/shared"]);
    assert_eq!(layout.local_targets, [Path::new("/media"), Path::new("/declared")]);
}

#[test]
fn the_stop_covers_all_grace_periods() {
    let mut model = model(json!({"stop_grace_period": "1m30.5s"}), Value::Null);
    model.config.services.entry("cache".into()).or_default();
    assert_eq!(model.stop_timeout(), Duration::from_millis(100_500));
}

#[test]
fn the_link_leads_to_the_web_port() {
    let port = |published: &str, target: u16, protocol: &str| json!({"published": published, "target": target, "protocol": protocol});
    let ports =
        json!([port("222", 22, "tcp"), port("7359", 7359, "udp"), port("3001", 3000, "tcp")]);
    assert_eq!(model(json!({"ports": ports}), Value::Null).likely_web_port(), Some(3001));
}

#[test]
fn the_users_own_override_is_read_and_never_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let [file, own] =
        ["docker-compose.yml", "docker-compose.override.yml"].map(|it| directory.path().join(it));
    std::fs::write(&file, "").unwrap();
    assert_eq!(override_link(&file), Some(directory.path().join("compose.override.yaml")));
    std::fs::write(&own, "").unwrap();
    assert_eq!(override_link(&file), None);
    assert_eq!(Model::files(&[directory.path().to_owned()]).unwrap(), [file, own]);
}

#[test]
fn the_same_release_for_another_architecture_is_not_older() {
    let image = |id: &str, digest: &str, day: u8| -> Image {
        let created = format!("2026-01-0{day}T00:00:00Z");
        serde_json::from_value(json!({"Id": id, "RepoDigests": [digest], "Created": created}))
            .unwrap()
    };
    assert!(image("a", "x", 1).is_older_than(&image("b", "y", 2)));
    assert!(!image("a", "x", 1).is_older_than(&image("b", "x", 2)));
    assert!(!image("b", "y", 2).is_older_than(&image("a", "x", 1)));
}

#[test]
fn the_files_that_the_environment_lists_are_read() {
    let directory = tempfile::tempdir().unwrap();
    let [file, other] = ["compose.yaml", "more/volumes.yaml"].map(|it| directory.path().join(it));
    std::fs::write(&file, "").unwrap();
    let line = "\u{feff}export COMPOSE_FILE='./compose.yaml:more/volumes.yaml' # both\r\n";
    std::fs::write(directory.path().join(".env"), line).unwrap();
    assert_eq!(Model::files(std::slice::from_ref(&file)).unwrap(), [file, other]);
}

#[test]
fn a_local_directory_is_needed_even_if_the_container_sees_it_at_the_same_path() {
    let service = json!({"volumes": [bind("/no-such-data", "/no-such-data")], "devices": ["/dev/ttyUSB7:/dev/a"]});
    let model = model(service, Value::Null);
    let layout = plan(&model, &[], &["/no-such-data", "/declared"]).unwrap();
    let needs = needs_of(&model, &layout, &[model.directory()], None);
    assert_eq!(needs, [Need::Path("/no-such-data".into()), Need::Path("/dev/ttyUSB7".into())]);
}

#[test]
fn a_hook_that_would_escape_the_guard_is_refused() {
    let model = model(json!({"pre_start": [{"command": ["migrate"]}]}), Value::Null);
    assert!(plan(&model, &[], &[]).unwrap_err().to_string().contains("pre_start"));
}

/// The first text is what Compose 5.5 prints.
#[test]
fn what_compose_cannot_read_again_is_corrected_and_the_rest_is_kept() {
    let mut config: Config =
        serde_json::from_value(json!({"name": "a", "x-own": 1, "services": {"web": {
            "depends_on": {"tool": {"condition": "service_started", "required": false}},
            "ulimits": {"core": {}, "nproc": 3},
            "blkio_config": {"weight": 30, "device_read_bps": [{"Path": "/dev/sda", "Rate": "1"}]},
            "secrets": [{"source": "key", "mode": "0440"}],
            "label_file": ["/a/labels"], "entrypoint": [], "command": null, "mem_limit": "1024",
        }}}))
        .unwrap();
    config.make_portable();
    assert_eq!(
        serde_json::to_value(config).unwrap(),
        json!({"name": "a", "x-own": 1, "services": {"web": {
            "ulimits": {"core": {"soft": 0, "hard": 0}, "nproc": 3},
            "blkio_config": {"weight": 30, "device_read_bps": [{"path": "/dev/sda", "rate": "1"}]},
            "secrets": [{"source": "key", "mode": 0o440}],
            "entrypoint": [], "mem_limit": "1024",
        }}})
    );
}

/// Otherwise an older image starts on data that a newer one has migrated.
#[test]
fn an_image_that_was_replaced_is_older_whatever_its_time() {
    let data = tempfile::tempdir().unwrap();
    let images = |id: &str| {
        let image = serde_json::from_value(json!({"Id": id, "Created": "1970-01-01T00:00:00Z"}));
        BTreeMap::from([("web".to_owned(), image.unwrap())])
    };
    for id in ["first", "second", "third", "third"] {
        super::images::check_age(&images(id), data.path()).unwrap();
        super::images::record(&images(id), data.path()).unwrap();
    }
    assert!(super::images::check_age(&images("first"), data.path()).is_err());
}

#[test]
fn an_image_is_the_same_in_both_stores_of_docker() {
    let data = tempfile::tempdir().unwrap();
    let images = |id: &str, layer: &str, config: Value| {
        let image = json!({"Id": id, "Created": "2026-01-01T00:00:00Z", "RootFS": {"Layers": [layer]}, "Config": config});
        BTreeMap::from([(
            "web".to_owned(),
            serde_json::from_value::<Image>(image).unwrap().with_content(),
        )])
    };
    let classic =
        images("of the configuration", "1", json!({"Cmd": ["web"], "Env": null, "User": ""}));
    let containerd = images("of the manifest", "1", json!({"Cmd": ["web"]}));
    for images in [&classic, &containerd, &classic, &images("next", "2", json!({}))] {
        super::images::check_age(images, data.path()).unwrap();
        super::images::record(images, data.path()).unwrap();
    }
    assert!(super::images::check_age(&containerd, data.path()).is_err());
}
