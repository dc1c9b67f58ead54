//! The macro with which each request of the HTTP API is declared once, and the types that it generates code for. The
//! router, the `OpenAPI` description and the client all come from that declaration.
//!
//! Each file of handlers lists its requests in [`requests!`], which makes three things of each:
//!
//! 1. A struct with its [fields](crate::field): the parameters in its path and in its query, and its body.
//! 2. An implementation of [`Request`], with which the [`Client`](crate::Client) sends it.
//! 3. A [`Route`], from which the server answers it and `openapi` describes it.

use axum::http::Method;
use axum::response::Response;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::Value;

use crate::access::Access;
use crate::context::{Context, ErrorBody, Rejection};
use crate::field::{Incoming, Outgoing};
use litefs_py_base::engine::BoxedFuture;

/// The description of the status 200 in the `OpenAPI` document, for requests that need no specific one.
pub(crate) const USUAL_MEANING: &str = "The requested information.";

/// A request that a client can send.
pub trait Request {
    /// What the body of a successful answer holds.
    type Answer;
    const METHOD: Method;
    const TIME_LIMIT: TimeLimit;

    /// Encodes the request's fields into its path, its query and its body.
    fn encode(&self) -> Outgoing;
}

/// Which of two time limits applies to a request, on the server and in the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeLimit {
    /// The request only reads. This is the default for `GET`.
    Short,
    /// The request changes something, or waits for the cluster.
    Long,
}

/// Makes the JSON schema of a parameter or a body. It is a function, because only the `OpenAPI` document needs the
/// result.
pub type Schema = fn(&mut SchemaGenerator) -> Value;

