//! The API described as `OpenAPI` 3.1: `GET /openapi.json`, and docs/reference/openapi.json.
//!
//! The schemas come from the types of the answers. Paths, parameters and status codes are written down here. One
//! test compares this list with the routes, and another what a real node answers with the schemas.

mod applications;
mod console;
mod description;
mod members;
mod operation;
mod transfers;

pub use description::document;
pub(super) use description::serve;
