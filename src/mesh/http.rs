//! A minimal HTTP/1 client over a stream that the caller has connected. The caller also sets the timeouts.

use std::error::Error;
use std::fmt::Write as _;

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// The size limit of a response body. It is enough for a list of many thousands of databases.
const BODY_BYTES_MAX: usize = 64 << 20;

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

/// Decodes a part of a URL. A percent sign that begins no code stands for itself.
pub fn percent_decode(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let code = part.get(..2).filter(|code| code.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let byte = code.and_then(|code| u8::from_str_radix(code, 16).ok());
        bytes.push(byte.unwrap_or(b'%'));
        bytes.extend(part.bytes().skip(code.map_or(0, str::len)));
    }
    bytes
}

/// Encodes a name for the path or the query of a URL (RFC 3986, 2.1).
pub fn percent_encode(name: &str) -> String {
    name.bytes().fold(String::with_capacity(name.len()), |mut text, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(text, "%{byte:02X}");
        }
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreserved_characters_stay_unencoded() {
        assert_eq!(percent_encode("app-1_b~.db"), "app-1_b~.db");
        assert_eq!(percent_encode("a b/ü%?#.db"), "a%20b%2F%C3%BC%25%3F%23.db");
        assert_eq!(percent_encode("a b&c=d.db"), "a%20b%26c%3Dd.db");
    }
}
