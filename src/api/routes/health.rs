//! The health checks. Each answers `GET`, `HEAD` and `OPTIONS`, as Patroni's do.

use std::sync::Arc;

use axum::body::Body;
use axum::handler::Handler;
use axum::http::Method;
use axum::middleware::{from_fn, map_response};
use axum::response::Response;
use axum::routing::{get, head, options};
use serde_json::json;

use super::parameter::Parameter;
use super::route::{Content, Route};
use crate::access::Access;
use crate::health::{Health, health, liveness, primary, read_only, readiness, replica, safe};
use crate::ui::redirect_browsers;
use litefs_py_base::engine::Engine;

pub fn routes() -> Vec<Route> {
    let root = "The same as /primary, as in Patroni; a browser is redirected to /ui";
    let alias = "The same as /primary, as in Patroni";
    let checks = [
        check("/", primary, "root", root).map(for_browsers),
        check("/primary", primary, "primary", "Whether this node is the leader and has a quorum"),
        check(
            "/master",
            primary,
            "master",
            "The same as /primary, as in older versions of Patroni",
        ),
        check("/leader", primary, "leader", alias),
        check("/read-write", primary, "read_write", alias),
        check(
            "/replica",
            replica,
            "replica",
            "Whether this node serves reads and is not the leader",
        )
        .map(with_lag),
        check("/read-only", read_only, "read_only", "Whether this node serves reads, in any role")
            .map(with_lag),
        check("/health", health, "health", "Whether this node's mount is up"),
        check("/safe", safe, "safe", "Whether the whole cluster is safe, for monitors"),
        check("/liveness", liveness, "liveness", "Whether this process works; restart it on 503"),
        check("/readiness", readiness, "readiness", "Whether this node is ready for requests")
            .map(with_lag),
    ];
    checks.into_iter().flatten().collect()
}

fn check<T: 'static>(
    path: &'static str,
    handler: impl Handler<T, Arc<dyn Engine>>,
    id: &str,
    summary: &'static str,
) -> [Route; 3] {
    let route = |method, handler, id: String, content| {
        Route::new(method, path, handler)
            .named(id, summary)
            .access(Access::Health)
            .answer_with(200, "The check passed.", content)
            .answer_with(503, "The check failed.", content)
    };
    let without_body = map_response(async |response: Response| response.map(|_| Body::empty()));
    [
        route(Method::GET, get(handler.clone()), id.to_owned(), Content::json::<Health<'static>>()),
        route(Method::HEAD, head(handler.clone()), format!("head_{id}"), Content::Empty),
        route(
            Method::OPTIONS,
            options(handler).route_layer(without_body),
            format!("options_{id}"),
            Content::Empty,
        ),
    ]
}

fn for_browsers(route: Route) -> Route {
    Route { handler: route.handler.route_layer(from_fn(redirect_browsers)), ..route }
}

fn with_lag(route: Route) -> Route {
    let description =
        "The largest acceptable lag, as a duration. A number without a unit means milliseconds.";
    route.parameter(Parameter::new("lag", description, |_| {
        json!({"type": "string", "pattern": "^[0-9]+( ?(us|ms|s|m|h))?$", "examples": ["100ms", "2s"]})
    }))
}
