//! Builds the whole document, and describes the health checks and other small groups of operations.

use axum::Json;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::operation::{Operation, Paths, timeout};
use super::{applications, console, members, transfers};
use crate::access::Access;
use crate::admin::{CheckBody, SwitchoverBody};
use crate::answer::ErrorBody;
use crate::health::Health;
use litefs_py_base::config::ConfigView;
use litefs_py_base::engine::{
    BackupRequest, BackupStatus, BarrierPassed, CheckedDatabase, DatabaseStatus, Status, Switchover,
};
use litefs_py_base::history::LeaderChange;

pub async fn serve() -> Json<Value> {
    Json(document())
}

#[must_use]
pub fn document() -> Value {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    settings.meta_schema = None;
    let mut paths = Paths { schemas: settings.into_generator(), paths: Map::new() };
    health(&mut paths);
    reading(&mut paths);
    changing(&mut paths);
    members::describe(&mut paths);
    transfers::describe(&mut paths);
    console::describe(&mut paths);
    applications::describe(&mut paths);
    let Paths { mut schemas, paths } = paths;
    let mut schemas = Value::Object(schemas.take_definitions(true));
    plain_choices(&mut schemas);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "litefs-py",
            "version": env!("CARGO_PKG_VERSION"),
            "summary": "Health checks, metrics and administration of a node",
            "description": ABOUT,
            "license": {"name": "MIT", "identifier": "MIT"},
        },
        "servers": [{"url": "http://127.0.0.1:8008", "description": "api.listen of the configuration"}],
        "tags": [
            {"name": "health", "description": "Health checks for load balancers. They need no token and reveal no data."},
            {"name": "look", "description": "Operations that change nothing."},
            {"name": "change", "description": "Operations that change something or return stored data."},
        ],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "The token in api.token_file, or one from litefs-py login.",
                },
            },
        },
    })
}

/// Turns a choice of documented words into a plain list of words: generators of clients do not understand the
/// first form.
fn plain_choices(schema: &mut Value) {
    match schema {
        Value::Array(list) => list.iter_mut().for_each(plain_choices),
        Value::Object(keys) => {
            keys.values_mut().for_each(plain_choices);
            let Some(choices) = keys.get("oneOf").and_then(Value::as_array) else { return };
            let mut words = Vec::new();
            let mut meanings = Vec::new();
            for choice in choices {
                let word = choice.get("const").cloned();
                let several = choice.get("enum").and_then(Value::as_array).cloned();
                let these = several.unwrap_or_else(|| word.into_iter().collect());
                // This is not a choice of words.
                if these.is_empty() {
                    return;
                }
                if let (Some(meaning), [word]) = (choice.get("description"), &these[..]) {
                    let meaning = meaning.as_str().unwrap_or_default();
                    meanings.push(format!("`{}`: {meaning}", word.as_str().unwrap_or_default()));
                }
                words.extend(these);
            }
            let about = keys.get("description").and_then(Value::as_str).unwrap_or_default();
            let about = format!("{about}\n\n{}", meanings.join("\n\n"));
            keys.remove("oneOf");
            keys.insert("type".to_owned(), json!("string"));
            keys.insert("enum".to_owned(), Value::Array(words));
            keys.insert("description".to_owned(), json!(about.trim()));
        }
        _ => {}
    }
}

const ABOUT: &str = "The node serves the same API on its Unix socket (api.socket), which only root and the \
    service's group can open, and which needs no token. On a loopback address, requests that change nothing \
    need no token. On any other address, everything but the health checks needs one. The setting \
    api.expose_metrics also exempts /metrics.\n\n\
    Durations are written as 50ms, 5s, 1m. Errors are {\"error\": \"…\"}, with one line that says what failed and what to do.";

