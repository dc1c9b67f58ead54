//! Sends a message to a receiver, and calls the heartbeat's URL. All functions block. No error shows a URL.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;
use ureq::http::{Response, StatusCode};
use ureq::{Agent, Body};

use super::Message;
use litefs_py_base::config::{Channel, SecretUrl};
use litefs_py_base::engine::SafetyLevel;
use litefs_py_base::text;
use litefs_py_mesh::{agent_for, certificate_advice};

/// The timeout of a request or a command.
const TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const URL_BYTES_MAX: u64 = 4096;

/// An encoded word of RFC 2047 has at most 75 characters, which leaves room for this many bytes.
const ENCODED_WORD_BYTES_MAX: usize = 45;

#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("cannot read {}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("that is no URL; it has to begin with http:// or https://")]
    NoUrl,
    #[error("the request failed: {0}{advice}", advice = certificate_advice(.0))]
    Request(ureq::Error),
    #[error("it answered {0}")]
    Refused(StatusCode),
    #[error("cannot run it: {0}")]
    Run(#[from] io::Error),
    #[error("it ended with {0}; the node's log has its output")]
    Exited(ExitStatus),
    #[error("it did not end within {TIMEOUT:?}")]
    Timeout,
}

pub fn deliver(channel: Channel<'_>, message: &Message) -> Result<(), DeliveryError> {
    let post_json = |url, body: serde_json::Value| {
        request(url, |agent, url| {
            agent.post(url).content_type("application/json").send(body.to_string())
        })
    };
    match channel {
        // The headers are those of ntfy's page "Publishing".
        Channel::Ntfy(url) => request(url, |agent, url| {
            let (priority, tag) = match message.level {
                SafetyLevel::Safe => ("default", "white_check_mark"),
                SafetyLevel::Unknown | SafetyLevel::AtRisk => ("high", "warning"),
                SafetyLevel::Failing => ("urgent", "rotating_light"),
            };
            let request = agent.post(url).header("title", header_text(&message.title));
            request.header("priority", priority).header("tags", tag).send(&message.text)
        }),
        Channel::Slack(url) => {
            // Slack reads these three as markup, such as `<!channel>` (its page "Formatting message text").
            let text = format!("{}\n\n{}", message.title, message.text);
            let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            post_json(url, json!({ "text": text }))
        }
        Channel::Json(url) => post_json(url, json!(message)),
        Channel::Command(words) => run(words, &mail(message)),
    }
}

pub fn call_heartbeat(url: &SecretUrl) -> Result<(), DeliveryError> {
    request(url, |agent, url| agent.get(url).call())
}

/// A file is read each time, so that the URL can change without a restart.
pub fn read_url(given: &SecretUrl) -> Result<SecretUrl, DeliveryError> {
    let url = match given.file() {
        Some(path) => read_file(path)
            .map_err(|source| DeliveryError::File { path: path.to_owned(), source })?,
        None => given.clone(),
    };
    url.origin().map(|_| url).ok_or(DeliveryError::NoUrl)
}

fn read_file(path: &Path) -> io::Result<SecretUrl> {
    // Opening a pipe would wait for its other end.
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is no ordinary file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(URL_BYTES_MAX).read_to_end(&mut bytes)?;
    text::token(&bytes).map(SecretUrl).map_err(io::Error::other)
}

fn request(
    url: &SecretUrl,
    send: impl FnOnce(Agent, &str) -> Result<Response<Body>, ureq::Error>,
) -> Result<(), DeliveryError> {
    let SecretUrl(url) = read_url(url)?;
    let agent = agent_for(&url).timeout_global(Some(TIMEOUT));
    let agent = agent.user_agent(concat!("litefs-py/", env!("CARGO_PKG_VERSION")));
    match send(agent.build().new_agent(), &url) {
        Ok(response) if response.status().is_success() => Ok(()),
        Ok(response) => Err(DeliveryError::Refused(response.status())),
        // Its text has the URL.
        Err(ureq::Error::BadUri(_)) => Err(DeliveryError::NoUrl),
        Err(error) => Err(DeliveryError::Request(error)),
    }
}

/// A header has only ASCII. Mail programs and ntfy both decode the words of RFC 2047.
fn header_text(mut text: &str) -> String {
    if text.is_ascii() && !text.contains("=?") {
        return text.to_owned();
    }
    let mut words = Vec::new();
    while !text.is_empty() {
        let (word, rest) = text.split_at(text.floor_char_boundary(ENCODED_WORD_BYTES_MAX));
        words.push(format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(word)));
        text = rest;
    }
    words.join(" ")
}

fn mail(message: &Message) -> String {
    format!(
        "Subject: {}\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\
         Auto-Submitted: auto-generated\n\n{}\n",
        header_text(&message.title),
        message.text
    )
}

fn run(words: &[String], input: &str) -> Result<(), DeliveryError> {
    let (program, arguments) =
        words.split_first().ok_or(io::Error::from(io::ErrorKind::NotFound))?;
    let mut command = Command::new(program);
    command.args(arguments).env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).stdout(Stdio::null());
    let mut child = command.spawn()?;
    // The input fits into the pipe. A program that ends without reading it has only its exit code to say.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(DeliveryError::Exited(status)),
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
    child.kill()?;
    child.wait()?;
    Err(DeliveryError::Timeout)
}
