//! A bucket of S3, or of another service that speaks S3.

use std::fmt::{Display, Write as _};
use std::io::{self, Read, SeekFrom};
use std::ops::Range;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use md5::Md5;
use roxmltree::{Document, Node};
use sha2::{Digest, Sha256};
use ureq::http::request::Builder;
use ureq::http::{Response, StatusCode};
use ureq::tls::{RootCerts, TlsConfig};
use ureq::{Agent, AsSendBody, Body, SendBody};

use super::credentials::credentials;
use super::signature::{Request, escape};
use super::storage::{ALL, Content, Reader, Storage};
use crate::backup::error::{BackupError, io_at};
use crate::core::clock::signed_unix_ms;
use crate::core::config::BackupTarget;
use crate::core::date::utc;
use crate::core::hex::hex;
use crate::mesh::crypto_provider;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// For the first byte of an answer, and between any two pieces.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(1);

/// An answer that is no file. A list has a thousand names of 1 KB at most.
const ANSWER_BYTES_MAX: u64 = 16 << 20;

/// Larger files are sent and copied in parts of this size. S3 takes 5 GB at once, and 10,000 parts.
const PART_BYTES: u64 = 256 << 20;

/// Before each further try of a request that the service answered with 500 or 503, by which it asks for that.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_millis(300), Duration::from_millis(900)];

/// How many files S3 removes at once.
const REMOVED_AT_ONCE: usize = 1000;

pub struct Bucket {
    agent: Agent,
    /// `https://host:port`, and below it the bucket's name if the host does not have it.
    address: String,
    host: String,
    name: String,
    root: String,
    /// Ends in a slash, or is empty.
    folder: String,
    region: String,
    settings: BackupTarget,
}

