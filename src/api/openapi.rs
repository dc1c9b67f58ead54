//! Lists all routes of the API, and describes them as `OpenAPI` 3.1 for `GET /openapi.json` and
//! docs/reference/openapi.json.
//!
//! The operations come from the declarations of the requests, and the schemas from the types of their bodies. A test of
//! a real node compares its answers with the schemas.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::access::Access;
use crate::context::{Context, ErrorBody, Outcome};
use crate::request::{Body, Content, Parameter, Route, USUAL_MEANING, requests};
use crate::{
    access, admin, applications, config, console, events, health, members, metrics, status,
    transfer, ui,
};
use litefs_py_base::console::Event;

// Declares the route, its handler `openapi`, the kind of access that it needs (`Read`), and its answer. The macro also
// generates the function `routes()`, here and in each other module of handlers.
requests! {
    /// This API
    GetDescription = openapi: GET "/openapi.json", Read {} => Description [200: USUAL_MEANING];
}

/// This document.
#[derive(Serialize, JsonSchema)]
#[schemars(inline, extend("type" = "object"))]
pub struct Description(Value);

async fn openapi(_: GetDescription, _: Context) -> Outcome<Description> {
    Ok(Description(document()))
}

/// All routes. A path may have several, one for each method.
pub(crate) fn all_routes() -> Vec<Route> {
    [
        health::all_routes(),
        status::routes(),
        config::routes(),
        metrics::routes(),
        admin::routes(),
        members::routes(),
        transfer::routes(),
        ui::routes(),
        console::routes(),
        access::routes(),
        events::all_routes(),
        applications::routes(),
        routes(),
    ]
    .concat()
}

