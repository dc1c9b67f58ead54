//! A minimal HTTP/1 client over a stream that the caller has connected. The caller also sets the timeouts.

use std::error::Error;

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncWrite};

/// The size limit of a response body. It is enough for a list of many thousands of databases.
const BODY_BYTES_MAX: usize = 64 << 20;

/// All characters but the unreserved ones (RFC 3986, 2.3). The signature of a request to S3 relies on exactly this set.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

type BoxError = Box<dyn Error + Send + Sync>;

/// The body of a request.
pub trait RequestBody: Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static {}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Send + Unpin + 'static> RequestBody for B {}

/// Starts HTTP/1 on a stream. A task drives the connection until the sender is dropped and the last response is read.
pub async fn handshake<B: RequestBody>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> hyper::Result<SendRequest<B>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task's result is not needed: if the connection fails, so does reading the response.
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// Reads a whole response body, and fails if it exceeds the size limit.
pub async fn read_body(body: Incoming) -> Result<Bytes, BoxError> {
    Ok(Limited::new(body, BODY_BYTES_MAX).collect().await?.to_bytes())
}

/// Encodes a name for the path or the query of a URL (RFC 3986, 2.1).
pub fn percent_encode(name: &str) -> String {
    utf8_percent_encode(name, ENCODED).to_string()
}

/// Like [`percent_encode`], but keeps the slashes.
pub fn percent_encode_path(path: &str) -> String {
    const ENCODED_IN_PATH: &AsciiSet = &ENCODED.remove(b'/');
    utf8_percent_encode(path, ENCODED_IN_PATH).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreserved_characters_stay_unencoded() {
        assert_eq!(percent_encode("app-1_b~.db"), "app-1_b~.db");
        assert_eq!(percent_encode("a b/ü%?#.db"), "a%20b%2F%C3%BC%25%3F%23.db");
        assert_eq!(percent_encode("a b&c=d.db"), "a%20b%26c%3Dd.db");
        assert_eq!(percent_encode_path("a b/ü~.db"), "a%20b/%C3%BC~.db");
    }
}
