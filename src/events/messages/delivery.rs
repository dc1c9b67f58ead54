//! Sends a message to a receiver, and calls the heartbeat's URL. All functions block. No error shows a URL.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ureq::http::{Response, Uri};
use ureq::{Agent, Body};

use super::Message;
use super::answer::Answer;
use super::command::{self, CommandError};
use super::formats::Post;
use litefs_py_base::text;
use litefs_py_config::{Channel, Format, SecretUrl, UrlError};
use litefs_py_mesh::{agent_for, certificate_advice};

/// The timeout of a request or a command.
const TIMEOUT: Duration = Duration::from_secs(10);

const URL_BYTES_MAX: u64 = 4096;

/// Some receivers answer with the whole message.
const ANSWER_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("cannot read {}: {source}", .path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error("the request failed: {0}{advice}", advice = certificate_advice(.0))]
    Request(ureq::Error),
    /// It has the status and the receiver's reason.
    #[error("it answered {0}")]
    Refused(String),
    /// The status is one of success, but the body is not.
    #[error("it did not confirm the request, but answered {0}")]
    Unconfirmed(String),
    #[error(transparent)]
    Command(#[from] CommandError),
}

pub fn deliver(channel: Channel<'_>, message: &Message) -> Result<(), DeliveryError> {
    match channel {
        Channel::Url(format, url) => post(format, url, message),
        Channel::Command(words) => Ok(command::run(words, message, TIMEOUT)?),
    }
}

fn post(format: Format, url: &SecretUrl, message: &Message) -> Result<(), DeliveryError> {
    let Post { query, headers, body } = Post::of(format, message);
    let send = |agent: Agent, url: &Uri| {
        let request = agent.post(url).query_pairs(query);
        let request =
            headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        request.send(body)
    };
    request(url, send, |answer| answer.confirms_message(format))
}

pub fn call_heartbeat(url: &SecretUrl) -> Result<(), DeliveryError> {
    request(url, |agent, url| agent.get(url).call(), Answer::confirms_heartbeat)
}

/// A file is read each time, so that the URL can change without a restart.
pub fn read_url(given: &SecretUrl) -> Result<Uri, DeliveryError> {
    let url = match given.file() {
        Some(path) => read_file(path)
            .map_err(|source| DeliveryError::File { path: path.to_owned(), source })?,
        None => given.clone(),
    };
    Ok(url.parse()?)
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
    send: impl FnOnce(Agent, &Uri) -> Result<Response<Body>, ureq::Error>,
    is_confirmed: impl FnOnce(&Answer) -> bool,
) -> Result<(), DeliveryError> {
    let url = read_url(url)?;
    let agent = agent_for(&url.to_string()).timeout_global(Some(TIMEOUT));
    let agent = agent.user_agent(concat!("litefs-py/", env!("CARGO_PKG_VERSION")));
    let mut response = send(agent.build().new_agent(), &url).map_err(|error| match error {
        // Its text has the URL.
        ureq::Error::BadUri(_) => DeliveryError::Url(UrlError::NotHttp),
        error => DeliveryError::Request(error),
    })?;
    let mut body = Vec::new();
    // A body that breaks off is judged as far as it has come.
    let _ = response.body_mut().as_reader().take(ANSWER_BYTES_MAX).read_to_end(&mut body);
    let answer = Answer::new(response.status(), &body);
    if is_confirmed(&answer) {
        Ok(())
    } else if response.status().is_success() {
        Err(DeliveryError::Unconfirmed(answer.describe(&url)))
    } else {
        Err(DeliveryError::Refused(answer.describe(&url)))
    }
}
