//! [`SecretUrl`], the type of the settings whose URL is itself a secret: the receivers of alerts (`notify`), and the
//! outside monitor that is called while all is well (`heartbeat`).
//!
//! Its `Display` and `Debug` show only the host, so that no log or message leaks it. It also refuses a URL that a
//! parser would read differently than its author meant, because the request would then carry a part of the secret to
//! the wrong place.

use std::fmt;
use std::path::Path;

use hyper::Uri;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use litefs_py_base::hex;

/// A URL that lets anyone who knows it post or read messages, or the absolute path of a file that holds such a URL.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(inline)]
pub struct SecretUrl(pub String);

/// Why a text cannot be used as a URL. No message shows the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error(
        "write http://HOST/PATH or https://HOST/PATH, and percent-encode special characters, such as a space as %20"
    )]
    NotHttp,
    /// A request would go to another host, port or path than was meant.
    #[error(
        "the URL would be misread; check its port, and percent-encode special characters in its password and path: \
         # is %23, / is %2F, ? is %3F, and @ is %40"
    )]
    Ambiguous,
}

impl SecretUrl {
    /// Returns the path, if this names a file that holds the URL.
    pub fn file(&self) -> Option<&Path> {
        self.0.starts_with('/').then(|| Path::new(&self.0))
    }

    /// Parses the URL.
    ///
    /// # Errors
    /// It is the path of a file, no HTTP URL, or one that may mean something else than its author thinks.
    pub fn parse(&self) -> Result<Uri, UrlError> {
        let uri: Uri = self.0.parse().map_err(|_| UrlError::NotHttp)?;
        let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
        let authority = match uri.authority() {
            Some(authority) if is_http && !authority.host().is_empty() => authority,
            _ => return Err(UrlError::NotHttp),
        };
        // In `http://me:a/b@host`, the host is `me`, the port is `a`, and the path has the rest.
        let has_wrong_port =
            authority.port().is_none() && !authority.as_str().ends_with(authority.host());
        let may_have_cut_password = authority.as_str().contains([':', '@'])
            && uri.path_and_query().is_some_and(|rest| rest.as_str().contains('@'));
        // What follows a `#` is never sent.
        if has_wrong_port || may_have_cut_password || self.0.contains('#') {
            return Err(UrlError::Ambiguous);
        }
        Ok(uri)
    }

    /// Returns what is wrong with a URL that is given in place. The content of a file is checked only when it is read.
    pub fn error(&self) -> Option<UrlError> {
        if self.file().is_some() { None } else { self.parse().err() }
    }
}

/// Shows only the host, because the whole path may be the secret. Four digits of a hash tell URLs apart.
impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.file().is_some() {
            return f.write_str(&self.0);
        }
        if let Ok(uri) = self.parse() {
            let [scheme, host] = [uri.scheme_str(), uri.host()].map(Option::unwrap_or_default);
            write!(f, "{scheme}://{host}/")?;
        }
        write!(f, "***#{}", hex(&Sha256::digest(&self.0)[..2]))
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_of_a_url_is_shown() {
        for (url, shown) in [
            ("https://ntfy.sh/short", "https://ntfy.sh/***"),
            ("https://me:word@ntfy.example:8080/a?auth=b", "https://ntfy.example/***"),
            ("https://me:a@word/b@ntfy.example/a", "***"),
            ("ntfy.sh/short", "***"),
            ("/run/secrets/ntfy", "/run/secrets/ntfy"),
        ] {
            assert_eq!(format!("{:?}", SecretUrl(url.into())).split('#').next(), Some(shown));
        }
    }

    #[test]
    fn a_url_that_would_be_misread_is_refused() {
        let error = |url: &str| SecretUrl(url.to_owned()).error();
        for password in ["a#b", "a/b", "a?b", "12/b", "12?b", "/b", "a@b/c", "a@b#c"] {
            let url = format!("https://me:{password}@host/topic");
            assert_eq!(error(&url), Some(UrlError::Ambiguous), "{url}");
        }
        for url in ["https://host/a#b", "https://host:99999/a", "https://host:/a"] {
            assert_eq!(error(url), Some(UrlError::Ambiguous), "{url}");
        }
        for url in ["https://me:a b@host/a", "host/a", "ftp://host/a", "https:///a"] {
            assert_eq!(error(url), Some(UrlError::NotHttp), "{url}");
        }
        for url in [
            "https://me:a%23b@host/a",
            "https://me:a@b@host:8080/a",
            "https://:token@[::1]/a",
            "https://api.telegram.org/bot1:a/sendMessage?chat_id=@news",
            "/run/secrets/a#b",
        ] {
            assert_eq!(error(url), None, "{url}");
        }
    }
}
