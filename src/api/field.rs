//! Encodes, decodes and describes the fields of an API request.
//!
//! The macro `requests!` makes a struct of each request, and calls the trait [`Field`] for each of its fields. The
//! server reads a field from an [`Incoming`], the client writes it to an [`Outgoing`], and the `OpenAPI` description
//! gets its schema.
//!
//! The type and the name of a field decide where it goes. `Json` and `Bytes` are the body. A field that the path names,
//! as in `/members/{name}`, is in the path. Any other field is in the query.

use std::time::Duration;

use axum::Json;
use bytes::Bytes;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::context::Rejection;
use crate::request::{Body, Content, Parameter, Route, Schema};
use litefs_py_base::DatabaseName;
use litefs_py_base::console::EventType;
use litefs_py_base::transfer::UploadId;
use litefs_py_config::{DURATION_PATTERN, parse_duration, show_duration};
use litefs_py_mesh::http::percent_encode;

const BYTES_TYPE: &str = "application/octet-stream";

/// A request as it has arrived.
pub struct Incoming {
    /// The names and values from the path, and then those from the query.
    pub(crate) parameters: Vec<(String, String)>,
    pub(crate) body: Bytes,
}

impl Incoming {
    /// Parses all values of the parameter `name`.
    fn all<T: Text>(&self, name: &str) -> Result<Vec<T>, Rejection> {
        let texts = self.parameters.iter().filter(|(key, _)| key == name);
        let parse = |text: &str| {
            T::parse(text).map_err(|why| Rejection::bad_request(format!("{name}: {why}")))
        };
        texts.map(|(_, text)| parse(text)).collect()
    }
}

/// A request as it is sent.
pub struct Outgoing {
    /// The path with the query.
    pub(crate) target: String,
    /// The body with its media type.
    pub(crate) body: Option<(Bytes, &'static str)>,
}

impl Outgoing {
    pub(crate) fn new(path: &str) -> Self {
        Self { target: path.to_owned(), body: None }
    }

    /// Puts a value into the path if that has a placeholder for `name`, and otherwise appends it to the query.
    fn add(&mut self, name: &str, value: &impl Text) {
        let (placeholder, value) = (format!("{{{name}}}"), percent_encode(&value.show()));
        self.target = if self.target.contains(&placeholder) {
            self.target.replace(&placeholder, &value)
        } else {
            let separator = if self.target.contains('?') { '&' } else { '?' };
            format!("{}{separator}{name}={value}", self.target)
        };
    }
}

impl Route {
    /// Records a parameter for the `OpenAPI` description. It is in the path if that has a placeholder for `name`, and
    /// otherwise in the query.
    fn add_parameter(
        &mut self,
        name: &'static str,
        description: &'static str,
        is_required: bool,
        schema: Schema,
    ) {
        let location = if self.path.contains(&format!("{{{name}}}")) { "path" } else { "query" };
        self.parameters.push(Parameter { name, location, is_required, description, schema });
    }
}

/// A type that a field of a request can have.
pub(crate) trait Field: Sized {
    /// Decodes the field on the server.
    fn read(name: &str, incoming: &mut Incoming) -> Result<Self, Rejection>;
    /// Encodes the field on the client.
    fn write(&self, name: &str, outgoing: &mut Outgoing);
    /// Adds the field to the route, as a parameter or as its body.
    fn describe(name: &'static str, description: &'static str, route: &mut Route);
}

/// A value that is written as text in a path or a query.
pub(crate) trait Text: Sized {
    fn parse(text: &str) -> Result<Self, String>;
    /// The text that [`Self::parse`] accepts for this value, without percent-encoding.
    fn show(&self) -> String;

    fn schema(_: &mut SchemaGenerator) -> Value {
        json!({"type": "string"})
    }
}

impl Text for String {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(text.to_owned())
    }

    fn show(&self) -> String {
        self.clone()
    }
}

impl Text for u64 {
    fn parse(text: &str) -> Result<Self, String> {
        text.parse().map_err(|_| format!("{text:?} is not a whole number"))
    }

    fn show(&self) -> String {
        self.to_string()
    }

    fn schema(_: &mut SchemaGenerator) -> Value {
        json!({"type": "integer", "minimum": 0})
    }
}

impl Text for DatabaseName {
    fn parse(text: &str) -> Result<Self, String> {
        Self::from_path(text.to_owned()).map_err(|why| why.to_string())
    }

    fn show(&self) -> String {
        self.as_str().to_owned()
    }
}

impl Text for UploadId {
    fn parse(text: &str) -> Result<Self, String> {
        serde_json::from_value(text.into()).map_err(|why| why.to_string())
    }

    fn show(&self) -> String {
        self.as_str().to_owned()
    }
}

impl Text for EventType {
    fn parse(text: &str) -> Result<Self, String> {
        serde_json::from_value(text.into()).map_err(|why| why.to_string())
    }

    fn show(&self) -> String {
        self.as_str().to_owned()
    }

    fn schema(schemas: &mut SchemaGenerator) -> Value {
        schemas.subschema_for::<Self>().to_value()
    }
}

/// A parameter that is required.
impl<T: Text> Field for T {
    fn read(name: &str, incoming: &mut Incoming) -> Result<Self, Rejection> {
        Option::read(name, incoming)?
            .ok_or_else(|| Rejection::bad_request(format!("the parameter {name} is missing")))
    }

    fn write(&self, name: &str, outgoing: &mut Outgoing) {
        outgoing.add(name, self);
    }