enum Payload<'a> {
    Nothing,
    Bytes(&'a [u8]),
    Part(&'a mut dyn Content, Range<u64>),
}

impl Bucket {
    /// From `s3://bucket/folder?endpoint=…&region=…`.
    pub fn of(settings: &BackupTarget) -> Result<Self, BackupError> {
        let wrong = || BackupError::Url { url: settings.url.clone() };
        let rest = settings.url.strip_prefix("s3://").ok_or_else(wrong)?;
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (bucket, folder) = path.split_once('/').unwrap_or((path, ""));
        let folder = folder.trim_matches('/');
        let option = |name: &str| {
            let mut options = query.split('&').filter_map(|option| option.split_once('='));
            options.find(|(key, _)| *key == name).map(|(_, value)| value.trim_end_matches('/'))
        };
        let region = option("region").unwrap_or("us-east-1");
        // AWS has the bucket in the host's name; others need not know how to do that.
        let (address, root) = match option("endpoint") {
            Some(endpoint) => (endpoint.to_owned(), format!("/{bucket}")),
            // Its certificate is not for names with more dots.
            None if bucket.contains('.') => {
                (format!("https://s3.{region}.amazonaws.com"), format!("/{bucket}"))
            }
            None => (format!("https://{bucket}.s3.{region}.amazonaws.com"), String::new()),
        };
        let (_, host) = address.split_once("://").ok_or_else(wrong)?;
        if bucket.is_empty() || host.is_empty() {
            return Err(wrong());
        }
        credentials(settings)?;
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::PlatformVerifier)
            .unversioned_rustls_crypto_provider(crypto_provider());
        let agent = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_recv_response(Some(ANSWER_TIMEOUT))
            .timeout_per_read(Some(ANSWER_TIMEOUT))
            .timeout_per_write(Some(ANSWER_TIMEOUT))
            .tls_config(tls.build());
        Ok(Self {
            agent: agent.build().new_agent(),
            host: host.to_owned(),
            name: bucket.to_owned(),
            root,
            folder: if folder.is_empty() { String::new() } else { format!("{folder}/") },
            region: region.to_owned(),
            settings: settings.clone(),
            address,
        })
    }

    fn failed(&self, what: &'static str, name: &str, why: &dyn Display) -> BackupError {
        BackupError::Storage { what, place: self.place(name), why: why.to_string() }
    }

    /// `query`: sorted by its keys.
    fn send(
        &self,
        method: &'static str,
        name: &str,
        query: &[(&str, &str)],
        more: &[(&'static str, String)],
        mut content: Payload<'_>,
    ) -> Result<Response<Body>, BackupError> {
        let failed = |why: String| self.failed("asking for", name, &why);
        let key = if name.is_empty() { String::new() } else { format!("{}{name}", self.folder) };
        let path = format!("{}/{}", self.root, escape(&key, '/'));
        let pair =
            |(key, value): &(&str, &str)| format!("{}={}", escape(key, '~'), escape(value, '~'));
        let query = query.iter().map(pair).collect::<Vec<_>>().join("&");
        let hash = sha256(&mut content).map_err(|error| failed(error.to_string()))?;
        let now = utc(signed_unix_ms());
        let digits: String = now.chars().filter(char::is_ascii_digit).take(14).collect();
        let time = format!(
            "{}T{}Z",
            digits.get(..8).unwrap_or_default(),
            digits.get(8..).unwrap_or_default()
        );
        // They are read each time, because temporary ones are replaced in their file.
        let credentials = credentials(&self.settings)?;
        let mut headers = vec![
            ("host", self.host.clone()),
            ("x-amz-content-sha256", hash.clone()),
            ("x-amz-date", time.clone()),
        ];
        headers.extend(credentials.token.clone().map(|token| ("x-amz-security-token", token)));
        headers.extend_from_slice(more);
        headers.sort_unstable();
        let request = Request {
            method,
            path: &path,
            query: &query,
            headers: &headers,
            payload_sha256: &hash,
        };
        let signed = credentials.sign(&request, &self.region, &time);
        let url = format!("{}{path}?{query}", self.address);
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            let request = Builder::new().method(method).uri(&url).header("authorization", &signed);
            let request =
                headers.iter().fold(request, |all, (name, value)| all.header(*name, value));
            let answer = self.run_with(request, &mut content).map_err(failed)?;
            match delays.next() {
                Some(delay) if matches!(answer.status().as_u16(), 500 | 503) => {
                    std::thread::sleep(delay);
                }
                _ => return Ok(answer),
            }
        }
    }

    fn run_with(
        &self,
        request: Builder,
        content: &mut Payload<'_>,
    ) -> Result<Response<Body>, String> {
        match content {
            Payload::Nothing => self.run(request.body(())),
            Payload::Bytes(bytes) => self.run(request.body(*bytes)),
            Payload::Part(file, range) => {
                let mut part = part_of(*file, range).map_err(|error| error.to_string())?;
                let request = request.header("content-length", range.end - range.start);
                self.run(request.body(SendBody::from_reader(&mut part)))
            }
        }
    }

    fn run<B: AsSendBody>(
        &self,
        request: ureq::http::Result<ureq::http::Request<B>>,
    ) -> Result<Response<Body>, String> {
        let request = request.map_err(|error| error.to_string())?;
        self.agent.run(request).map_err(|error| error.to_string())
    }

    /// Takes an answer, or what the service says is wrong.
    fn text(&self, name: &str, mut answer: Response<Body>) -> Result<String, BackupError> {
        let code = answer.status();
        let text = answer.body_mut().with_config().limit(ANSWER_BYTES_MAX).read_to_string();
        let text = text.map_err(|error| self.failed("reading the answer for", name, &error))?;
        // Some requests are answered with 200, and an error.
        let is_error = !code.is_success() || text.contains("<Error>");
        if !is_error {
            return Ok(text);
        }
        let said = Document::parse(&text).ok().map(|xml| {
            let part =
                |name| find(xml.root(), name).and_then(|node| node.text()).unwrap_or_default();
            let message = part("Message").split_whitespace().collect::<Vec<_>>().join(" ");
            format!("{}: {}{}", part("Code"), message.trim_end_matches('.'), advice(part("Code")))
        });
        let said = said.unwrap_or_default();
        Err(self.failed("asking for", name, &format!("the storage answered {code} {said}")))
    }

    /// The names below a prefix; with a delimiter, those of its folder alone.
    fn names(
        &self,
        prefix: &str,
        after: &str,
        delimiter: &str,
    ) -> Result<Vec<String>, BackupError> {
        let (mut names, mut token) = (Vec::new(), String::new());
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
            let query: Vec<_> = query.into_iter().filter(|(_, value)| !value.is_empty()).collect();
            let answer = self.send("GET", "", &query, &[], Payload::Nothing)?;
            let text = self.text("", answer)?;
            let xml =
                Document::parse(&text).map_err(|error| self.failed("listing", prefix, &error))?;
            let found = xml.descendants().filter_map(|node| match node.tag_name().name() {
                "Contents" => find(node, "Key")?.text(),
                "CommonPrefixes" => find(node, "Prefix")?.text(),
                _ => None,
            });
            let short = found.filter_map(|key| key.strip_prefix(prefix));
            names.extend(short.map(|name| name.trim_end_matches('/').to_owned()));
            let next = find(xml.root(), "NextContinuationToken").and_then(|node| node.text());
            match next {
                Some(next) if !next.is_empty() => next.clone_into(&mut token),
                _ => return Ok(names),
            }
        }
    }

    /// Writes a file in parts. `send_part` gets the query and the range of each, and returns its `ETag`.
    fn in_parts(
        &self,
        name: &str,
        len: u64,
        time_ms: i64,
        mut send_part: impl FnMut(&[(&str, &str)], Range<u64>) -> Result<String, BackupError>,
    ) -> Result<(), BackupError> {
        let begun =
            self.send("POST", name, &[("uploads", "")], &timestamp(time_ms), Payload::Bytes(b""))?;
        let id = self.field(name, begun, "UploadId")?;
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
            self.text(name, done).map(drop)
        };
        send_all().inspect_err(|_| {
            // Best effort: parts that stay cost money.
            let _ = self.send("DELETE", name, &upload, &[], Payload::Nothing);
        })
    }

    /// The text of an element in an answer.
    fn field(
        &self,
        name: &str,
        answer: Response<Body>,
        field: &str,
    ) -> Result<String, BackupError> {
        let text = self.text(name, answer)?;
        let xml = Document::parse(&text).ok();
        let value = xml.as_ref().and_then(|xml| find(xml.root(), field));
        // SeaweedFS 4.09 gives some copied parts an empty ETag, and takes that back.
        let value = value.map(|node| node.text().unwrap_or_default().to_owned());
        value.ok_or_else(|| self.failed("writing", name, &format!("the answer has no {field}")))
    }

    /// A header of an answer.
    fn header(
        &self,
        name: &str,
        answer: Response<Body>,
        header: &str,
    ) -> Result<String, BackupError> {
        let value = answer.headers().get(header).and_then(|value| value.to_str().ok());
        let value = value.unwrap_or_default().to_owned();
        self.text(name, answer).map(|_| value)
    }
}

