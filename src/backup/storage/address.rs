//! Parses the `s3://` URL of a backup target into the parts that requests need.

use crate::error::BackupError;

/// Where a backup is in S3.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The scheme and the host, as in `https://host:port`.
    pub origin: String,
    pub host: String,
    pub bucket: String,
    /// The path of the bucket on the host. It is empty if the host's name has the bucket.
    pub root: String,
    /// The prefix of the backup's keys. It ends in a slash, or is empty.
    pub directory: String,
    pub region: String,
}

impl Address {
    /// Parses `s3://bucket/directory?endpoint=…&region=…`.
    pub fn parse(url: &str) -> Result<Self, BackupError> {
        let wrong = |why: String| BackupError::BucketUrl { url: url.to_owned(), why };
        let rest = url.strip_prefix("s3://").unwrap_or_default();
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (bucket, directory) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() {
            return Err(BackupError::InvalidUrl { url: url.to_owned() });
        }
        let mut endpoint = None;
        let mut region = "us-east-1";
        for option in query.split('&').filter(|option| !option.is_empty()) {
            match option.split_once('=') {
                Some(("endpoint", value)) => endpoint = Some(value.trim_end_matches('/')),
                Some(("region", value)) => region = value.trim_end_matches('/'),
                // URLs that were written for Litestream have this. An endpoint always gets the path style.
                Some(("force-path-style" | "forcePathStyle", "true")) => {}
                // A misspelt endpoint would send the data to AWS.
                _ => return Err(wrong(format!("it has the unknown option {option:?}"))),
            }
        }
        // AWS has the bucket in the host's name, but its certificate is not for names with more dots.
        let service = match endpoint {
            Some(endpoint) => format!("{endpoint}/{bucket}"),
            None if bucket.contains('.') => format!("https://s3.{region}.amazonaws.com/{bucket}"),
            None => format!("https://{bucket}.s3.{region}.amazonaws.com"),
        };
        let parts = service.split_once("://").filter(|(_, rest)| !rest.starts_with('/'));
        let Some((scheme @ ("http" | "https"), rest)) = parts else {
            return Err(wrong("its endpoint does not begin with https:// and a host".to_owned()));
        };
        let (host, root) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let directory = directory.trim_matches('/');
        Ok(Self {
            origin: format!("{scheme}://{host}"),
            host: host.to_owned(),
            bucket: bucket.to_owned(),
            root: root.to_owned(),
            directory: if directory.is_empty() { String::new() } else { format!("{directory}/") },
            region: region.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Address;

    #[test]
    fn the_path_of_an_endpoint_comes_before_the_bucket() {
        for (url, host, root) in [
            ("s3://b/f?endpoint=https://h:9000/storage/v1/s3/", "h:9000", "/storage/v1/s3/b"),
            ("s3://b?endpoint=http://h&force-path-style=true", "h", "/b"),
            ("s3://b/f?region=r", "b.s3.r.amazonaws.com", ""),
            ("s3://b.c/f", "s3.us-east-1.amazonaws.com", "/b.c"),
        ] {
            let address = Address::parse(url).unwrap();
            assert_eq!((address.host.as_str(), address.root.as_str()), (host, root));
        }
    }

    #[test]
    fn a_misspelt_option_is_refused() {
        for (url, why) in [
            ("s3://b/f?endpiont=https://h", "unknown option \"endpiont=https://h\""),
            ("s3://b/f?endpoint=h:9000", "does not begin with https://"),
            ("s3://b/f?endpoint=https://", "does not begin with https://"),
            ("s3:///f", "is not a valid target"),
        ] {
            assert!(Address::parse(url).unwrap_err().to_string().contains(why), "{url}");
        }
    }
}