fn health(paths: &mut Paths) {
    let checks = [
        ("/", "root", "The same as /primary, as in Patroni; a browser is redirected to /ui"),
        ("/primary", "primary", "Whether this node is the leader and has a quorum"),
        ("/master", "master", "The same as /primary, as in older versions of Patroni"),
        ("/leader", "leader", "The same as /primary, as in Patroni"),
        ("/read-write", "read_write", "The same as /primary, as in Patroni"),
        ("/replica", "replica", "Whether this node serves reads and is not the leader"),
        ("/read-only", "read_only", "Whether this node serves reads, in any role"),
        ("/health", "health", "Whether this node's mount is up"),
        ("/liveness", "liveness", "Whether this process works; restart it on 503"),
        ("/readiness", "readiness", "Whether this node is ready for requests"),
    ];
    for (path, id, summary) in checks {
        let schema = paths.schema::<Health<'static>>();
        for (method, id) in [
            ("get", id.to_owned()),
            ("head", format!("head_{id}")),
            ("options", format!("options_{id}")),
        ] {
            let schema = (method == "get").then(|| schema.clone());
            let parameters = if matches!(path, "/replica" | "/read-only" | "/readiness") {
                vec![json!({
                    "name": "lag", "in": "query", "required": false,
                    "description": "The largest acceptable lag, as a duration. A number without a unit means milliseconds.",
                    "schema": {
                        "type": "string", "pattern": "^[0-9]+( ?(us|ms|s|m|h))?$",
                        "examples": ["100ms", "2s"],
                    },
                })]
            } else {
                Vec::new()
            };
            paths.add(Operation {
                path,
                method,
                id,
                summary,
                access: Access::Health,
                parameters,
                body: None,
                answers: vec![
                    (200, "The check passed.", schema.clone()),
                    (503, "The check failed.", schema),
                ],
            });
        }
    }
}

fn reading(paths: &mut Paths) {
    let text = json!({"text": "text/plain"});
    let list = |schema: Value| json!({"type": "array", "items": schema});
    let status = paths.schema::<Status>();
    let databases = list(paths.schema::<DatabaseStatus>());
    let history = list(paths.schema::<LeaderChange>());
    let config = paths.schema::<ConfigView>();
    let document = json!({"type": "object", "description": "This document."});
    let looks = [
        ("/cluster", "cluster", "This node, and the cluster as it sees it", Access::Read, status),
        (
            "/databases",
            "databases",
            "The databases, as this node has applied them",
            Access::Read,
            databases,
        ),
        (
            "/history",
            "history",
            "The changes of leader with their causes, oldest first",
            Access::Read,
            history,
        ),
        (
            "/config",
            "config",
            "The running configuration, and where its values come from",
            Access::Read,
            config,
        ),
        ("/openapi.json", "openapi", "This API", Access::Read, document),
        (
            "/metrics",
            "metrics",
            "Metrics for Prometheus, in OpenMetrics if the client accepts it",
            Access::Metrics,
            text,
        ),
    ];
    let tree = json!({
        "name": "tree", "in": "query", "required": false,
        "description": "Also list .litefs-files, the database that stores the directories and ordinary files.",
        "schema": {"type": "boolean", "default": false},
    });
    let error = paths.schema::<ErrorBody<'static>>();
    for (path, id, summary, access, schema) in looks {
        let mut parameters = Vec::new();
        let mut answers = vec![(200, "The requested information.", Some(schema))];
        if path == "/databases" {
            parameters.push(tree.clone());
            answers.push((503, "The node's disk hangs.", Some(error.clone())));
        }
        paths.add(Operation {
            path,
            method: "get",
            id: id.to_owned(),
            summary,
            access,
            parameters,
            body: None,
            answers,
        });
    }
    let passed = paths.schema::<BarrierPassed>();
    paths.add(Operation {
        path: "/barrier",
        method: "post",
        id: "barrier".to_owned(),
        summary: "Wait until this node shows everything that was committed before the request",
        access: Access::Read,
        parameters: vec![timeout()],
        body: None,
        answers: vec![
            (200, "A read on this node is now linearizable.", Some(passed)),
            (503, "The timeout has passed, or there is no leader.", Some(error)),
        ],
    });
}