impl Storage for Bucket {
    fn place(&self, name: &str) -> String {
        let (address, options) =
            self.settings.url.split_once('?').unwrap_or((&self.settings.url, ""));
        let place = format!("{}/{name}", address.trim_end_matches('/'));
        if options.is_empty() { place } else { format!("{place}?{options}") }
    }

    fn level(&self, level: u8) -> String {
        format!("{level:04x}")
    }

    fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, BackupError> {
        let prefix = match folder {
            "" => self.folder.clone(),
            folder => format!("{}{folder}/", self.folder),
        };
        let mut names = self.names(&prefix, after, "/")?;
        names.retain(|name| !name.is_empty() && name.as_str() > after);
        names.sort_unstable();
        Ok(names)
    }

    fn put(&self, name: &str, content: &mut dyn Content, time_ms: i64) -> Result<(), BackupError> {
        let len = content.seek(SeekFrom::End(0)).map_err(io_at("reading", name.as_ref()))?;
        if len > PART_BYTES {
            return self.in_parts(name, len, time_ms, |query, range| {
                let answer = self.send("PUT", name, query, &[], Payload::Part(content, range))?;
                self.header(name, answer, "etag")
            });
        }
        let answer =
            self.send("PUT", name, &[], &timestamp(time_ms), Payload::Part(content, 0..len))?;
        self.text(name, answer).map(drop)
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<bool, BackupError> {
        let condition = [("if-none-match", "*".to_owned())];
        let mut answer = self.send("PUT", name, &[], &condition, Payload::Bytes(bytes))?;
        if answer.status() == StatusCode::NOT_IMPLEMENTED {
            answer = self.send("PUT", name, &[], &[], Payload::Bytes(bytes))?;
        }
        if answer.status() == StatusCode::PRECONDITION_FAILED {
            return Ok(false);
        }
        self.text(name, answer).map(|_| true)
    }

    fn copy(&self, from: &str, to: &str, time_ms: i64) -> Result<(), BackupError> {
        let source = format!("/{}/{}{from}", self.name, self.folder);
        let source = ("x-amz-copy-source", escape(&source, '/'));
        let head = self.send("HEAD", from, &[], &[], Payload::Nothing)?;
        let len = self.header(from, head, "content-length")?.parse().unwrap_or_default();
        if len > PART_BYTES {
            return self.in_parts(to, len, time_ms, |query, range| {
                let headers = [source.clone(), ("x-amz-copy-source-range", bytes_of(&range))];
                self.field(to, self.send("PUT", to, query, &headers, Payload::Bytes(b""))?, "ETag")
            });
        }
        let answer = self.send("PUT", to, &[], &[source], Payload::Bytes(b""))?;
        self.text(to, answer).map(drop)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Reader>, BackupError> {
        let range = (range != ALL).then(|| ("range", bytes_of(&range)));
        let answer = self.send("GET", name, &[], range.as_slice(), Payload::Nothing)?;
        if answer.status().is_success() {
            return Ok(Some(Box::new(Download(answer.into_body().into_reader()))));
        }
        if answer.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            return Ok(Some(Box::new(io::empty())));
        }
        let is_missing = answer.status() == StatusCode::NOT_FOUND;
        match self.text(name, answer) {
            Err(BackupError::Storage { why, .. })
                if is_missing && !why.contains("NoSuchBucket") =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
            Ok(_) => Ok(None),
        }
    }

    fn remove(&self, names: &[String]) -> Result<(), BackupError> {
        for names in names.chunks(REMOVED_AT_ONCE) {
            let object = |name: &String| {
                let key = format!("{}{name}", self.folder);
                let key = key.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                format!("<Object><Key>{key}</Key></Object>")
            };
            let objects: String = names.iter().map(object).collect();
            let body = format!("<Delete><Quiet>true</Quiet>{objects}</Delete>");
            let sum = BASE64_STANDARD.encode(Md5::digest(body.as_bytes()));
            let sum = [("content-md5", sum)];
            let body = Payload::Bytes(body.as_bytes());
            let answer = self.send("POST", "", &[("delete", "")], &sum, body)?;
            self.text("", answer)?;
        }
        Ok(())
    }

    fn remove_folder(&self, folder: &str) -> Result<(), BackupError> {
        let names = self.names(&format!("{}{folder}/", self.folder), "", "")?;
        let names: Vec<String> = names.iter().map(|name| format!("{folder}/{name}")).collect();
        self.remove(&names)
    }
}

fn find<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.descendants().find(|node| node.tag_name().name() == name)
}

