//! The declaration of one route.

use std::sync::Arc;

use axum::handler::Handler;
use axum::http::Method;
use axum::routing::{self, MethodRouter};
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::Value;

use super::parameter::Parameter;
use crate::access::Access;
use crate::answer::ErrorBody;
use litefs_py_base::engine::Engine;

/// What the handlers share.
type State = Arc<dyn Engine>;

/// The meaning of a plain answer to `GET`.
pub const INFORMATION: &str = "The requested information.";

/// What the body of a request or of an answer holds.
#[derive(Clone, Copy)]
pub enum Content {
    Empty,
    /// JSON. The function makes its schema, which only the document needs.
    Json(fn(&mut SchemaGenerator) -> Value),
    /// Anything else, by its media type.
    Other(&'static str),
}

impl Content {
    pub fn json<T: JsonSchema>() -> Self {
        Self::Json(|schemas| schemas.subschema_for::<T>().to_value())
    }

    pub fn error() -> Self {
        Self::json::<ErrorBody<'static>>()
    }
}

/// One method on one path. It needs [`Access::Change`] unless it says otherwise.
#[must_use]
pub struct Route {
    pub method: Method,
    pub path: &'static str,
    pub handler: MethodRouter<State>,
    pub access: Access,
    /// The name that generated clients give the operation.
    pub id: String,
    pub summary: &'static str,
    /// Those in the query and in headers. The path names its own.
    pub parameters: Vec<Parameter>,
    pub body: Content,
    /// The status codes with their meanings, apart from the errors that all routes have.
    pub answers: Vec<(u16, &'static str, Content)>,
}

impl Route {
    pub fn new(method: Method, path: &'static str, handler: MethodRouter<State>) -> Self {
        Self {
            method,
            path,
            handler,
            access: Access::Change,
            id: String::new(),
            summary: "",
            parameters: Vec::new(),
            body: Content::Empty,
            answers: Vec::new(),
        }
    }

    pub fn get<T: 'static>(path: &'static str, handler: impl Handler<T, State>) -> Self {
        Self::new(Method::GET, path, routing::get(handler))
    }

    pub fn post<T: 'static>(path: &'static str, handler: impl Handler<T, State>) -> Self {
        Self::new(Method::POST, path, routing::post(handler))
    }

    pub fn put<T: 'static>(path: &'static str, handler: impl Handler<T, State>) -> Self {
        Self::new(Method::PUT, path, routing::put(handler))
    }

    pub fn patch<T: 'static>(path: &'static str, handler: impl Handler<T, State>) -> Self {
        Self::new(Method::PATCH, path, routing::patch(handler))
    }

    pub fn delete<T: 'static>(path: &'static str, handler: impl Handler<T, State>) -> Self {
        Self::new(Method::DELETE, path, routing::delete(handler))
    }

    pub fn named(mut self, id: impl Into<String>, summary: &'static str) -> Self {
        self.id = id.into();
        self.summary = summary;
        self
    }

    pub fn access(mut self, access: Access) -> Self {
        self.access = access;
        self
    }

    pub fn parameter(mut self, parameter: Parameter) -> Self {
        self.parameters.push(parameter);
        self
    }

    pub fn body<T: JsonSchema>(self) -> Self {
        self.body_with(Content::json::<T>())
    }

    pub fn body_with(mut self, content: Content) -> Self {
        self.body = content;
        self
    }

    pub fn answer<T: JsonSchema>(self, code: u16, meaning: &'static str) -> Self {
        self.answer_with(code, meaning, Content::json::<T>())
    }

    pub fn error(self, code: u16, meaning: &'static str) -> Self {
        self.answer_with(code, meaning, Content::error())
    }

    pub fn answer_with(mut self, code: u16, meaning: &'static str, content: Content) -> Self {
        self.answers.push((code, meaning, content));
        self
    }

    /// Makes it a route that only gives information, as a `T`.
    pub fn shows<T: JsonSchema>(self) -> Self {
        self.access(Access::Details).answer::<T>(200, INFORMATION)
    }
}
