//! The URL of an HTTP health check, and the request to it.

use std::io;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, CONNECTION, HOST, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use percent_encoding::percent_decode_str;

use litefs_py_mesh::http;
use litefs_py_mesh::relay::Stream;

/// The parsed URL of `--health`.
#[derive(Clone)]
pub struct HealthUrl {
    pub has_tls: bool,
    pub host: String,
    /// `host:port`.
    pub address: String,
    path: String,
    /// The value of the `Authorization` header, if the URL has a user.
    authorization: Option<String>,
}

/// The error for a `--health` value that is no HTTP or HTTPS URL.
#[derive(Debug, thiserror::Error)]
#[error(
    "--health takes a URL such as http://127.0.0.1:3001/healthz, with special characters percent-encoded"
)]
pub struct BadUrl;

impl FromStr for HealthUrl {
    type Err = BadUrl;

    fn from_str(text: &str) -> Result<Self, BadUrl> {
        let uri: Uri = text.parse().map_err(|_| BadUrl)?;
        let (has_tls, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(BadUrl),
        };
        let authority = uri.authority().ok_or(BadUrl)?;
        let host = authority.host().to_owned();
        // The default is only for a URL without a port. One with an invalid port, such as 99999, is refused.
        let is_without_port = authority.as_str().ends_with(&host);
        let port = uri.port_u16().or(is_without_port.then_some(default_port)).ok_or(BadUrl)?;
        // A login in the URL becomes Basic authentication, with an empty password if it has none (RFC 7617, 2).
        let authorization = authority.as_str().rsplit_once('@').map(|(login, _)| {
            let login = if login.contains(':') { login.to_owned() } else { format!("{login}:") };
            format!("Basic {}", STANDARD.encode(percent_decode_str(&login).collect::<Vec<u8>>()))
        });
        let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        Ok(Self { has_tls, address: format!("{host}:{port}"), host, path, authorization })
    }
}

impl HealthUrl {
    /// Sends the request over `stream`, and fails unless the status means healthy.
    pub async fn get(&self, stream: Box<dyn Stream>) -> io::Result<()> {
        let mut request = Request::get(&self.path)
            .header(HOST, &self.address)
            .header(USER_AGENT, "litefs-py")
            .header(CONNECTION, "close");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
        let mut sender = http::handshake(stream).await.map_err(io::Error::other)?;
        let mut response = sender.send_request(request).await.map_err(io::Error::other)?;
        // Unless the body is read to its end, the application would log a broken connection.
        while let Some(Ok(_)) = response.frame().await {}
        let status = response.status();
        // 429 counts as healthy. Forwarded clients can have the same source address as the check, and so use up
        // its share of the application's rate limit.
        if status.is_success() || status.is_redirection() || status == StatusCode::TOO_MANY_REQUESTS
        {
            return Ok(());
        }
        Err(io::Error::other(format!("the URL answered {status}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_gives_its_address_and_its_login() {
        let url: HealthUrl = "https://Aladdin:open%20sesame@[::1]/up?a=b".parse().unwrap();
        assert_eq!((&*url.address, &*url.path), ("[::1]:443", "/up?a=b"));
        assert_eq!(url.authorization.unwrap(), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        for text in ["/up", "ftp://host/", "http://host:99999/", "http://ada:pass/word@host/"] {
            assert!(text.parse::<HealthUrl>().is_err(), "{text}");
        }
    }
}
