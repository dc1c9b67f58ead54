//! The cluster's web page: one HTML file with its style and its script.
//!
//! The file has no data, so anyone may load it. Its script asks the API like any other client, with the token that the
//! operator has typed. There is no cookie, so no other site can make the browser change
//! anything.

use std::sync::LazyLock;

use axum::http::header;
use axum::response::Html;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use sha2::{Digest, Sha256};

use crate::context::{Context, Outcome, Reply};
use crate::request::{Body, Content, USUAL_MEANING, requests};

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

requests! {
    /// The cluster's web page, which contains no data
    GetPage = ui: GET "/ui", Public {} => Page [200: USUAL_MEANING];
}

/// The answer with the web page.
pub struct Page;

impl Body for Page {
    const CONTENT: Content = Content::Other("text/html");
}

async fn ui(_: GetPage, _: Context) -> Outcome<Reply<Page>> {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY.as_str()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    Ok(Reply::raw((headers, Html(PAGE.as_str()))))
}

/// Whether a request comes from a browser. Java's `HttpURLConnection` asks for HTML too, unless it is told otherwise
/// (its `acceptString`).
pub(crate) fn is_browser(context: &Context) -> bool {
    context.header(header::ACCEPT).contains("text/html")
        && !context.header(header::USER_AGENT).starts_with("Java/")
}
