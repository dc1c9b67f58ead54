//! Signs requests to S3: AWS Signature Version 4, in a header.

use std::fmt::Write as _;

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

use litefs_py_base::hex;

#[derive(Clone)]
pub struct Credentials {
    pub key_id: String,
    pub secret: String,
    pub token: Option<String>,
}

pub struct Request<'a> {
    pub method: &'a str,
    /// Escaped.
    pub path: &'a str,
    /// Escaped, and sorted.
    pub query: &'a str,
    /// All that are signed, with their names in lower case, sorted.
    pub headers: &'a [(&'a str, String)],
    pub payload_sha256: &'a str,
}

impl Credentials {
    /// The header `Authorization`. `time`: `20130524T000000Z`.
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
