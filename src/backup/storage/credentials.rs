//! Authenticates requests to S3: finds the credentials in an AWS credentials file or in the environment, and signs each
//! request with AWS Signature Version 4, in a header.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

use crate::error::{BackupError, io_at};
use litefs_py_base::{hex, text};
use litefs_py_config::BackupTarget;

const SECRET_BYTES_MAX: u64 = 1 << 20;

/// Reads a file with a key or with credentials. A device that never ends is refused.
pub fn read_secret(path: &Path) -> Result<Vec<u8>, BackupError> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(SECRET_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(io_at("reading", path))? as u64 > SECRET_BYTES_MAX {
        return Err(io_at("reading", path)(io::Error::other("it is larger than 1 MiB")));
    }
    Ok(bytes)
}

/// Reads the credentials from the file that the settings name, or else from the environment.
pub fn credentials(settings: &BackupTarget) -> Result<Credentials, BackupError> {
    let text = match &settings.credentials {
        Some(path) => {
            let text = text::decode(&read_secret(path)?).map_err(io::Error::other);
            Some(text.map_err(io_at("reading", path))?)
        }
        None => None,
    };
    let value = |key: &str| match &text {
        Some(text) => in_default_section(text, key),
        None => std::env::var(key.to_ascii_uppercase()).ok().filter(|value| !value.is_empty()),
    };
    let required = |key: &'static str| {
        value(key).ok_or_else(|| match &settings.credentials {
            Some(path) => BackupError::CredentialsFile { path: path.clone(), key },
            None => BackupError::NoCredentials { place: settings.url.clone() },
        })
    };
    Ok(Credentials {
        key_id: required("aws_access_key_id")?,
        secret: required("aws_secret_access_key")?,
        token: value("aws_session_token"),
    })
}

/// A value from the section `default` of an INI file, or from before any section.
fn in_default_section(text: &str, key: &str) -> Option<String> {
    let mut all = text::default_section(text).flat_map(text::assignments);
    let (_, value) = all.find(|(name, _)| name.eq_ignore_ascii_case(key))?;
    // AWS credentials contain no spaces, so whatever follows the value's first word is a comment.
    value.split_whitespace().next().map(|word| word.trim_matches(['"', '\'']).to_owned())
}

/// An access key, with the session token of a temporary one.
#[derive(Clone)]
pub struct Credentials {
    pub key_id: String,
    pub secret: String,
    pub token: Option<String>,
}

/// The parts of an HTTP request that the signature covers.
pub struct Request<'a> {
    pub method: &'a str,
    /// The percent-encoded path.
    pub path: &'a str,
    /// The percent-encoded query, sorted by its keys.
    pub query: &'a str,
    /// The headers that are signed, with their names in lower case, sorted.
    pub headers: &'a [(&'a str, String)],
    pub payload_sha256: &'a str,
}

impl Credentials {
    /// Returns the value of the header `Authorization`. `time` has the form `20130524T000000Z`.
    pub fn sign(&self, request: &Request<'_>, region: &str, time: &str) -> String {
        let mut text = format!("{}\n{}\n{}\n", request.method, request.path, request.query);
        for (name, value) in request.headers {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "{name}:{}", value.trim());
        }
        let names: Vec<&str> = request.headers.iter().map(|(name, _)| *name).collect();
        let names = names.join(";");
        let _ = write!(text, "\n{names}\n{}", request.payload_sha256);
        let date = time.get(..8).unwrap_or_default();
        let scope = format!("{date}/{region}/s3/aws4_request");
        let hash = hex(&Sha256::digest(text.as_bytes()));
        let to_sign = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{hash}");
        let first = format!("AWS4{}", self.secret).into_bytes();
        let parts = [date, region, "s3", "aws4_request", &to_sign];
        let signature = parts.iter().fold(first, |key, part| mac(&key, part));
        let key_id = &self.key_id;
        let signature = hex(&signature);
        format!(
            "AWS4-HMAC-SHA256 Credential={key_id}/{scope}, SignedHeaders={names}, Signature={signature}"
        )
    }
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(key) else { return Vec::new() };
    mac.update(text.as_bytes());
    mac.finalize().into_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_variants_of_the_credentials_file_are_parsed() {
        let text =
            "\u{feff}[other]\r\naws_access_key_id=no\r\n[default]\r\nAWS_ACCESS_KEY_ID = a=b\r\n";
        assert_eq!(in_default_section(text, "aws_access_key_id").as_deref(), Some("a=b"));
        assert_eq!(in_default_section(text, "aws_session_token"), None);
        assert_eq!(
            in_default_section("[default]\rkey = a#b  # mine", "key").as_deref(),
            Some("a#b")
        );
        assert_eq!(in_default_section("key = ", "key"), None);
        assert_eq!(
            in_default_section("export AWS_ACCESS_KEY_ID='x'", "aws_access_key_id").as_deref(),
            Some("x")
        );
    }

    const NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    /// The examples of the manual: "Signature Calculations for the Authorization Header", Amazon S3 API Reference.
    #[test]
    fn signatures_match_the_examples_of_aws() {
        let credentials = Credentials {
            key_id: "AKIAIOSFODNN7EXAMPLE".to_owned(),
            secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned(),
            token: None,
        };
        let time = "20130524T000000Z";
        let header = |name: &'static str, value: &str| (name, value.to_owned());
        let host = header("host", "examplebucket.s3.amazonaws.com");
        let hash = header("x-amz-content-sha256", NOTHING);
        let date = header("x-amz-date", time);
        let signed = |path, query, headers: &[(&str, String)], signature: &str| {
            let request = Request { method: "GET", path, query, headers, payload_sha256: NOTHING };
            let signed = credentials.sign(&request, "us-east-1", time);
            assert!(signed.ends_with(&format!("Signature={signature}")), "{signed}");
        };
        signed(
            "/test.txt",
            "",
            &[host.clone(), header("range", "bytes=0-9"), hash.clone(), date.clone()],
            "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
        );
        signed(
            "/",
            "max-keys=2&prefix=J",
            &[host, hash, date],
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
        );
    }
}
