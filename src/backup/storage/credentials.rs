//! Finds the credentials for S3.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::signature::Credentials;
use crate::error::{BackupError, io_at};
use litefs_py_base::text;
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

/// From the file that the settings name, or from the environment.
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

/// A value of the section `default`, or before any section.
fn in_default_section(text: &str, key: &str) -> Option<String> {
    let mut all = text::default_section(text).flat_map(text::assignments);
    let (_, value) = all.find(|(name, _)| name.eq_ignore_ascii_case(key))?;
    // No key has a space, so what follows one is a comment.
    value.split_whitespace().next().map(|word| word.trim_matches(['"', '\'']).to_owned())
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
}
