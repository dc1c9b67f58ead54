//! The part of Consul's HTTP API that LiteFS uses: parses requests and writes answers. Pure.
//!
//! `testdata` has recorded requests of LiteFS. A request is recognised by the shape of its path,
//! because LiteFS builds the key from its configuration.

use serde_json::json;

/// A request of LiteFS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// LiteFS registers its node. The daemon ignores that.
    Register,
    ClusterId,
    SetClusterId(String),
    /// LiteFS asks which node is primary.
    Primary,
    CreateSession,
    Acquire {
        session: String,
    },
    Renew {
        session: String,
    },
    Release {
        session: String,
    },
    Destroy {
        session: String,
    },
    /// LiteFS is not known to send this request.
    Unknown,
}

/// An answer to LiteFS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The request was carried out.
    Done,
    /// Whether the lease was granted or released.
    Granted(bool),
    /// A value of the key-value store, if it exists.
    Value(Option<String>),
    Session(String),
    /// Whether the session is still valid. If not, LiteFS stops being primary at once.
    Renewed(bool),
    /// The token is wrong.
    Forbidden,
    /// The request is unknown.
    NotFound,
    /// The request cannot be served now. LiteFS retries, and stops being primary by itself when its
    /// lease expires.
    Unavailable(String),
}

/// The longest session name or cluster id that is accepted, in bytes.
const TEXT_MAX: usize = 64;

/// Parses a request. `query` has no question mark.
pub fn read(method: &str, path: &str, query: &str, body: &[u8]) -> Request {
    let Some(path) = path.strip_prefix("/v1/") else { return Request::Unknown };
    let parameter = |name: &str| {
        let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).and_then(|(_, value)| text(value))
    };
    match (method, path) {
        ("PUT", "catalog/register") => Request::Register,
        ("PUT", "session/create") => Request::CreateSession,
        ("PUT", _) if path.starts_with("session/") => {
            let mut parts = path.split('/').skip(1);
            match (parts.next(), parts.next().and_then(text), parts.next()) {
                (Some("renew"), Some(session), None) => Request::Renew { session },
                (Some("destroy"), Some(session), None) => Request::Destroy { session },
                _ => Request::Unknown,
            }
        }
        ("GET", _) if is_cluster_id(path) => Request::ClusterId,
        ("PUT", _) if is_cluster_id(path) => {
            let id = std::str::from_utf8(body).ok().and_then(text);
            id.map_or(Request::Unknown, Request::SetClusterId)
        }
        ("GET", _) if path.starts_with("kv/") => Request::Primary,
        ("PUT", _) if path.starts_with("kv/") => {
            match (parameter("acquire"), parameter("release")) {
                (Some(session), None) => Request::Acquire { session },
                (None, Some(session)) => Request::Release { session },
                _ => Request::Unknown,
            }
        }
        _ => Request::Unknown,
    }
}

fn is_cluster_id(path: &str) -> bool {
    path.starts_with("kv/") && path.ends_with("/clusterid")
}

/// Accepts text that may go into the replicated log: short, and only letters, digits and hyphens.
fn text(text: &str) -> Option<String> {
    let fits = !text.is_empty()
        && text.len() <= TEXT_MAX
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    fits.then(|| text.to_owned())
}

impl Reply {
    /// The status and the body. Consul's client uses nothing else.
    pub fn write(&self) -> (u16, String) {
        match self {
            Reply::Done => (200, "true".into()),
            Reply::Granted(yes) => (200, yes.to_string()),
            Reply::Value(Some(value)) => {
                (200, json!([{"Value": base64(value.as_bytes())}]).to_string())
            }
            Reply::Value(None) => (404, String::new()),
            Reply::Session(id) => (200, json!({"ID": id}).to_string()),
            Reply::Renewed(true) => (200, "[{}]".into()),
            Reply::Renewed(false) => (404, "the session has ended".into()),
            Reply::Forbidden => (403, "the token is not this node's".into()),
            Reply::NotFound => (404, "litefs-py answers only what LiteFS asks of Consul".into()),
            Reply::Unavailable(why) => (500, why.clone()),
        }
    }
}