fn changing(paths: &mut Paths) {
    let error = paths.schema::<ErrorBody<'static>>();
    let told = |code, why| (code, why, Some(error.clone()));
    let done = paths.schema::<Switchover>();
    let wanted = paths.schema::<SwitchoverBody>();
    paths.add(Operation {
        path: "/switchover",
        method: "post",
        id: "switchover".to_owned(),
        summary: "Hand the leadership over to the named node, or to the most up-to-date one",
        access: Access::Change,
        parameters: vec![timeout()],
        body: Some(wanted),
        answers: vec![
            (200, "The node is the leader now.", Some(done.clone())),
            (
                202,
                "The node was asked to take over, but had not done so within the timeout.",
                Some(done),
            ),
            told(412, "There is no such member, or it is already the leader."),
            told(503, "There is no leader or no quorum."),
        ],
    });
    let asked = paths.schema::<CheckBody>();
    let checked = paths.schema::<CheckedDatabase>();
    paths.add(Operation {
        path: "/check",
        method: "post",
        id: "check".to_owned(),
        summary: "Compare a database on all nodes, byte by byte, while it is in use",
        access: Access::Change,
        parameters: vec![timeout()],
        body: Some(asked),
        answers: vec![(200, "The result for each node.", Some(checked))],
    });
    let asked = paths.schema::<BackupRequest>();
    let targets = paths.schema::<Vec<BackupStatus>>();
    paths.add(Operation {
        path: "/backup",
        method: "post",
        id: "backup".to_owned(),
        summary: "Wait until every backup target has everything that is committed",
        access: Access::Change,
        parameters: vec![timeout()],
        body: Some(asked),
        answers: vec![
            (200, "The targets are up to date.", Some(targets)),
            told(412, "There is no target, or one fails."),
            told(503, "The backup is still under way, or there is no leader."),
        ],
    });
    let view = paths.schema::<ConfigView>();
    let patch = json!({
        "type": "object",
        "description": "A JSON merge patch of the configuration. The value null undoes an earlier change.",
        "examples": [{"log": {"level": "debug"}}],
    });
    paths.add(Operation {
        path: "/config",
        method: "patch",
        id: "change_config".to_owned(),
        summary: "Change settings while the node runs; either all changes apply or none",
        access: Access::Change,
        parameters: vec![json!({
            "name": "everywhere", "in": "query", "required": false,
            "description": "Change backup.* and webhooks on all nodes, also on those that are down or join later.",
            "schema": {"type": "boolean", "default": false},
        })],
        body: Some(patch),
        answers: vec![
            (200, "The new configuration.", Some(view)),
            told(412, "A setting needs a restart; nothing was changed."),
            told(422, "A key is unknown, or a value is wrong; nothing was changed."),
        ],
    });
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Every route is described, and what is described is a route.
    #[test]
    fn the_document_has_the_routes() {
        let mut routes = BTreeSet::new();
        let sources = concat!(include_str!("../server.rs"), include_str!("../transfer.rs"));
        for part in sources.split(".route(\"").skip(1) {
            let (path, rest) = part.split_once("\",").unwrap();
            let statement = rest.split('\n').next().unwrap();
            for method in ["get(", "post(", "put(", "patch(", "delete(", "options("] {
                if statement.contains(method) {
                    routes.insert((path.to_owned(), method.trim_end_matches('(').to_owned()));
                }
            }
        }
        let document = document();
        let mut described = BTreeSet::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for method in methods.as_object().unwrap().keys().filter(|m| *m != "head") {
                described.insert((path.clone(), method.clone()));
            }
        }
        assert_eq!(described, routes);
    }

    /// docs/reference/openapi.json is made by `litefs-py openapi`.
    #[test]
    fn the_file_is_up_to_date() {
        let kept: Value =
            serde_json::from_str(include_str!("../../../docs/reference/openapi.json")).unwrap();
        assert_eq!(kept, document(), "litefs-py openapi > docs/reference/openapi.json");
    }

    #[test]
    fn every_schema_that_is_named_is_there() {
        let document = document();
        let text = document.to_string();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for named in text.split("\"#/components/schemas/").skip(1) {
            let name = named.split('"').next().unwrap();
            assert!(schemas.contains_key(name), "{name}");
        }
        let ids: Vec<_> = text.match_indices("\"operationId\"").collect();
        // Health; looking; barrier; changing; members; transfers; console; applications.
        assert_eq!(ids.len(), 10 * 3 + 6 + 1 + 4 + 14 + 8 + 9 + 12);
    }
}