/// What the body of a request or of an answer holds.
#[derive(Clone, Copy)]
pub enum Content {
    Empty,
    Json(Schema),
    /// Anything else, by its media type.
    Other(&'static str),
}

/// A type that can be declared as the answer of a request. Any type with a JSON schema is one, and marker types such as
/// [`Upgraded`] stand for the answers that are not JSON.
pub(crate) trait Body {
    const CONTENT: Content;
}

impl<T: JsonSchema> Body for T {
    const CONTENT: Content = Content::Json(|schemas| schemas.subschema_for::<T>().to_value());
}

/// The answer `101 Switching Protocols`, after which the connection speaks another protocol (RFC 9110, 7.8).
pub struct Upgraded;

impl Body for Upgraded {
    const CONTENT: Content = Content::Empty;
}

/// A parameter of a request, as the `OpenAPI` document lists it.
#[derive(Clone, Copy)]
pub struct Parameter {
    pub name: &'static str,
    /// `path`, `query` or `header`.
    pub location: &'static str,
    pub is_required: bool,
    pub description: &'static str,
    pub schema: Schema,
}

/// Decodes a request's fields, calls its handler, and encodes the answer.
type Handler = fn(Incoming, Context) -> BoxedFuture<'static, Result<Response, Rejection>>;

/// One method on one path, with all that the server and the `OpenAPI` document need to know.
#[derive(Clone)]
pub struct Route {
    pub(crate) method: Method,
    pub(crate) path: &'static str,
    /// What a client has to be allowed to do, which decides whether it needs a token.
    pub(crate) access: Access,
    pub(crate) time_limit: TimeLimit,
    pub(crate) handler: Handler,
    /// The name that generated clients give the operation.
    pub(crate) id: String,
    pub(crate) summary: &'static str,
    pub(crate) parameters: Vec<Parameter>,
    pub(crate) body: Content,
    /// The status codes with their meanings, apart from the errors that all routes have.
    pub(crate) answers: Vec<(u16, &'static str, Content)>,
}

impl Route {
    /// Documents a status code. `content` overrides its body, which by default is a `T` for a success, and an
    /// [`ErrorBody`] for an error.
    pub(crate) fn add_answer<T: Body>(
        &mut self,
        code: u16,
        meaning: &'static str,
        content: Option<Content>,
    ) {
        let usual = if code < 400 { T::CONTENT } else { ErrorBody::CONTENT };
        self.answers.push((code, meaning, content.unwrap_or(usual)));
    }
}

/// Declares requests, and the function `routes` that lists them. A declaration looks like this:
///
/// ```text
/// /// The summary in the OpenAPI document, in exactly one line
/// StructName = handler_name: POST "/path/{name}", Operator {
///     name: String,
///     /// The description of a parameter in the query.
///     force: bool,
///     body: Json<SomeBody>,
/// } => AnswerType [200: "The meaning.", 202: "Another one." => OtherType, 404: "An error."] + SHARED_CODES;
/// ```
///
/// - `Operator` is the variant of [`Access`] that the request needs. `, LongTimeLimit` may follow it, to give a `GET` the
///   [`TimeLimit::Long`] that all other methods have.
/// - A field goes into the path if that has its name in braces. `Json` and `Bytes` are the body, and any other field
///   is in the query.
/// - The brackets list the status codes. `=> OtherType` gives one of them another body than its default.
/// - `+ SHARED_CODES` is optional. It names an array of further `(code, meaning)` pairs that several requests share.
/// - `handler_name` is an async function in the same file. It gets the struct and a [`Context`], and returns the answer,
///   or a [`Reply`](crate::context::Reply) with it. Its name is also the operation's id in the `OpenAPI` document.
macro_rules! requests {
    ($(
        #[doc = $summary:literal]
        $name:ident = $handler:ident: $method:ident $path:literal, $access:ident $(, $time_limit:ident)? {
            $($(#[doc = $about:literal])* $field:ident: $type:ty),* $(,)?
        } => $answer:ty [$($code:literal: $meaning:expr $(=> $other:ty)?),* $(,)?] $(+ $shared:ident)?;
    )+) => {
        // 1. The structs. They have a module of their own, so that the crate can export them without the handlers.
        /// The structs of this file's requests.
        pub mod declared {
            #![allow(clippy::doc_markdown, clippy::wildcard_imports)]
            #[allow(unused_imports)]
            use super::*;
            $(
                #[doc = $summary]
                #[derive(Clone)]
                pub struct $name {
                    $($(#[doc = $about])* pub $field: $type,)*
                }
            )+
        }
        use declared::{$($name),+};

        // 2. The client's side: `encode` writes each field into the path, the query or the body.
        $(impl $crate::request::Request for $name {
            type Answer = $answer;
            const METHOD: axum::http::Method = axum::http::Method::$method;
            const TIME_LIMIT: $crate::request::TimeLimit = requests!(@time_limit $method $($time_limit)?);

            fn encode(&self) -> $crate::field::Outgoing {
                #[allow(unused_mut)]
                let mut outgoing = $crate::field::Outgoing::new($path);
                $($crate::field::Field::write(&self.$field, requests!(@name $field), &mut outgoing);)*
                outgoing
            }
        })+

        // 3. The server's side: one `Route` for each request.
        pub(crate) fn routes() -> Vec<$crate::request::Route> {
            use $crate::request::{Content, Request, Route};
            vec![$({
                let mut route = Route {
                    method: $name::METHOD,
                    path: $path,
                    access: $crate::access::Access::$access,
                    time_limit: $name::TIME_LIMIT,
                    // Read each field into the struct, call the handler, and turn its answer into a response.
                    handler: |#[allow(unused_mut, unused_variables)] mut incoming, context| Box::pin(async move {
                        let request = $name {
                            $($field: $crate::field::Field::read(requests!(@name $field), &mut incoming)?,)*
                        };
                        let reply: $crate::context::Reply<$answer> = $handler(request, context).await?.into();
                        Ok(reply.into_response())
                    }),
                    id: stringify!($handler).to_owned(),
                    summary: $summary.trim(),
                    parameters: Vec::new(),
                    body: Content::Empty,
                    answers: Vec::new(),
                };
                // Document the fields. Their doc comments become the descriptions of the parameters.
                $(
                    let description = concat!($($about),*).trim();
                    <$type as $crate::field::Field>::describe(requests!(@name $field), description, &mut route);
                )*
                // Document the status codes.
                $(route.add_answer::<$answer>($code, $meaning, requests!(@content $($other)?));)*
                $(for (code, meaning) in $shared {
                    route.add_answer::<$answer>(code, meaning, None);
                })?
                route
            }),+]
        }
    };
    // A field's name on the wire, without the prefix of a raw identifier such as `r#type`.
    (@name $field:ident) => { stringify!($field).trim_start_matches("r#") };
    // The body of a status code, if `=> OtherType` overrides its default.
    (@content) => { None };
    (@content $other:ty) => { Some(<$other as $crate::request::Body>::CONTENT) };
    // The time limit: short for a `GET` without `LongTimeLimit`, and long for everything else.
    (@time_limit GET) => { $crate::request::TimeLimit::Short };
    (@time_limit $method:ident $(LongTimeLimit)?) => { $crate::request::TimeLimit::Long };
}
pub(crate) use requests;