    fn describe(name: &'static str, description: &'static str, route: &mut Route) {
        route.add_parameter(name, description, true, T::schema);
    }
}

/// A parameter that may be left out.
impl<T: Text> Field for Option<T> {
    fn read(name: &str, incoming: &mut Incoming) -> Result<Self, Rejection> {
        let mut all = incoming.all(name)?;
        if all.len() > 1 {
            return Err(Rejection::bad_request(format!("the parameter {name} is given twice")));
        }
        Ok(all.pop())
    }

    fn write(&self, name: &str, outgoing: &mut Outgoing) {
        if let Some(value) = self {
            outgoing.add(name, value);
        }
    }

    fn describe(name: &'static str, description: &'static str, route: &mut Route) {
        route.add_parameter(name, description, false, T::schema);
    }
}

/// A parameter that may be repeated.
impl<T: Text> Field for Vec<T> {
    fn read(name: &str, incoming: &mut Incoming) -> Result<Self, Rejection> {
        incoming.all(name)
    }

    fn write(&self, name: &str, outgoing: &mut Outgoing) {
        for value in self {
            outgoing.add(name, value);
        }
    }

    fn describe(name: &'static str, description: &'static str, route: &mut Route) {
        let schema: Schema = |schemas| json!({"type": "array", "items": T::schema(schemas)});
        route.add_parameter(name, description, false, schema);
    }
}

/// A parameter that is false unless it is given.
impl Field for bool {
    fn read(name: &str, incoming: &mut Incoming) -> Result<Self, Rejection> {
        let Some(text) = Option::<String>::read(name, incoming)? else { return Ok(false) };
        text.parse().map_err(|_| Rejection::bad_request(format!("{name}: write true or false")))
    }

    fn write(&self, name: &str, outgoing: &mut Outgoing) {
        if *self {
            outgoing.add(name, &"true".to_owned());
        }
    }

    fn describe(name: &'static str, description: &'static str, route: &mut Route) {
        route.add_parameter(
            name,
            description,
            false,
            |_| json!({"type": "boolean", "default": false}),
        );
    }
}

/// How long a request may wait for the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeout(pub Duration);

impl Timeout {
    /// The timeout of a request that does not name one.
    pub const DEFAULT: Self = Self(Duration::from_secs(10));
    pub const MAX: Self = Self(Duration::from_mins(1));
}

impl Field for Timeout {
    fn read(name: &str, incoming: &mut Incoming) -> Result<Self, Rejection> {
        match Option::<String>::read(name, incoming)?.as_deref().map(parse_duration) {
            None => Ok(Self::DEFAULT),
            Some(Ok(timeout)) if timeout <= Self::MAX.0 => Ok(Self(timeout)),
            Some(Ok(_)) => Err(Rejection::bad_request("timeout: at most 60s")),
            Some(Err(why)) => Err(Rejection::bad_request(format!("timeout: {why}"))),
        }
    }

    fn write(&self, name: &str, outgoing: &mut Outgoing) {
        outgoing.add(name, &show_duration(self.0));
    }

    fn describe(name: &'static str, _: &'static str, route: &mut Route) {
        let schema: Schema =
            |_| json!({"type": "string", "default": "10s", "pattern": DURATION_PATTERN});
        route.add_parameter(
            name,
            "How long the request may take. The maximum is 60s.",
            false,
            schema,
        );
    }
}

/// A body of JSON. An empty body counts as `null`, or as `{}` for a type that cannot be null.
impl<T: Serialize + DeserializeOwned + JsonSchema> Field for Json<T> {
    fn read(_: &str, Incoming { body, .. }: &mut Incoming) -> Result<Self, Rejection> {
        let value = if body.trim_ascii().is_empty() {
            serde_json::from_str("null").or_else(|_| serde_json::from_str("{}"))
        } else {
            serde_json::from_slice(body)
        };
        value.map(Json).map_err(|why| Rejection::bad_request(format!("the body: {why}")))
    }

    fn write(&self, _: &str, outgoing: &mut Outgoing) {
        // Serializing cannot fail, because all types of bodies are representable in JSON.
        outgoing.body =
            Some((serde_json::to_vec(&self.0).unwrap_or_default().into(), "application/json"));
    }

    fn describe(_: &'static str, _: &'static str, route: &mut Route) {
        route.body = T::CONTENT;
    }
}

/// A body with a piece of a file.
impl Field for Bytes {
    fn read(_: &str, incoming: &mut Incoming) -> Result<Self, Rejection> {
        Ok(std::mem::take(&mut incoming.body))
    }

    fn write(&self, _: &str, outgoing: &mut Outgoing) {
        outgoing.body = Some((self.clone(), BYTES_TYPE));
    }

    fn describe(_: &'static str, _: &'static str, route: &mut Route) {
        route.body = Content::Other(BYTES_TYPE);
    }
}

#[cfg(test)]
mod tests {
    use crate::Request;
    use crate::requests::GetApplicationLog;

    #[test]
    fn what_users_typed_stays_text_in_the_path_and_the_query() {
        let (name, node) = ("a/../b?{node}".to_owned(), Some("n1&lines=9".to_owned()));
        let request = GetApplicationLog { name, node, after: None, before: None, lines: Some(5) };
        let wanted = "/applications/a%2F..%2Fb%3F%7Bnode%7D/log?node=n1%26lines%3D9&lines=5";
        assert_eq!(request.encode().target, wanted);
    }
}
