//! The error that S3 reports in the body of an answer.

use std::fmt;

use roxmltree::Document;

use super::xml::find;

/// Decisions depend on the code, which S3's API defines. The message is for people.
#[derive(Debug)]
pub struct ServiceError {
    code: String,
    message: String,
}

impl ServiceError {
    /// `None`: the body is not XML, like the page of a gateway.
    pub fn parse(body: &str) -> Option<Self> {
        let xml = Document::parse(body.trim_start()).ok()?;
        let part = |name| find(xml.root(), name).and_then(|node| node.text()).unwrap_or_default();
        let message = part("Message").split_whitespace().collect::<Vec<_>>().join(" ");
        Some(Self { code: part("Code").to_owned(), message })
    }

    pub fn is_missing_bucket(&self) -> bool {
        self.code.trim() == "NoSuchBucket"
    }

    pub fn is_transient(&self) -> bool {
        matches!(
            self.code.trim(),
            "RequestTimeout"
                | "ConditionalRequestConflict"
                | "InternalError"
                | "SlowDown"
                | "ServiceUnavailable"
        )
    }

    /// What to do about it.
    fn advice(&self) -> &'static str {
        match self.code.as_str() {
            "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" => {
                "; check the credentials"
            }
            "AccessDenied" => "; the credentials must allow listing, reading, writing and deleting",
            "NoSuchBucket" => "; create the bucket first",
            "RequestTimeTooSkewed" => "; set this machine's clock (NTP)",
            "PermanentRedirect" | "AuthorizationHeaderMalformed" => "; check the region in the URL",
            _ => "",
        }
    }
}

impl fmt::Display for ServiceError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}{}", self.code, self.message.trim_end_matches('.'), self.advice())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: &str, message: &str) -> ServiceError {
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        ServiceError::parse(&body).unwrap()
    }

    #[test]
    fn only_the_code_tells_a_missing_bucket_from_a_missing_file() {
        assert!(error("NoSuchBucket", "It is gone.").is_missing_bucket());
        assert!(!error("NoSuchKey", "There is no NoSuchBucket.db.").is_missing_bucket());
        assert!(ServiceError::parse("404 Not Found").is_none());
    }

    #[test]
    fn an_error_is_one_line_with_advice() {
        assert_eq!(
            error("NoSuchBucket", "It is\n  gone.").to_string(),
            "NoSuchBucket: It is gone; create the bucket first"
        );
    }
}
