//! Implements the backup's [`Storage`] on S3, or on another service with its API, over blocking HTTP.
//!
//! A `name` is the path of a file within the backup. Its S3 key is the prefix from the URL, followed by the name. Each
//! request is signed, and is retried with back-off after a transient failure. A download that breaks off continues with
//! a range request. Large files are uploaded and copied in multipart uploads.

use std::fmt::{Display, Write as _};
use std::io::{self, Read, SeekFrom};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use md5::Md5;
use roxmltree::Document;
use sha2::{Digest, Sha256};
use ureq::http::request::Builder;
use ureq::http::{Response, StatusCode};
use ureq::{Agent, Body, SendBody};

use super::address::Address;
use super::credentials::{Request, credentials};
use super::interface::{ALL, Content, LevelNames, Reader, Storage};
use super::retry::{
    OutageCallback, Retries, ServiceError, find, is_transient_answer, is_transient_error,
};
use crate::error::{BackupError, io_at};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::date::{iso8601_basic, rfc3339};
use litefs_py_base::hex;
use litefs_py_config::BackupTarget;
use litefs_py_mesh::http::{percent_encode, percent_encode_path};
use litefs_py_mesh::{agent_for, certificate_advice};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the first byte of a response, and between any two pieces of it.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(1);

/// The largest response that is not a file. A list has a thousand names of 1 KB at most.
const ANSWER_BYTES_MAX: u64 = 16 << 20;

/// Larger files are sent and copied in parts of this size. S3 takes 5 GB at once, and 10,000 parts.
const PART_BYTES: u64 = 256 << 20;

/// How many files S3 removes at once.
const REMOVED_AT_ONCE: usize = 1000;

/// A client for one backup in one bucket.
#[derive(Clone)]
pub struct Bucket {
    agent: Agent,
    address: Address,
    settings: BackupTarget,
    /// If this is set, as during a restore, requests are retried for minutes, and the callback is told about the
    /// failures.
    on_outage: Option<OutageCallback>,
}

