//! The parameters of a route.

use schemars::SchemaGenerator;
use serde_json::{Value, json};

use litefs_py_base::config::DURATION_PATTERN;

/// A parameter in the query, or a header.
#[derive(Clone, Copy)]
#[must_use]
pub struct Parameter {
    name: &'static str,
    location: &'static str,
    is_required: bool,
    description: &'static str,
    schema: fn(&mut SchemaGenerator) -> Value,
}

impl Parameter {
    /// An optional parameter in the query.
    pub fn new(
        name: &'static str,
        description: &'static str,
        schema: fn(&mut SchemaGenerator) -> Value,
    ) -> Self {
        Self { name, location: "query", is_required: false, description, schema }
    }

    pub fn text(name: &'static str, description: &'static str) -> Self {
        Self::new(name, description, |_| json!({"type": "string"}))
    }

    pub fn number(name: &'static str, description: &'static str) -> Self {
        Self::new(name, description, |_| json!({"type": "integer", "minimum": 0}))
    }

    pub fn flag(name: &'static str, description: &'static str) -> Self {
        Self::new(name, description, |_| json!({"type": "boolean", "default": false}))
    }

    pub fn timeout() -> Self {
        Self::new(
            "timeout",
            "How long the request may take. The maximum is 60s.",
            |_| json!({"type": "string", "default": "10s", "pattern": DURATION_PATTERN}),
        )
    }

    pub fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub fn in_header(self) -> Self {
        Self { location: "header", ..self }
    }

    /// Its Parameter Object of `OpenAPI`.
    pub fn describe(&self, schemas: &mut SchemaGenerator) -> Value {
        json!({
            "name": self.name, "in": self.location, "required": self.is_required,
            "description": self.description, "schema": (self.schema)(schemas),
        })
    }
}