/// Builds the `OpenAPI` document.
#[must_use]
pub fn document() -> Value {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    settings.meta_schema = None;
    let mut schemas = settings.into_generator();
    let mut paths = Map::new();
    for route in all_routes() {
        let methods = paths.entry(route.path).or_insert_with(|| json!({}));
        methods[route.method.as_str().to_lowercase()] = operation(&route, &mut schemas);
    }
    // OpenAPI 3.1 cannot give the items of a stream a schema, so no route refers to `Event`. Asking the generator for it
    // adds it to the components all the same.
    schemas.subschema_for::<Event>();
    let apply_transforms = true;
    let mut schemas = Value::Object(schemas.take_definitions(apply_transforms));
    simplify_string_enums(&mut schemas);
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

/// Describes one route as an Operation Object.
fn operation(route: &Route, schemas: &mut SchemaGenerator) -> Value {
    // In a list of security requirements, `{}` makes the token optional. Reading needs none on a loopback address.
    let (tag, security) = match route.access {
        Access::Public => ("health", json!([])),
        Access::Metrics | Access::Read | Access::Details => ("look", json!([{}, {"token": []}])),
        Access::Operator => ("change", json!([{"token": []}])),
    };
    let mut operation = json!({
        "operationId": route.id, "summary": route.summary, "tags": [tag], "security": security,
    });
    if !route.parameters.is_empty() {
        operation["parameters"] =
            route.parameters.iter().map(|declared| parameter(declared, schemas)).collect();
    }
    if let Some(content) = media_types(route.body, schemas) {
        operation["requestBody"] = json!({"content": content});
    }
    // A route's own meaning of a status code replaces the common one.
    let common =
        common_errors(route).into_iter().map(|(code, why)| (code, why, ErrorBody::CONTENT));
    for (code, meaning, content) in common.chain(route.answers.iter().copied()) {
        let response = &mut operation["responses"][code.to_string()];
        *response = json!({"description": meaning});
        if let Some(content) = media_types(content, schemas) {
            response["content"] = content;
        }
    }
    operation
}

/// The errors that a route can have whatever its handler does: from the checks of access, time, parameters and body.
fn common_errors(route: &Route) -> Vec<(u16, &'static str)> {
    let has_body = matches!(route.body, Content::Json(_));
    let mut errors = Vec::new();
    if route.access != Access::Public {
        errors.extend([
            (401, "The token is missing or wrong."),
            (403, "This needs a token, but the node has no token file. Use its Unix socket."),
            (500, "The request failed. The node's log says why."),
            (503, "The request timed out."),
        ]);
    }
    if has_body {
        errors.push((408, "The body did not arrive in time."));
        errors.push((413, "The body is longer than 64 KiB."));
    }
    if has_body || !route.parameters.is_empty() {
        errors.push((400, "A parameter or the body is invalid."));
    }
    errors
}

/// The `content` of a request body or of a response, or `None` if there is no body.
fn media_types(content: Content, schemas: &mut SchemaGenerator) -> Option<Value> {
    match content {
        Content::Empty => None,
        Content::Json(schema) => Some(json!({"application/json": {"schema": schema(schemas)}})),
        Content::Other(media_type) => Some(json!({media_type: {"schema": {"type": "string"}}})),
    }
}

fn parameter(parameter: &Parameter, schemas: &mut SchemaGenerator) -> Value {
    let Parameter { name, location, is_required, description, schema } = parameter;
    let mut object =
        json!({"name": name, "in": location, "required": is_required, "schema": schema(schemas)});
    if !description.is_empty() {
        object["description"] = json!(description);
    }
    object
}

/// Rewrites each `oneOf` of documented string constants, at any depth, as a plain `enum` with the meanings in its
/// description. schemars emits the first form, which generators of clients do not understand.
fn simplify_string_enums(schema: &mut Value) {
    match schema {
        Value::Array(list) => list.iter_mut().for_each(simplify_string_enums),
        Value::Object(object) => {
            object.values_mut().for_each(simplify_string_enums);
            let Some(variants) = object.get("oneOf").and_then(Value::as_array) else { return };
            let mut all_values = Vec::new();
            let mut meanings = Vec::new();
            for variant in variants {
                // A documented variant is one `const`. schemars puts the undocumented ones together into an `enum`.
                let values: Vec<_> = match variant.get("enum").and_then(Value::as_array) {
                    Some(several) => several.clone(),
                    None => variant.get("const").cloned().into_iter().collect(),
                };
                // A variant with data is no constant, so the `oneOf` has to stay.
                if values.is_empty() {
                    return;
                }
                if let (Some(meaning), [value]) = (variant.get("description"), &values[..]) {
                    let meaning = meaning.as_str().unwrap_or_default();
                    meanings.push(format!("`{}`: {meaning}", value.as_str().unwrap_or_default()));
                }
                all_values.extend(values);
            }
            let about = object.get("description").and_then(Value::as_str).unwrap_or_default();
            let about = format!("{about}\n\n{}", meanings.join("\n\n"));
            object.remove("oneOf");
            object.insert("type".to_owned(), json!("string"));
            object.insert("enum".to_owned(), Value::Array(all_values));
            object.insert("description".to_owned(), json!(about.trim()));
        }
        _ => {}
    }
}

const ABOUT: &str = "The node serves the same API on its Unix socket (api.socket), which only root and the \
    service's group can open, and which needs no token. On a loopback address, requests that change nothing \
    need no token. On any other address, everything but the health checks needs one. The setting \
    api.expose_metrics also exempts /metrics.\n\n\
    Durations are written as 50ms, 5s, 1m. Errors are {\"error\": \"…\"}, with one line that says what failed and what to do.";

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_route_has_a_name_of_its_own_and_an_answer() {
        let mut ids = BTreeSet::new();
        for route in all_routes() {
            let what = format!("{} {}", route.method, route.path);
            assert!(!route.summary.is_empty() && !route.answers.is_empty(), "{what}");
            let in_path = route.parameters.iter().filter(|it| it.location == "path").count();
            assert_eq!(in_path, route.path.matches('{').count(), "{what}");
            assert!(ids.insert(route.id), "{what}");
        }
    }

    /// docs/reference/openapi.json is made by `litefs-py openapi`.
    #[test]
    fn the_file_is_up_to_date() {
        let kept: Value =
            serde_json::from_str(include_str!("../../docs/reference/openapi.json")).unwrap();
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
    }
}