/// The body of a request, in a form that can be sent again.
enum Payload<'a> {
    Nothing,
    Bytes(&'a [u8]),
    Part(&'a mut dyn Content, Range<u64>),
}

/// The result of one attempt at a request.
struct Attempt {
    answer: Response<Body>,
    calls_for_retry: bool,
}

/// A signed request without its body, which can be sent several times.
struct SignedRequest {
    url: String,
    authorization: String,
    headers: Vec<(&'static str, String)>,
}

/// The error for an answer that reports a failure, or that cannot be read.
struct FailedAnswer {
    error: BackupError,
    is_missing_bucket: bool,
}

impl Bucket {
    /// Fails if the URL is wrong or there are no credentials. It makes no request.
    pub fn new(settings: &BackupTarget) -> Result<Self, BackupError> {
        let address = Address::parse(&settings.url)?;
        credentials(settings)?;
        let agent = agent_for(&address.origin)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_recv_response(Some(ANSWER_TIMEOUT))
            .timeout_per_read(Some(ANSWER_TIMEOUT))
            .timeout_per_write(Some(ANSWER_TIMEOUT));
        Ok(Self {
            agent: agent.build().new_agent(),
            address,
            settings: settings.clone(),
            on_outage: None,
        })
    }

    /// The key of a file in the bucket.
    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.address.directory)
    }

    fn storage_error(&self, what: &'static str, name: &str, why: &dyn Display) -> BackupError {
        BackupError::Storage { what, place: self.url_of(name), why: why.to_string() }
    }

    /// Signs and sends a request for a file, or for the bucket if `name` is empty, and retries transient failures.
    /// Returns the last response, whatever its status. `query` has to be sorted by its keys, for the signature.
    fn send(
        &self,
        method: &'static str,
        name: &str,
        query: &[(&str, &str)],
        extra_headers: &[(&'static str, String)],
        mut content: Payload<'_>,
    ) -> Result<Response<Body>, BackupError> {
        let signed = self.sign(method, name, query, extra_headers, &mut content)?;
        let request_error = |why: String| self.storage_error("requesting", name, &why);
        let mut retries = Retries::new();
        loop {
            let request = Builder::new().method(method).uri(&signed.url);
            let request = request.header("authorization", &signed.authorization);
            let request =
                signed.headers.iter().fold(request, |all, (name, value)| all.header(*name, value));
            // A file's content is left to the caller to stream, and any other body is read here.
            let attempt = self.send_once(request, &mut content).and_then(|answer| {
                let is_file = method == "GET" && !name.is_empty() && answer.status().is_success();
                if is_file {
                    Ok(Attempt { answer, calls_for_retry: false })
                } else {
                    read_whole(answer)
                }
            });
            let transient_failure = match &attempt {
                Ok(Attempt { answer, calls_for_retry: true }) => {
                    Some(format!("the storage answered {}", answer.status()))
                }
                Err(error) if is_transient_error(error) => Some(error.to_string()),
                Ok(_) | Err(_) => None,
            };
            // `back_off` sleeps before the next attempt, or returns false if there is none.
            let will_retry = transient_failure
                .is_some_and(|why| retries.back_off(self.on_outage.as_ref(), &request_error(why)));
            if !will_retry {
                return attempt.map(|attempt| attempt.answer).map_err(|error| {
                    request_error(format!("{error}{}", certificate_advice(&error)))
                });
            }
        }
    }

    /// Builds the URL and the headers of a request, and signs them with AWS Signature Version 4.
    fn sign(
        &self,
        method: &'static str,
        name: &str,
        query: &[(&str, &str)],
        extra_headers: &[(&'static str, String)],
        content: &mut Payload<'_>,
    ) -> Result<SignedRequest, BackupError> {
        let key = if name.is_empty() { String::new() } else { self.key(name) };
        let path = format!("{}/{}", self.address.root, percent_encode_path(&key));
        let pair = |(key, value): &(&str, &str)| {
            format!("{}={}", percent_encode(key), percent_encode(value))
        };
        let query = query.iter().map(pair).collect::<Vec<_>>().join("&");
        let (hash, md5) =
            digests(content).map_err(|error| self.storage_error("requesting", name, &error))?;
        let time = iso8601_basic(signed_unix_ms());
        // The credentials are read for each request, because temporary ones are replaced in their file.
        let credentials = credentials(&self.settings)?;
        let mut headers = vec![
            ("host", self.address.host.clone()),
            ("x-amz-content-sha256", hash.clone()),
            ("x-amz-date", time.clone()),
        ];
        headers.extend(credentials.token.clone().map(|token| ("x-amz-security-token", token)));
        // A bucket with Object Lock takes no upload without this, and no bucket takes a removal without it.
        headers.extend(md5.map(|md5| ("content-md5", md5)));
        headers.extend_from_slice(extra_headers);
        headers.sort_unstable();
        let request = Request {
            method,
            path: &path,
            query: &query,
            headers: &headers,
            payload_sha256: &hash,
        };
        let authorization = credentials.sign(&request, &self.address.region, &time);
        let url = format!("{}{path}?{query}", self.address.origin);
        Ok(SignedRequest { url, authorization, headers })
    }

    /// Sends a request once.
    fn send_once(
        &self,
        request: Builder,
        content: &mut Payload<'_>,
    ) -> Result<Response<Body>, ureq::Error> {
        match content {
            Payload::Nothing => self.agent.run(request.body(())?),
            Payload::Bytes(bytes) => self.agent.run(request.body(*bytes)?),
            Payload::Part(file, range) => {
                let mut part = part_of(*file, range)?;
                let request = request.header("content-length", range.end - range.start);
                self.agent.run(request.body(SendBody::from_reader(&mut part))?)
            }
        }
    }

    /// Fails if the response reports an error.
    fn expect_success(&self, name: &str, answer: Response<Body>) -> Result<(), BackupError> {
        self.read_text(name, answer).map(drop)
    }

    /// Returns the body of a response, or the error that the service reports in it.
    fn read_text(&self, name: &str, answer: Response<Body>) -> Result<String, BackupError> {
        self.read_text_or_failure(name, answer).map_err(|failure| failure.error)
    }

    /// Like [`Self::read_text`], but the error also says whether the bucket is missing.
    fn read_text_or_failure(
        &self,
        name: &str,
        mut answer: Response<Body>,
    ) -> Result<String, FailedAnswer> {
        let status = answer.status();
        let text = match answer.body_mut().with_config().limit(ANSWER_BYTES_MAX).read_to_string() {
            Ok(text) => text,
            Err(error) => {
                let error = self.storage_error("reading the answer for", name, &error);
                return Err(FailedAnswer { error, is_missing_bucket: false });
            }
        };
        // Some requests are answered with 200, and an error.
        let is_error = !status.is_success() || text.contains("<Error>");
        if !is_error {
            return Ok(text);
        }
        let reported = ServiceError::parse(&text);
        let said = reported.as_ref().map_or_default(ServiceError::to_string);
        Err(FailedAnswer {
            error: self.storage_error(
                "requesting",
                name,
                &format!("the storage answered {status} {said}"),
            ),
            is_missing_bucket: reported.is_some_and(|reported| reported.is_missing_bucket()),
        })
    }

    /// Lists the keys with a prefix that come after `after`, without the prefix. With a delimiter, it lists only the
    /// files and directories directly below the prefix.
    fn list_keys(
        &self,
        prefix: &str,
        after: &str,
        delimiter: &str,
    ) -> Result<Vec<String>, BackupError> {
        let mut names = Vec::new();
        let mut token = String::new();
        let after = if after.is_empty() { String::new() } else { format!("{prefix}{after}") };
        loop {
            let query = [
                ("continuation-token", token.as_str()),
                ("delimiter", delimiter),
                ("list-type", "2"),
                ("max-keys", "1000"),
                ("prefix", prefix),
                ("start-after", &after),
            ];
            // Parameters without a value are left out.
            let query: Vec<_> = query.into_iter().filter(|(_, value)| !value.is_empty()).collect();
            let answer = self.send("GET", "", &query, &[], Payload::Nothing)?;
            let text = self.read_text("", answer)?;
            let xml = Document::parse(&text)
                .map_err(|error| self.storage_error("listing", prefix, &error))?;
            let found = xml.descendants().filter_map(|node| match node.tag_name().name() {
                "Contents" => find(node, "Key")?.text(),
                "CommonPrefixes" => find(node, "Prefix")?.text(),
                _ => None,
            });
            let short = found.filter_map(|key| key.strip_prefix(prefix));
            names.extend(short.map(|name| name.trim_end_matches('/').to_owned()));
            let next = find(xml.root(), "NextContinuationToken").and_then(|node| node.text());
            let is_truncated = find(xml.root(), "IsTruncated").and_then(|node| node.text());
            match next {
                Some(next) if !next.is_empty() => next.clone_into(&mut token),
                // A service that knows only the first version of ListObjects gives no token.
                _ if is_truncated.map(str::trim) == Some("true") => {
                    let why = "the service cuts the list short, and does not support ListObjectsV2";
                    return Err(self.storage_error("listing", prefix, &why));
                }
                _ => return Ok(names),
            }
        }
    }

    /// Writes a file by a multipart upload. `send_part` gets the query and the range of each part, and returns its
    /// `ETag`.
    fn write_in_parts(
        &self,
        name: &str,
        len: u64,
        time_ms: i64,
        mut send_part: impl FnMut(&[(&str, &str)], Range<u64>) -> Result<String, BackupError>,
    ) -> Result<(), BackupError> {
        let begun =
            self.send("POST", name, &[("uploads", "")], &timestamp(time_ms), Payload::Bytes(b""))?;
        let id = self.read_xml_field(name, begun, "UploadId")?;
        let upload = [("uploadId", id.as_str())];
        let mut send_all = || {
            let mut parts = String::new();
            for number in 1..=len.div_ceil(PART_BYTES) {
                let range = (number - 1) * PART_BYTES..len.min(number * PART_BYTES);
                let tag = send_part(&[("partNumber", &number.to_string()), upload[0]], range)?;
                // Writing to a String cannot fail.
                let _ = write!(
                    parts,
                    "<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>"
                );
            }
            let all = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
            let done = self.send("POST", name, &upload, &[], Payload::Bytes(all.as_bytes()))?;
            self.expect_success(name, done)
        };
        send_all().inspect_err(|_| {
            // The upload is aborted if possible, because parts that stay cost money.
            let _ = self.send("DELETE", name, &upload, &[], Payload::Nothing);
        })
    }

    /// The text of the XML element `field` in a successful answer about the file `name`.
    fn read_xml_field(
        &self,
        name: &str,
        answer: Response<Body>,
        field: &str,
    ) -> Result<String, BackupError> {
        let text = self.read_text(name, answer)?;
        let xml = Document::parse(&text).ok();
        let value = xml.as_ref().and_then(|xml| find(xml.root(), field));
        // SeaweedFS 4.09 gives some copied parts an empty ETag, and accepts it when the upload is completed.
        let value = value.map(|node| node.text().unwrap_or_default().to_owned());
        value.ok_or_else(|| {
            self.storage_error("writing", name, &format!("the answer has no {field}"))
        })
    }

    /// Begins to read a range of a file. Returns `None` if there is no such file.
    fn get(&self, name: &str, range: &Range<u64>) -> Result<Option<Reader>, BackupError> {
        let range = (*range != ALL).then(|| ("range", range_header(range)));
        let answer = self.send("GET", name, &[], range.as_slice(), Payload::Nothing)?;
        let status = answer.status();
        if status.is_success() {
            return Ok(Some(Box::new(answer.into_body().into_reader())));
        }
        if status == StatusCode::RANGE_NOT_SATISFIABLE {
            return Ok(Some(Box::new(io::empty())));
        }
        // The status is a failure, so this always gives an error.
        let Err(failure) = self.read_text_or_failure(name, answer) else { return Ok(None) };
        let is_missing = match status {
            StatusCode::NOT_FOUND => !failure.is_missing_bucket,
            // S3 gives this answer for a missing file to somebody who may not list the whole bucket. A listing with the
            // key as its prefix decides. `list_keys` strips the prefix, so the file itself appears as an empty string.
            StatusCode::FORBIDDEN => self
                .list_keys(&self.key(name), "", "/")
                .is_ok_and(|suffixes| !suffixes.iter().any(String::is_empty)),
            _ => false,
        };
        if is_missing { Ok(None) } else { Err(failure.error) }
    }

    /// The value of a header of a successful answer, or an empty string if it has none.
    fn read_header(
        &self,
        name: &str,
        answer: Response<Body>,
        header: &str,
    ) -> Result<String, BackupError> {
        let value = answer.headers().get(header).and_then(|value| value.to_str().ok());
        let value = value.unwrap_or_default().to_owned();
        self.expect_success(name, answer).map(|()| value)
    }
}

impl Storage for Bucket {
    fn url_of(&self, name: &str) -> String {
        let (address, options) =
            self.settings.url.split_once('?').unwrap_or((&self.settings.url, ""));
        let place = format!("{}/{name}", address.trim_end_matches('/'));
        if options.is_empty() { place } else { format!("{place}?{options}") }
    }

    fn with_long_retries(&self, on_outage: OutageCallback) -> Option<Arc<dyn Storage>> {
        Some(Arc::new(Self { on_outage: Some(on_outage), ..self.clone() }))
    }

    fn level_names(&self) -> LevelNames {
        // Litestream names the directories for its compaction levels differently in a bucket than on a disk.
        LevelNames::OfBucket
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, BackupError> {
        let prefix = match directory {
            "" => self.key(""),
            directory => self.key(directory) + "/",
        };
        let mut names = self.list_keys(&prefix, after, "/")?;
        names.retain(|name| !name.is_empty() && name.as_str() > after);
        names.sort_unstable();
        Ok(names)
    }

    fn put(&self, name: &str, content: &mut dyn Content, time_ms: i64) -> Result<(), BackupError> {
        let len = content.seek(SeekFrom::End(0)).map_err(io_at("reading", name.as_ref()))?;
        if len > PART_BYTES {
            return self.write_in_parts(name, len, time_ms, |query, range| {
                let answer = self.send("PUT", name, query, &[], Payload::Part(content, range))?;
                self.read_header(name, answer, "etag")
            });
        }
        let answer =
            self.send("PUT", name, &[], &timestamp(time_ms), Payload::Part(content, 0..len))?;
        self.expect_success(name, answer)
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<bool, BackupError> {
        let condition = [("if-none-match", "*".to_owned())];
        let mut answer = self.send("PUT", name, &[], &condition, Payload::Bytes(bytes))?;
        // A service without conditional writes gets a plain one, which cannot notice that the name is taken.
        if answer.status() == StatusCode::NOT_IMPLEMENTED {
            answer = self.send("PUT", name, &[], &[], Payload::Bytes(bytes))?;
        }
        if answer.status() == StatusCode::PRECONDITION_FAILED {
            return Ok(false);
        }
        self.expect_success(name, answer).map(|()| true)
    }

    fn copy(&self, from: &str, to: &str, time_ms: i64) -> Result<(), BackupError> {
        let source = format!("/{}/{}", self.address.bucket, self.key(from));
        let source = ("x-amz-copy-source", percent_encode_path(&source));
        let head = self.send("HEAD", from, &[], &[], Payload::Nothing)?;
        let len = self.read_header(from, head, "content-length")?.parse().unwrap_or_default();
        if len > PART_BYTES {
            return self.write_in_parts(to, len, time_ms, |query, range| {
                let headers = [source.clone(), ("x-amz-copy-source-range", range_header(&range))];
                self.read_xml_field(
                    to,
                    self.send("PUT", to, query, &headers, Payload::Bytes(b""))?,
                    "ETag",
                )
            });
        }
        let answer = self.send("PUT", to, &[], &[source], Payload::Bytes(b""))?;
        self.expect_success(to, answer)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Reader>, BackupError> {
        let download = |body| {
            let bucket = self.clone();
            let name = name.to_owned();
            let retries = None;
            Box::new(Download { bucket, name, rest: range.clone(), body, retries }) as Reader
        };
        Ok(self.get(name, &range)?.map(download))
    }

    fn remove(&self, names: &[String]) -> Result<(), BackupError> {
        for names in names.chunks(REMOVED_AT_ONCE) {
            let object = |name: &String| {
                let key = self.key(name);
                let key = key.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                format!("<Object><Key>{key}</Key></Object>")
            };
            let objects: String = names.iter().map(object).collect();
            let body = format!("<Delete><Quiet>true</Quiet>{objects}</Delete>");
            let body = Payload::Bytes(body.as_bytes());
            let answer = self.send("POST", "", &[("delete", "")], &[], body)?;
            self.expect_success("", answer)?;
        }
        Ok(())
    }

    fn remove_directory(&self, directory: &str) -> Result<(), BackupError> {
        let names = self.list_keys(&(self.key(directory) + "/"), "", "")?;
        let names: Vec<String> = names.iter().map(|name| format!("{directory}/{name}")).collect();
        self.remove(&names)
    }
}

/// Reads a response that is not a file, so that a connection that breaks within it is retried, too.
fn read_whole(answer: Response<Body>) -> Result<Attempt, ureq::Error> {
    let (head, body) = answer.into_parts();
    let bytes = body.into_with_config().limit(ANSWER_BYTES_MAX).read_to_vec()?;
    let calls_for_retry =
        is_transient_answer(head.status.as_u16(), &String::from_utf8_lossy(&bytes));
    let answer = Response::from_parts(head, Body::builder().data(bytes));
    Ok(Attempt { answer, calls_for_retry })
}

/// A file as it arrives. When the connection breaks, the rest is requested again.
struct Download {
    bucket: Bucket,
    name: String,
    /// The range that has not been read yet.
    rest: Range<u64>,
    body: Reader,
    /// The retries since the last byte arrived.
    retries: Option<Retries>,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.rest.is_empty() {
            let error = match self.body.read(buffer) {
                Ok(len) => {
                    self.rest.start += len as u64;
                    self.retries = None;
                    return Ok(len);
                }
                // The error gets another kind, so that a broken connection does not look like a file that is too short.
                Err(error) => io::Error::other(error),
            };
            let retries = self.retries.get_or_insert_with(Retries::new);
            let why = self.bucket.storage_error("reading", &self.name, &error);
            if !retries.back_off(self.bucket.on_outage.as_ref(), &why) {
                return Err(error);
            }
            // Request the rest. If the file is gone by now, the original error is returned.
            self.body =
                self.bucket.get(&self.name, &self.rest).map_err(io::Error::other)?.ok_or(error)?;
        }
        Ok(0)
    }
}

/// The metadata by which `litestream restore` finds a time.
fn timestamp(time_ms: i64) -> [(&'static str, String); 1] {
    [("x-amz-meta-litestream-timestamp", rfc3339(time_ms))]
}

/// A range as HTTP writes it (RFC 9110, 14.1.2).
fn range_header(range: &Range<u64>) -> String {
    match range.end {
        u64::MAX => format!("bytes={}-", range.start),
        end => format!("bytes={}-{}", range.start, end - 1),
    }
}

fn part_of<'a>(file: &'a mut dyn Content, range: &Range<u64>) -> io::Result<impl Read + 'a> {
    file.seek(SeekFrom::Start(range.start))?;
    Ok(Read::take(file, range.end - range.start))
}

/// The SHA-256 of a body in hexadecimal, and its MD5 in Base64. An empty body has no MD5.
fn digests(content: &mut Payload<'_>) -> io::Result<(String, Option<String>)> {
    let mut body: Box<dyn Read> = match content {
        Payload::Part(file, range) => Box::new(part_of(*file, range)?),
        Payload::Bytes(bytes) => Box::new(*bytes),
        Payload::Nothing => Box::new(io::empty()),
    };
    let mut sha256 = Sha256::new();
    let mut md5 = None;
    let mut buffer = vec![0; 64 << 10];
    while let len @ 1.. = body.read(&mut buffer)? {
        sha256.update(&buffer[..len]);
        md5.get_or_insert_with(Md5::new).update(&buffer[..len]);
    }
    Ok((hex(&sha256.finalize()), md5.map(|md5| BASE64_STANDARD.encode(md5.finalize()))))
}
