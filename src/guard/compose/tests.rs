use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use super::{Image, Layout, Model, override_link};
use crate::error::GuardError;
use crate::places::Choices;

/// A project in `/project` with the service `web`, as `docker compose config` prints it.
fn model(service: Value, volumes: Value) -> Model {
    let mut json = json!({"name": "project"});
    (json["services"]["web"], json["volumes"]) = (service, volumes);
    Model { files: vec!["/project/compose.yaml".into()], json, unset_variables: [].into() }
}

fn bind(source: &str, target: &str) -> Value {
    json!({"type": "bind", "source": source, "target": target, "bind": {"create_host_path": true}})
}

fn volume(source: &str, target: &str) -> Value {
    json!({"type": "volume", "source": source, "target": target, "volume": {"nocopy": true}})
}

fn plan(model: &Model, replicate: &[&str], local: &[&str]) -> Result<Layout, GuardError> {
    let paths = |all: &[&str]| all.iter().map(PathBuf::from).collect();
    let choices = Choices { replicate: paths(replicate), local: paths(local), whole: None };
    let declared = BTreeMap::from([("web".to_owned(), paths(&["/data", "/declared"]))]);
    Layout::plan(model, &declared, &choices, "/litefs".as_ref())
}

fn directories(layout: &Layout) -> Vec<String> {
    layout.places().iter().map(|place| place.directory.display().to_string()).collect()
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
    let file = layout.override_file(|place| Path::new("/litefs/x").join(&place.directory));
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
    model.json["services"]["cache"] = json!({});
    assert_eq!(model.stop_timeout(), Duration::from_millis(100_500));
}

#[test]
fn the_link_leads_to_the_web_port() {
    let port = |published: &str, target: u16, protocol: &str| json!({"published": published, "target": target, "protocol": protocol});
    let ports =
        json!([port("222", 22, "tcp"), port("7359", 7359, "udp"), port("3001", 3000, "tcp")]);
    assert_eq!(model(json!({"ports": ports}), Value::Null).port(), Some(3001));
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
