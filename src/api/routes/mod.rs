//! The routes of the API. Each is declared once, with its handler, the access that it needs and its description.
//!
//! The router (`server`) and the `OpenAPI` document (`openapi`) are both made from [`all`], so they cannot differ.

mod applications;
mod console;
mod health;
mod members;
mod node;
mod parameter;
mod route;
mod transfers;

pub use route::{Content, INFORMATION, Route};

/// All routes. A path may have several, one for each method.
pub fn all() -> Vec<Route> {
    let groups = [
        health::routes(),
        node::routes(),
        members::routes(),
        transfers::routes(),
        console::routes(),
        applications::routes(),
    ];
    groups.into_iter().flatten().collect()
}