/// The value that tells LiteFS who is primary: its name, and the local port that leads to it.
pub fn primary(hostname: &str, port: u16) -> String {
    let url = format!("http://127.0.0.1:{port}");
    json!({"hostname": hostname, "advertise-url": url}).to_string()
}

/// Encodes bytes as in RFC 4648, section 4.
fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for piece in bytes.chunks(3) {
        let byte = |at: usize| u32::from(piece.get(at).copied().unwrap_or_default());
        let bits = byte(0) << 16 | byte(1) << 8 | byte(2);
        for digit in 0..4 {
            let index = (bits >> (18 - 6 * digit) & 63) as usize;
            let letter = ALPHABET.get(index).copied().unwrap_or(b'=');
            text.push(if digit > piece.len() { '=' } else { char::from(letter) });
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The requests of LiteFS 0.5.14 during one lease: method, path, query, body, and the expected result.
    const RECORDED: &str = include_str!("testdata/exchanges.txt");

    #[test]
    fn recorded_requests_of_litefs_are_parsed() {
        let mut asked = 0;
        for line in RECORDED.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
            let (request, meant) = line.split_once(" => ").unwrap();
            let mut parts = request.splitn(3, ' ');
            let method = parts.next().unwrap();
            let url = parts.next().unwrap();
            let body = parts.next().unwrap_or_default();
            let (path, query) = url.split_once('?').unwrap_or((url, ""));
            assert_eq!(
                format!("{:?}", read(method, path, query, body.as_bytes())),
                meant,
                "{line}"
            );
            asked += 1;
        }
        assert!(asked >= 10, "{asked}");
    }

    #[test]
    fn answers_are_written_as_consul_writes_them() {
        let value = primary("n1", 7);
        assert_eq!(value, r#"{"advertise-url":"http://127.0.0.1:7","hostname":"n1"}"#);
        let kept = Reply::Value(Some("LFSC".into()));
        assert_eq!(kept.write(), (200, r#"[{"Value":"TEZTQw=="}]"#.into()));
        assert_eq!(Reply::Session("x".into()).write(), (200, r#"{"ID":"x"}"#.into()));
        assert_eq!(Reply::Granted(false).write(), (200, "false".into()));
        assert_eq!(Reply::Renewed(true).write(), (200, "[{}]".into()));
        assert_eq!(Reply::Renewed(false).write().0, 404);
        assert_eq!(Reply::Value(None).write().0, 404);
        assert_eq!(Reply::Unavailable(String::new()).write().0, 500);
    }

    #[test]
    fn base64_matches_rfc_4648() {
        for (plain, text) in
            [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foobar", "Zm9vYmFy")]
        {
            assert_eq!(base64(plain.as_bytes()), text);
        }
    }

    #[test]
    fn malformed_requests_are_unknown() {
        for (method, path, query, body) in [
            ("GET", "/", "", ""),
            ("PUT", "/v1/kv/a/primary", "", ""),
            ("PUT", "/v1/kv/a/primary", "acquire=a&release=b", ""),
            ("PUT", "/v1/kv/a/primary", "acquire=%0a", ""),
            ("PUT", "/v1/kv/a/clusterid", "", ""),
            ("PUT", "/v1/session/renew/", "", ""),
            ("PUT", "/v1/session/renew/a/b", "", ""),
            ("DELETE", "/v1/kv/a/primary", "", ""),
        ] {
            assert_eq!(
                read(method, path, query, body.as_bytes()),
                Request::Unknown,
                "{path} {query}"
            );
        }
    }

    proptest! {
        /// No request can put long or unprintable text into the log.
        #[test]
        fn text_from_any_request_is_bounded(
            method in "[A-Z]{0,7}", path in "(/v1/(kv|session/(renew|destroy))/)?.{0,90}",
            query in "(acquire=|release=)?.{0,90}",
            body in prop::collection::vec(any::<u8>(), 0..90),
        ) {
            match read(&method, &path, &query, &body) {
                Request::SetClusterId(text)
                | Request::Acquire { session: text }
                | Request::Renew { session: text }
                | Request::Release { session: text }
                | Request::Destroy { session: text } => prop_assert!(text.len() <= TEXT_MAX),
                _ => {}
            }
        }
    }
}
