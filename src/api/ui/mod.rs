//! The cluster's web page: one HTML file with its style and its script.
//!
//! The file has no data, so anyone may load it. Its script asks the API like any other client, with the token that the
//! operator has typed (authenticated-access). There is no cookie, so no other site can make the browser change anything.

use std::sync::LazyLock;

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Redirect, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use sha2::{Digest, Sha256};

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = concat!(
    "\"use strict\";\n",
    include_str!("text.js"),
    include_str!("api.js"),
    include_str!("views.js"),
    include_str!("actions.js"),
    include_str!("applications.js"),
    include_str!("timeline.js"),
    include_str!("log.js"),
    include_str!("history.js"),
    include_str!("graphs.js"),
    include_str!("backup.js"),
    include_str!("main.js"),
);

static PAGE: LazyLock<String> = LazyLock::new(|| {
    include_str!("page.html").replace("/* style */", STYLE).replace("/* script */", SCRIPT)
});

/// The browser may run only this script and style, connect only to this node, and turn no text into HTML (Content
/// Security Policy Level 3; Trusted Types).
static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = |text: &str| BASE64_STANDARD.encode(Sha256::digest(text));
    format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
        hash(SCRIPT),
        hash(STYLE),
    )
});

pub(super) async fn page() -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY.as_str()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, Html(PAGE.as_str())).into_response()
}

/// The middleware in front of `/`: a browser goes to the page, and a load balancer gets its health check.
pub(super) async fn redirect_browsers(request: Request, next: Next) -> Response {
    let mut response = if request.method() == Method::GET && is_browser(request.headers()) {
        Redirect::to("/ui").into_response()
    } else {
        next.run(request).await
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("accept, user-agent"));
    response
}

/// Java's `HttpURLConnection` asks for HTML unless it is told otherwise (its `acceptString`).
fn is_browser(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    text(header::ACCEPT).contains("text/html") && !text(header::USER_AGENT).starts_with("Java/")
}