/// A file as it arrives. A connection that breaks must not look like a file that is too short.
struct Download<R>(R);

impl<R: Read> Read for Download<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(io::Error::other)
    }
}

/// The metadata by which `litestream restore` finds a time.
fn timestamp(time_ms: i64) -> [(&'static str, String); 1] {
    [("x-amz-meta-litestream-timestamp", utc(time_ms).replace(' ', "T"))]
}

/// A range as HTTP writes it (RFC 9110, 14.1.2).
fn bytes_of(range: &Range<u64>) -> String {
    match range.end {
        u64::MAX => format!("bytes={}-", range.start),
        end => format!("bytes={}-{}", range.start, end - 1),
    }
}

/// What to do about an error code of S3.
fn advice(code: &str) -> &'static str {
    match code {
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" => {
            "; check the credentials"
        }
        "AccessDenied" => "; the credentials must allow to list, read, write and delete",
        "NoSuchBucket" => "; create the bucket first",
        "RequestTimeTooSkewed" => "; set this machine's clock (NTP)",
        "PermanentRedirect" | "AuthorizationHeaderMalformed" => "; check the region in the URL",
        _ => "",
    }
}

fn part_of<'a>(file: &'a mut dyn Content, range: &Range<u64>) -> io::Result<impl Read + 'a> {
    file.seek(SeekFrom::Start(range.start))?;
    Ok(Read::take(file, range.end - range.start))
}

fn sha256(content: &mut Payload<'_>) -> io::Result<String> {
    let mut hash = Sha256::new();
    match content {
        Payload::Part(file, range) => _ = io::copy(&mut part_of(*file, range)?, &mut hash)?,
        Payload::Bytes(bytes) => hash.update(bytes),
        Payload::Nothing => {}
    }
    Ok(hex(&hash.finalize()))
}
