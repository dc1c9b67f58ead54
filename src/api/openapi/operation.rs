//! How an operation is described, and what all of them have in common: errors, security, parameters.

use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::access::Access;
use crate::answer::ErrorBody;
use litefs_py_base::config::DURATION_PATTERN;

/// The operations described so far, by path, and the schemas that they name.
pub struct Paths {
    pub schemas: SchemaGenerator,
    pub paths: Map<String, Value>,
}

/// The description of one operation.
pub struct Operation {
    pub path: &'static str,
    pub method: &'static str,
    pub id: String,
    pub summary: &'static str,
    pub access: Access,
    pub parameters: Vec<Value>,
    pub body: Option<Value>,
    pub answers: Vec<(u16, &'static str, Option<Value>)>,
}

impl Paths {
    pub fn schema<T: JsonSchema>(&mut self) -> Value {
        self.schemas.subschema_for::<T>().to_value()
    }

    pub fn add(&mut self, operation: Operation) {
        let Operation { path, method, id, summary, access, parameters, body, mut answers } =
            operation;
        let error = self.schema::<ErrorBody<'static>>();
        let mut failing = |code, why| answers.push((code, why, Some(error.clone())));
        if access != Access::Health {
            failing(401, "The token is missing or wrong.");
            failing(
                403,
                "This needs a token, but the node has no token file. Use its Unix socket.",
            );
            failing(500, "The request failed. The node's log says why.");
            if !answers.iter().any(|(code, ..)| *code == 503) {
                answers.push((503, "The request timed out.", Some(error.clone())));
            }
        }
        if body.is_some() {
            let mut failing = |code, why| answers.push((code, why, Some(error.clone())));
            failing(408, "The body did not arrive in time.");
            failing(413, "The body is longer than 64 KiB.");
        }
        if body.is_some() || !parameters.is_empty() {
            answers.push((400, "A parameter or the body is invalid.", Some(error)));
        }
        answers.sort_by_key(|(code, ..)| *code);
        let answers: Map<String, Value> = answers
            .into_iter()
            .map(|(code, why, schema)| {
                let mut answer = json!({"description": why});
                if let Some(schema) = schema {
                    let kind = schema.get("text").and_then(Value::as_str);
                    answer["content"] = match kind {
                        Some(kind) => json!({kind: {"schema": {"type": "string"}}}),
                        None => json!({"application/json": {"schema": schema}}),
                    };
                }
                (code.to_string(), answer)
            })
            .collect();
        let (tag, security) = match access {
            Access::Health => ("health", json!([])),
            Access::Metrics | Access::Read => ("look", json!([{}, {"token": []}])),
            Access::Change => ("change", json!([{"token": []}])),
        };
        let mut told = json!({
            "operationId": id, "summary": summary, "tags": [tag],
            "security": security, "responses": answers,
        });
        if !parameters.is_empty() {
            told["parameters"] = Value::Array(parameters);
        }
        if let Some(schema) = body {
            told["requestBody"] = json!({"content": {"application/json": {"schema": schema}}});
        }
        let at = self.paths.entry(path).or_insert_with(|| json!({}));
        at[method] = told;
    }
}

pub fn timeout() -> Value {
    json!({
        "name": "timeout", "in": "query", "required": false,
        "description": "How long the request may take. The maximum is 60s.",
        "schema": {"type": "string", "default": "10s", "pattern": DURATION_PATTERN},
    })
}

/// The parameters in a path such as `/members/{name}`.
pub fn path_parameters(path: &str) -> Vec<Value> {
    path.split(['{', '}'])
        .skip(1)
        .step_by(2)
        .map(|name| {
            json!({
                "name": name, "in": "path", "required": true,
                "schema": {"type": "string"},
            })
        })
        .collect()
}
